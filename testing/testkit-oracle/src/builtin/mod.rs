//! The database behind the stand-in: runs statements, and calls `DBMS_LOCK` and the other packages.

mod dml;
mod query;
mod views;

use std::collections::{BTreeMap, HashMap};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::catalog::{Catalog, Privilege};
use crate::database::{Cell, OraError, Outcome, Value};
use crate::dbms_lock::{Ended, Lock, LockTable, MAXWAIT, Sid};
use crate::faults::Moment;
use crate::plsql::{self, Assignable, Call, Expression, Sql, Statement};
use crate::tables::Tables;

/// The number of the only instance.
const INSTANCE: u32 = 1;
/// The id of the only container.
const CONTAINER: u32 = 3;

/// The database behind the stand-in.
#[derive(Debug, Default)]
pub(crate) struct Builtin {
    /// The lock table.
    pub(crate) locks: LockTable,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(crate) struct State {
    pub(crate) catalog: Catalog,
    pub(crate) tables: Tables,
    /// Whether a statement has ever waited for a row that another transaction had locked.
    pub(crate) has_waited_for_row: bool,
    pub(crate) sessions: BTreeMap<Sid, SessionState>,
    /// The injected errors, each with the text that triggers it.
    pub(crate) errors: HashMap<Moment, (String, OraError)>,
    /// How often clients have sent each statement.
    pub(crate) statement_counts: HashMap<String, usize>,
    pub(crate) unknown_statements: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct SessionState {
    user: String,
    program: String,
    /// The application name that the session has set.
    pub(crate) module: Option<String>,
    pub(crate) failovers: u32,
    has_parallel_dml: bool,
}

/// One execution of a statement.
struct Execution<'a> {
    database: &'a Builtin,
    sid: Sid,
    binds: &'a [Value],
    /// For each bind, the value that the statement has assigned to it, if any.
    outs: Vec<Cell>,
    /// For each bind, whether the statement has read the value that the client sent.
    inputs: Vec<bool>,
    variables: BTreeMap<String, Value>,
    /// `None` outside a query.
    scope: Option<query::Scope>,
    /// `SQL%ROWCOUNT`.
    row_count: usize,
    /// Whether the open transaction has run parallel DML.
    has_changed_in_parallel: bool,
}

impl Builtin {
    /// Returns the serial number of a session.
    pub(crate) fn serial(sid: Sid) -> u32 {
        1000 + sid
    }

    pub(crate) fn open(&self, user: String, program: String) -> Result<Sid, OraError> {
        if self.is_denied(Privilege::CreateSession) {
            return Err(OraError::new(1045, format!("user {user} lacks CREATE SESSION privilege; logon denied")));
        }
        let sid = self.locks.open();
        let has_parallel_dml = self.state().catalog.has_parallel_dml;
        self.state().sessions.insert(sid, SessionState { user, program, module: None, failovers: 0, has_parallel_dml });
        Ok(sid)
    }

    /// Executes a client's statement. The binds are in the order in which they first occur in `sql`.
    pub(crate) fn execute(&self, sid: Sid, sql: &str, binds: &[Value]) -> Result<Outcome, OraError> {
        self.locks.check(sid)?;
        *self.state().statement_counts.entry(sql.into()).or_default() += 1;
        self.fail_if_injected(Moment::Before, sql)?;
        let savepoint = self.state().tables.savepoint(sid);
        let is_ascii = self.state().catalog.character_set == "US7ASCII";
        let convert = |bind: &Value| match bind {
            Value::Text(text) if is_ascii => Value::Text(text.replace(|char: char| !char.is_ascii(), "?")),
            other => other.clone(),
        };
        let binds: Vec<_> = binds.iter().map(convert).collect();
        let outcome = self.run(sid, sql, &binds).inspect_err(|error| {
            // A statement or a block that fails has no effect on the tables, except for what it has committed.
            self.state().tables.roll_back(sid, savepoint);
            // These codes mean: unknown column, unknown table, and a statement that doesn't compile.
            if matches!(error.code, 904 | 942 | 6550) {
                self.state().unknown_statements.push(sql.into());
            }
        })?;
        self.fail_if_injected(Moment::After, sql)?;
        Ok(outcome)
    }

