//! Lists the locks of the server, from the performance schema.

use std::collections::BTreeMap;

use mysql_async::Error as ClientError;
use pilotman_core::backend::{BackendError, Effect, Inspection};
use pilotman_core::{Error, NameRule, Result};

use crate::neighbours::marks;
use crate::options::MySql;
use crate::session::MySqlSession;
use crate::statements::{is_on, number, text};
use crate::{failure, inspect};

const GRANT_ADVICE: &str = "to list locks, grant SELECT on performance_schema.*, or name the locks";
const INSTRUMENT_ADVICE: &str = "start the server with --performance-schema=ON and \
     --performance-schema-instrument='wait/lock/metadata/sql/mdl=ON' (MariaDB: 10.5.2 or newer), or name the locks";
/// The length of the hash that `names=dotnet` appends.
const HASH_LENGTH: usize = 32;

/// Returns the locks that are held or awaited. Fails with `Unsupported` if the server doesn't show them.
pub(crate) async fn list(session: &mut MySqlSession) -> Result<Vec<Inspection>> {
    // MariaDB allows names that the column can't store: it keeps 64 characters, and shows one of four bytes as `????`.
    // If nobody holds such a text, it isn't the real name.
    let is_cut = if session.is_mariadb() {
        "(CHAR_LENGTH(l.OBJECT_NAME)>=64 OR l.OBJECT_NAME LIKE '%????%') AND IS_USED_LOCK(l.OBJECT_NAME) IS NULL"
    } else {
        "0"
    };
    // The query itself locks the table that it reads. So a server that records locks returns at least that row.
    let sql = format!(
        "SELECT l.OBJECT_TYPE='USER LEVEL LOCK',HEX(l.OBJECT_NAME),l.LOCK_STATUS,t.PROCESSLIST_ID,{is_cut} \
         FROM performance_schema.metadata_locks l \
         LEFT JOIN performance_schema.threads t ON t.THREAD_ID=l.OWNER_THREAD_ID \
         WHERE l.OBJECT_TYPE='USER LEVEL LOCK' AND {} OR l.OBJECT_SCHEMA='performance_schema'",
        marks::is_no_mark()
    );
    let rows = match session.rows(&sql).await {
        Err(ref error @ ClientError::Server(ref refusal)) if failure::lacks_permission(error) => {
            let cause = failure::sanitize(&refusal.message);
            let message = format!("the user lacks a permission: {cause} ({})", refusal.code);
            Err(Error::unsupported(message).with_advice(GRANT_ADVICE))
        }
        Err(error) if failure::is_missing_table(&error) => Ok(Vec::new()),
        rows => rows.map_err(failure::statement_error),
    }?;
    if rows.iter().all(|row| is_on(row, 0)) {
        let error = Error::unsupported("the server doesn't record its locks, so it can't list them");
        return Err(error.with_advice(INSTRUMENT_ADVICE).with_effect(Effect::None));
    }
    let rows: Vec<_> = rows.iter().filter(|row| is_on(row, 0)).collect();
    let ids: Vec<_> = rows.iter().filter_map(|row| number(row, 3)).collect();
    let holders = if ids.is_empty() { BTreeMap::new() } else { inspect::describe_holders(session, &ids).await? };
    let mut locks: BTreeMap<String, Inspection> = BTreeMap::new();
    for row in rows {
        let name = text(row, 1).and_then(|digits| hex::decode(digits).ok()).unwrap_or_default();
        let physical = String::from_utf8_lossy(&name).into_owned() + if is_on(row, 4) { "…" } else { "" };
        let lock = locks.entry(physical.clone()).or_default();
        lock.name = logical_name(session.mysql(), &physical).filter(|_| !is_on(row, 4));
        lock.physical = physical;
        let status = text(row, 2).unwrap_or_default();
        *lock.waiters.get_or_insert(0) += usize::from(status == "PENDING");
        // A row has no session if that has just ended.
        lock.holders.extend(number(row, 3).and_then(|id| holders.get(&id)).filter(|_| status == "GRANTED").cloned());
    }
    Ok(locks.into_values().collect())
}

/// Returns the name that this client would use for a lock, unless it was hashed.
pub(crate) fn logical_name(mysql: &MySql, physical: &str) -> Option<String> {
    let hash_digits = physical.bytes().rev().take_while(|byte| matches!(byte, b'a'..=b'z' | b'2'..=b'7')).count();
    let is_unchanged = match mysql.names {
        NameRule::Exact => true,
        NameRule::Strict => false,
        _ => hash_digits < HASH_LENGTH && !physical.contains(char::is_uppercase),
    };
    physical.strip_prefix(&mysql.prefix).filter(|name| is_unchanged && !name.is_empty()).map(str::to_owned)
}
