//! The state of one SQL Server session, and its calls to the server.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{BackendError, Effect, within};
use pilotman_core::clock::Clock;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, Result};
use pilotman_session::{Stop, Tokens};

use crate::connect::{Connector, Identity};
use crate::driver::{Client, Row, Value};
use crate::failure::{self, Failure, NOT_HELD};
use crate::options::MsSql;
use crate::request::Mode;
use crate::statements::{GET, MODE, RELEASE, release_all};
use crate::wire::Tiberius;

/// The longest round of an upgrade. Each round is one call that waits on the server.
const UPGRADE_ROUND: Duration = Duration::from_millis(250);

/// A session that acquires and releases locks.
pub(crate) struct MsSqlSession {
    pub(crate) connector: Arc<Connector>,
    pub(crate) client: Tiberius,
    identity: Identity,
    /// The resources (lock names) that this session holds. The server's locks are re-entrant, so the client must
    /// prevent a second grant.
    pub(crate) held: HashSet<String>,
    /// How many times the upgradeable read was upgraded. Each upgrade needs its own release.
    pub(crate) upgrades: usize,
    /// The lowest valid fencing token, by the server's clock. `None` until this session has checked the sequence.
    pub(crate) min_token: Option<u64>,
    /// Whether the name of the record table is known to mean the same table for every login.
    pub(crate) has_checked_table: bool,
    /// Whether the session must be closed, because it has ended or its holds or protocol state are unknown.
    pub(crate) is_lost: bool,
}

/// A server-side lock timeout, in milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Millis(pub(crate) i32);

impl Millis {
    pub(crate) const ZERO: Self = Self(0);
}

impl MsSqlSession {
    pub(crate) fn new(connector: Arc<Connector>, client: Tiberius, identity: Identity) -> Self {
        Self {
            connector,
            client,
            identity,
            held: HashSet::new(),
            upgrades: 0,
            min_token: None,
            has_checked_table: false,
            is_lost: false,
        }
    }

