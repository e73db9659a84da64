//! Builds the PL/SQL blocks and queries, and reads their results. A function that returns a [`Call`] only builds it;
//! its comment describes what the call does on the server.
//!
//! Oracle describes the lock calls in its [chapter on `DBMS_LOCK`].
//!
//! [chapter on `DBMS_LOCK`]: https://docs.oracle.com/en/database/oracle/oracle-database/18/arpls/DBMS_LOCK.html

pub(crate) mod records;

use crate::driver::{Call, Value};
use crate::request::Mode;

/// ORA-00955: a sequence or table can't be created, because an object has its name.
pub(crate) const ALREADY_EXISTS: Option<u32> = Some(955);

/// The maximum number of locks that one block releases.
pub(crate) const MAX_RELEASES_PER_BLOCK: usize = 16;

/// Releases a dummy lock, whose id is the highest that a program can choose. Nobody holds that lock, and the call needs
/// only the permission to use `DBMS_LOCK`.
const CHECK: &str = "BEGIN :answer := SYS.DBMS_LOCK.RELEASE(id => 1073741823); END;";

/// Sets up a session and queries its ids. The session then compares names byte by byte, whatever the client's
/// settings.
///
/// Some services of Autonomous Database enable parallel DML. A block that changes a table twice can then fail with
/// ORA-12838.
pub(crate) fn set_up_session(module: &str) -> Call {
    Call::new(
        "BEGIN EXECUTE IMMEDIATE 'ALTER SESSION SET NLS_COMP=BINARY NLS_SORT=BINARY'; \
         EXECUTE IMMEDIATE 'ALTER SESSION DISABLE PARALLEL DML'; \
         SYS.DBMS_APPLICATION_INFO.SET_MODULE(module_name => :module, action_name => NULL); \
         :sid := SYS_CONTEXT('USERENV', 'SID'); \
         :instance := SYS_CONTEXT('USERENV', 'INSTANCE'); \
         :role := SYS_CONTEXT('USERENV', 'DATABASE_ROLE'); END;",
    )
    .text("module", module)
    .out_text("sid")
    .out_text("instance")
    .out_text("role")
}

/// Checks that `DBMS_LOCK` is usable by releasing a dummy lock. The expected result is "not held".
pub(crate) fn check() -> Call {
    Call::new(CHECK).out_number("answer")
}

/// Allocates a handle and requests the lock. `ALLOCATE_UNIQUE` commits, which is harmless because the session has no
/// open transaction.
pub(crate) fn first_request(name: &str, mode: Mode, seconds: u8) -> Call {
    Call::new(
        "DECLARE handle VARCHAR2(128); BEGIN \
         SYS.DBMS_LOCK.ALLOCATE_UNIQUE(lockname => :name, lockhandle => handle); :handle := handle; \
         :answer := SYS.DBMS_LOCK.REQUEST(lockhandle => handle, lockmode => :lockmode, timeout => :timeout, \
         release_on_commit => FALSE); END;",
    )
    .text("name", name)
    .out_text("handle")
    .out_number("answer")
    .number("lockmode", mode as i64)
    .number("timeout", seconds.into())
}

/// Requests a lock by its handle, waiting up to `seconds` for it.
pub(crate) fn request(handle: &str, mode: Mode, seconds: u8) -> Call {
    Call::new(
        "BEGIN :answer := SYS.DBMS_LOCK.REQUEST(lockhandle => :handle, lockmode => :lockmode, timeout => :timeout, \
         release_on_commit => FALSE); END;",
    )
    .out_number("answer")
    .text("handle", handle)
    .number("lockmode", mode as i64)
    .number("timeout", seconds.into())
}

/// Waits up to `seconds` for a lock, and releases it as soon as it is granted.
pub(crate) fn request_and_release(handle: &str, mode: Mode, seconds: u8) -> Call {
    let text = "BEGIN :answer := SYS.DBMS_LOCK.REQUEST(lockhandle => :handle, lockmode => :lockmode, \
                timeout => :timeout, release_on_commit => FALSE); \
                :released := SYS.DBMS_LOCK.RELEASE(lockhandle => :handle); END;";
    Call { text: text.into(), ..request(handle, mode, seconds) }.out_number("released")
}

/// Allocates a handle for each of these names.
pub(crate) fn allocate(names: &[&str]) -> Call {
    let mut text = "DECLARE handle VARCHAR2(128); BEGIN ".to_owned();
    let mut call = Call::new("");
    for (nth, name) in (1..).zip(names) {
        text += &format!(
            "SYS.DBMS_LOCK.ALLOCATE_UNIQUE(lockname => :name{nth}, lockhandle => handle); :handle{nth} := handle; "
        );
        call = call.text(format!("name{nth}"), *name).out_text(format!("handle{nth}"));
    }
    Call { text: (text + "END;").into(), ..call }
}

