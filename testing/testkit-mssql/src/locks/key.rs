//! The keys and owners of locks.

/// The length at which resource names are truncated.
const MAX_NAME_LENGTH: usize = 255;

/// Identifies a lock. Names are compared byte for byte.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    /// The database that the lock belongs to.
    pub database: String,
    /// The database principal. Each principal has separate locks.
    pub principal: String,
    /// The resource, at most 255 characters (UTF-16 units).
    pub resource: String,
}

impl Key {
    /// Creates a key, truncating `resource` to 255 characters.
    pub fn new(database: &str, principal: &str, resource: &str) -> Self {
        Self { database: database.to_owned(), principal: principal.to_owned(), resource: truncate(resource) }
    }
}

/// Returns the first 255 UTF-16 units, dropping a surrogate pair that would be split.
fn truncate(resource: &str) -> String {
    let mut units = 0;
    resource
        .chars()
        .take_while(|character| {
            units += character.len_utf16();
            units <= MAX_NAME_LENGTH
        })
        .collect()
}

/// The owner of a lock: a session or its transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Owner {
    /// The session's id (`@@SPID`).
    pub session: i32,
    /// The transaction's id, if `@LockOwner` is `Transaction`.
    pub transaction: Option<u64>,
}

impl Owner {
    /// The session itself.
    pub fn session(session: i32) -> Self {
        Self { session, transaction: None }
    }

    /// A transaction of the session.
    pub fn transaction(session: i32, transaction: u64) -> Self {
        Self { session, transaction: Some(transaction) }
    }
}
