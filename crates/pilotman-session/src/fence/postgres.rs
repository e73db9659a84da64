//! Fenced writes on PostgreSQL, without a driver: the SQL, its parameters and its errors.

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, Fence, Result};

use super::{check_length, missing_table, signed_token};

/// The longest lock name that fits the table's index, in bytes.
const MAX_LOCK_NAME: usize = 2048;

/// Creates the table `pilotman_fence`, unless it exists.
pub const CREATE_TABLE: &str = "\
CREATE TABLE IF NOT EXISTS pilotman_fence (
    lock_name text COLLATE \"C\" NOT NULL,
    source text COLLATE \"C\" NOT NULL,
    epoch bigint NOT NULL,
    token bigint NOT NULL,
    PRIMARY KEY (lock_name, source)
)";

/// Stores a fence, and affects no row if a newer one is stored. Parameters: lock, source, epoch and token.
pub const ADMIT: &str = "\
INSERT INTO pilotman_fence AS seen (lock_name, source, epoch, token) VALUES ($1, $2, $3, $4)
ON CONFLICT (lock_name, source) DO UPDATE SET epoch = excluded.epoch, token = excluded.token
WHERE (seen.epoch, seen.token) <= (excluded.epoch, excluded.token)";

/// Returns the stored epoch and token. Parameters: lock and source.
pub const NEWEST: &str = "SELECT epoch, token FROM pilotman_fence WHERE lock_name = $1 AND source = $2";

/// Returns the epoch and the token for [`ADMIT`]. Fails if the fence doesn't fit the table.
pub fn parameters(fence: &Fence) -> Result<(i64, i64)> {
    check_length(fence.lock().len(), MAX_LOCK_NAME, "bytes")?;
    Ok((fence.epoch().into(), signed_token(fence)?))
}

/// Compares a fence that [`ADMIT`] has refused with the result of [`NEWEST`].
pub fn ensure_current(fence: &Fence, newest: Option<(i64, i64)>) -> Result<()> {
    let (epoch, token) = newest.unwrap_or((i64::MAX, i64::MAX));
    fence.ensure_current(epoch.try_into().unwrap_or(u32::MAX), token.cast_unsigned())
}

/// Returns the error for a SQLSTATE that has a meaning of its own in a fenced write.
pub fn error_for(sqlstate: &str) -> Option<Error> {
    match sqlstate {
        "42P01" => Some(missing_table("postgres")),
        "40001" => Some(
            Error::rejected("another transaction fenced by this lock has committed since this one began")
                .with_advice("roll back, and run the transaction again"),
        ),
        _ => None,
    }
}
