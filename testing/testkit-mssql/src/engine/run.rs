//! Executes the statements of one request.

use std::collections::BTreeMap;
use std::time::Duration;

use super::error::{Stop, ends_batch, no_variable};
use super::evaluate::{Row, is_true};
use super::server::Server;
use super::session::{Interrupt, Session};
use super::state::State;
use crate::sql::ast::{Expression, Statement};
use crate::sql::parse;
use crate::wire::request::Body;
use crate::wire::tokens::{Reply, SqlError};
use crate::wire::types::{Type, Value};

/// The limit on nested batches, as Microsoft documents it for SQL Server.
const MAX_DEPTH: u32 = 32;

/// The iteration limit of `WHILE`, which stops endless loops. Each iteration also checks for interrupts.
const MAX_ITERATIONS: u64 = 10_000_000;

/// Sends a part of a reply while the request runs.
type Flush<'a> = &'a mut dyn FnMut(&[u8]) -> std::io::Result<()>;

/// The interpreter's state while it executes one request.
pub(crate) struct Run<'a> {
    pub(crate) server: &'a Server,
    pub(crate) session: &'a Session,
    pub(crate) state: &'a mut State,
    pub(crate) reply: &'a mut Reply,
    flush: Flush<'a>,
    pub(crate) variables: BTreeMap<String, (Type, Value)>,
    /// The nesting depth of procedures and dynamic batches.
    pub(crate) depth: u32,
    /// `@@ROWCOUNT`: how many rows the last statement returned or changed.
    pub(super) row_count: u64,
}

impl<'a> Run<'a> {
    pub(crate) fn new(
        server: &'a Server,
        session: &'a Session,
        state: &'a mut State,
        reply: &'a mut Reply,
        flush: Flush<'a>,
    ) -> Self {
        Self { server, session, state, reply, flush, variables: BTreeMap::new(), depth: 0, row_count: 0 }
    }

    /// Executes a request.
    pub(crate) fn execute_request(&mut self, body: &Body, transaction_descriptor: u64) -> Result<(), Stop> {
        let result = self.check_transaction(transaction_descriptor).map_err(Stop::from).and_then(|()| match body {
            Body::Batch(text) => self.execute_batch(text),
            Body::Call(call) => self.execute_rpc(call),
            Body::Transaction(request) => self.transaction_request(request).map_err(Stop::from),
        });
        match result {
            Err(Stop::Failed(error)) => {
                self.report_error(&error);
                Ok(())
            }
            Err(Stop::Abort) => Ok(()),
            other => other,
        }
    }

    /// Reports an error and the end of its statement.
    pub(crate) fn report_error(&mut self, error: &SqlError) {
        self.reply.error(error);
        self.done(None);
    }

    /// Reports the end of a statement, with its row count if it returned a result set.
    pub(super) fn done(&mut self, rows: Option<u64>) {
        self.row_count = rows.unwrap_or(0);
        match self.depth {
            0 => self.reply.done(rows),
            // A result set needs its end token even with NOCOUNT.
            _ if self.state.no_count && rows.is_none() => {}
            _ => self.reply.done_in_procedure(rows),
        }
    }

    /// Parses and executes a batch.
    pub(super) fn execute_batch(&mut self, text: &str) -> Result<(), Stop> {
        match parse(text) {
            Ok(statements) => self.execute_all(&statements),
            Err(error) => {
                self.server.log_unknown(text.to_owned());
                Err(error.into())
            }
        }
    }

    /// Executes a nested batch with its own `variables`, and returns their final values.
    pub(super) fn execute_nested(
        &mut self,
        text: &str,
        variables: BTreeMap<String, (Type, Value)>,
    ) -> Result<BTreeMap<String, (Type, Value)>, Stop> {
        if self.depth >= MAX_DEPTH {
            let message = "Maximum stored procedure, function, trigger, or view nesting level exceeded (limit 32).";
            return Err(SqlError::new(217, message).into());
        }
        let outer_variables = std::mem::replace(&mut self.variables, variables);
        // When a nested batch ends, the options that it changed return to their previous values.
        let options = (self.state.xact_abort, self.state.no_count, self.state.lock_timeout);
        // A nested batch, such as one that `sp_executesql` runs, counts as running inside a procedure.
        self.depth += 1;
        let result = self.execute_batch(text);
        self.depth -= 1;
        (self.state.xact_abort, self.state.no_count, self.state.lock_timeout) = options;
        let variables = std::mem::replace(&mut self.variables, outer_variables);
        result.map(|()| variables)
    }

    pub(super) fn execute_all(&mut self, statements: &[Statement]) -> Result<(), Stop> {
        for statement in statements {
            if let Some(interrupt) = self.session.interrupted() {
                return Err(interrupt.into());
            }
            match self.statement(statement) {
                Ok(()) => {}
                Err(Stop::Failed(error)) => {
                    self.report_error(&error);
                    if self.state.xact_abort {
                        if self.state.transactions > 0 {
                            self.rollback()?;
                        }
                        return Err(Stop::Abort);
                    }
                    if ends_batch(&error) {
                        return Err(Stop::Abort);
                    }
                }
                Err(stop) => return Err(stop),
            }
        }
        Ok(())
    }

