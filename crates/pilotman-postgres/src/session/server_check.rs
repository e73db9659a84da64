//! Notices that a session's server has become read-only, or that its commits are stuck.
//!
//! The check travels with an attempt, a claim, a ping or a query, so it costs no round trip. Where a pooler in
//! transaction mode may be in between, it is a part of that request, because not every such pooler can pipeline.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::TryStreamExt;
use pilotman_core::Result;
use pilotman_core::clock::Time;
use pilotman_core::unstable::logs;
use pilotman_session::unstable::SuccessorWatch;
use pilotman_session::unstable::server_state::{self, CHECK_INTERVAL, SERVER_ID, Sight};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};

use super::PostgresSession;
use crate::connect::setup::READ_COMMITTED;
use crate::connect::{Connector, Identity};
use crate::{failure, statements};

/// A check that may fail doesn't wait for a locked catalog, because that would cost the session's holds.
const SHORT_LOCK_TIMEOUT: &str = "set local lock_timeout=100;";

type Answer = Result<Vec<SimpleQueryMessage>, tokio_postgres::Error>;

/// The answer to [`Connector::state_query`].
#[derive(Clone, Default)]
pub(crate) struct ServerState {
    pub(crate) id: String,
    pub(crate) is_read_only: bool,
    has_stuck_commit: bool,
}

impl ServerState {
    pub(crate) const COLUMNS: usize = 3;

    pub(crate) fn parse(row: &SimpleQueryRow) -> Self {
        let column = |index: usize| row.try_get(index).ok().flatten().unwrap_or_default();
        Self { id: column(0).to_owned(), is_read_only: column(1) == "t", has_stuck_commit: column(2) == "t" }
    }
}

impl Connector {
    fn operation_timeout(&self) -> Duration {
        self.environment.get().map_or(Duration::MAX, |environment| environment.operation_timeout)
    }

    /// Returns the query for a [`ServerState`].
    pub(crate) fn state_query(&self, sight: Sight) -> String {
        let is_read_only = server_state::is_read_only(sight);
        format!("select {SERVER_ID},{is_read_only},{}", server_state::has_stuck_commit(self.operation_timeout()))
    }
}

/// What a session knows about its server.
pub(crate) struct ServerCheck {
    latest: Mutex<Latest>,
    pub(crate) successor: SuccessorWatch,
}

#[derive(Clone, Copy)]
struct Latest {
    is_read_only: bool,
    has_stuck_commit: bool,
    sent_at: Option<Time>,
}

impl ServerCheck {
    pub(super) fn new(connector: &Connector, identity: &Identity) -> Self {
        let ServerState { is_read_only, has_stuck_commit, .. } = identity.server.clone().unwrap_or_default();
        // A pooler's server process can be older than an `ALTER DATABASE`, which the login doesn't see then.
        let sent_at = (!identity.is_pooled()).then(|| connector.environment.now());
        let latest = Latest { is_read_only: is_read_only && !connector.allows_read_only(), has_stuck_commit, sent_at };
        Self { latest: Mutex::new(latest), successor: SuccessorWatch::default() }
    }

    fn latest(&self) -> MutexGuard<'_, Latest> {
        self.latest.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.latest().is_read_only
    }

    pub(crate) fn has_stuck_commit(&self) -> bool {
        self.latest().has_stuck_commit
    }
}

impl PostgresSession {
    fn has_fault(&self) -> bool {
        self.server.is_read_only() || self.server.has_stuck_commit()
    }

    fn is_check_older_than(&self, age: Duration) -> bool {
        let now = self.connector.environment.now();
        self.identity.server.is_some() && self.server.latest().sent_at.is_none_or(|sent_at| now.since(sent_at) >= age)
    }

    /// Returns whether a recent check has found nothing wrong.
    pub(crate) fn is_server_fine(&self) -> bool {
        !self.has_fault() && !self.is_check_older_than(CHECK_INTERVAL)
    }