    fn run(&self, sid: Sid, sql: &str, binds: &[Value]) -> Result<Outcome, OraError> {
        let mut execution = Execution {
            database: self,
            sid,
            binds,
            outs: vec![None; binds.len()],
            inputs: vec![false; binds.len()],
            variables: BTreeMap::new(),
            scope: None,
            row_count: 0,
            has_changed_in_parallel: false,
        };
        execution.execute(plsql::parse(sql)?)
    }

    fn fail_if_injected(&self, moment: Moment, sql: &str) -> Result<(), OraError> {
        let errors = &mut self.state().errors;
        let is_due = errors.get(&moment).is_some_and(|(text, _)| match moment {
            Moment::Before | Moment::After => sql.contains(text),
            Moment::Inside => sql.ends_with(text),
        });
        match is_due.then(|| errors.remove(&moment)).flatten() {
            Some((_, error)) => Err(error),
            None => Ok(()),
        }
    }

    pub(crate) fn close(&self, sid: Sid) {
        self.locks.close(sid);
        self.state().sessions.remove(&sid);
        self.roll_back(sid);
    }

    pub(crate) fn commit(&self, sid: Sid) {
        self.state().tables.commit(sid);
        self.locks.end_transaction(sid);
    }

    pub(crate) fn roll_back(&self, sid: Sid) {
        self.state().tables.roll_back(sid, 0);
        self.locks.end_transaction(sid);
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_denied(&self, privilege: Privilege) -> bool {
        !self.state().catalog.allows(privilege)
    }
}

impl From<Ended> for OraError {
    fn from(ended: Ended) -> Self {
        match ended {
            Ended::Interrupted => Self::new(1013, "user requested cancel of current operation"),
            Ended::Killed => Self::new(28, "your session has been killed"),
            Ended::Closed => Self::new(1012, "not logged on"),
        }
    }
}

impl Execution<'_> {
    fn execute(&mut self, sql: Sql) -> Result<Outcome, OraError> {
        match sql {
            Sql::Select(query) => return self.select(&query),
            Sql::Block(statements, handler) => {
                let outcome = self.block(&statements);
                // A block that doesn't compile doesn't run its handler.
                if outcome.as_ref().is_err_and(|error| error.code != 6550) {
                    self.statements(&handler)?;
                }
                return outcome;
            }
            Sql::Dml(dml) => self.dml(&dml)?,
            Sql::CreateTable(name, layout) => {
                self.database.commit(self.sid);
                let name = self.qualify(&name)?;
                let mut state = self.database.state();
                state.catalog.require(Privilege::CreateTable)?;
                if state.tables.exists(&name) || state.catalog.other_objects.contains(&name) {
                    return Err(OraError::new(955, "name is already used by an existing object"));
                }
                state.tables.create(name, layout);
            }
            Sql::AlterSession => {}
            Sql::DisableParallelDml => {
                if let Some(session) = self.database.state().sessions.get_mut(&self.sid) {
                    session.has_parallel_dml = false;
                }
            }
            Sql::KillSession(session) => self.kill_session(&session)?,
            Sql::CreateSequence(name, sequence) => {
                let name = self.qualify(&name)?;
                self.database.state().catalog.create_sequence(name, sequence)?;
            }
            Sql::SetIncrement(name, increment) => {
                let name = self.qualify(&name)?;
                let catalog = &mut self.database.state().catalog;
                catalog.require(Privilege::AlterSequence)?;
                catalog.sequence(&name)?.increment = increment;
            }
        }
        Ok(Outcome::Done)
    }

    /// Adds the user's schema to an object's name that has none.
    fn qualify(&self, name: &str) -> Result<String, OraError> {
        Ok(if name.contains('.') { name.into() } else { format!("{}.{name}", self.sys_context("CURRENT_SCHEMA")?) })
    }

