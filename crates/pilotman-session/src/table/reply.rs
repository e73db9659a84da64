//! Reads the two columns with which each row of a reply starts. [`Dialect::status`](super::Dialect::status) asks for them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_connect::STANDBY_ADVICE;
use pilotman_core::backend::{BackendError, Cause};
use pilotman_core::{Error, Result};

use crate::client::Rows;

const STATUS_COLUMNS: usize = 2;

/// The answer to one of the table's requests.
pub(super) struct Reply {
    /// `None` if there are no rows.
    pub(super) status: Option<Status>,
    /// The rows, without the columns of the status.
    pub(super) rows: Rows,
}

/// What the server says about itself and the connection.
#[derive(Default)]
pub(super) struct Status {
    pub(super) now: Option<SystemTime>,
    state: State,
    /// The connection's current database, on MySQL.
    pub(super) database: Option<String>,
}

/// The value of [`Dialect::state`](super::Dialect::state).
#[derive(Default, PartialEq, Eq)]
enum State {
    Writable,
    /// A primary on which the role is read-only.
    ReadOnlyRole,
    /// The connection doesn't commit its statements.
    ManualCommit,
    /// A replica or an old primary. A state that can't be read counts as this one.
    #[default]
    ReadOnly,
}

impl Reply {
    pub(super) fn new(mut rows: Rows) -> Self {
        let status = rows.first().map(|row| Status::parse(row));
        for row in &mut rows {
            row.drain(..STATUS_COLUMNS.min(row.len()));
        }
        Self { status, rows }
    }

    /// Fails if the reply has a status that [fails](Status::check).
    pub(super) fn check(&self) -> Result<()> {
        self.status.as_ref().map_or(Ok(()), |status| status.check("the server"))
    }
}

impl Status {
    fn parse(row: &[String]) -> Self {
        let mut words = row.get(1).map_or("", String::as_str).splitn(2, ' ');
        let state = match words.next() {
            Some("off") => State::Writable,
            Some("reader") => State::ReadOnlyRole,
            Some("manual") => State::ManualCommit,
            _ => State::ReadOnly,
        };
        Self { now: row.first().and_then(|micros| time(micros)), state, database: words.next().map(str::to_owned) }
    }

    /// Fails unless the server commits writes. A replica's rows may be outdated, so even a read must not succeed there.
    pub(super) fn check(&self, server: &str) -> Result<()> {
        match self.state {
            State::Writable | State::ReadOnlyRole => Ok(()),
            State::ManualCommit => Err(Error::misconfigured("the connection doesn't commit its statements")
                .with_advice("turn on autocommit for the pool's connections")),
            State::ReadOnly => Err(read_only_error(server)),
        }
    }

    /// Like [`Self::check`], but also fails if only the role is read-only.
    pub(super) fn check_writable(&self, server: &str) -> Result<()> {
        if self.state == State::ReadOnlyRole {
            return Err(read_only_error(server));
        }
        self.check(server)
    }
}

fn read_only_error(server: &str) -> Error {
    Error::unavailable(format!("{server} is read-only or a replica"))
        .with_advice(STANDBY_ADVICE)
        .with_cause(Cause::ReadOnly)
}

/// Reads a time in microseconds since 1970.
pub(super) fn time(micros: &str) -> Option<SystemTime> {
    UNIX_EPOCH.checked_add(Duration::from_micros(micros.parse().ok()?))
}
