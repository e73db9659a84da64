//! Fails the requests on a pool's connection that MySQL's `USE` has led to another lock table.
//!
//! A table name without a database means the connection's current one. Choosing one database for all requests would
//! move the locks of a pool that sends `USE` on each new connection. Replacing the connection would move the program's
//! own queries. So the server refuses the request, and the connection stays as it is.

use std::sync::OnceLock;

use pilotman_core::backend::{BackendError, Effect, printable};
use pilotman_core::{Error, Result};

use super::reply::Reply;
use crate::client::{Failure, Request};

/// The SQLSTATE for a subquery with several rows. No other statement of the table can cause it.
const HAS_LEFT: &str = "21000";

/// The database in which a pool's connections must stay.
#[derive(Debug)]
pub(super) struct CurrentDatabase {
    table: String,
    /// The pool's database, or else that of the first reply.
    expected: OnceLock<String>,
}

impl CurrentDatabase {
    /// Returns `None` if the table's name includes its database.
    pub(super) fn new(table: &str, pool_database: Option<String>) -> Option<Self> {
        let expected = pool_database.map_or_else(OnceLock::new, OnceLock::from);
        (!table.contains('.')).then(|| Self { table: table.to_owned(), expected })
    }

    /// Starts a request with a statement that fails in another database, so that the server skips the rest.
    pub(super) fn guard(&self, request: Request) -> Request {
        let Some(expected) = self.expected.get() else { return request };
        // With `lower_case_table_names`, the server's spelling can differ from the URL's.
        let has_left = format!("HEX(LOWER(DATABASE()))<>HEX(LOWER(_utf8mb4 0x{}))", hex::encode(expected.as_bytes()));
        // `SIGNAL` has no condition, and MariaDB's `DO` ignores errors.
        let fails_if_left = format!("(SELECT 1 UNION ALL SELECT 1 FROM DUAL WHERE {has_left})");
        request.after(&format!("SELECT 1 FROM DUAL WHERE {fails_if_left}=0 LIMIT 1"))
    }

    /// Returns the error for a failure of the [guard](Self::guard), or `None` for any other failure.
    pub(super) fn explain(&self, failure: &Failure) -> Option<Error> {
        let expected = self.expected.get().filter(|_| is_guard_failure(failure))?;
        Some(self.refusal(expected).with_effect(Effect::None))
    }

    /// Notes the database of the first reply, and fails for another one. The requests before that reply have no guard.
    pub(super) fn check(&self, reply: &Reply) -> Result<()> {
        let Some(found) = reply.status.as_ref().and_then(|status| status.database.as_deref()) else { return Ok(()) };
        let expected = self.expected.get_or_init(|| found.to_owned());
        if found.eq_ignore_ascii_case(expected) {
            Ok(())
        } else {
            Err(self.refusal(expected).with_effect(Effect::Unknown))
        }
    }

    fn refusal(&self, expected: &str) -> Error {
        let (expected, table) = (printable(expected, 100), &self.table);
        Error::misconfigured(format!(
            "a connection of the pool has left the database {expected}, so its locks wouldn't exclude those there"
        ))
        .with_advice(format!("name the database that has the locks: table_backend_named(pool, \"DATABASE.{table}\")"))
    }
}

/// Returns whether a request has failed in its [guard](CurrentDatabase::guard).
pub(super) fn is_guard_failure(failure: &Failure) -> bool {
    failure.sqlstate() == Some(HAS_LEFT)
}