    fn execute_immediate(&self, sql: &str) -> Result<Outcome, OraError> {
        self.database.fail_if_injected(Moment::Inside, sql)?;
        self.database.run(self.sid, sql, &[])
    }

    fn block(&mut self, statements: &[Statement]) -> Result<Outcome, OraError> {
        // If a block needs a missing privilege, none of it runs.
        let is_lock_call = |call: &Call| call.routine.starts_with("DBMS_LOCK.");
        let uses_locks = statements.iter().any(|statement| match statement {
            Statement::Call(call) | Statement::Assign(_, Expression::Call(call)) => is_lock_call(call),
            _ => false,
        });
        if uses_locks && self.database.is_denied(Privilege::DbmsLock) {
            return Err(undeclared("SYS.DBMS_LOCK"));
        }
        if let Some(cursor) = self.statements(statements)? {
            return Ok(cursor);
        }
        // A bind that the block hasn't assigned is an input, even if only a skipped branch reads it.
        let inputs = self.inputs.iter().zip(&self.outs).map(|(is_read, out)| *is_read || out.is_none()).collect();
        Ok(Outcome::Block { outs: std::mem::take(&mut self.outs), inputs })
    }

    /// Runs statements. Stops at one that opens a cursor, and returns its rows.
    fn statements(&mut self, statements: &[Statement]) -> Result<Option<Outcome>, OraError> {
        for statement in statements {
            match statement {
                Statement::If(conditions, branch) => {
                    if self.meets_all(conditions, true)?
                        && let Some(cursor) = self.statements(branch)?
                    {
                        return Ok(Some(cursor));
                    }
                }
                // The compiler finds a missing table, column or privilege in the SQL of a block.
                Statement::Dml(dml) => self.dml(dml).map_err(|error| match error.code {
                    904 | 942 | 1031 => OraError::not_compiled(format_args!("PL/SQL: {error}")),
                    _ => error,
                })?,
                Statement::Assign(target, expression) => {
                    let value = self.evaluate(expression)?;
                    self.assign(target, value);
                }
                Statement::Call(call) => self.procedure(call)?,
                Statement::Open(query, using) => {
                    let binds = self.evaluate_all(using)?;
                    return self.database.run(self.sid, query, &binds).map(Some);
                }
                Statement::Immediate(sql, into) => match (self.execute_immediate(sql)?, into) {
                    (Outcome::Rows { rows, .. }, Some(target)) => {
                        let value = rows.into_iter().flatten().next();
                        self.assign(target, value.ok_or_else(|| OraError::new(1403, "no data found"))?);
                    }
                    (_, None) => {}
                    (_, Some(_)) => return Err(OraError::new(1007, "variable not in select list")),
                },
            }
        }
        Ok(None)
    }

    fn assign(&mut self, target: &Assignable, value: Value) {
        let value = if value == Value::Text(String::new()) { Value::Null } else { value };
        match target {
            // Ignore an assignment to a missing bind. Only reading such a bind is an error.
            Assignable::Bind(number) => {
                self.outs.iter_mut().skip(*number).take(1).for_each(|out| *out = Some(value.clone()))
            }
            Assignable::Variable(name) => drop(self.variables.insert(name.clone(), value)),
        }
    }

    fn evaluate(&mut self, expression: &Expression) -> Result<Value, OraError> {
        match expression {
            Expression::Text(text) => Ok(Value::Text(text.clone())),
            Expression::Number(number) => Ok(Value::Number(*number)),
            Expression::Null => Ok(Value::Null),
            Expression::Assignable(Assignable::Variable(name)) => {
                Ok(self.variables.get(name).cloned().unwrap_or(Value::Null))
            }
            Expression::Assignable(Assignable::Bind(number)) => {
                let sent = self.binds.get(*number).ok_or_else(|| OraError::new(1008, "not all variables bound"))?;
                if let Some(written) = &self.outs[*number] {
                    return Ok(written.clone());
                }
                self.inputs[*number] = true;
                Ok(sent.clone())
            }
            Expression::Call(call) => self.function(call),
            Expression::Case(conditions, choices) => {
                let is_met = self.meets_all(conditions, true)?;
                self.evaluate(&choices[usize::from(!is_met)])
            }
        }
    }

