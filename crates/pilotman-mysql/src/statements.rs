//! The SQL statements, and how their results are read.
//!
//! `GET_LOCK` is described in [MySQL's manual] and in [MariaDB's manual].
//!
//! [MySQL's manual]: https://dev.mysql.com/doc/refman/9.7/en/locking-functions.html
//! [MariaDB's manual]: https://mariadb.com/kb/en/get_lock

use mysql_async::{Row, Value};

/// The connection attribute with a program's labels.
pub(crate) const LABELS_ATTRIBUTE: &str = "pilotman_labels";

/// The longest lock name that MySQL accepts, in characters.
const MAX_MYSQL_CHARS: usize = 64;

/// The `GET_LOCK` timeout: one year, the maximum that both MySQL and MariaDB accept. When the timeout expires, the
/// wait restarts.
const MAX_WAIT_SECONDS: u64 = 31_536_000;

/// The result of [`attempt`] and [`wait`] if the session already has the lock.
pub(crate) const ALREADY_HELD: &str = "2";

/// The result of [`attempt`] and [`wait`] if the server has become read-only, for example because it is now a replica.
pub(crate) const READ_ONLY: &str = "3";

/// An SQL condition that is true if the server is read-only. Newer servers return a word instead of a number.
pub(crate) const IS_READ_ONLY: &str = "CONCAT(@@global.read_only) NOT IN ('0','OFF')";

/// The placeholder for a lock name in a prepared statement. The name is hex-encoded, so the connection's character set
/// can't alter it.
pub(crate) const NAME_PARAMETER: &str = "CONVERT(UNHEX(?) USING utf8mb4)";

/// Returns whether MySQL accepts this lock name. MariaDB accepts more.
pub(crate) fn fits_mysql(name: &str) -> bool {
    name.chars().count() <= MAX_MYSQL_CHARS && name.chars().all(|c| c.len_utf16() == 1)
}

/// Returns a name as a literal that doesn't depend on the server's settings.
pub(crate) fn literal(name: &str) -> String {
    format!("_utf8mb4 0x{}", hex::encode(name.as_bytes()))
}

/// Returns the SQL for an attempt that doesn't wait. MySQL treats some distinct names as equal, so the session might
/// already hold the lock under another name. The statement checks for that. `name` is a [`literal`] or
/// [`NAME_PARAMETER`].
pub(crate) fn attempt(name: &str) -> String {
    get_lock(name, 0)
}

fn get_lock(name: &str, seconds: u64) -> String {
    format!(
        "SELECT CASE WHEN {IS_READ_ONLY} THEN {READ_ONLY} WHEN IS_USED_LOCK({name})=CONNECTION_ID() \
         THEN {ALREADY_HELD} ELSE GET_LOCK({name},{seconds}) END AS r"
    )
}

/// Returns the SQL that waits for a lock, in a session that holds nothing. `seconds` shortens the wait.
pub(crate) fn wait(name: &str, seconds: Option<u64>) -> String {
    get_lock(&literal(name), seconds.unwrap_or(MAX_WAIT_SECONDS))
}

/// Returns the SQL that asks whether the server is read-only. [`is_true`] reads the answer.
pub(crate) fn read_only() -> String {
    format!("SELECT {IS_READ_ONLY}")
}

/// Returns a statement that fails if the server is read-only, or if it doesn't run in the session with this id. The
/// server then skips the rest of the request. `SIGNAL` has no condition, so an overflow forces the error.
pub(crate) fn check_session(id: u64) -> String {
    format!("SELECT {}+({IS_READ_ONLY} OR CONNECTION_ID()<>{id}) LIMIT 1", u64::MAX)
}

/// Returns the SQL that sets how long the session may be idle before the server ends it.
pub(crate) fn set_idle_timeout(seconds: u64) -> String {
    format!("SET SESSION wait_timeout={seconds}")
}

/// Returns the SQL that releases a lock if this session has it.
pub(crate) fn release_if_held(name: &str) -> String {
    let name = literal(name);
    format!("SELECT CASE WHEN IS_USED_LOCK({name})=CONNECTION_ID() THEN RELEASE_LOCK({name}) END")
}

/// Returns the SQL that releases one lock. `name` is a [`literal`] or [`NAME_PARAMETER`].
pub(crate) fn release_one(name: &str) -> String {
    format!("SELECT RELEASE_LOCK({name}) AS r")
}

/// Returns the SQL that releases several locks.
pub(crate) fn release<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let calls: Vec<_> = names.map(|name| format!("RELEASE_LOCK({})", literal(name))).collect();
    format!("SELECT {}", calls.join(","))
}

/// Returns the SQL that reads the connection id of each lock's holder, or null, as the columns of one row.
pub(crate) fn holder_ids<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let calls: Vec<_> = names.map(|name| format!("IS_USED_LOCK({})", literal(name))).collect();
    format!("SELECT {}", calls.join(","))
}

/// Returns a column as text, or `None` if it is null or doesn't exist.
pub(crate) fn text(row: &Row, index: usize) -> Option<String> {
    match row.as_ref(index)? {
        Value::Bytes(bytes) => Some(String::from_utf8_lossy(bytes).into_owned()),
        Value::Int(number) => Some(number.to_string()),
        Value::UInt(number) => Some(number.to_string()),
        _ => None,
    }
}

/// Returns a column as a number.
pub(crate) fn number(row: &Row, index: usize) -> Option<u64> {
    text(row, index)?.parse().ok()
}

/// Returns whether the result of a condition is true.
pub(crate) fn is_true(rows: &[Row]) -> bool {
    rows.first().is_some_and(|row| is_on(row, 0))
}

/// Returns whether a setting is on. Some settings are words, others numbers.
pub(crate) fn is_on(row: &Row, index: usize) -> bool {
    text(row, index).is_some_and(|text| !["", "0", "OFF"].contains(&text.to_ascii_uppercase().as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_encoded_as_hexadecimal_literals() {
        assert_eq!(literal("a'\\"), "_utf8mb4 0x61275c");
        assert_eq!(release(["a", "é"].into_iter()), "SELECT RELEASE_LOCK(_utf8mb4 0x61),RELEASE_LOCK(_utf8mb4 0xc3a9)");
    }
}
