//! One session of ours.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pilotman_core::clock::Sleep;
use pilotman_core::{Error, Result};
use pilotman_session::{Host, Stop};
use tokio::sync::Notify;
use tokio_postgres::SimpleQueryMessage;

use crate::connect::{Connection, Connector, Identity};
use crate::exclusive::KeyFunction;
use crate::failure;
use crate::key::PostgresKey;
use crate::options::Scope;
use crate::request::{Mode, PostgresRequest};
use crate::statements;
use crate::wire;

/// Asking for a cancellation, or to end another session, may take this long.
const CONTROL: Duration = Duration::from_secs(2);

/// See the [module](self).
pub(crate) struct PostgresSession {
    pub(crate) connector: Arc<Connector>,
    host: Host,
    pub(crate) connection: Connection,
    pub(crate) identity: Identity,
    /// What is held here, or what the next statement would find, is not known any more.
    pub(crate) is_lost: AtomicBool,
    /// What the settings of the last wait are for.
    pub(crate) waits_for: Option<(PostgresKey, Mode)>,
    try_lock: KeyFunction,
    unlock: KeyFunction,
}

/// Why a statement that may wait has ended without success.
pub(crate) enum Ended {
    Refused(tokio_postgres::Error),
    /// Nothing is heard of it any more.
    Silent,
}

/// What tells which of a semaphore's permits it is; 0 for other locks.
pub(crate) type Cookie = u32;

impl PostgresSession {
    pub(crate) async fn open(connector: &Arc<Connector>) -> Result<Self> {
        let (host, connection, identity) = connector.any_host().await?;
        Ok(Self {
            connector: connector.clone(),
            host,
            connection,
            identity,
            is_lost: AtomicBool::new(false),
            waits_for: None,
            try_lock: KeyFunction::new("pg_catalog.pg_try_advisory_lock"),
            unlock: KeyFunction::new("pg_catalog.pg_advisory_unlock"),
        })
    }

    /// Nothing can be said any more of what this session holds: it must end.
    pub(crate) fn give_up(&self) {
        self.is_lost.store(true, Ordering::Release);
    }

    pub(crate) fn notified(&self) -> Arc<Notify> {
        self.connection.notified.clone()
    }

    pub(crate) fn scope(&self) -> Scope {
        self.connector.postgres.scope
    }

    /// Runs statements, for the rows of all of them.
    pub(crate) async fn query(&self, sql: &str) -> Result<Vec<SimpleQueryMessage>, tokio_postgres::Error> {
        self.connection.client.simple_query(sql).await
    }

    /// Runs one statement, for the text of its first column.
    pub(crate) async fn value(&self, sql: &str) -> Result<Option<String>, tokio_postgres::Error> {
        let messages = self.query(sql).await?;
        Ok(statements::rows(&messages).last().and_then(|row| row.get(0)).map(str::to_owned))
    }

    /// Runs statements that may wait for long, and has them cancelled when nobody wants them any longer. `speaks`: the server says
    /// something now and then meanwhile.
    pub(crate) async fn query_until(&self, sql: &str, stop: &mut Stop, speaks: bool) -> Result<(), Ended> {
        let mut work = pin!(self.connection.client.simple_query(sql));
        let done = tokio::select! {
            biased;
            done = &mut work => done,
            () = stop.requested() => {
                if let Err(error) = self.cancel().await {
                    tracing::debug!(%error, "a wait could not be cancelled");
                    // It may come late, and hit whatever runs then.
                    self.give_up();
                }
                // Whoever asked bounds the time.
                work.await
            }
            () = self.falls_silent(), if speaks => {
                self.give_up();
                return Err(Ended::Silent);
            }
        };
        done.map(drop).map_err(Ended::Refused)
    }