    pub(crate) fn mssql(&self) -> &MsSql {
        &self.connector.mssql
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the tracker that validates sequence values as fencing tokens.
    pub(crate) fn tokens(&self) -> &Tokens {
        &self.connector.tokens
    }

    /// Marks the session as lost, because its holds are unknown.
    pub(crate) fn mark_lost(&mut self) {
        self.is_lost = true;
    }

    /// Returns the clock and the time limit for a short statement that runs as part of a wait. The session pool sets no
    /// time limit during a wait.
    pub(crate) fn statement_timeout(&self) -> Result<(Arc<dyn Clock>, Duration)> {
        Ok((self.connector.environment.get()?.clock.clone(), self.mssql().sessions.heartbeat))
    }

    /// Returns the result of a statement that ran under [`Self::statement_timeout`]. If the statement timed out
    /// (`answer` is `None`), marks the session as lost and fails.
    pub(crate) fn fail_if_timed_out<T>(&mut self, answer: Option<Result<T>>) -> Result<T> {
        answer.unwrap_or_else(|| {
            self.mark_lost();
            Err(Error::unavailable("a waiting session doesn't respond").with_effect(Effect::Unknown))
        })
    }

    pub(crate) fn mark_lost_if_fatal<T>(&mut self, answer: Result<T, Failure>) -> Result<T, Failure> {
        answer
            .inspect(|_| self.connector.environment.note_answer())
            .inspect_err(|failure| self.is_lost |= failure.ends_session())
    }

    /// Runs a statement, and returns its rows.
    pub(crate) async fn rows(&mut self, sql: &str, parameters: &[Value]) -> Result<Vec<Row>, Failure> {
        let answer = self.client.rows(sql, parameters).await;
        self.mark_lost_if_fatal(answer)
    }

    /// Runs a statement that must return a non-negative number.
    pub(crate) async fn query_number(&mut self, sql: &str, parameters: &[Value]) -> Result<u64> {
        let value = self.query_value(sql, parameters).await.map_err(failure::statement_error)?;
        let number = value.and_then(|value| u64::try_from(value.number()?).ok());
        number.ok_or_else(|| Error::rejected("the server didn't return the requested number"))
    }

    /// Runs a statement, and returns its only value.
    pub(crate) async fn query_value(&mut self, sql: &str, parameters: &[Value]) -> Result<Option<Value>, Failure> {
        Ok(self.rows(sql, parameters).await?.into_iter().next().and_then(|row| row.into_iter().next()))
    }

    /// Requests a lock with a short time limit. Returns whether it was granted.
    pub(crate) async fn request_lock(&mut self, resource: &str, mode: &'static str, limit: Millis) -> Result<bool> {
        let arguments = [
            ("@Resource", resource.into()),
            ("@LockMode", mode.into()),
            ("@LockOwner", "Session".into()),
            ("@LockTimeout", Value::Int(limit.0)),
        ];
        let status = self.client.call(GET, &arguments).await;
        let error = match self.mark_lost_if_fatal(status) {
            Ok(-1) => return Ok(false),
            Ok(0..) => return Ok(true),
            Ok(code) => failure::status_error(code),
            Err(failure) => failure::statement_error(failure),
        };
        self.undo_grant(resource).await;
        Err(error)
    }

    /// Cancels the SQL batch that is waiting for a lock on the server. If the response is incomplete, the session is
    /// lost.
    pub(crate) async fn cancel(&mut self) {
        let Ok(environment) = self.connector.environment.get() else { return self.mark_lost() };
        let timed_out = || Err(Failure::unexpected_reply("the server didn't acknowledge a cancellation"));
        let cancelled = within(&environment.clock, environment.operation_timeout, self.client.cancel())
            .await
            .unwrap_or_else(timed_out);
        if let Err(failure) = cancelled {
            // The session's holders don't know yet.
            let _held_back = logs::hold_back();
            logs::debug!(%failure, "can't cancel a wait; closing its session");
            self.mark_lost();
        }
    }

    /// Returns the mode in which this session holds a resource. Returns `None` if it doesn't hold the resource, or if
    /// the session is lost.
    pub(crate) async fn mode_of(&mut self, resource: &str) -> Option<String> {
        if self.is_lost {
            return None;
        }
        match self.query_value(MODE, &[resource.into()]).await {
            Ok(Some(Value::Text(mode))) => (mode != "NoLock").then_some(mode),
            answer => {
                // The session's holders don't know yet.
                let _held_back = logs::hold_back();
                logs::debug!(?answer, "can't read the state of a session; closing it");
                self.mark_lost();
                None
            }
        }
    }

    /// Releases a lock after a call that failed or was stopped, in case the server granted the lock before that.
    pub(crate) async fn undo_grant(&mut self, resource: &str) {
        if !self.held.contains(resource)
            && self.mode_of(resource).await.is_some()
            && self.release_once(resource).await.is_err()
        {
            self.mark_lost();
        }
    }

    /// Releases one grant of a lock; the server counts repeated grants. Returns whether the lock was held.
    pub(crate) async fn release_once(&mut self, resource: &str) -> Result<bool> {
        let arguments = [("@Resource", resource.into()), ("@LockOwner", "Session".into())];
        let status = self.client.call(RELEASE, &arguments).await;
        match self.mark_lost_if_fatal(status) {
            Ok(0) => Ok(true),
            Ok(code) => {
                self.mark_lost();
                Err(Error::unavailable(format!("sp_releaseapplock returned {code}")).with_effect(Effect::Unknown))
            }
            Err(failure) if failure.number() == Some(NOT_HELD) => Ok(false),
            Err(failure) => {
                self.mark_lost();
                Err(failure::statement_error(failure))
            }
        }
    }

    /// Releases one grant of each lock, in one round trip. Returns whether each lock was held.
    pub(crate) async fn release_each(&mut self, resources: &[String]) -> Result<Vec<bool>> {
        let parameters: Vec<Value> = resources.iter().map(|resource| resource.as_str().into()).collect();
        let answer = self.query_value(&release_all(resources.len()), &parameters).await;
        let released_flags = match &answer {
            Ok(Some(Value::Text(released_flags))) if released_flags.len() == resources.len() => released_flags.as_str(),
            _ => "",
        };
        let released_flags: Option<Vec<bool>> = released_flags.chars().map(parse_released).collect();
        match (answer, released_flags) {
            (Ok(_), Some(released_flags)) if !released_flags.is_empty() => Ok(released_flags),
            (answer, _) => {
                self.mark_lost();
                let failure = answer
                    .err()
                    .unwrap_or_else(|| Failure::unexpected_reply("the server didn't report what it released"));
                Err(failure::statement_error(failure).with_effect(Effect::Unknown))
            }
        }
    }

    /// Waits for an upgrade in a series of short rounds. This detects a hung server, and avoids cancellation, which
    /// could lose the hold. An upgrade that is granted just as the wait is stopped is kept, because the server can't
    /// downgrade a lock.
    pub(crate) async fn upgrade_in_rounds(&mut self, name: &str, stop: &Stop) -> Result<bool> {
        let (clock, heartbeat) = self.statement_timeout()?;
        let round = UPGRADE_ROUND.min(heartbeat / 4);
        let limit = Millis(i32::try_from(round.as_millis()).unwrap_or(i32::MAX).max(1));
        while !stop.is_requested() {
            let request_lock = self.request_lock(name, Mode::Exclusive.name(), limit);
            let Some(outcome) = within(&clock, heartbeat.saturating_add(round), request_lock).await else {
                self.mark_lost();
                return Err(failure::lost(Failure::unexpected_reply("the server didn't answer an upgrade in time")));
            };
            if outcome? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Reads one character of the result of [`release_all`].
fn parse_released(character: char) -> Option<bool> {
    match character {
        '1' => Some(true),
        '0' => Some(false),
        _ => None,
    }
}