/// Requests these locks exclusively and without waiting, until a request doesn't time out. Returns the last request's
/// result, and the index of its handle.
pub(crate) fn request_any<'a>(handles: impl Iterator<Item = &'a str>) -> Call {
    let mut text = "DECLARE answer NUMBER; tried NUMBER; BEGIN answer := 1; ".to_owned();
    let mut call = Call::new("");
    for (index, handle) in handles.enumerate() {
        text += &format!(
            "IF answer = 1 THEN tried := {index}; answer := SYS.DBMS_LOCK.REQUEST(lockhandle => :handle{index}, \
             lockmode => 6, timeout => 0, release_on_commit => FALSE); END IF; "
        );
        call = call.text(format!("handle{index}"), handle);
    }
    text += ":answer := answer; :tried := tried; END;";
    Call { text: text.into(), ..call }.out_number("answer").out_number("tried")
}

/// Waits up to `seconds` for a semaphore's gate, and keeps it for 20 ms if the permit is held. Returns the results of
/// that request and of the two releases. The session must not hold the permit itself.
pub(crate) fn pause_at_gate(gate: &str, permit: &str, seconds: u8) -> Call {
    Call::new(
        "DECLARE answer NUMBER; BEGIN answer := SYS.DBMS_LOCK.REQUEST(lockhandle => :gate, lockmode => 6, \
         timeout => :timeout, release_on_commit => FALSE); \
         IF answer = 0 THEN IF SYS.DBMS_LOCK.REQUEST(lockhandle => :permit, lockmode => 2, timeout => 0, \
         release_on_commit => FALSE) = 1 THEN SYS.DBMS_LOCK.SLEEP(0.02); END IF; END IF; :answer := answer; \
         :permit_released := SYS.DBMS_LOCK.RELEASE(lockhandle => :permit); \
         :gate_released := SYS.DBMS_LOCK.RELEASE(lockhandle => :gate); END;",
    )
    .text("gate", gate)
    .number("timeout", seconds.into())
    .text("permit", permit)
    .out_number("answer")
    .out_number("permit_released")
    .out_number("gate_released")
}

/// Changes the mode of a held lock.
pub(crate) fn convert(handle: &str, mode: Mode, seconds: u8) -> Call {
    Call::new(
        "BEGIN :answer := SYS.DBMS_LOCK.CONVERT(lockhandle => :handle, lockmode => :lockmode, timeout => :timeout); END;",
    )
    .out_number("answer")
    .text("handle", handle)
    .number("lockmode", mode as i64)
    .number("timeout", seconds.into())
}

/// Releases these locks.
pub(crate) fn release<'a>(handles: impl Iterator<Item = &'a str>) -> Call {
    let handles: Vec<_> = handles.collect();
    let calls: Vec<_> = (1..=handles.len())
        .map(|nth| format!(":answer{nth} := SYS.DBMS_LOCK.RELEASE(lockhandle => :handle{nth});"))
        .collect();
    let call = Call::new(format!("BEGIN {} END;", calls.join(" ")));
    (1..)
        .zip(handles)
        .fold(call, |call, (nth, handle)| call.out_number(format!("answer{nth}")).text(format!("handle{nth}"), handle))
}

/// Calls `ALLOCATE_UNIQUE` again, so that a lock name doesn't expire. The database may forget a name that nobody
/// has requested for ten days, and would then give its lock another id.
pub(crate) fn refresh(name: &str) -> Call {
    Call::new(
        "DECLARE handle VARCHAR2(128); BEGIN \
         SYS.DBMS_LOCK.ALLOCATE_UNIQUE(lockname => :name, lockhandle => handle); :handle := handle; END;",
    )
    .text("name", name)
    .out_text("handle")
}

/// Returns the next number of a sequence. Its name must be quoted.
pub(crate) fn token(sequence: &str) -> Call {
    Call::new(format!(
        "DECLARE token NUMBER; BEGIN EXECUTE IMMEDIATE 'SELECT {sequence}.NEXTVAL FROM DUAL' INTO token; \
         :token := token; END;"
    ))
    .out_number("token")
}