    fn function(&mut self, call: &Call) -> Result<Value, OraError> {
        let locks = &self.database.locks;
        let sid = self.sid;
        let answer = match call.routine.as_str() {
            "DBMS_LOCK.REQUEST" => {
                let arguments = self.arguments(call, &["LOCKHANDLE", "LOCKMODE", "TIMEOUT", "RELEASE_ON_COMMIT"])?;
                // The default mode, 6, is exclusive.
                let (mode, timeout) = (arguments.number("LOCKMODE", 6)?, arguments.number("TIMEOUT", MAXWAIT)?);
                let until_commit = arguments.number("RELEASE_ON_COMMIT", 0)? != 0;
                locks.request(sid, arguments.lock()?, mode, timeout, until_commit)?
            }
            "DBMS_LOCK.CONVERT" => {
                let arguments = self.arguments(call, &["LOCKHANDLE", "LOCKMODE", "TIMEOUT"])?;
                let (mode, timeout) = (arguments.number("LOCKMODE", -1)?, arguments.number("TIMEOUT", MAXWAIT)?);
                locks.convert(sid, arguments.lock()?, mode, timeout)?
            }
            "DBMS_LOCK.RELEASE" => {
                let arguments = self.arguments(call, &["LOCKHANDLE"])?;
                locks.release(sid, arguments.lock()?)?
            }
            "DBMS_UTILITY.IS_CLUSTER_DATABASE" => self.database.state().catalog.is_cluster.into(),
            "SYS_CONTEXT" => {
                let arguments = self.arguments(call, &["NAMESPACE", "PARAMETER"])?;
                return self.sys_context(arguments.text("PARAMETER")?).map(Value::Text);
            }
            other => {
                let Some(name) = other.strip_suffix(".NEXTVAL") else { return self.column_or_function(call) };
                let name = self.qualify(name)?;
                let mut state = self.database.state();
                let sequence = state.catalog.sequence(&name)?;
                sequence.last += sequence.increment;
                sequence.last
            }
        };
        Ok(Value::Number(answer))
    }

    fn procedure(&mut self, call: &Call) -> Result<(), OraError> {
        match call.routine.as_str() {
            "DBMS_LOCK.ALLOCATE_UNIQUE" => {
                let is_handle = |(index, (name, _)): &(usize, &(Option<String>, Expression))| {
                    name.as_deref().map_or(*index == 1, |name| name == "LOCKHANDLE")
                };
                let handle = call.arguments.iter().enumerate().find(is_handle);
                let Some((_, (_, Expression::Assignable(target)))) = handle else { return Err(wrong_arguments(call)) };
                let arguments = self.arguments(call, &["LOCKNAME", "LOCKHANDLE", "EXPIRATION_SECS"])?;
                let name = arguments.text("LOCKNAME")?;
                let handle = self.database.locks.allocate_unique(self.sid, name).ok_or_else(|| {
                    OraError::new(
                        20000,
                        format!("ORU-10003: Unable to find or insert lock {name} into catalog dbms_lock_allocated"),
                    )
                })?;
                // `ALLOCATE_UNIQUE` commits the transaction, as documented.
                self.database.commit(self.sid);
                self.assign(target, Value::Text(handle));
            }
            "DBMS_LOCK.SLEEP" => {
                let seconds = self.arguments(call, &["SECONDS"])?.text("SECONDS")?.parse();
                std::thread::sleep(Duration::from_secs_f64(seconds.map_err(|_| wrong_arguments(call))?));
            }
            "DBMS_APPLICATION_INFO.SET_MODULE" => {
                let arguments = self.arguments(call, &["MODULE_NAME", "ACTION_NAME"])?;
                let module = arguments.text("MODULE_NAME")?.to_owned();
                self.database.state().sessions.get_mut(&self.sid).ok_or(Ended::Closed)?.module = Some(module);
            }
            other => return Err(undeclared(other)),
        }
        Ok(())
    }