    /// Returns the check's statement, if the last one is older than `age`. Pass the answer to [`Self::note_check`].
    pub(crate) fn due_check(&self, age: Duration) -> Option<String> {
        self.is_check_older_than(age).then(|| {
            self.server.latest().sent_at = Some(self.connector.environment.now());
            self.connector.state_query(self.identity.sight)
        })
    }

    /// Records the first row of an answer as the server's state, and removes that row.
    pub(crate) fn note_check(&self, messages: &mut Vec<SimpleQueryMessage>) {
        let Some(state) = statements::first_row(messages).map(ServerState::parse) else { return };
        let row = messages.iter().position(|message| matches!(message, SimpleQueryMessage::Row(_)));
        messages.drain(..row.map_or(0, |row| row + 1));

        let is_read_only = state.is_read_only && !self.connector.allows_read_only();
        {
            let mut latest = self.server.latest();
            latest.is_read_only = is_read_only;
            latest.has_stuck_commit = state.has_stuck_commit;
        }
        // The pool replaces a session with a refusal anyway.
        if is_read_only && self.refusal.is_none() {
            self.watch_for_successor(state.id);
        } else {
            self.server.successor.stop();
        }
    }

    fn watch_for_successor(&self, server: String) {
        let Ok(environment) = self.connector.environment.get() else { return };
        let connector = self.connector.clone();
        let search = connector.primary_search.clone();
        let heartbeat = connector.postgres.sessions.heartbeat;
        let log_in = move || connector.clone().find_writable();
        self.server.successor.start(server, search, environment.clock.clone(), heartbeat, log_in);
    }

    /// Records the answer to a request that has only the check, and returns whether it has succeeded. A check that
    /// fails refuses nothing.
    pub(crate) fn note_lone_check(&self, answer: Answer) -> bool {
        match answer {
            Ok(mut messages) => {
                self.note_check(&mut messages);
                true
            }
            Err(error) => {
                // If the session has ended, its holders don't know yet.
                let _held_back = logs::hold_back();
                logs::debug!(%error, "can't read the server's state");
                false
            }
        }
    }

    /// Runs the check after the statements of `guard`, if the last one is older than `age`. Returns whether it has run
    /// and succeeded.
    pub(crate) async fn check_server(&self, age: Duration, guard: &str) -> bool {
        let Some(check) = self.due_check(age) else { return false };
        let sql = format!("{guard}{SHORT_LOCK_TIMEOUT}{check}");
        self.note_lone_check(match self.transaction_hold() {
            Some(hold) => self.read_in_hold(hold, &sql).await,
            None => self.query(&format!("{READ_COMMITTED}{sql}")).await,
        })
    }

    /// Sends the check if it is due, and returns a future for its answer that doesn't borrow the session. The driver
    /// pipelines it with the next request.
    pub(crate) async fn send_check(&self) -> Option<impl Future<Output = Answer> + use<>> {
        let sql = format!("{READ_COMMITTED}{SHORT_LOCK_TIMEOUT}{}", self.due_check(CHECK_INTERVAL)?);
        let sent = self.connection.client.simple_query_raw(&sql).await;
        Some(async move { sent?.try_collect().await })
    }

    /// Checks again if the last check has found a fault, because that may have passed.
    pub(crate) async fn recheck_fault(&self) {
        if self.has_fault() {
            self.check_server(Duration::ZERO, "").await;
        }
    }

    /// Fails if the last check has found a reason not to write.
    pub(crate) fn ensure_writable(&self) -> Result<()> {
        if self.server.is_read_only() {
            Err(failure::read_only(&self.host))
        } else if self.server.has_stuck_commit() {
            Err(server_state::stuck_commit_error())
        } else {
            Ok(())
        }
    }

    /// Returns statements without rows, after which the server itself refuses a write for those reasons.
    pub(super) fn write_guards(&self) -> String {
        if self.identity.server.is_none() {
            return String::new();
        }
        let stuck_commit = server_state::stuck_commit_guard(self.connector.operation_timeout());
        if self.connector.allows_read_only() {
            return format!("{stuck_commit};");
        }
        format!("{};{stuck_commit};", server_state::read_only_guard(self.identity.sight))
    }
}
