//! Executes stored procedures, called through `EXEC` or RPC.

use std::collections::BTreeMap;

use super::error::{Stop, no_procedure};
use super::run::{Run, cast};
use super::state::Prepared;
use crate::sql::ast::Argument;
use crate::sql::declarations;
use crate::wire::request::{Call, Parameter};
use crate::wire::tokens::SqlError;
use crate::wire::types::{Type, Value};

/// The highest severity of an informational message.
const MAX_INFO_SEVERITY: u8 = 10;

/// The number of statements inside the real `sp_getapplock`. Each sends a `DONEINPROC` token, unless `NOCOUNT` is on.
const GETAPPLOCK_STATEMENTS: usize = 9;

/// The result of a procedure.
#[derive(Debug)]
pub(super) struct Outcome {
    pub(super) status: i32,
    /// An error or informational message that the procedure raised.
    pub(super) error: Option<SqlError>,
    /// The position, type and value of each OUT parameter, in the order of the call.
    pub(super) returned: Vec<(usize, Type, Value)>,
}

impl Outcome {
    pub(super) fn status(status: i32) -> Self {
        Self { status, error: None, returned: Vec::new() }
    }

    pub(super) fn failed(status: i32, error: SqlError) -> Self {
        Self { status, error: Some(error), returned: Vec::new() }
    }
}

/// Returns the unqualified name: `sp_x` for `master.sys.sp_x`.
fn unqualified_name(name: &str) -> String {
    name.replace(['[', ']'], "").rsplit('.').next().unwrap_or_default().to_lowercase()
}

