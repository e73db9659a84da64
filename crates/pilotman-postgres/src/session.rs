//! The state of one session, and its calls to the server.

pub(crate) mod server_check;

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use pilotman_connect::Host;
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::unstable::SessionOptionsExt;
use pilotman_session::{QueueTimer, Stop};
use tokio::sync::Notify;
use tokio_postgres::SimpleQueryMessage;

use self::server_check::ServerCheck;
use crate::connect::{Connection, Connector, Identity, Login, Purpose};
use crate::exclusive::{Answer, Draws, KeyFunction};
use crate::failure;
use crate::hold_transaction::TransactionHold;
use crate::key::PostgresKey;
use crate::options::Scope;
use crate::request::{Mode, PostgresRequest};
use crate::statements;
use crate::wire;

/// How long a cancelled statement gets to end before it is cancelled again. Meanwhile, no other wait of the pool can be
/// displaced. The pause doubles, because each request costs the server a connection.
const FIRST_CANCEL_PAUSE: Duration = Duration::from_millis(100);

/// After this many cancel requests without effect, which take 1.5 s, they are lost on the way rather than slow.
const LOST_CANCELS: u32 = 4;

/// A session that acquires and releases locks.
pub(crate) struct PostgresSession {
    pub(crate) connector: Arc<Connector>,
    pub(crate) host: Host,
    pub(crate) connection: Connection,
    pub(crate) identity: Identity,
    /// Why the session must grant no lock, according to its login.
    pub(crate) refusal: Option<Error>,
    pub(crate) server: ServerCheck,
    /// Whether the session's holds or its state are unknown.
    pub(crate) is_lost: AtomicBool,
    /// The lock whose wait statements are currently stored in the session's settings.
    pub(crate) stored_wait: Option<(PostgresKey, Mode)>,
    /// Whether the running requests are a batch with one common [limit for their waits](crate::lock_timeout). The
    /// server runs them one by one, so separate limits could add up to more than a heartbeat.
    pub(crate) shares_lock_timeout: AtomicBool,
    /// With [`Scope::Transaction`], the session's only hold.
    transaction_hold: Mutex<Option<TransactionHold>>,
    try_lock: KeyFunction,
    unlock: KeyFunction,
}

/// Why a wait failed.
pub(crate) enum WaitFailure {
    /// The statement or its connection failed.
    Refused(tokio_postgres::Error),
    /// The server stopped sending the periodic notices that show that a wait is alive.
    Silent,
}

/// Why a cancel request failed.
enum CancelFailure {
    /// Nothing was sent.
    NoConnection(Error),
    Other(Error),
}

/// The index of the held semaphore permit; 0 for other locks.
pub(crate) type Cookie = u32;

impl PostgresSession {
    /// Opens a session. With `timer`, gives up if a pooler queues it.
    pub(crate) async fn open(connector: &Arc<Connector>, purpose: Purpose, timer: Option<QueueTimer>) -> Result<Self> {
        let (Login { host, connection, identity }, refusal) = connector.connect_to_any_host(purpose, timer).await?;
        Ok(Self {
            connector: connector.clone(),
            host,
            connection,
            server: ServerCheck::new(connector, &identity),
            identity,
            refusal,
            is_lost: AtomicBool::new(false),
            stored_wait: None,
            shares_lock_timeout: AtomicBool::new(false),
            transaction_hold: Mutex::default(),
            try_lock: KeyFunction::new("pg_catalog.pg_try_advisory_lock"),
            unlock: KeyFunction::new("pg_catalog.pg_advisory_unlock"),
        })
    }

    /// Marks the session as lost, because its holds are unknown.
    pub(crate) fn mark_lost(&self) {
        self.is_lost.store(true, Ordering::Release);
    }

    /// Returns the signal that fires when the session receives a notification on any channel.
    pub(crate) fn notified(&self) -> Arc<Notify> {
        self.connection.notified.clone()
    }

    pub(crate) fn scope(&self) -> Scope {
        self.connector.postgres.scope
    }

