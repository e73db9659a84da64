//! Keeps the table from writing to a PostgreSQL that is read-only, or whose commits are stuck.
//!
//! The server refuses most writes to a read-only primary by itself, but not on a connection from before
//! `ALTER DATABASE`. The guards are statements in the write's own request, so they cost no round trip.

use std::sync::{Mutex, MutexGuard, PoisonError};

use pilotman_core::Waiver;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_store::RowWait;

use super::dialect::Refusal;
use super::reply::Reply;
use super::requests::RequestError::{self, Refused};
use super::requests::{Connections, Table};
use crate::client::Request;
use crate::sql::server_state::{
    CHECK_INTERVAL, Sight, is_stuck_commit, read_only_guard, stuck_commit_error, stuck_commit_guard,
};

/// Overrides a read-only default. It must precede every query of its transaction.
pub(super) const READ_WRITE: &str = "SET TRANSACTION READ WRITE";
/// The code with which a standby refuses [`READ_WRITE`].
const STANDBY_CODE: &str = "0A000";

/// When the writes need their guards.
#[derive(Debug, Default)]
pub(super) struct WriteGuards(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    next_check: Time,
    /// The role may not run the guards, or the server lacks what they read.
    is_disabled: bool,
}

impl WriteGuards {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn are_due(&self, now: Time) -> bool {
        let state = self.state();
        !state.is_disabled && now >= state.next_check
    }
}

impl<C: Connections> Table<C> {
    fn allows_read_only(&self) -> bool {
        C::DIALECT.is_postgres && self.environment.get().is_ok_and(|environment| environment.allows(Waiver::ReadOnly))
    }

    /// Makes a complete request work on a read-only primary, if the user allows that.
    pub(super) fn with_waiver(&self, request: Request) -> Request {
        request.after(if self.allows_read_only() { READ_WRITE } else { "" })
    }

    /// Returns what a server's error code means for a request [with the waiver](Self::with_waiver).
    pub(super) fn refusal_of(&self, code: &str) -> Refusal {
        if code == STANDBY_CODE && self.allows_read_only() { Refusal::ReadOnly } else { C::DIALECT.classify(code) }
    }

    /// Runs a write, behind the guards if they are due.
    pub(super) async fn run_guarded(&self, sql: Request, row_wait: Option<RowWait>) -> Result<Reply, RequestError> {
        let environment = self.environment.get().map_err(RequestError::NoConnection)?;
        let now = environment.clock.now();
        if !C::DIALECT.is_postgres || !self.write_guards.are_due(now) {
            return self.run_keeping(sql, row_wait).await;
        }
        let read_only = if self.allows_read_only() { String::new() } else { read_only_guard(Sight::Catalog) };
        let guarded = sql.clone().after(&stuck_commit_guard(environment.operation_timeout)).after(&read_only);
        match self.run_keeping(guarded, row_wait.clone()).await {
            Ok(reply) => {
                self.write_guards.state().next_check = now.after(CHECK_INTERVAL);
                Ok(reply)
            }
            Err(Refused(Refusal::Permanent, error)) if is_stuck_commit(&error.to_string()) => {
                Err(Refused(Refusal::Transient, stuck_commit_error()))
            }
            // A guard that can't run refuses nothing. Only the write alone shows which of the two has failed.
            Err(Refused(Refusal::Denied | Refusal::Permanent, error)) => {
                let reply = Box::pin(self.run_keeping(sql, row_wait)).await?;
                logs::debug!(%error, "can't check the server before a write");
                self.write_guards.state().is_disabled = true;
                Ok(reply)
            }
            Err(error) => Err(error),
        }
    }
}
