//! Marks the error of a statement that found its record's row locked.

use std::error::Error as _;
use std::fmt;

use pilotman_core::Error;
use pilotman_core::backend::BackendError;

/// The source of a [`blocked_error`]. Contains the server's message.
#[derive(Debug)]
struct Blocked(String);

impl fmt::Display for Blocked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Blocked {}

/// Returns the error for a statement that had no effect, because another transaction has locked its row of `table`.
pub fn blocked_error(table: &str, cause: impl fmt::Display) -> Error {
    Error::rejected("the record is locked")
        .with_source(Blocked(cause.to_string()))
        .with_advice(format!("end the transaction that has locked a row of {table}"))
}

pub(crate) fn is_blocked(error: &Error) -> bool {
    error.source().is_some_and(<dyn std::error::Error>::is::<Blocked>)
}
