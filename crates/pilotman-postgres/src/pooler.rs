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

    /// Returns PL/pgSQL that fails if the session is shared. With `rows`, it also fails if the session holds a matching
    /// lock. Without a pooler, the text is empty.
    pub(crate) fn check_session(&self, rows: Option<&str>) -> String {
        if !self.is_behind_trusted_pooler() {
            return String::new();
        }
        let held = rows.map_or_else(String::new, |rows| {
            format!(
                " or exists(select from pg_catalog.pg_locks where pid=pg_catalog.pg_backend_pid() and granted and {rows})"
            )
        });
        format!(
            "if pg_catalog.pg_backend_pid()<>{}{held} then \
             raise exception 'a pooler gives this session to several clients' using errcode='{SHARED}';end if;",
            self.identity.process
        )
    }

    /// Returns [`Self::check_session`] as a statement to send before others.
    pub(crate) fn check_statement(&self, rows: Option<&str>) -> String {
        match self.check_session(rows) {
            check if check.is_empty() => check,
            check => format!("do $pilotman$ begin {check}end $pilotman$;"),
        }
    }
}
