//! Validation and errors shared by the fenced writes of all databases.

use pilotman_core::{Error, Fence, Result};

// Shared by the backends and the module `sql`, which use different drivers.
pub(crate) mod mysql;
pub(crate) mod postgres;

/// Fails with `InvalidName` if a lock name is too long for `pilotman_fence`, the table that stores each lock's newest
/// token. `length` and `max` are measured in `unit`.
pub fn check_length(length: usize, max: usize, unit: &str) -> Result<()> {
    if length <= max {
        Ok(())
    } else {
        Err(Error::invalid_name(format!("the table pilotman_fence accepts lock names of up to {max} {unit}")))
    }
}

/// Returns the token as a signed number. Fails with `Misconfigured` if it doesn't fit.
pub fn signed_token(fence: &Fence) -> Result<i64> {
    let token = fence.token();
    i64::try_from(token)
        .map_err(|_| Error::misconfigured(format!("the fencing token {token} is too large for a bigint")))
}

/// Returns the error for a missing `pilotman_fence` table. `backend` names the submodule of `pilotman::fence` that has
/// this database's `create_table` function.
pub fn missing_table(backend: &str) -> Error {
    Error::misconfigured("the table pilotman_fence is missing or not visible to this user")
        .with_advice(format!("create it once, with pilotman::fence::{backend}::create_table or its SQL"))
}