    fn sys_context(&self, parameter: &str) -> Result<String, OraError> {
        let state = self.database.state();
        let session = state.sessions.get(&self.sid).ok_or(Ended::Closed)?;
        Ok(match parameter.to_uppercase().as_str() {
            "SID" => self.sid.to_string(),
            "SESSIONID" => format!("{}{:03}", self.sid, session.failovers),
            "INSTANCE" => INSTANCE.to_string(),
            "CON_ID" => CONTAINER.to_string(),
            "CURRENT_SCHEMA" => session.user.clone(),
            "DATABASE_ROLE" => state.catalog.role.into(),
            _ => return Err(OraError::new(2003, "invalid USERENV parameter")),
        })
    }

    /// Kills the session `SID,SERIAL#` or `SID,SERIAL#,@INSTANCE`.
    fn kill_session(&self, session: &str) -> Result<(), OraError> {
        self.database.state().catalog.require(Privilege::AlterSystem)?;
        let session = session.strip_suffix(&format!(",@{INSTANCE}")).unwrap_or(session);
        let numbers: Vec<_> = session.split(',').map(|number| number.trim().parse::<u32>()).collect();
        let [Ok(sid), Ok(serial)] = numbers[..] else {
            return Err(OraError::new(26, "missing or invalid session ID"));
        };
        if sid == self.sid {
            Err(OraError::new(27, "cannot kill current session"))
        } else if serial == Builtin::serial(sid) && self.database.locks.kill(sid) {
            Ok(())
        } else {
            Err(OraError::new(30, "User session ID does not exist."))
        }
    }

    /// Evaluates a call's arguments and maps them to parameter names.
    fn arguments(&mut self, call: &Call, parameters: &[&'static str]) -> Result<Arguments, OraError> {
        let mut arguments = Arguments(BTreeMap::new());
        for (index, (name, expression)) in call.arguments.iter().enumerate() {
            let name = match name {
                None => *parameters.get(index).ok_or_else(|| wrong_arguments(call))?,
                // The overload that takes a user-chosen lock id.
                Some(name) if name == "ID" && parameters[0] == "LOCKHANDLE" => "LOCKHANDLE",
                Some(name) => *parameters.iter().find(|known| **known == name).ok_or_else(|| wrong_arguments(call))?,
            };
            // Don't evaluate the handle of `ALLOCATE_UNIQUE`, which is an output parameter.
            let is_out = name == "LOCKHANDLE" && parameters[0] == "LOCKNAME";
            let value = if is_out { Value::Null } else { self.evaluate(expression)? };
            arguments.0.insert(name, value);
        }
        Ok(arguments)
    }
}

struct Arguments(BTreeMap<&'static str, Value>);

impl Arguments {
    fn number(&self, name: &str, default: i64) -> Result<i64, OraError> {
        match self.0.get(name) {
            None => Ok(default),
            // Treat NULL as -1, which is out of range for every parameter.
            Some(Value::Null) => Ok(-1),
            Some(Value::Number(number)) => Ok(*number),
            Some(Value::Text(text)) => {
                text.trim().parse().map_err(|_| OraError::new(6502, "PL/SQL: numeric or value error"))
            }
        }
    }

    fn text(&self, name: &str) -> Result<&str, OraError> {
        match self.0.get(name) {
            Some(Value::Text(text)) => Ok(text),
            Some(Value::Null) => Ok(""),
            _ => Err(OraError::not_compiled(format_args!("PLS-00306: wrong number or types of arguments: {name}"))),
        }
    }

    fn lock(&self) -> Result<Lock<'_>, OraError> {
        match self.0.get("LOCKHANDLE") {
            Some(Value::Number(id)) => Ok(Lock::Id(*id)),
            _ => self.text("LOCKHANDLE").map(Lock::Handle),
        }
    }
}

fn undeclared(name: &str) -> OraError {
    OraError::not_compiled(format_args!("PLS-00201: identifier '{name}' must be declared"))
}

fn wrong_arguments(call: &Call) -> OraError {
    OraError::not_compiled(format_args!("PLS-00306: wrong number or types of arguments in call to '{}'", call.routine))
}