    pub(crate) fn transaction_hold(&self) -> Option<TransactionHold> {
        *self.transaction_hold.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_transaction_hold(&self, hold: Option<TransactionHold>) {
        *self.transaction_hold.lock().unwrap_or_else(PoisonError::into_inner) = hold;
    }

    /// Runs a query, unless the session has ended up on a standby, or is shared with other clients.
    pub(crate) async fn read(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        match self.transaction_hold() {
            // An open transaction stays on its server.
            Some(hold) => self.read_in_hold(hold, sql).await,
            // A client that only reads must follow a switchover too.
            None => match self.due_check(self.connector.postgres.sessions.heartbeat / 2) {
                Some(check) => self.query_with_state(&check, sql).await,
                None => self.query_with_check(sql).await,
            },
        }
    }

    /// Runs a query outside a hold, after the statement that [reads the server's state](Self::due_check).
    pub(crate) async fn query_with_state(
        &self,
        check: &str,
        sql: &str,
    ) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let mut messages = self.query_with_check(&format!("{check};{sql}")).await?;
        self.note_check(&mut messages);
        Ok(messages)
    }

    /// A pooler may have switched to a standby, which has stale records and none of the locks. It refuses `read write`.
    async fn query_with_check(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let mode = "isolation level read committed read write";
        let answer = self.query(&format!("set transaction {mode};{}{sql}", self.pooler_check(None))).await;
        if answer.as_ref().is_err_and(|error| failure::is_standby(error) || failure::is_shared_session(error)) {
            self.mark_lost();
        }
        answer
    }

    /// Runs statements, and returns all their rows.
    pub(crate) async fn query(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let sql = statements::on_primary(sql);
        self.connection.client.simple_query(&sql).await.inspect(|_| self.connector.environment.note_answer())
    }

    /// Runs statements, and returns the first column of the last row.
    pub(crate) async fn query_value(&self, sql: &str) -> Result<Option<String>, tokio_postgres::Error> {
        let messages = self.query(sql).await?;
        Ok(statements::rows(&messages).last().and_then(|row| row.get(0)).map(str::to_owned))
    }

    /// Runs a writing statement and commits it, with the checks of [`Self::read`]. The request includes the settings
    /// that the statement needs, because a session behind a pooler has only the role's default settings.
    pub(crate) async fn write(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        let lock_timeout = self.lock_timeout_sql();
        let guards = self.write_guards();
        let sql = format!("set local synchronous_commit=on;select where {lock_timeout} is null;{guards}{sql}");
        match self.transaction_hold() {
            Some(hold) => self.write_in_hold(hold, &sql).await,
            None => self.query_with_check(&sql).await,
        }
    }

    /// Runs short statements during a wait. This method limits their time, because the session's task puts no time
    /// limit on a wait. Any failure ends the session.
    pub(crate) async fn query_in_wait(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>> {
        let work = async { self.query(sql).await.map_err(failure::statement_error) };
        self.within_heartbeat(work).await.inspect_err(|_| self.mark_lost())
    }

    /// Runs a short step of a wait. Ends the session if the step takes longer than a heartbeat.
    pub(crate) async fn within_heartbeat<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let timeout = || {
            self.mark_lost();
            failure::silent_wait()
        };
        self.connector.environment.within(self.connector.postgres.sessions.heartbeat, work, timeout).await
    }

    /// Runs a wait, and cancels it when `stop` is requested. If `has_notices` is set, the wait fails when the server's
    /// periodic notices cease.
    pub(crate) async fn query_until_stopped(
        &self,
        sql: &str,
        stop: &mut Stop,
        has_notices: bool,
    ) -> Result<(), WaitFailure> {
        let sql = statements::on_primary(sql);
        let mut work = pin!(self.connection.client.simple_query(&sql));
        let mut silence = pin!(self.notices_stopped(stop.clone()));
        loop {
            let done = tokio::select! {
                biased;
                done = &mut work => Some(done),
                () = stop.requested() => self.cancel_until_ended(&mut work, stop).await,
                () = &mut silence, if has_notices => {
                    self.mark_lost();
                    return Err(WaitFailure::Silent);
                }
            };
            if let Some(done) = done {
                return done.map(drop).map_err(WaitFailure::Refused);
            }
        }
    }

