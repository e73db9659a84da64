//! The system views, with those of their columns that the tests need.

use std::time::{SystemTime, UNIX_EPOCH};

use super::{Builtin, CONTAINER, INSTANCE, SessionState};
use crate::catalog::{Catalog, Privilege, Sequence};
use crate::database::{OraError, Value};
use crate::dbms_lock::{Entry, Mode, Sid};

/// The name and value of each column.
type Row = Vec<(&'static str, Value)>;

const RESOURCES: [&str; 6] = [
    "COMPOSITE_LIMIT",
    "CONNECT_TIME",
    "CPU_PER_SESSION",
    "IDLE_TIME",
    "LOGICAL_READS_PER_SESSION",
    "SESSIONS_PER_USER",
];

const SYSTEM_PRIVILEGES: [(Privilege, &str); 3] = [
    (Privilege::CreateSession, "CREATE SESSION"),
    (Privilege::CreateSequence, "CREATE SEQUENCE"),
    (Privilege::AlterSystem, "ALTER SYSTEM"),
];

/// Returns the rows of a view.
pub(super) fn rows(database: &Builtin, view: &str) -> Result<Vec<Row>, OraError> {
    let state = database.state();
    let catalog = &state.catalog;
    let has_access = catalog.allows(Privilege::Views);
    Ok(match view {
        "DUAL" => vec![Row::new()],
        "DBMS_LOCK_ALLOCATED" if has_access => {
            let row = |(name, id)| vec![("NAME", text(name)), ("LOCKID", number(id))];
            database.locks.names().into_iter().map(row).collect()
        }
        "GV$LOCK" if has_access => database.locks.locks().iter().map(lock).collect(),
        "V$SESSION" | "GV$SESSION" if has_access => {
            state.sessions.iter().map(|(sid, state)| session(catalog, *sid, state)).collect()
        }
        "V$CONTAINERS" if has_access => {
            vec![vec![("CON_ID", number(CONTAINER)), ("OPEN_TIME", timestamp(catalog.open_time))]]
        }
        "ALL_SEQUENCES" => catalog.sequences.iter().map(sequence).collect(),
        "ALL_TAB_PRIVS" => {
            let alterable = catalog.sequences.keys().filter(|_| catalog.allows(Privilege::AlterSequence));
            alterable.map(|name| alter_grant(name)).collect()
        }
        "SESSION_PRIVS" => {
            let granted = SYSTEM_PRIVILEGES.iter().filter(|(privilege, _)| catalog.allows(*privilege));
            granted.map(|(_, name)| vec![("PRIVILEGE", text(name))]).collect()
        }
        "USER_RESOURCE_LIMITS" => {
            let limit = |name| catalog.limits.get(name).map_or(text("UNLIMITED"), text);
            RESOURCES.map(|name| vec![("RESOURCE_NAME", text(name)), ("LIMIT", limit(name))]).into()
        }
        "NLS_DATABASE_PARAMETERS" => {
            let parameters = [("NLS_LANGUAGE", "AMERICAN"), ("NLS_CHARACTERSET", catalog.character_set)];
            parameters.map(|(name, value)| vec![("PARAMETER", text(name)), ("VALUE", text(value))]).into()
        }
        "PRODUCT_COMPONENT_VERSION" => {
            vec![vec![("PRODUCT", text("Oracle Database 19c")), ("VERSION", text("19.0.0.0.0"))]]
        }
        _ => return Err(OraError::new(942, "table or view does not exist")),
    })
}

fn lock(entry: &Entry) -> Row {
    let mode = |mode: Option<Mode>| Value::Number(mode.map_or(0, |mode| mode as i64));
    vec![
        ("INST_ID", number(INSTANCE)),
        ("SID", number(entry.sid)),
        ("TYPE", text("UL")),
        ("ID1", number(entry.id)),
        ("LMODE", mode(entry.held)),
        ("REQUEST", mode(entry.wanted)),
        ("CTIME", number(entry.held_for.as_secs() as i64)),
    ]
}

fn session(catalog: &Catalog, sid: Sid, state: &SessionState) -> Row {
    vec![
        ("INST_ID", number(INSTANCE)),
        ("CON_ID", number(CONTAINER)),
        ("SID", number(sid)),
        ("SERIAL#", number(Builtin::serial(sid))),
        ("USERNAME", text(&state.user)),
        ("MACHINE", text("localhost")),
        ("PROGRAM", text(&state.program)),
        ("MODULE", state.module.as_ref().map_or(Value::Null, text)),
        ("SERVER", text(catalog.server)),
        ("FAILOVER_TYPE", text(catalog.failover_type)),
        ("FAILED_OVER", text(if state.failovers > 0 { "YES" } else { "NO" })),
    ]
}

fn sequence((name, sequence): (&String, &Sequence)) -> Row {
    let (owner, name) = name.split_once('.').unwrap_or_default();
    let flag = |is_set| text(if is_set { "Y" } else { "N" });
    vec![
        ("SEQUENCE_OWNER", text(owner)),
        ("SEQUENCE_NAME", text(name)),
        ("INCREMENT_BY", number(sequence.increment)),
        // The maximum doesn't fit into `Value::Number`.
        ("MAX_VALUE", text(sequence.maximum)),
        ("CYCLE_FLAG", flag(sequence.cycles)),
        ("ORDER_FLAG", flag(sequence.is_ordered)),
    ]
}

fn alter_grant(sequence: &str) -> Row {
    let (owner, name) = sequence.split_once('.').unwrap_or_default();
    vec![("TABLE_SCHEMA", text(owner)), ("TABLE_NAME", text(name)), ("PRIVILEGE", text("ALTER"))]
}

/// Represents a timestamp as the number of microseconds since 1970, in UTC.
pub(super) fn timestamp(time: SystemTime) -> Value {
    Value::Number(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_micros() as i64)
}

fn number(number: impl Into<i64>) -> Value {
    Value::Number(number.into())
}

fn text(text: impl ToString) -> Value {
    Value::Text(text.to_string())
}
