//! Implements the session pool's traits: acquiring, waiting for and releasing locks on one session.
//!
//! The server grants a lock even to a stopped process. So a waiter lowers `wait_timeout` to one heartbeat, and restores
//! it before it returns the guard. If it doesn't, the server ends the session, which has no other holds.
//!
//! The workarounds here are for `mysql_async` 0.37.1.

mod batch;

use std::fmt;
use std::future;
use std::sync::Arc;
use std::time::Duration;

use mysql_async::Row;
use mysql_async::prelude::Queryable;
use pilotman_core::backend::{BackendError, BoxFuture, Cause, Effect, within};
use pilotman_core::{Error, ErrorKind, LossReason, Result};
use pilotman_session::{
    Attempted, Driver, Granted, HoldLimit, QueueTimer, Round, RoundResults, Session, Stop, UnlockReply,
};

use self::batch::Extras;
use crate::connect::{Connector, IDLE_TIMEOUT_SECONDS};
use crate::control;
use crate::failure::{self, catch_panic};
use crate::login::log_out;
use crate::request::MySqlRequest;
use crate::session::{LockStatement, MySqlSession};
use crate::statements::{self, ALREADY_HELD, READ_ONLY, is_true, text};
use crate::tokens;

/// The maximum number of attempts in one request.
const MAX_ATTEMPTS: usize = 64;
/// The maximum number of locks that one statement releases.
const MAX_RELEASES: usize = 200;
/// The ping interval of a session with holds. It is short enough to report a killed session within a second, even on a
/// busy machine.
const PING_INTERVAL: Duration = Duration::from_millis(250);

/// Opens sessions for [`Sessions`](pilotman_session::Sessions). Cheap to clone.
#[derive(Clone)]
pub(crate) struct MySqlDriver(pub(crate) Arc<Connector>);

impl fmt::Debug for MySqlDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.mysql.fmt(f)
    }
}

impl Driver for MySqlDriver {
    type Session = MySqlSession;

    fn connect(&self, _: QueueTimer) -> BoxFuture<'_, Result<MySqlSession>> {
        Box::pin(MySqlSession::open(&self.0))
    }

    fn current_password(&self) -> BoxFuture<'static, Option<Vec<u8>>> {
        let password = control::shared::current_password(&self.0);
        Box::pin(future::ready(password.map(String::into_bytes)))
    }

    fn hold_limit(&self) -> Option<HoldLimit> {
        self.0.tidb.hold_limit()
    }

    fn close_other_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.control.close())
    }
}

/// Reads the answer to [`statements::release`]: for each of `count` locks, whether the session had it.
fn read_releases(rows: &[Row], count: usize) -> Result<Vec<bool>> {
    let row =
        rows.first().ok_or_else(|| Error::new(ErrorKind::Internal, "the server returned no result for a release"))?;
    Ok((0..count).map(|index| text(row, index).as_deref() == Some("1")).collect())
}

impl MySqlSession {
    /// Reads the answer to [`statements::attempt`]. A grant has no token yet.
    ///
    /// Closes the session if the statement may have failed after the grant. The client can't release the lock
    /// afterwards: the session may have another hold whose name the server treats as equal to this one.
    fn read_attempt(&mut self, answer: mysql_async::Result<Option<String>>) -> Result<Attempted<()>> {
        // MySQL 5.7 looks for a deadlock even if the attempt won't wait. Finding one shows that the lock has a holder.
        if answer.as_ref().is_err_and(failure::is_deadlock) {
            return Ok(Attempted::Contended);
        }
        let answer = answer.map_err(|error| {
            let was_refused = failure::is_account_limit(&error);
            let error = failure::statement_error(error);
            self.is_lost |= !was_refused && error.kind() == ErrorKind::Unavailable;
            error
        })?;
        match answer.as_deref() {
            Some("1") => Ok(Attempted::Granted(self.count_grant())),
            Some("0" | ALREADY_HELD) => Ok(Attempted::Contended),
            // Retry in a new session, which reaches the primary or reports why it can't. This session keeps its holds.
            Some(READ_ONLY) => {
                self.watch_for_successor();
                Ok(Attempted::Elsewhere)
            }
            _ => {
                self.is_lost = true;
                Err(Error::rejected("the server returned no result for the attempt"))
            }
        }
    }

    /// Restores the long idle timeout, which was shortened for the wait.
    async fn finish_wait(&mut self, request: &MySqlRequest, granted: Result<bool>) -> Result<Option<Granted<()>>> {
        if matches!(granted, Ok(true)) {
            return self.confirm_grant(request).await.map(Some);
        }
        self.release_if_held(self.physical_name(request)).await;
        if !self.is_lost {
            self.set_idle_timeout(IDLE_TIMEOUT_SECONDS as u64).await?;
        }
        granted.map(|_| None)
    }

