//! Marks the error of a login that the server refused because it is full.

use std::error::Error as _;
use std::fmt;

use pilotman_core::Error;

/// The source of such an error. Contains the server's message and error number.
#[derive(Debug)]
pub struct ConnectionLimit(pub String);

impl ConnectionLimit {
    /// Returns whether a login failed because the server or the account has no connection to spare.
    pub fn is_cause_of(error: &Error) -> bool {
        // The error for a list of hosts wraps that of one host.
        std::iter::successors(error.source(), |&cause| cause.source()).any(<dyn std::error::Error>::is::<Self>)
    }
}

impl fmt::Display for ConnectionLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ConnectionLimit {}
