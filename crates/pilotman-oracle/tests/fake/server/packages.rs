//! Implements the packages and dynamic SQL statements that the fake database supports.

use std::time::{Duration, UNIX_EPOCH};

use super::super::locks::{ILLEGAL_HANDLE, PARAMETER_ERROR, SessionEnded};
use super::super::plsql::{Arguments, OraError, Packages, Val};
use super::Database;

/// The maximum length of a lock name, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// The packages as one session sees them.
pub(super) struct SessionPackages<'a> {
    pub(super) database: &'a Database,
    pub(super) sid: u64,
}

impl SessionPackages<'_> {
    /// Returns this session's handle for a lock. Oracle's documentation forbids sharing handles between sessions.
    fn lock_handle(&self, id: i64) -> String {
        format!("{id}{:08}", self.sid)
    }

    /// Returns the id of the lock that the `LOCKHANDLE` or `ID` argument names. The inner error is a return code of
    /// `DBMS_LOCK`.
    fn lock_id(&self, arguments: &Arguments) -> Result<Result<i64, i64>, OraError> {
        if let Some(id) = arguments.named.get("ID") {
            let id = id.number()?;
            // Higher ids are reserved for `ALLOCATE_UNIQUE`.
            return Ok(if (0..=1_073_741_823).contains(&id) { Ok(id) } else { Err(PARAMETER_ERROR) });
        }
        let handle = arguments.get("LOCKHANDLE")?.text()?;
        // A handle starts with the ten digits of an allocated id.
        let id = handle.get(..10).and_then(|id| id.parse().ok()).filter(|id| self.lock_handle(*id) == handle);
        Ok(id.ok_or(ILLEGAL_HANDLE))
    }
}

/// Formats a time since 1970 as `J SSSSS FF6`: Julian day, seconds since midnight and microseconds. 1 January 1970 is
/// Julian day 2 440 588.
fn julian_time(time: Duration) -> Val {
    let (days, seconds) = (time.as_secs() / 86_400 + 2_440_588, time.as_secs() % 86_400);
    Val::Text(format!("{days} {seconds:05} {:06}", time.subsec_micros()))
}

fn killed_error(_: SessionEnded) -> OraError {
    OraError(28, "ORA-00028: your session has been killed".into())
}