/// Returns the database's current time: Julian day, seconds and microseconds.
pub(crate) fn time() -> Call {
    Call::new(
        "DECLARE now VARCHAR2(40); BEGIN EXECUTE IMMEDIATE 'SELECT TO_CHAR(SYS_EXTRACT_UTC(SYSTIMESTAMP), ''J SSSSS FF6'') \
         FROM DUAL' INTO now; :time := now; END;",
    )
    .out_text("time")
}

/// Returns when the database was last opened, in the format of [`time`].
pub(crate) fn open_time() -> Call {
    Call::new(
        "DECLARE opened VARCHAR2(40); BEGIN EXECUTE IMMEDIATE 'SELECT TO_CHAR(SYS_EXTRACT_UTC(LEAST(MAX(open_time), \
         SYSTIMESTAMP)), ''J SSSSS FF6'') FROM v$containers WHERE con_id = SYS_CONTEXT(''USERENV'', ''CON_ID'')' \
         INTO opened; :time := opened; END;",
    )
    .out_text("time")
}

/// Advances a sequence by `step`, by briefly setting its increment to `step`. Any client that takes a number meanwhile
/// advances the sequence by `step` again. The name of the sequence must be quoted.
pub(crate) fn raise(sequence: &str, step: u64) -> Call {
    Call::new(format!(
        "DECLARE token NUMBER; BEGIN EXECUTE IMMEDIATE 'ALTER SEQUENCE {sequence} INCREMENT BY {step}'; EXECUTE IMMEDIATE \
         'SELECT {sequence}.NEXTVAL FROM DUAL' INTO token; EXECUTE IMMEDIATE 'ALTER SEQUENCE {sequence} INCREMENT BY 1'; END;"
    ))
}

/// Resets the increment that a failed [`raise`] may have left. The name of the sequence must be quoted.
pub(crate) fn reset_increment(sequence: &str) -> Call {
    Call::new(format!("BEGIN EXECUTE IMMEDIATE 'ALTER SEQUENCE {sequence} INCREMENT BY 1'; END;"))
}

/// Creates a sequence that starts at `first`. Its name must be quoted. The `ORDER` clause keeps the numbers in order
/// across the instances of a cluster.
pub(crate) fn create_sequence(sequence: &str, first: u64) -> Call {
    execute_immediate(&sequence_ddl(sequence, first))
}

/// Runs a DDL statement that contains no single quote.
pub(crate) fn execute_immediate(ddl: &str) -> Call {
    Call::new(format!("BEGIN EXECUTE IMMEDIATE '{ddl}'; END;"))
}

/// Returns the statement that creates a sequence. Error messages also show this statement.
pub(crate) fn sequence_ddl(sequence: &str, first: u64) -> String {
    format!("CREATE SEQUENCE {sequence} START WITH {first} INCREMENT BY 1 NOCYCLE CACHE 20 ORDER")
}

/// Ends a session.
pub(crate) fn kill(session: &SessionId) -> Call {
    let SessionId { sid, serial, instance } = session;
    Call::new(format!(
        "BEGIN EXECUTE IMMEDIATE 'ALTER SYSTEM KILL SESSION ''{sid},{serial},@{instance}'' IMMEDIATE'; END;"
    ))
}

/// Returns a block that opens a cursor for `query` in the bind variable `cursor`. The query is dynamic SQL, so that a
/// missing view causes ORA-00942 instead of a compilation error.
#[cfg(any(feature = "thin", test))]
pub(crate) fn open_cursor(query: &Call) -> String {
    let binds: Vec<_> = query.binds.iter().map(|(name, _)| format!(":{name}")).collect();
    let using = if binds.is_empty() { "" } else { " USING " };
    format!("BEGIN OPEN :cursor FOR '{}'{using}{}; END;", query.text.replace('\'', "''"), binds.join(", "))
}

/// Lists holders and waiters of this lock, or of all named locks. The query is limited to the session's own container:
/// in the root container, the views also show pluggable databases, which use the same ids for other locks.
pub(crate) fn holders(name: Option<&str>) -> Call {
    const ALL: &str = "SELECT a.name, l.lmode, l.request, l.ctime, s.sid, s.serial#, s.inst_id, s.username, s.machine, \
                       s.program, s.module FROM sys.dbms_lock_allocated a JOIN gv$lock l ON l.id1 = a.lockid \
                       JOIN gv$session s ON s.sid = l.sid AND s.inst_id = l.inst_id WHERE l.type = 'UL' \
                       AND s.con_id = SYS_CONTEXT('USERENV', 'CON_ID')";
    match name {
        None => Call::new(ALL),
        Some(name) => Call::new(format!("{ALL} AND a.name = :name")).text("name", name),
    }
}

