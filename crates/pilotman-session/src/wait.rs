//! How long a lock on the caller's own connection is waited for.

use std::time::Duration;

/// How long to wait for a lock on your own connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Don't wait.
    No,
    /// Wait at most this long, rounded down to milliseconds. PostgreSQL and SQL Server allow about 24 days.
    For(Duration),
    /// Wait without a limit.
    Forever,
}