    /// A grant counts only once the long idle timeout is back, because until then the server may have ended the
    /// session. The server must also still be writable, or a new primary may have given the lock to somebody else.
    async fn confirm_grant(&mut self, request: &MySqlRequest) -> Result<Granted<()>> {
        let sql = [statements::set_idle_timeout(IDLE_TIMEOUT_SECONDS as u64), statements::read_only()];
        let last_answer = self.rows_of_each(&sql).await.pop().transpose();
        // A session with an unknown timeout must never hold a lock.
        self.is_lost |= last_answer.is_err();
        let is_read_only = last_answer.map_err(failure::statement_error)?.is_some_and(|rows| is_true(&rows));
        if is_read_only {
            self.release_if_held(self.physical_name(request)).await;
            return Err(self.old_primary_error().with_cause(Cause::Demoted));
        }
        Ok(self.count_grant())
    }

    fn count_grant(&self) -> Granted<()> {
        self.holds.note_grant();
        Granted { cookie: (), token: None }
    }

    /// Releases a counted grant that the caller won't get.
    async fn undo_grant(&mut self, request: &MySqlRequest) {
        self.release_if_held(self.physical_name(request)).await;
        if !self.is_lost {
            self.holds.note_releases(1);
        }
    }

    /// Returns whether there is only one host, and no new session can be opened on it. That is the case while the host
    /// name points to a read-only server. Queries then stay on this session, so that users can still inspect and end
    /// the remaining holds.
    async fn is_irreplaceable(&mut self) -> Result<bool> {
        if self.mysql().hosts.len() > 1 {
            return Ok(false);
        }
        // The session's task allows one heartbeat for the whole query, so the probe gets half of that time.
        let clock = self.connector.environment.get()?.clock.clone();
        let limit = self.mysql().sessions.heartbeat / 2;
        let probe = async {
            Self::open(&self.connector).await?.end().await;
            Ok::<_, Error>(())
        };
        Ok(matches!(within(&clock, limit, Box::pin(probe)).await, Some(Err(_))))
    }

    /// Marks the session as lost after a step of a wait has timed out, and returns the error to report.
    pub(crate) fn give_up_after_timeout(&mut self) -> Error {
        self.mark_lost();
        Error::unavailable("a waiting session doesn't respond").with_effect(Effect::Unknown)
    }

    /// Checks that no proxy has moved the connection to another session, and creates a fencing token if one was
    /// requested. If either step fails, releases the hold.
    async fn complete_grant(&mut self, request: &MySqlRequest) -> Result<Granted<()>> {
        if let Err(error) = self.check_proxy().await {
            self.undo_grant(request).await;
            return Err(error);
        }
        if !request.token {
            return Ok(Granted { cookie: (), token: None });
        }
        match tokens::next(self, request.name.as_str()).await {
            Ok(token) => Ok(Granted { cookie: (), token: Some(token) }),
            Err(error) => {
                self.undo_grant(request).await;
                Err(error)
            }
        }
    }
}

impl Session for MySqlSession {
    type Request = MySqlRequest;
    type Cookie = ();

    async fn try_lock(&mut self, request: &MySqlRequest, _: &[()]) -> Result<Attempted<()>> {
        self.refuse_cluster().await?;
        let answer = self.run_lock_statement(LockStatement::Attempt, self.physical_name(request)).await;
        match self.read_attempt(answer)? {
            Attempted::Granted(_) => self.complete_grant(request).await.map(Attempted::Granted),
            refused => Ok(refused),
        }
    }

    async fn try_lock_each(&mut self, requests: &[(MySqlRequest, Vec<()>)]) -> Vec<Result<Attempted<()>>> {
        // Boxing keeps the future of the session's task small.
        Box::pin(self.try_batch(requests, &mut Extras::default())).await
    }

    fn attempts_at_once(&self) -> usize {
        // Behind a proxy, each grant needs its own check of the session.
        if self.mysql().trusts_proxy { 1 } else { MAX_ATTEMPTS }
    }

    async fn lock(&mut self, request: &MySqlRequest, mut stop: Stop) -> Result<Option<Granted<()>>> {
        self.refuse_cluster().await?;
        // The session's task sets no time limit during a wait, so the steps before and after need their own limit.
        let clock = self.connector.environment.get()?.clock.clone();
        let limit = self.mysql().sessions.heartbeat;
        // The server grants the lock even if this process is suspended. The short idle timeout then ends the session,
        // which has no other holds.
        let seconds = self.mysql().sessions.claim_seconds();
        let timeout_set = within(&clock, limit, self.set_idle_timeout(seconds)).await;
        timeout_set.ok_or_else(|| self.give_up_after_timeout())??;
        let granted = self.wait(self.physical_name(request), &mut stop).await;
        let finished = within(&clock, limit, Box::pin(self.finish_wait(request, granted))).await;
        finished.ok_or_else(|| self.give_up_after_timeout())?
    }

    async fn complete_wait(&mut self, request: &MySqlRequest, _: Granted<()>) -> Result<Granted<()>> {
        Box::pin(self.complete_grant(request)).await
    }

