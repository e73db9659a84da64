//! Verifies `pooler=session`: the pooler must give each connection its own server session.
//!
//! A pooler in transaction mode lets several clients use one session, and the server grants a lock to all of them. The
//! protocol doesn't reveal the pooler's mode, but three symptoms give transaction mode away: one server process serves
//! two connections, a connection's process changes, or the process holds a lock that this client didn't acquire.

use crate::failure::SHARED_SESSION_MESSAGE;
use crate::options::Scope;
use crate::session::PostgresSession;

/// Returns a statement that fails unless it runs in this server process, and otherwise yields no rows. `or_else` is
/// empty, or `or` with another condition for the failure.
///
/// The statement forces the error with an invalid cast. A `DO` block could raise the error directly, but would add an
/// entry to `pg_stat_statements` for each combination of process and lock.
pub(crate) fn check_process(process: i32, or_else: &str) -> String {
    format!(
        "select where (case \
         when pg_catalog.pg_backend_pid()<>{process}{or_else} then '{SHARED_SESSION_MESSAGE}' end)::int4=0;"
    )
}

impl PostgresSession {
    /// Returns whether the session is behind a *trusted* pooler: one that, according to `pooler=session`, doesn't share
    /// sessions between clients.
    pub(crate) fn is_behind_trusted_pooler(&self) -> bool {
        self.scope() == Scope::Session && self.identity.is_pooled()
    }

    /// Returns a statement that fails if the session is shared, and otherwise yields no rows. With `lock_condition`, it
    /// also fails if the session has a matching row in `pg_locks`. The text is empty unless the session is behind a
    /// trusted pooler.
    pub(crate) fn pooler_check(&self, lock_condition: Option<&str>) -> String {
        if !self.is_behind_trusted_pooler() {
            return String::new();
        }
        let held = lock_condition.map_or_else(String::new, |lock_condition| {
            format!(
                " or exists(select from pg_catalog.pg_locks where pid=pg_catalog.pg_backend_pid() and granted \
                 and {lock_condition})"
            )
        });
        check_process(self.identity.process, &held)
    }

    /// Returns a `DO` block that runs [`Self::pooler_check`]. The closure `block` receives the PL/pgSQL that runs the
    /// check, and must return the whole block on one line.
    ///
    /// A block that commits must be the only statement of its request, so the check can't be a separate statement.
    /// Instead, the check's SQL goes in a comment on the second line, where `pg_stat_statements` ignores it. The block
    /// reads that comment from `current_query()` and executes it.
    pub(crate) fn block_with_pooler_check(&self, lock_condition: &str, block: impl FnOnce(&str) -> String) -> String {
        const RUN_COMMENT: &str = "execute pg_catalog.substr((pg_catalog.string_to_array(pg_catalog.current_query(),pg_catalog.chr(10)))[2],3);";
        match self.pooler_check(Some(lock_condition)) {
            check if check.is_empty() => block(""),
            check => format!("{};\n--{check}", block(RUN_COMMENT)),
        }
    }
}