    fn statement(&mut self, statement: &Statement) -> Result<(), Stop> {
        match statement {
            Statement::Block(statements) => return self.execute_all(statements),
            Statement::If { condition, then, otherwise } => {
                let chosen = if self.condition(condition)? { Some(then) } else { otherwise.as_ref() };
                self.row_count = 0;
                return chosen.map_or(Ok(()), |chosen| self.execute_all(std::slice::from_ref(chosen)));
            }
            Statement::While { condition, body } => return self.execute_while(condition, body),
            Statement::Declare(declared) => {
                for (name, kind, value) in declared {
                    let value = value.as_ref().map_or(Ok(Value::Null), |value| self.value(value))?;
                    self.variables.insert(name.clone(), (*kind, cast(&value, *kind)));
                }
                return Ok(());
            }
            Statement::Set(name, value) => {
                let value = self.value(value)?;
                self.assign(name, &value)?;
            }
            Statement::Option(option, values) => self.set_option(option, values)?,
            Statement::Select(select) => return self.select_statement(select),
            Statement::Call { result, procedure, arguments } => {
                return self.execute_exec_statement(result.as_deref(), procedure, arguments);
            }
            Statement::Begin => self.begin(),
            Statement::Commit => self.commit()?,
            Statement::Rollback => self.rollback()?,
            Statement::Kill(session) => self.kill(*session)?,
            Statement::Wait(time) => {
                let time = self.value(time)?.text();
                let time = parse_delay(&time).ok_or_else(|| bad_delay(&time))?;
                self.server.sleep(self.session, time)?;
            }
            Statement::Notice(text) => {
                let text = self.value(text)?.text();
                self.reply.info(&SqlError::new(50_000, text).class(0));
                (self.flush)(&self.reply.take()).map_err(|_| Interrupt::Gone)?;
            }
            Statement::CreateSequence(new) => self.create_sequence(new)?,
            Statement::AlterSequence { name, increment, restart } => self.alter_sequence(name, *increment, *restart)?,
            Statement::DropSequence(name) => self.drop_sequence(name)?,
            Statement::CreateTable(name, columns) => self.create_table(name, columns)?,
            Statement::Change(table, change) => return self.change_table(table, change),
        }
        self.done(None);
        Ok(())
    }

    pub(super) fn condition(&mut self, condition: &Expression) -> Result<bool, Stop> {
        Ok(is_true(&self.value(condition)?))
    }

    /// Evaluates an expression that doesn't depend on a row.
    pub(super) fn value(&mut self, expression: &Expression) -> Result<Value, Stop> {
        self.evaluate(expression, &Row::default())
    }

    pub(super) fn assign(&mut self, name: &str, value: &Value) -> Result<(), Stop> {
        let (kind, variable) = self.variables.get_mut(name).ok_or_else(|| no_variable(name))?;
        *variable = cast(value, *kind);
        Ok(())
    }

    fn execute_while(&mut self, condition: &Expression, body: &Statement) -> Result<(), Stop> {
        for _ in 0..MAX_ITERATIONS {
            if let Some(interrupt) = self.session.interrupted() {
                return Err(interrupt.into());
            }
            if !self.condition(condition)? {
                return Ok(());
            }
            self.execute_all(std::slice::from_ref(body))?;
        }
        Err(SqlError::new(50_000, "The loop exceeded the stand-in's iteration limit.").into())
    }
}

/// Converts a value to a type.
pub(crate) fn cast(value: &Value, kind: Type) -> Value {
    match (kind, value) {
        (_, Value::Null) => Value::Null,
        (Type::Bit, value) => Value::Bit(value.to_integer() != 0),
        (Type::TinyInt | Type::SmallInt | Type::Int | Type::BigInt, value) => Value::Int(value.to_integer()),
        (Type::Text(length), value) => {
            let text = value.text();
            match length {
                None => Value::Text(text),
                Some(length) => {
                    let mut units = 0;
                    let fits = |character: &char| {
                        units += character.len_utf16();
                        units <= usize::from(length)
                    };
                    Value::Text(text.chars().take_while(fits).collect())
                }
            }
        }
        (_, value) => value.clone(),
    }
}

/// Parses a `WAITFOR DELAY` time: `hh:mm[:ss[.mss]]`.
fn parse_delay(text: &str) -> Option<Duration> {
    let mut parts = text.trim().split(':');
    let hours: u64 = parts.next()?.parse().ok()?;
    let minutes: u64 = parts.next()?.parse().ok()?;
    let seconds = parts.next().unwrap_or("0");
    let seconds: f64 = seconds.parse().ok()?;
    if parts.next().is_some() || hours > 23 || minutes > 59 || !(0.0..60.0).contains(&seconds) {
        return None;
    }
    Some(Duration::from_secs(hours * 3600 + minutes * 60) + Duration::from_secs_f64(seconds))
}

fn bad_delay(text: &str) -> SqlError {
    SqlError::new(148, format!("Incorrect time syntax in time string '{text}' used with WAITFOR.")).class(15)
}
