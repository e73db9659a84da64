//! A pooler that is said to give each connection a server session of its own.
//!
//! One that gives transactions to servers instead has several clients use one session, which gets every lock as often as it asks.
//! Nothing in the protocol tells the two apart. What can be seen is: another connection is served by the same process, the process
//! changes, or it has a lock already that was not acquired here.

use crate::failure::SHARED;
use crate::options::Scope;
use crate::session::PostgresSession;

impl PostgresSession {
    /// Whether that its session is its own is only known from the options.
    pub(crate) fn is_claimed(&self) -> bool {
        self.scope() == Scope::Session && self.identity.is_pooled()
    }

    /// Fails if the session is not its own: as PL/pgSQL. With `rows`, no lock may be held that is found by them. Empty where the
    /// server itself serves the session.
    pub(crate) fn check_session(&self, rows: Option<&str>) -> String {
        if !self.is_claimed() {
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

    /// The same as a statement, to be sent before others.
    pub(crate) fn checked(&self, rows: Option<&str>) -> String {
        match self.check_session(rows) {
            check if check.is_empty() => check,
            check => format!("do $pilotman$ begin {check}end $pilotman$;"),
        }
    }
}