    /// Cancels a statement, and returns its result. The session's task gives it only a limited time to end. Returns
    /// `None` if the wait goes on, because only its turn was over and the server accepts no connection.
    ///
    /// One request may not be enough. The server ignores it if the statement hasn't begun. If it arrives just as a
    /// slice times out, the server reports only the timeout, and the wait goes on with its next slice.
    async fn cancel_until_ended<T>(&self, statement: impl Future<Output = T>, stop: &Stop) -> Option<T> {
        let mut statement = pin!(statement);
        let mut pause = FIRST_CANCEL_PAUSE;
        let mut sent = 0;
        loop {
            // Finish the request even if the statement ends meanwhile, or it could hit a later one.
            match self.cancel().await {
                Ok(()) => sent += 1,
                Err(CancelFailure::NoConnection(error)) if stop.decline() => {
                    logs::debug!(%error, "can't end a waiter's turn");
                    return None;
                }
                Err(CancelFailure::NoConnection(error)) => logs::debug!(%error, "can't cancel a wait yet"),
                Err(CancelFailure::Other(error)) => {
                    logs::debug!(%error, "can't cancel a wait");
                    // The cancel request may still arrive, and hit a later statement.
                    self.mark_lost();
                    return Some(statement.await);
                }
            }

            let Ok(next_cancel) = self.connector.environment.sleep(pause) else { return Some(statement.await) };
            tokio::select! {
                biased;
                result = &mut statement => return Some(result),
                () = next_cancel => pause = pause.saturating_mul(2),
            }
            if sent == LOST_CANCELS {
                self.warn_of_lost_cancels();
            }
        }
    }

    fn warn_of_lost_cancels(&self) {
        if !self.connector.has_warned_of_lost_cancels.swap(true, Ordering::Relaxed) {
            logs::warn!(
                lock.backend = "postgres",
                "cancel requests get lost, so waits end late and waiters get few turns; if several PgBouncers share \
                 this address, set up their peering, or use scope=lease"
            );
        }
    }

    /// Completes when the notices of a wait stop. The connection may be open but silent, and a grant would then go
    /// unnoticed.
    async fn notices_stopped(&self, stop: Stop) {
        let Ok(environment) = self.connector.environment.get() else { return std::future::pending().await };
        let heartbeat = self.connector.postgres.sessions.heartbeat;
        let mut notice_interval = self.connection.notice_interval.clone();
        notice_interval.mark_unchanged();
        stop.still_waiting(statements::FIRST_NOTICE_DELAY);
        // A pooler's settings may suppress notices, so behind a pooler the limit applies only after the first notice.
        let mut limit = if self.is_behind_trusted_pooler() {
            Duration::MAX
        } else {
            heartbeat.saturating_add(statements::FIRST_NOTICE_DELAY)
        };
        loop {
            let timeout = Sleep::new(environment.clock.clone(), limit);
            tokio::select! {
                biased;
                notice = notice_interval.changed() => match notice {
                    Ok(()) => {
                        let interval = *notice_interval.borrow_and_update();
                        stop.still_waiting(interval);
                        limit = heartbeat.saturating_add(interval);
                    }
                    // The session's task handles the end of the connection.
                    Err(_) => std::future::pending().await,
                },
                () = timeout => return,
            }
        }
    }