impl Packages for SessionPackages<'_> {
    fn call(&mut self, name: &str, arguments: &Arguments) -> Result<(Val, Vec<(String, Val)>), OraError> {
        let locks = &self.database.locks;
        let return_code = |code: i64| Ok((Val::Number(code), Vec::new()));
        match name {
            "SYS.DBMS_LOCK.ALLOCATE_UNIQUE" => {
                let name = arguments.get("LOCKNAME")?.text()?;
                arguments.get("LOCKHANDLE")?;
                if name.len() > MAX_NAME_BYTES {
                    return Err(OraError(
                        6502,
                        "ORA-06502: PL/SQL: numeric or value error: the name is too long".into(),
                    ));
                }
                // The real procedure commits the open transaction. Count the commit, so that tests can observe it.
                if let Some(session) = self.database.state().sessions.get_mut(&self.sid) {
                    session.commits += 1;
                }
                let handle = self.lock_handle(locks.allocate(&name));
                Ok((Val::Null, vec![("LOCKHANDLE".into(), Val::Text(handle))]))
            }
            "SYS.DBMS_LOCK.REQUEST" => {
                let (mode, timeout) = (arguments.get("LOCKMODE")?.number()?, arguments.get("TIMEOUT")?.number()?);
                if arguments.get("RELEASE_ON_COMMIT")? != &Val::Boolean(false) {
                    return Err(OraError(6550, "the fake database doesn't support release_on_commit".into()));
                }
                match self.lock_id(arguments)? {
                    Ok(id) => return_code(locks.request(self.sid, id, mode, timeout).map_err(killed_error)?),
                    Err(code) => return_code(code),
                }
            }
            "SYS.DBMS_LOCK.CONVERT" => {
                let (mode, timeout) = (arguments.get("LOCKMODE")?.number()?, arguments.get("TIMEOUT")?.number()?);
                match self.lock_id(arguments)? {
                    Ok(id) => return_code(locks.convert(self.sid, id, mode, timeout).map_err(killed_error)?),
                    Err(code) => return_code(code),
                }
            }
            "SYS.DBMS_LOCK.RELEASE" => match self.lock_id(arguments)? {
                Ok(id) => return_code(locks.release(self.sid, id)),
                Err(code) => return_code(code),
            },
            "SYS.DBMS_APPLICATION_INFO.SET_MODULE" => {
                let module = arguments.get("MODULE_NAME")?.text()?;
                if let Some(session) = self.database.state().sessions.get_mut(&self.sid) {
                    session.module = module;
                }
                Ok((Val::Null, Vec::new()))
            }
            "SYS_CONTEXT" => {
                let [Val::Text(namespace), Val::Text(parameter)] = arguments.positional.as_slice() else {
                    return Err(OraError(6550, "PLS-00306: SYS_CONTEXT".into()));
                };
                let value = match (namespace.as_str(), parameter.as_str()) {
                    ("USERENV", "SID") => self.sid.to_string(),
                    ("USERENV", "SESSIONID") => self.database.state().sessions[&self.sid].serial.to_string(),
                    ("USERENV", "INSTANCE") => "1".to_owned(),
                    ("USERENV", "DATABASE_ROLE") => self.database.state().rights.role.to_owned(),
                    _ => return Err(OraError(2003, "ORA-02003: invalid USERENV parameter".into())),
                };
                Ok((Val::Text(value), Vec::new()))
            }
            other => Err(OraError(6550, format!("PLS-00201: identifier '{other}' must be declared"))),
        }
    }

    fn execute(&mut self, sql: &str) -> Result<Val, OraError> {
        let words: Vec<&str> = sql.split_whitespace().collect();
        let mut state = self.database.state();
        if let Some((_, error)) = state.error_inside_block.take_if(|(trigger, _)| sql.ends_with(*trigger)) {
            return Err(error);
        }
        match words.as_slice() {
            ["ALTER", "SESSION", "SET", "NLS_COMP=BINARY", "NLS_SORT=BINARY"] => Ok(Val::Null),
            ["SELECT", column, "FROM", "DUAL"] => {
                let sequence = column.strip_suffix(".NEXTVAL").ok_or(OraError(904, "ORA-00904".into()))?;
                let next = state.sequences.get_mut(sequence);
                let next = next.ok_or(OraError(2289, "ORA-02289: sequence does not exist".into()))?;
                // The pair is the sequence's last number and its increment.
                next.0 += next.1;
                Ok(Val::Number(next.0))
            }
            ["SELECT", "MAX(increment_by", .., name] => {
                let exists = state.sequences.keys().any(|known| known.ends_with(&name.replace('\'', "\"")));
                Ok(if exists { Val::Text(state.rights.sequence.into()) } else { Val::Null })
            }
            ["SELECT", "TO_CHAR(SYS_EXTRACT_UTC(SYSTIMESTAMP),", ..] => Ok(julian_time(UNIX_EPOCH.elapsed().unwrap())),
            ["SELECT", "TO_CHAR(SYS_EXTRACT_UTC(LEAST(MAX(open_time),", ..] => match state.rights.views {
                true => Ok(julian_time(state.open_time)),
                false => Err(OraError(942, "ORA-00942: table or view does not exist".into())),
            },
            ["ALTER", "SEQUENCE", ..] if !state.rights.alter_sequence => {
                Err(OraError(1031, "ORA-01031: insufficient privileges".into()))
            }
            ["ALTER", "SEQUENCE", sequence, "INCREMENT", "BY", step] => {
                let found = state.sequences.get_mut(*sequence);
                let found = found.ok_or(OraError(2289, "ORA-02289: sequence does not exist".into()))?;
                found.1 = step.parse().map_err(|_| OraError(1722, "ORA-01722: invalid number".into()))?;
                Ok(Val::Null)
            }
            [
                "CREATE",
                "SEQUENCE",
                sequence,
                "START",
                "WITH",
                first,
                "INCREMENT",
                "BY",
                "1",
                "NOCYCLE",
                "CACHE",
                "20",
                "ORDER",
            ] => {
                if !state.rights.create_sequence {
                    return Err(OraError(1031, "ORA-01031: insufficient privileges".into()));
                }
                if state.sequences.contains_key(*sequence) || state.rights.is_sequence_name_taken {
                    return Err(OraError(955, "ORA-00955: name is already used by an existing object".into()));
                }
                let first: i64 = first.parse().map_err(|_| OraError(1722, "ORA-01722: invalid number".into()))?;
                state.sequences.insert((*sequence).to_owned(), (first - 1, 1));
                Ok(Val::Null)
            }
            ["ALTER", "SYSTEM", "KILL", "SESSION", session_id, "IMMEDIATE"] => {
                if !state.rights.alter_system {
                    return Err(OraError(1031, "ORA-01031: insufficient privileges".into()));
                }
                let numbers: Vec<u64> = session_id
                    .trim_matches('\'')
                    .split(',')
                    .filter_map(|part| part.trim_start_matches('@').parse().ok())
                    .collect();
                let [sid, serial, 1] = numbers[..] else {
                    return Err(OraError(26, "ORA-00026: missing or invalid session ID".into()));
                };
                if sid == self.sid {
                    return Err(OraError(27, "ORA-00027: cannot kill current session".into()));
                }
                if state.sessions.get(&sid).is_none_or(|session| session.serial != serial || session.is_killed) {
                    return Err(OraError(30, "ORA-00030: User session ID does not exist.".into()));
                }
                drop(state);
                self.database.kill(sid);
                Ok(Val::Null)
            }
            _ => Err(OraError(900, format!("ORA-00900: invalid SQL statement: {sql}"))),
        }
    }
}
