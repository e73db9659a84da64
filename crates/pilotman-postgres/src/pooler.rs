//! Verifies `pooler=session`: the pooler must give each connection its own server session.
//!
//! A pooler in transaction mode lets several clients use one session, and the server grants a lock to all of them. The
//! protocol doesn't show the mode, but three symptoms do: one process serves two connections, the process changes, or
//! it holds a lock that this client didn't acquire.

use crate::failure::SHARED;
use crate::options::Scope;
use crate::session::PostgresSession;

impl PostgresSession {
    /// Returns whether the session is behind a pooler that is trusted, through `pooler=session`, not to share it.
    pub(crate) fn is_behind_trusted_pooler(&self) -> bool {
        self.scope() == Scope::Session && self.identity.is_pooled()
    }

    /// Returns a statement without rows that fails if the session is shared. With `rows`, it also fails if the session
    /// holds a matching lock. Without a pooler, the text is empty.
    ///
    /// It fails through an invalid cast. A `DO` block could raise an error, but would add an entry to
    /// `pg_stat_statements` for each process and lock.
    pub(crate) fn check_statement(&self, rows: Option<&str>) -> String {
        if !self.is_behind_trusted_pooler() {
            return String::new();
        }
        let held = rows.map_or_else(String::new, |rows| {
            format!(
                " or exists(select from pg_catalog.pg_locks where pid=pg_catalog.pg_backend_pid() and granted and {rows})"
            )
        });
        let process = self.identity.process;
        format!("select where (case when pg_catalog.pg_backend_pid()<>{process}{held} then '{SHARED}' end)::int4=0;")
    }

    /// Returns a `DO` block that runs [`Self::check_statement`]. `block` builds it, on one line, from the PL/pgSQL for
    /// the check.
    ///
    /// A block that commits must be the only statement of its request. So the check follows in a comment, which
    /// `pg_stat_statements` ignores.
    pub(crate) fn checked_block(&self, rows: &str, block: impl FnOnce(&str) -> String) -> String {
        const RUN_COMMENT: &str = "execute pg_catalog.substr((pg_catalog.string_to_array(pg_catalog.current_query(),pg_catalog.chr(10)))[2],3);";
        match self.check_statement(Some(rows)) {
            check if check.is_empty() => block(""),
            check => format!("{};\n--{check}", block(RUN_COMMENT)),
        }
    }
}