/// Returns the version of the database.
pub(crate) fn version() -> Call {
    Call::new("SELECT version FROM product_component_version WHERE product LIKE 'Oracle%' AND ROWNUM = 1")
}

/// Returns the session limits in the user's profile.
pub(crate) fn limits() -> Call {
    Call::new(
        "SELECT resource_name, limit FROM user_resource_limits WHERE resource_name IN ('CONNECT_TIME', 'IDLE_TIME', \
         'SESSIONS_PER_USER', 'CPU_PER_SESSION', 'LOGICAL_READS_PER_SESSION', 'COMPOSITE_LIMIT')",
    )
}

/// Returns whether this session has transparent failover, and the type of its server.
pub(crate) fn failover() -> Call {
    Call::new("SELECT failover_type, failed_over, server FROM v$session WHERE sid = SYS_CONTEXT('USERENV', 'SID')")
}

/// Returns 1 if the database runs as a cluster (RAC). Everybody may use this package by default.
pub(crate) fn is_cluster() -> Call {
    Call::new("BEGIN :answer := CASE WHEN SYS.DBMS_UTILITY.IS_CLUSTER_DATABASE() = TRUE THEN 1 ELSE 0 END; END;")
        .out_number("answer")
}

/// Returns a row if the user or one of its roles was granted `ALTER` on this sequence.
pub(crate) fn alter_grants(owner: &str, name: &str) -> Call {
    Call::new(
        "SELECT privilege FROM all_tab_privs WHERE table_schema = :owner AND table_name = :name \
         AND privilege = 'ALTER'",
    )
    .text("owner", owner)
    .text("name", name)
}

/// Returns the character set of the database.
pub(crate) fn character_set() -> Call {
    Call::new("SELECT value FROM nls_database_parameters WHERE parameter = 'NLS_CHARACTERSET'")
}

/// Returns the user's privileges to create and alter sequences, and to end sessions.
pub(crate) fn privileges() -> Call {
    Call::new(
        "SELECT privilege FROM session_privs WHERE privilege IN ('CREATE SEQUENCE', 'CREATE ANY SEQUENCE', \
         'ALTER ANY SEQUENCE', 'ALTER SYSTEM')",
    )
}

/// Returns the increment, maximum, cycle flag and order flag of a sequence, or NULL if it isn't visible.
pub(crate) fn sequence(quoted: &str) -> Call {
    let unquoted = quoted.replace('"', "");
    let (owner, name) = match unquoted.split_once('.') {
        Some((owner, name)) => (format!("''{owner}''"), name),
        None => ("SYS_CONTEXT(''USERENV'', ''CURRENT_SCHEMA'')".to_owned(), unquoted.as_str()),
    };
    Call::new(format!(
        "DECLARE settings VARCHAR2(100); BEGIN EXECUTE IMMEDIATE 'SELECT MAX(increment_by || '' '' || max_value || \
         '' '' || cycle_flag || '' '' || order_flag) FROM all_sequences WHERE sequence_owner = {owner} AND \
         sequence_name = ''{name}''' INTO settings; :settings := settings; END;"
    ))
    .out_text("settings")
}

/// Returns an id that changes when a failover replaces the session.
pub(crate) fn audit_id() -> Call {
    Call::new("BEGIN :id := SYS_CONTEXT('USERENV', 'SESSIONID'); END;").out_text("id")
}

/// Identifies a session across all instances of a cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionId {
    pub(crate) sid: u64,
    pub(crate) serial: u64,
    pub(crate) instance: u64,
}

