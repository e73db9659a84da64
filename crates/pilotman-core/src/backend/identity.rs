//! Tells whether two backends of one kind have the same locks.

use std::collections::BTreeMap;
use std::path::PathBuf;

/// Where a backend keeps its locks. Contains no secret.
///
/// A `pilotman run` inside a job compares identities, to refuse a lock that the outer job holds. The two commands may
/// be different versions, so a backend must keep its texts as they were released.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Identity {
    /// Spellings of the server's address. Two backends have the same locks under the same physical names if they share
    /// one of these, and have equal [`options`](Self::options).
    pub servers: Vec<String>,
    /// The settings that select a server, database or account, but are not part of the address.
    pub options: BTreeMap<String, String>,
    /// The directories of a [local](crate::Capabilities::local) backend. Its physical names are paths in the first, and
    /// each lock is also taken in those of the others that exist.
    pub directories: Vec<PathBuf>,
}

impl Identity {
    /// Returns the identity that one text describes, such as an endpoint followed by a bucket.
    pub fn of(server: impl Into<String>) -> Self {
        Self { servers: vec![server.into()], ..Self::default() }
    }
}
