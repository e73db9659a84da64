//! Fenced writes on MySQL and MariaDB, without a driver: the SQL, its limits and its errors.

use pilotman_core::{Error, ErrorKind, Fence, Result};

use super::{check_length, missing_table};

/// The longest lock name that fits the table, in bytes.
const MAX_LOCK_NAME: usize = 512;

/// Creates the table `pilotman_fence`, unless it exists.
pub const CREATE_TABLE: &str = "\
CREATE TABLE IF NOT EXISTS pilotman_fence (
    lock_name VARBINARY(512) NOT NULL,
    source VARBINARY(64) NOT NULL,
    epoch INT UNSIGNED NOT NULL,
    token BIGINT UNSIGNED NOT NULL,
    PRIMARY KEY (lock_name, source)
) ENGINE=InnoDB";

/// Stores a fence, unless a newer one is stored. Parameters: lock, source, epoch and token.
pub const ADMIT: &str = "\
INSERT INTO pilotman_fence (lock_name, source, epoch, token) VALUES (?, ?, ?, ?)
ON DUPLICATE KEY UPDATE
    token = IF(epoch < VALUES(epoch) OR epoch = VALUES(epoch) AND token < VALUES(token), VALUES(token), token),
    epoch = GREATEST(epoch, VALUES(epoch))";

/// Returns the stored epoch and token. Parameters: lock and source.
// A locking read sees what others have committed since the transaction began.
pub const NEWEST: &str = "SELECT epoch, token FROM pilotman_fence WHERE lock_name = ? AND source = ? FOR UPDATE";

/// Fails if the fence doesn't fit the table.
pub fn check(fence: &Fence) -> Result<()> {
    check_length(fence.lock().len(), MAX_LOCK_NAME, "bytes")
}

/// Compares a fence with the result of [`NEWEST`].
pub fn ensure_current(fence: &Fence, newest: Option<(u32, u64)>) -> Result<()> {
    let (epoch, token) = newest.ok_or_else(|| {
        Error::unavailable("the row of the fence was removed meanwhile").with_advice("run the transaction again")
    })?;
    fence.ensure_current(epoch, token)
}

/// Returns the error for an error number that has a meaning of its own in a fenced write.
pub fn error_for(number: u16) -> Option<Error> {
    match number {
        1146 => Some(missing_table("mysql")),
        // MariaDB's `innodb_snapshot_isolation` has refused the row.
        1020 => Some(
            Error::new(ErrorKind::Deadlock, "another transaction has written the fence since this one first read")
                .with_advice("roll back, and run the transaction again"),
        ),
        _ => None,
    }
}