/// Returns a value as text, or `None` if it is null or missing.
pub(crate) fn text(values: &[Value], index: usize) -> Option<String> {
    match values.get(index)? {
        Value::Text(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Null => None,
    }
}

/// Returns a value as a number, or `None` if it is null, missing or not a number.
pub(crate) fn number(values: &[Value], index: usize) -> Option<i64> {
    match values.get(index)? {
        Value::Number(number) => Some(*number),
        Value::Text(text) => text.trim().parse().ok(),
        Value::Null => None,
    }
}

/// Returns a value as a non-negative number.
pub(crate) fn unsigned(values: &[Value], index: usize) -> Option<u64> {
    number(values, index).and_then(|number| u64::try_from(number).ok())
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;

    use pilotman_session::record_table::Selection;

    use super::*;
    use crate::driver::Bind;

    fn rendered(title: &str, call: &Call) -> String {
        let mut text = format!("## {title}\n{}\n", call.text);
        for (name, bind) in &call.binds {
            let bind = match bind {
                Bind::In(Value::Number(number)) => format!("IN NUMBER {number}"),
                Bind::In(Value::Text(text)) => format!("IN VARCHAR2 {text:?}"),
                Bind::In(Value::Null) => "IN NULL".to_owned(),
                Bind::OutNumber => "OUT NUMBER".to_owned(),
                Bind::OutText => "OUT VARCHAR2".to_owned(),
            };
            writeln!(text, "  :{name} {bind}").unwrap();
        }
        text
    }

    /// The statements are pinned, because they were never run on a real database. A change must be deliberate.
    #[test]
    fn statements_match_the_snapshot() {
        const SEQUENCE: &str = "\"PILOTMAN_FENCING_TOKEN\"";
        const TABLE: &str = "\"PILOTMAN_RECORD\"";
        let name = "invoice:42";
        let handle = "10737418241073741824187";
        let calls = [
            ("open a session", set_up_session("pilotman")),
            ("detect a failover", audit_id()),
            ("check", check()),
            ("first attempt", first_request(name, Mode::Exclusive, 0)),
            ("first slice of a wait", first_request(name, Mode::Read, 1)),
            ("attempt", request(handle, Mode::Exclusive, 0)),
            ("slice of a wait", request(handle, Mode::Upgradeable, 1)),
            ("slice of an upgrade", convert(handle, Mode::Exclusive, 1)),
            ("release", release([handle].into_iter())),
            ("three releases", release([handle, "b", "c"].into_iter())),
            ("refresh a name", refresh(name)),
            ("token", token(SEQUENCE)),
            ("create the sequence", create_sequence(SEQUENCE, 1_700_000_000_000_000)),
            ("time of the database", time()),
            ("raise the sequence", raise(SEQUENCE, 1_700_000_000_000_000)),
            ("reset the increment", reset_increment(SEQUENCE)),
            ("kill a session", kill(&SessionId { sid: 17, serial: 4711, instance: 1 })),
            ("holders of a lock", holders(Some(name))),
            ("all holders", holders(None)),
            ("doctor: version", version()),
            ("doctor: profile", limits()),
            ("doctor: failover", failover()),
            ("doctor: character set", character_set()),
            ("doctor: privileges", privileges()),
            ("doctor: grants on the sequence", alter_grants("APP", "TOKEN")),
            ("cluster", is_cluster()),
            ("doctor: sequence", sequence(SEQUENCE)),
            ("doctor: sequence of another user", sequence("\"APP\".\"TOKEN\"")),
            ("wait for a turn", request_and_release(handle, Mode::Exclusive, 1)),
            ("open time of the database", open_time()),
            ("query of the thin driver", Call::new(open_cursor(&Call::new("SELECT 'a', :b FROM DUAL").text("b", "")))),
            ("allocate two names", allocate(&[name, "b"])),
            ("search two permits", request_any([handle, "b"].into_iter())),
            ("pause at a gate", pause_at_gate(handle, "b", 1)),
            ("create the record table", execute_immediate(&records::table_ddl(TABLE))),
            ("read a record", records::select(TABLE, Selection::Id("job:00"), 100)),
            ("page of records", records::select(TABLE, Selection::After("job:"), 100)),
            ("write a record", records::upsert(TABLE, "job:00", name, [7, 1], "text")),
            ("delete two records", records::delete(TABLE, &[("job:00", [7, 1]), ("job:01", [8, 0])])),
        ];
        let all: Vec<_> = calls.iter().map(|(title, call)| rendered(title, call)).collect();
        let all = all.join("\n");
        assert_eq!(all, include_str!("statements.snap"), "if this is right, copy it to statements.snap:\n{all}");
    }

    #[test]
    fn values_are_parsed_or_none() {
        let values = [Value::Number(-1), Value::Text(" 7".into()), Value::Text("x".into()), Value::Null];
        assert_eq!(
            (number(&values, 0), unsigned(&values, 0), text(&values, 0)),
            (Some(-1), None, Some("-1".to_owned()))
        );
        assert_eq!((number(&values, 1), unsigned(&values, 1)), (Some(7), Some(7)));
        assert_eq!((number(&values, 2), number(&values, 3), number(&values, 4)), (None, None, None));
    }

    #[test]
    fn one_block_releases_all_locks() {
        let handles: Vec<String> = (0..MAX_RELEASES_PER_BLOCK).map(|nth| nth.to_string()).collect();
        let call = release(handles.iter().map(String::as_str));
        assert_eq!(call.binds.len(), 2 * MAX_RELEASES_PER_BLOCK);
        assert_eq!(call.text.matches("DBMS_LOCK.RELEASE").count(), MAX_RELEASES_PER_BLOCK);
    }
}