    /// Completes when a wait that says how it goes on does so no longer: its connection lives, perhaps, and brings nothing. The
    /// server may have given it the lock, and nobody would know.
    async fn falls_silent(&self) {
        let Ok(environment) = self.connector.environment.get() else { return std::future::pending().await };
        let heartbeat = self.connector.postgres.sessions.heartbeat;
        let mut silence = self.connection.silence.clone();
        silence.mark_unchanged();
        // Settings that are not ours may keep messages from us, until the first one comes.
        let mut limit = if self.is_claimed() { Duration::MAX } else { statements::FIRST_SILENCE + heartbeat };
        loop {
            let late = Sleep::new(environment.clock.clone(), limit);
            tokio::select! {
                biased;
                spoken = silence.changed() => match spoken {
                    Ok(()) => limit = *silence.borrow_and_update() + heartbeat,
                    // The connection has ended, which others notice.
                    Err(_) => std::future::pending().await,
                },
                () = late => return,
            }
        }
    }

    /// Asks the server, over a connection of its own, to cancel what runs here; when this has ended, it was done.
    async fn cancel(&self) -> Result<()> {
        let Some(key) = self.identity.key else {
            return Err(Error::unsupported("the server has told no key to cancel by"));
        };
        let work = wire::cancel(&self.connector.postgres, &self.host, self.identity.address, key);
        let late = Sleep::new(self.connector.environment.get()?.clock.clone(), CONTROL);
        tokio::select! {
            biased;
            done = work => done,
            () = late => Err(Error::unavailable(format!("the server took no cancellation within {CONTROL:?}"))),
        }
    }

    /// After an error: whatever the server may have granted before it is given back, and the error says what it means.
    pub(crate) async fn after(&self, error: tokio_postgres::Error, give_back: &str) -> Error {
        if failure::is_shared_session(&error) {
            self.give_up();
            return failure::of_statement(error);
        }
        let error = if error.as_db_error().is_some() { failure::of_statement(error) } else { failure::lost(error) };
        if let Err(again) = self.query(give_back).await {
            tracing::debug!(error = %again, "nothing more can be known of this session");
            self.give_up();
        }
        error
    }

    /// Returns whether a request needs only the server's own functions. Behind a pooler, each statement checks its session.
    pub(crate) fn is_plain(&self, request: &PostgresRequest) -> bool {
        matches!(request.mode, Mode::Exclusive | Mode::Write)
            && self.scope() == Scope::Session
            && !self.identity.is_pooled()
    }

    /// Tries to acquire exclusive locks that this session doesn't hold, in one statement.
    pub(crate) async fn try_lock_plain(&mut self, keys: &[PostgresKey]) -> Result<Vec<bool>> {
        match self.try_lock.call(&self.connection.client, keys).await {
            Ok(granted) => granted.ok_or_else(|| self.unexpected_reply()),
            Err(error) => Err(self.after(error, &self.unlock.sql(keys)).await),
        }
    }

    /// Releases exclusive locks in one statement.
    pub(crate) async fn unlock_plain(&mut self, keys: &[PostgresKey]) -> Result<Vec<bool>> {
        let released = self.unlock.call(&self.connection.client, keys).await.map_err(failure::of_statement)?;
        released.ok_or_else(|| self.unexpected_reply())
    }

    fn unexpected_reply(&self) -> Error {
        self.give_up();
        Error::unavailable("the server returned no result for a lock").no_effect(false)
    }

    /// Logs out and closes the connection.
    pub(crate) async fn close(self) {
        let Connection { client, driving, mut closed, .. } = self.connection;
        // It says good-bye when nobody can ask it anything any more.
        drop(client);
        let _ = closed.wait_for(|closed| *closed).await;
        drop(driving);
    }

    /// Ends another session of ours that is known by its process.
    pub(crate) async fn end_other(&self, process: i32, started: &str) -> Result<(), tokio_postgres::Error> {
        let started = started.replace('\'', "''");
        let sql = format!(
            "select pg_catalog.pg_terminate_backend(pid) from pg_catalog.pg_stat_activity \
             where pid={process} and backend_start::text='{started}'"
        );
        self.query(&sql).await.map(drop)
    }
}
