//! Warns when MySQL's `USE` has led a connection to another lock table.
//!
//! A table name without a database means the connection's current one. Choosing one database for all requests would
//! part this process from others that still follow their connections, so the requests stay as they are.

use std::sync::OnceLock;

use pilotman_core::backend::{Finding, printable};
use pilotman_core::unstable::logs;

use super::dialect::MYSQL;
use super::reply::Reply;

const ADVICE: &str = "name the same database everywhere, as in table_backend_named(pool, \"shop.pilotman_lock\")";

#[derive(Debug)]
pub(super) struct CurrentDatabase {
    /// The table's name, unless that includes a database.
    table: Option<String>,
    /// The pool's database, or else that of the first reply.
    expected: OnceLock<String>,
    warning: OnceLock<Finding>,
}

impl CurrentDatabase {
    pub(super) fn new(table: &str, pool_database: Option<String>) -> Self {
        Self {
            table: (!table.contains('.')).then(|| table.to_owned()),
            expected: pool_database.map_or_else(OnceLock::new, OnceLock::from),
            warning: OnceLock::new(),
        }
    }

    /// Logs a warning for the first reply that comes from another database.
    pub(super) fn check(&self, reply: &Reply) {
        let found = reply.status.as_ref().and_then(|status| status.database.as_deref());
        let (Some(table), Some(found)) = (&self.table, found) else { return };
        let expected = self.expected.get_or_init(|| found.to_owned());
        // With `lower_case_table_names`, the server's spelling can differ from the URL's.
        if !found.eq_ignore_ascii_case(expected) {
            self.warning.get_or_init(|| {
                let [found, expected] = [found, expected].map(|database| printable(database, 100));
                let what = format!(
                    "a connection keeps its locks in {found}.{table}, so they don't exclude those in {expected}.{table}"
                );
                logs::warn!(lock.backend = MYSQL.kind, "{what}; {ADVICE}");
                Finding::warning("schema", what).advice(ADVICE)
            });
        }
    }

    pub(super) fn warning(&self) -> Option<Finding> {
        self.warning.get().cloned()
    }
}
