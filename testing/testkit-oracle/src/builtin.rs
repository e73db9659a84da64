//! The database behind the stand-in: `DBMS_LOCK`, sequences, and the few other features that the backend uses.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use crate::database::{Cell, Column, OraError, Outcome, Value};
use crate::dbms_lock::{Ended, Lock, LockTable, MAXWAIT, Sid};
use crate::plsql::{self, Assignable, Call, Expression, Sql, Statement};

/// The Julian day number of the Unix epoch.
const UNIX_EPOCH_JULIAN_DAY: u64 = 2_440_588;

/// A privilege that a test can deny.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Privilege {
    /// EXECUTE on DBMS_LOCK.
    DbmsLock,
    /// ALTER SYSTEM.
    AlterSystem,
}

/// The database behind the stand-in.
#[derive(Debug, Default)]
pub(crate) struct Builtin {
    /// The lock table.
    pub(crate) locks: LockTable,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    denied: BTreeSet<Privilege>,
    /// The last value and the increment of each sequence, by name.
    sequences: BTreeMap<String, (i64, i64)>,
    modules: BTreeMap<Sid, String>,
    unknown_statements: Vec<String>,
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
}

impl Builtin {
    /// Returns the serial number of a session.
    pub(crate) fn serial(sid: Sid) -> u32 {
        1000 + sid
    }

    /// Executes a statement. The binds are in the order in which they first occur in `sql`.
    pub(crate) fn execute(&self, sid: Sid, sql: &str, binds: &[Value]) -> Result<Outcome, OraError> {
        self.locks.check(sid)?;
        let mut execution = Execution {
            database: self,
            sid,
            binds,
            outs: vec![None; binds.len()],
            inputs: vec![false; binds.len()],
            variables: BTreeMap::new(),
        };
        let result = execution.execute(sql);
        // These codes mean: invalid statement, unknown table, and PL/SQL that doesn't compile.
        if result.as_ref().is_err_and(|error| matches!(error.code, 900 | 942 | 6550)) {
            self.state().unknown_statements.push(sql.into());
        }
        result
    }

    pub(crate) fn close(&self, sid: Sid) {
        self.state().modules.remove(&sid);
        self.locks.close(sid);
    }

    /// Denies the user a privilege.
    pub(crate) fn deny(&self, privilege: Privilege) {
        self.state().denied.insert(privilege);
    }

    /// Returns the statements received so far that the stand-in doesn't know.
    pub(crate) fn unknown_statements(&self) -> Vec<String> {
        self.state().unknown_statements.clone()
    }