impl Run<'_> {
    /// Executes an RPC request. The reply has the status and the OUT parameters.
    pub(super) fn execute_rpc(&mut self, call: &Call) -> Result<(), Stop> {
        let result = self.call_procedure(&call.procedure, &call.parameters);
        let outcome = match result {
            Ok(outcome) => outcome,
            Err(Stop::Failed(error)) => {
                // The status of a failed call is negative, and depends on the error's severity (`class`).
                let status = -i32::from(error.class.min(99)) - 4;
                Outcome::failed(status, error)
            }
            Err(Stop::Abort) => Outcome::status(1),
            Err(stop) => return Err(stop),
        };
        if let Some(error) = &outcome.error {
            self.send_message(error);
            if self.state.xact_abort && error.class > MAX_INFO_SEVERITY && self.state.transactions > 0 {
                self.rollback()?;
            }
        }
        self.reply.return_status(outcome.status);
        for (ordinal, kind, value) in &outcome.returned {
            let name = call.parameters.get(*ordinal).map_or("", |parameter| &parameter.name);
            self.reply.return_value(u16::try_from(*ordinal).unwrap_or(0), name, *kind, value);
        }
        self.reply.done_procedure();
        Ok(())
    }

    /// Executes an `EXEC` statement in a batch. `result` names the variable that receives the return status.
    pub(super) fn execute_exec_statement(
        &mut self,
        result: Option<&str>,
        procedure: &str,
        arguments: &[Argument],
    ) -> Result<(), Stop> {
        let mut parameters = Vec::new();
        for argument in arguments {
            let value = self.value(&argument.value)?;
            parameters.push(Parameter { name: argument.name.clone(), value, out: argument.out });
        }
        let outcome = self.call_procedure(procedure, &parameters)?;
        if let Some(error) = outcome.error {
            // With XACT_ABORT, this error also aborts the transaction.
            if self.state.xact_abort && error.class > MAX_INFO_SEVERITY {
                return Err(error.into());
            }
            self.send_message(&error);
        }
        if let Some(result) = result {
            self.assign(result, &Value::Int(outcome.status.into()))?;
        }
        self.reply.return_status(outcome.status);
        self.reply.done_procedure();
        Ok(())
    }

    /// Sends an error or an informational message.
    fn send_message(&mut self, notice: &SqlError) {
        if notice.class > MAX_INFO_SEVERITY {
            self.reply.error(notice);
        } else {
            self.reply.info(notice);
        }
    }

    fn call_procedure(&mut self, name: &str, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        match unqualified_name(name).as_str() {
            "sp_getapplock" => {
                let outcome = self.get_applock(parameters)?;
                if !self.state.no_count {
                    (0..GETAPPLOCK_STATEMENTS).for_each(|_| self.reply.done_in_procedure(None));
                }
                Ok(outcome)
            }
            "sp_releaseapplock" => self.release_applock(parameters),
            "sp_sequence_get_range" => {
                let [sequence, size, Parameter { out: true, .. }] = parameters else {
                    return Err(missing_parameter(name, "@range_first_value").into());
                };
                self.draw(&sequence.value.text().replace(['[', ']'], ""), size.value.to_integer())?;
                Ok(Outcome::status(0))
            }
            "sp_executesql" => self.execute_sql(parameters),
            "sp_prepexec" => self.prepare_and_execute(parameters),
            "sp_execute" => self.execute_prepared(parameters),
            "sp_unprepare" => {
                let handle = parameters.first().map_or(0, |parameter| parameter.value.to_integer());
                self.state.prepared.remove(&handle);
                Ok(Outcome::status(0))
            }
            _ => {
                self.server.log_unknown(format!("EXEC {name}"));
                Err(no_procedure(name).into())
            }
        }
    }

    /// Resets the session. Connection pools request this when they reuse a connection.
    pub(crate) fn reset(&mut self) {
        if self.state.transactions > 0 {
            // This can't fail, because a transaction is open.
            let _ = self.rollback();
        }
        self.server.reset_session(self.session.id);
        self.state.lock_timeout = -1;
        self.state.xact_abort = false;
        self.state.no_count = false;
        self.state.prepared.clear();
    }

    fn execute_sql(&mut self, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        let mut rest = parameters.iter();
        let statement = rest.next().ok_or_else(|| missing_parameter("sp_executesql", "@statement"))?.value.text();
        let declared = rest.next().map(|parameter| parameter.value.text()).unwrap_or_default();
        self.execute_parameterized(&statement, &declared, parameters, 2)
    }

    fn prepare_and_execute(&mut self, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        let text =
            |position: usize| parameters.get(position).map(|parameter| parameter.value.text()).unwrap_or_default();
        let prepared = Prepared { declarations: text(1), text: text(2) };
        let handle = i64::try_from(self.server.next_id()).unwrap_or(i64::MAX);
        let mut outcome = self.execute_parameterized(&prepared.text, &prepared.declarations, parameters, 3)?;
        self.state.prepared.insert(handle, prepared);
        outcome.returned.insert(0, (0, Type::Int, Value::Int(handle)));
        Ok(outcome)
    }

    fn execute_prepared(&mut self, parameters: &[Parameter]) -> Result<Outcome, Stop> {
        let handle = parameters.first().map_or(0, |parameter| parameter.value.to_integer());
        let Some(prepared) = self.state.prepared.get(&handle).cloned() else {
            return Err(SqlError::new(8179, format!("Could not find prepared statement with handle {handle}.")).into());
        };
        self.execute_parameterized(&prepared.text, &prepared.declarations, parameters, 1)
    }

    /// Executes a parameterized batch. Its arguments start at index `first_argument` of `parameters`.
    fn execute_parameterized(
        &mut self,
        statement: &str,
        declared: &str,
        parameters: &[Parameter],
        first_argument: usize,
    ) -> Result<Outcome, Stop> {
        let declared = declarations(declared)?;
        let given = parameters.iter().enumerate().skip(first_argument);
        let mut variables = BTreeMap::new();
        for (position, (name, kind, _)) in declared.iter().enumerate() {
            let by_name = given.clone().find(|(_, parameter)| parameter.name.to_lowercase() == *name);
            let by_position = given.clone().nth(position).filter(|(_, parameter)| parameter.name.is_empty());
            let Some((_, parameter)) = by_name.or(by_position) else {
                let message = format!(
                    "The parameterized query '({name})' expects the parameter '{name}', which was not supplied."
                );
                return Err(SqlError::new(8178, message).into());
            };
            variables.insert(name.clone(), (*kind, cast(&parameter.value, *kind)));
        }
        for (_, parameter) in given.clone().filter(|(_, parameter)| !parameter.name.is_empty()) {
            if !variables.contains_key(&parameter.name.to_lowercase()) {
                let message = format!("{} is not a parameter for procedure sp_executesql.", parameter.name);
                return Err(SqlError::new(8145, message).into());
            }
        }
        let variables = self.execute_nested(statement, variables)?;
        let mut outcome = Outcome::status(0);
        for (position, (ordinal, parameter)) in given.enumerate() {
            let name = if parameter.name.is_empty() {
                declared.get(position).map(|(name, ..)| name.clone())
            } else {
                Some(parameter.name.to_lowercase())
            };
            if let (true, Some((kind, value))) = (parameter.out, name.and_then(|name| variables.get(&name))) {
                outcome.returned.push((ordinal, *kind, value.clone()));
            }
        }
        Ok(outcome)
    }
}

pub(super) fn missing_parameter(procedure: &str, parameter: &str) -> SqlError {
    let message =
        format!("Procedure or function '{procedure}' expects parameter '{parameter}', which was not supplied.");
    SqlError::new(201, message).state(4).raised_in(procedure)
}
