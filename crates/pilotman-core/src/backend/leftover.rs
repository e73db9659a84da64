//! What an unused lock leaves behind.

use std::time::Duration;

/// A file, key or row that [`Locks::prune`](crate::Locks::prune) removes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Leftover {
    /// The name of the lock that left it, if the backend knows that name.
    pub name: Option<String>,
    /// The file, key or row.
    pub physical: String,
    /// The time since it was last used, as far as the backend can tell.
    pub age: Duration,
}

impl Leftover {
    /// Creates a leftover.
    pub fn new(name: Option<String>, physical: String, age: Duration) -> Self {
        Self { name, physical, age }
    }
}