    /// Returns the `MODULE` (the application name) that a session has set.
    pub(crate) fn module(&self, sid: Sid) -> Option<String> {
        self.state().modules.get(&sid).cloned()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn is_denied(&self, privilege: Privilege) -> bool {
        self.state().denied.contains(&privilege)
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
    fn execute(&mut self, sql: &str) -> Result<Outcome, OraError> {
        let words: Vec<String> = sql.split_whitespace().take(6).map(str::to_uppercase).collect();
        match words.iter().map(String::as_str).collect::<Vec<_>>().as_slice() {
            ["ALTER", "SESSION", "SET", ..] => Ok(Outcome::Done),
            ["ALTER", "SYSTEM", "KILL", "SESSION", ..] => self.kill_session(sql),
            ["CREATE", "SEQUENCE", name, "START", "WITH", first] => self.create_sequence(name, first),
            ["CREATE", "SEQUENCE", name, ..] => self.create_sequence(name, "1"),
            ["ALTER", "SEQUENCE", name, "INCREMENT", "BY", step] => {
                let mut state = self.database.state();
                let found = state.sequences.get_mut(name.trim_matches('"'));
                let found = found.ok_or_else(|| OraError::new(2289, "sequence does not exist"))?;
                found.1 = step.parse().map_err(|_| OraError::new(1722, "invalid number"))?;
                Ok(Outcome::Done)
            }
            // Opens a `REF CURSOR` for a quoted query. The first bind is the cursor; the query gets the others.
            ["BEGIN", "OPEN", _, "FOR", ..] => {
                let query = sql.split_once('\'').and_then(|(_, rest)| rest.rsplit_once('\'')).unwrap_or_default().0;
                self.binds = self.binds.get(1..).unwrap_or_default();
                self.execute(&query.replace("''", "'"))
            }
            ["SELECT", "VERSION", "FROM", "PRODUCT_COMPONENT_VERSION", ..] => {
                self.select(&[("VERSION".into(), Expression::Text("19.0.0.0.0".into()))])
            }
            // The query for the time at which the database was opened. Answer as if V$CONTAINERS were empty.
            ["SELECT", "TO_CHAR(SYS_EXTRACT_UTC(LEAST(MAX(OPEN_TIME),", ..] => {
                self.select(&[("COLUMN1".into(), Expression::Null)])
            }
            // The query for a sequence's settings. Answer as if ALL_SEQUENCES didn't list the sequence, as happens when
            // its name is a synonym.
            ["SELECT", "MAX(INCREMENT_BY", ..] => self.select(&[("COLUMN1".into(), Expression::Null)]),
            ["SELECT", "TO_CHAR(SYS_EXTRACT_UTC(SYSTIMESTAMP),", "'J", "SSSSS", "FF6')", ..] => {
                let time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
                let (days, seconds) = (time.as_secs() / 86_400 + UNIX_EPOCH_JULIAN_DAY, time.as_secs() % 86_400);
                let text = format!("{days} {seconds:05} {:06}", time.subsec_micros());
                let columns = vec![Column { name: "COLUMN1".into(), is_number: false }];
                Ok(Outcome::Rows { columns, rows: vec![vec![Value::Text(text)]] })
            }
            _ => match plsql::parse(sql)? {
                Sql::Select(columns) => self.select(&columns),
                Sql::Block(statements) => self.block(&statements),
            },
        }
    }

    fn select(&mut self, selected: &[(String, Expression)]) -> Result<Outcome, OraError> {
        let mut columns = Vec::new();
        let mut row = Vec::new();
        for (name, expression) in selected {
            let value = self.evaluate(expression)?;
            columns.push(Column { name: name.clone(), is_number: matches!(value, Value::Number(_)) });
            row.push(value);
        }
        Ok(Outcome::Rows { columns, rows: vec![row] })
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
        for statement in statements {
            match statement {
                Statement::Assign(target, expression) => {
                    let value = self.evaluate(expression)?;
                    self.assign(target, value);
                }
                Statement::Call(call) => self.procedure(call)?,
                Statement::Immediate(sql, into) => match (self.execute(sql)?, into) {
                    (Outcome::Rows { rows, .. }, Some(target)) => {
                        let value = rows.into_iter().flatten().next();
                        self.assign(target, value.ok_or_else(|| OraError::new(1403, "no data found"))?);
                    }
                    (_, None) => {}
                    (_, Some(_)) => return Err(OraError::new(1007, "variable not in select list")),
                },
            }
        }
        Ok(Outcome::Block { outs: std::mem::take(&mut self.outs), inputs: std::mem::take(&mut self.inputs) })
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
            "SYS_CONTEXT" => {
                let arguments = self.arguments(call, &["NAMESPACE", "PARAMETER"])?;
                return self.sys_context(arguments.text("PARAMETER")?);
            }
            sequence => {
                let name = sequence.strip_suffix(".NEXTVAL").ok_or_else(|| undeclared(sequence))?.to_owned();
                let mut state = self.database.state();
                let value =
                    state.sequences.get_mut(&name).ok_or_else(|| OraError::new(2289, "sequence does not exist"))?;
                value.0 += value.1;
                value.0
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
                let handle = self.database.locks.allocate_unique(name).ok_or_else(|| {
                    OraError::new(
                        20000,
                        format!("ORU-10003: Unable to find or insert lock {name} into catalog dbms_lock_allocated"),
                    )
                })?;
                // `ALLOCATE_UNIQUE` commits the transaction, as documented.
                self.database.locks.end_transaction(self.sid);
                self.assign(target, Value::Text(handle));
            }
            "DBMS_APPLICATION_INFO.SET_MODULE" => {
                let arguments = self.arguments(call, &["MODULE_NAME", "ACTION_NAME"])?;
                let module = arguments.text("MODULE_NAME")?.to_owned();
                self.database.state().modules.insert(self.sid, module);
            }
            other => return Err(undeclared(other)),
        }
        Ok(())
    }

    fn sys_context(&self, parameter: &str) -> Result<Value, OraError> {
        match parameter.to_uppercase().as_str() {
            "SID" => Ok(Value::Text(self.sid.to_string())),
            "INSTANCE" => Ok(Value::Text("1".into())),
            "DATABASE_ROLE" => Ok(Value::Text("PRIMARY".into())),
            _ => Err(OraError::new(2003, "invalid USERENV parameter")),
        }
    }

    fn kill_session(&self, sql: &str) -> Result<Outcome, OraError> {
        if self.database.is_denied(Privilege::AlterSystem) {
            return Err(OraError::new(1031, "insufficient privileges"));
        }
        let mut numbers = sql.split('\'').nth(1).unwrap_or_default().split(',').map(|number| number.trim().parse());
        let (Some(Ok(sid)), Some(Ok(serial))) = (numbers.next(), numbers.next()) else {
            return Err(OraError::new(26, "missing or invalid session ID"));
        };
        if sid == self.sid {
            Err(OraError::new(27, "cannot kill current session"))
        } else if serial == Builtin::serial(sid) && self.database.locks.kill(sid) {
            Ok(Outcome::Done)
        } else {
            Err(OraError::new(30, "User session ID does not exist."))
        }
    }

    fn create_sequence(&self, name: &str, first: &str) -> Result<Outcome, OraError> {
        let first: i64 = first.parse().map_err(|_| OraError::new(1722, "invalid number"))?;
        match self.database.state().sequences.entry(name.trim_matches('"').into()) {
            Entry::Occupied(_) => Err(OraError::new(955, "name is already used by an existing object")),
            Entry::Vacant(entry) => {
                // Store the value before `first`, so that the first NEXTVAL returns `first`.
                entry.insert((first.saturating_sub(1), 1));
                Ok(Outcome::Done)
            }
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