    /// Cancels the current statement over another connection. Once this succeeds, the cancel request can no longer hit
    /// a later statement.
    async fn cancel(&self) -> Result<(), CancelFailure> {
        let Connector { postgres, environment, .. } = &*self.connector;
        let Some(key) = self.identity.key else {
            return Err(CancelFailure::Other(Error::unsupported("the server sent no key for cancel requests")));
        };
        let limit = postgres.sessions.cancel_connect_timeout();
        let timeout_error = || Error::unavailable(format!("{} accepted no connection within {limit:?}", self.host));
        let connect = environment.request(Box::pin(wire::connect(postgres, &self.host, self.identity.address)));
        let connected = environment.within(limit, connect, timeout_error).await.map_err(CancelFailure::NoConnection)?;
        environment.request(wire::cancel(connected, key)).await.map_err(CancelFailure::Other)
    }

    /// Converts an error, and runs `release` to undo anything that the server granted before the error.
    pub(crate) async fn undo_after_error(&self, error: tokio_postgres::Error, release: &str) -> Error {
        if failure::is_shared_session(&error) {
            self.mark_lost();
            return failure::statement_error(error);
        }
        if failure::is_standby(&error) {
            // A new session may reach the primary through another host.
            self.mark_lost();
        }
        let error = failure::statement_error(error);
        if let Err(release_error) = self.query(release).await {
            // The session's holders don't know yet.
            let _held_back = logs::hold_back();
            logs::debug!(error = %release_error, "the state of a session is unknown; closing it");
            self.mark_lost();
        }
        error
    }

    /// Returns whether a request can take the fast path, a bare advisory lock call. Behind a pooler it can't, because
    /// each statement must verify its session.
    pub(crate) fn can_use_fast_path(&self, request: &PostgresRequest) -> bool {
        matches!(request.mode, Mode::Exclusive | Mode::Write)
            && self.scope() == Scope::Session
            && !self.identity.is_pooled()
    }

    /// Returns whether an attempt can take the fast path. Only the slow path creates the sequence, or refuses a
    /// token. And only its statements can join a limit for their waits that is already running.
    pub(crate) fn can_try_fast(&self, request: &PostgresRequest) -> bool {
        let can_draw =
            || self.has_validated_sequence() && !self.server.has_stuck_commit() && !self.shares_lock_timeout();
        self.can_use_fast_path(request) && (!request.wants_token || can_draw())
    }

    /// Tries to acquire exclusive locks that this session doesn't hold, in one statement.
    pub(crate) async fn try_lock_fast(&self, keys: &[PostgresKey], draws: Option<&Draws>) -> Result<Vec<Answer>> {
        match self.try_lock.call(&self.connection.client, keys, draws).await {
            Ok(answers) => answers.ok_or_else(|| self.unexpected_reply()),
            Err(error) => Err(self.undo_after_error(error, &self.unlock.sql(keys, None)).await),
        }
    }

    /// Releases exclusive locks in one statement.
    pub(crate) async fn unlock_fast(&self, keys: &[PostgresKey]) -> Result<Vec<bool>> {
        let answers = self.unlock.call(&self.connection.client, keys, None).await.map_err(failure::statement_error)?;
        let answers = answers.ok_or_else(|| self.unexpected_reply())?;
        Ok(answers.iter().map(|answer| answer.is_true).collect())
    }

    fn unexpected_reply(&self) -> Error {
        self.mark_lost();
        Error::unavailable("the server returned no result for a lock").with_effect(Effect::Unknown)
    }

    /// Logs out and closes the connection.
    pub(crate) async fn close(self) {
        self.connection.close().await;
    }

    /// Ends another session of this lock backend, given its process id and start time. Returns whether it has gone.
    pub(crate) async fn terminate_session(&self, process: i32, started: &str) -> Result<bool, tokio_postgres::Error> {
        let started = started.replace('\'', "''");
        let sql = format!(
            "select {} from pg_catalog.pg_stat_activity where pid={process} and backend_start::text='{started}'",
            statements::terminate(process)
        );
        // The function only sends a signal.
        for _ in 0..10 {
            if self.query_value(&sql).await?.is_none() {
                return Ok(true);
            }
            self.query("select pg_catalog.pg_sleep(0.02)").await?;
        }
        Ok(false)
    }
}
