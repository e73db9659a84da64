//! Refuses options whose database depends on the environment.
//!
//! Each database has its own locks, and cron, systemd and a shell have different variables.

use pilotman_core::Result;
use pilotman_core::backend::{Finding, printable};

use crate::options::Postgres;
use crate::tls::variable;

impl Postgres {
    /// Returns the role of the login.
    pub(crate) fn user_name(&self) -> String {
        self.user.clone().or_else(|| variable("USER")).unwrap_or_else(|| "postgres".to_owned())
    }

    /// Returns a problem if the same URL can lead another process, or another client library, to another database.
    pub(crate) fn database_problem(&self) -> Option<Finding> {
        if self.database.as_ref().is_some_and(|name| !name.is_empty()) {
            return None;
        }
        let current = self.user_name();
        let what = if self.user.is_none() {
            "neither a user nor a database is set, so a process with another USER, as under cron, would get other locks"
        } else if variable("PGDATABASE").is_some_and(|other| other != current) {
            "no database is set, and PGDATABASE names another one than the user's, whose locks wouldn't exclude these"
        } else {
            return None;
        };
        let current = printable(&current, 100);
        let advice =
            format!("name the database on all clients: to keep these locks, end the URL's path with /{current}");
        Some(Finding::problem("user", what).advice(advice))
    }

    /// Fails if there is a [problem](Self::database_problem).
    pub(crate) fn check_database(&self) -> Result<()> {
        self.database_problem().map_or(Ok(()), |problem| Err(problem.into_refusal()))
    }
}