    async fn unlock(&mut self, holds: &[(MySqlRequest, ())]) -> Result<Vec<bool>> {
        if let [(request, ())] = holds {
            let released = self
                .run_lock_statement(LockStatement::Release, self.physical_name(request))
                .await
                .map_err(failure::statement_error)?;
            self.holds.note_releases(1);
            return Ok(vec![released.as_deref() == Some("1")]);
        }
        let mut released = Vec::with_capacity(holds.len());
        for part in holds.chunks(MAX_RELEASES) {
            let sql = statements::release(part.iter().map(|(request, ())| self.physical_name(request)));
            let rows = self.rows(&sql).await.map_err(failure::statement_error)?;
            released.extend(read_releases(&rows, part.len())?);
            self.holds.note_releases(part.len());
        }
        Ok(released)
    }

    async fn mint(&mut self, request: &MySqlRequest) -> Result<u64> {
        if self.is_usable() {
            tokens::next(self, request.name.as_str()).await
        } else {
            Err(Error::lost(LossReason::SessionEnded))
        }
    }

    fn runs_rounds(&self) -> bool {
        // Behind a proxy, grants and checks need their own test of the session.
        !self.mysql().trusts_proxy
    }

    async fn run_round(&mut self, round: &Round<MySqlRequest, ()>, unlocked: UnlockReply) -> RoundResults<()> {
        self.send_round(round, unlocked).await
    }

    async fn ping(&mut self) -> Result<()> {
        self.check_read_only().await?;
        // A proxy may answer a ping without forwarding it, so send a query instead.
        if self.mysql().trusts_proxy {
            return self.check_proxy().await;
        }
        let answer = catch_panic(self.conn.ping()).await;
        self.mark_lost_if_fatal(answer).map_err(failure::connection_error)
    }

    async fn check_idle(&mut self) -> Result<()> {
        self.check_proxy().await?;
        let is_read_only = is_true(&self.rows(&statements::read_only()).await.map_err(failure::statement_error)?);
        if !is_read_only || self.is_irreplaceable().await? {
            return Ok(());
        }
        Err(self.leave_old_primary())
    }

    fn refusal(&self) -> Option<&Error> {
        self.refusal.as_ref()
    }

    fn is_usable(&self) -> bool {
        !self.is_lost && !self.conn.is_disconnected()
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        // The driver doesn't expose its socket, so only a ping can detect a closed connection.
        self.successor.found()
    }

    fn longest_silence(&self) -> Option<Duration> {
        Some(PING_INTERVAL)
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        let terminated = self.terminate();
        Box::pin(async { _ = terminated.await })
    }

    fn terminate(&self) -> BoxFuture<'static, bool> {
        if self.has_left_full_server {
            // Further logins would be refused too. The session has no holds, and its idle timeout takes back a grant.
            return Box::pin(async { false });
        }
        let end = control::end_session(self.connector.clone(), self.server.clone(), self.identity.clone());
        let holds = self.holds.clone();
        Box::pin(async move {
            let has_ended = end.await;
            if has_ended {
                holds.note_end();
            }
            has_ended
        })
    }

    async fn end(self) {
        if self.is_usable() {
            log_out(self.conn).await;
            self.holds.note_end();
        }
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::Locks;
    use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE, Flavour, MySql as Server};

    use super::*;
    use crate::{MySql, MySqlBackend, SessionOptions};

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "long: starts its own server"]
    async fn wait_ends_its_session_if_the_token_query_hangs() {
        let server = Server::start(Flavour::MariaDb, &[]).unwrap();
        let mysql = MySql::host(format!("127.0.0.1:{}", server.port()))
            .unwrap()
            .user(ADMIN)
            .password(ADMIN_PASSWORD)
            .database(DATABASE);
        let mut sessions = SessionOptions::default();
        // Shorter than the server's shortest lock timeout, so that the query gets no answer in time.
        sessions.heartbeat = Duration::from_millis(500);
        let [holder, waiter] =
            [mysql.clone(), mysql.sessions(sessions)].map(|mysql| Locks::new(MySqlBackend::new(mysql).unwrap()));
        let options = mysql_async::OptsBuilder::default()
            .ip_or_hostname("127.0.0.1")
            .tcp_port(server.port())
            .prefer_socket(false)
            .user(Some(ADMIN))
            .pass(Some(ADMIN_PASSWORD))
            .db_name(Some(DATABASE));
        let mut admin = mysql_async::Conn::new(options).await.unwrap();
        let guard = holder.mutex("m").fenced().unwrap().acquire().await.unwrap();
        let lock = waiter.mutex("m").fenced().unwrap();
        let wait = tokio::spawn(async move { lock.acquire().await });
        let select_id = "SELECT id FROM information_schema.processlist WHERE";
        let ended = async {
            let id = loop {
                match admin
                    .query_first::<u64, _>(format!("{select_id} state='User lock' AND time_ms>200"))
                    .await
                    .unwrap()
                {
                    Some(id) => break id,
                    None => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            };
            admin.query_drop("LOCK TABLES pilotman_fencing_token WRITE").await.unwrap();
            guard.release().await.unwrap();
            while admin.query_first::<u64, _>(format!("{select_id} id={id}")).await.unwrap().is_some() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(30), ended).await.unwrap();
        wait.abort();
    }
}
