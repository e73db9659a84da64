//! Implements the session pool's traits: acquiring, waiting for and releasing locks on one session.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{OptionFuture, join, join3};
use pilotman_core::backend::{BackendError, BoxFuture, Cause, Effect};
use pilotman_core::clock::Sleep;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, LossReason, Result};
use pilotman_session::unstable::server_state::CHECK_INTERVAL;
use pilotman_session::{Attempted, Driver, Granted, QueueTimer, Round, RoundResults, Session, Stop, UnlockReply};

use crate::connect::{Connector, Identity, Purpose};
use crate::exclusive::MAX_CALLS;
use crate::failure;
use crate::hold_transaction::TransactionHold;
use crate::options::Scope;
use crate::request::{Mode, PostgresRequest};
use crate::session::{Cookie, PostgresSession};
use crate::tokens::Drawn;
use crate::{batch, permits, pooler, reads, statements, waiting};

/// How many times to try to end a session over another connection.
const TERMINATE_TRIES: u32 = 5;

/// Opens sessions for [`Sessions`](pilotman_session::Sessions). Cheap to clone.
#[derive(Clone)]
pub(crate) struct PostgresDriver(pub(crate) Arc<Connector>);

impl fmt::Debug for PostgresDriver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.postgres.fmt(f)
    }
}

impl Driver for PostgresDriver {
    type Session = PostgresSession;

    fn current_password(&self) -> BoxFuture<'static, Option<Vec<u8>>> {
        let source = self.0.postgres.password.clone();
        Box::pin(async move { source?.read().ok() })
    }

    fn connect(&self, timer: QueueTimer) -> BoxFuture<'_, Result<PostgresSession>> {
        // A hold that needs its own session can't do with the open ones, so it keeps its place in the pooler's queue.
        let leaves_queue = self.0.postgres.trusts_pooler && self.shares_sessions();
        Box::pin(PostgresSession::open(&self.0, Purpose::Locks, leaves_queue.then_some(timer)))
    }

    fn shares_sessions(&self) -> bool {
        self.0.postgres.scope == Scope::Session
    }

    fn can_mint_several(&self) -> bool {
        // In a transaction, a failed statement would end the hold.
        self.0.postgres.scope == Scope::Session
    }
}

impl PostgresSession {
    /// Tries to acquire a lock without waiting. `held` has a cookie for each hold that this session already has on the
    /// lock. A cookie is the index of a permit, or 0 for other locks.
    pub(crate) async fn attempt(&self, request: &PostgresRequest, held: &[Cookie]) -> Result<Attempted<Cookie>> {
        self.prepare_token(request).await?;
        let attempted = match self.scope() {
            Scope::Session => self.try_in_session(request, held).await?,
            _ => self.try_in_transaction(request).await?,
        };
        match attempted {
            Attempted::Granted(Granted { cookie, token: None }) => {
                self.with_token(request, cookie).await.map(Attempted::Granted)
            }
            attempted => Ok(attempted),
        }
    }

    /// Like [`Self::attempt`], on the fast path if that suits.
    async fn try_one(&self, request: &PostgresRequest, held: &[Cookie]) -> Result<Attempted<Cookie>> {
        // Boxing the other paths keeps this future small for a lock without a token.
        if !self.can_try_fast(request) {
            Box::pin(self.attempt(request, held)).await
        } else if request.wants_token {
            Box::pin(self.try_batch(&[(*request, Vec::new())])).await.remove(0)
        } else {
            Ok(batch::without_token(&self.try_lock_fast(&[request.key], None).await?[0]))
        }
    }

    /// Makes attempts, and checks the server in the same round trip. A read-only server sends them all elsewhere, where
    /// a new session reaches the new primary, or reports why it can't. This session keeps its holds.
    pub(crate) async fn try_checked(
        &self,
        requests: &[(PostgresRequest, Vec<Cookie>)],
    ) -> Vec<Result<Attempted<Cookie>>> {
        self.recheck_fault().await;
        let mut results = Vec::new();
        if !self.server.is_read_only() {
            // The attempt of a transaction includes the check.
            let check = if self.scope() == Scope::Session { self.send_check().await } else { None };
            let attempts = async {
                match requests {
                    [(request, held)] => vec![self.try_one(request, held).await],
                    several => self.try_batch(several).await,
                }
            };
            let answer;
            (answer, results) = join(OptionFuture::from(check), attempts).await;
            if let Some(answer) = answer {
                self.note_lone_check(answer);
            }
        }
        if !self.server.is_read_only() {
            return results;
        }

        let mut grants = Vec::new();
        for ((request, _), result) in requests.iter().zip(results) {
            if let Ok(Attempted::Granted(granted)) = result {
                grants.push((*request, granted.cookie));
            }
        }
        if !grants.is_empty() && self.release(&grants).await.is_err() {
            self.mark_lost();
        }
        requests.iter().map(|_| Ok(Attempted::Elsewhere)).collect()
    }

    /// Tries to acquire a mutex, read or write lock. With `wants_token`, the same statement draws a fencing token.
    async fn try_single_key(&self, request: &PostgresRequest, wants_token: bool) -> Result<Attempted<Cookie>> {
        let PostgresRequest { key, mode, .. } = *request;
        let mut attempt = statements::attempt(key, Scope::Session, mode);
        if mode == Mode::Shared {
            attempt = format!("case when {} then {attempt} else false end", waiting::WaitQueue::of(key).no_writer());
        }
        let floor = self.token_floor();
        let sql = if wants_token {
            format!("select case when {attempt} then {} end", self.next_number_sql())
        } else {
            format!("select case when {attempt} then 0 end")
        };
        match self.query_value(&format!("{}{sql}", self.pooler_check(Some(&key.pg_locks_condition(1))))).await {
            Ok(None) => Ok(Attempted::Contended),
            Ok(Some(_)) if !wants_token => Ok(Attempted::Granted(Granted { cookie: 0, token: None })),
            Ok(Some(drawn)) => self.grant_with_token(request, self.check_number(Some(&drawn), floor)).await,
            Err(error) => Err(self.undo_after_error(error, &format!("select {}", statements::unlock(key, mode))).await),
        }
    }

    async fn try_in_session(&self, request: &PostgresRequest, held: &[Cookie]) -> Result<Attempted<Cookie>> {
        if held.is_empty() && !matches!(request.mode, Mode::Permit(_)) {
            return self.try_single_key(request, request.wants_token).await;
        }
        let cookie = self.try_shared(request, 1, held).await?.pop();
        Ok(cookie.map_or(Attempted::Contended, |cookie| Attempted::Granted(Granted { cookie, token: None })))
    }

    /// Makes `count` attempts on a lock that admits several holders, in one statement. Returns a cookie for each grant.
    pub(crate) async fn try_shared(
        &self,
        request: &PostgresRequest,
        count: usize,
        held: &[Cookie],
    ) -> Result<Vec<Cookie>> {
        match request.mode {
            Mode::Permit(permits) => permits::attempt(self, request.key, permits, count, held).await,
            Mode::Shared => reads::attempt(self, request.key, count, !held.is_empty()).await,
            Mode::Exclusive | Mode::Write => {
                Err(Error::new(ErrorKind::Internal, "a session can't hold an exclusive lock twice")
                    .with_effect(Effect::None))
            }
        }
    }

    async fn try_in_transaction(&self, request: &PostgresRequest) -> Result<Attempted<Cookie>> {
        let PostgresRequest { key, mode, .. } = *request;
        let attempt = match mode {
            Mode::Permit(permits) => {
                let any = statements::try_permits(key, permits, 1, &[], Scope::Transaction);
                let count = statements::count_holders(key, permits, &[]);
                // The `count` statement takes a lock on `pg_database` that lasts until the transaction ends. If a
                // `VACUUM FULL` waited for that lock, it would block all logins meanwhile. Rolling back to the
                // savepoint releases the lock on `pg_database` at once.
                format!("select {any};savepoint holders;{count};rollback to holders;release holders")
            }
            mode => format!("select case when {} then 0 end", statements::attempt(key, Scope::Transaction, mode)),
        };
        // The rollback releases the check's locks on the catalog.
        let check = self.due_check(CHECK_INTERVAL);
        let check = check.map(|check| format!("savepoint server;{check};rollback to server;release server;"));
        let sql = format!("{};{}{attempt}", statements::begin(self), check.as_deref().unwrap_or_default());
        let mut found = self.query(&sql).await;
        if let (Some(_), Ok(messages)) = (check, &mut found) {
            self.note_check(messages);
        }
        match found.map(|messages| permits::parse_outcome(&messages, mode).granted.pop()) {
            Ok(Some(cookie)) => {
                let key = if matches!(mode, Mode::Permit(_)) { key.permit(cookie) } else { key };
                self.set_transaction_hold(Some(TransactionHold { key, mode }));
                Ok(Attempted::Granted(Granted { cookie, token: None }))
            }
            Ok(None) => match self.query("rollback").await {
                Ok(_) => Ok(Attempted::Contended),
                Err(error) => Err(self.undo_after_error(error, "rollback").await),
            },
            Err(error) => Err(self.undo_after_error(error, "rollback").await),
        }
    }

    /// Builds the grant, with a fencing token if the request asks for one. Releases the hold if drawing the token
    /// fails.
    pub(crate) async fn with_token(&self, request: &PostgresRequest, cookie: Cookie) -> Result<Granted<Cookie>> {
        if !request.wants_token {
            return Ok(Granted { cookie, token: None });
        }
        match async {
            self.ensure_writable()?;
            self.token().await
        }
        .await
        {
            Ok(token) => Ok(Granted { cookie, token: Some(token) }),
            Err(error) => Err(self.undo(request, cookie, error).await),
        }
    }

    /// Builds the grant of a lock whose attempt has also drawn a number. Releases the hold if that gives no token.
    pub(crate) async fn grant_with_token(
        &self,
        request: &PostgresRequest,
        drawn: Result<Drawn>,
    ) -> Result<Attempted<Cookie>> {
        match async { self.token_from(drawn?).await }.await {
            Ok(token) => Ok(Attempted::Granted(Granted { cookie: 0, token: Some(token) })),
            Err(error) => Err(self.undo(request, 0, error).await),
        }
    }

    /// Fails if a grant would be of no use.
    async fn prepare_wait(&self, request: &PostgresRequest) -> Result<()> {
        self.recheck_fault().await;
        self.leave_old_primary()?;
        self.prepare_token(request).await
    }

    /// Fails if the request wants a token, and can't get one.
    pub(crate) async fn prepare_token(&self, request: &PostgresRequest) -> Result<()> {
        if request.wants_token {
            self.ensure_writable()?;
            self.ensure_sequence().await?;
        }
        Ok(())
    }

    /// Gives up a session without holds if its server has become read-only. A new one may reach the new primary.
    fn leave_old_primary(&self) -> Result<()> {
        if !self.server.is_read_only() || self.refusal.is_some() {
            return Ok(());
        }
        self.mark_lost();
        Err(failure::read_only(&self.host))
    }

    /// Releases a hold that its caller won't get, and returns the error.
    async fn undo(&self, request: &PostgresRequest, cookie: Cookie, error: Error) -> Error {
        if self.release(&[(*request, cookie)]).await.is_err() {
            self.mark_lost();
        }
        error
    }

    /// Fails if a hold can't get another token.
    pub(crate) async fn prepare_mint(&self) -> Result<()> {
        if !self.is_usable() {
            return Err(Error::lost(LossReason::SessionEnded));
        }
        self.recheck_fault().await;
        self.ensure_writable()
    }

    /// Fails unless the session still has its holds.
    pub(crate) async fn check_session(&self) -> Result<()> {
        // The check of the server serves as the ping. If it fails, a plain one shows whether the session is at fault.
        if Box::pin(self.check_server(CHECK_INTERVAL, &self.process_check())).await {
            return Ok(());
        }
        if self.transaction_hold().is_some() && !self.is_usable() {
            return Err(Error::unavailable("the transaction of a hold has failed"));
        }
        self.check_holds().await
    }

    /// Like [`Self::check_session`], without the check of the server.
    pub(crate) async fn check_holds(&self) -> Result<()> {
        self.query(&format!("{}select 1", self.process_check())).await.map(drop).map_err(failure::connection_error)
    }

    /// Returns a statement that fails if a proxy has moved the connection to a new server process, which lacks the locks.
    fn process_check(&self) -> String {
        match self.scope() {
            Scope::Session => pooler::check_process(self.identity.process, ""),
            _ => String::new(),
        }
    }

    /// Like [`Self::release`], on the fast path if that suits.
    pub(crate) async fn release_any(&self, holds: &[(PostgresRequest, Cookie)]) -> Result<Vec<bool>> {
        if !holds.iter().all(|(request, _)| self.can_use_fast_path(request)) {
            return self.release(holds).await;
        }
        let keys: Vec<_> = holds.iter().map(|(request, _)| request.key).collect();
        self.unlock_fast(&keys).await
    }

    async fn release(&self, holds: &[(PostgresRequest, Cookie)]) -> Result<Vec<bool>> {
        if self.scope() == Scope::Transaction {
            self.set_transaction_hold(None);
            // The transaction has only one hold. If the transaction has failed, it has already released the lock, and
            // the `select` returns an error.
            self.query("select 1;commit").await.map_err(failure::statement_error)?;
            return Ok(vec![true; holds.len()]);
        }
        let release = |(request, number): &(PostgresRequest, Cookie)| match request.mode {
            Mode::Permit(_) => format!("select {}", statements::unlock(request.key.permit(*number), request.mode)),
            mode => format!("select {}", statements::unlock(request.key, mode)),
        };
        let sql: Vec<_> = holds.iter().map(release).collect();
        let permits = holds.iter().filter(|(request, _)| matches!(request.mode, Mode::Permit(_)));
        let notifications: String = permits.map(|(request, _)| statements::notify_waiter(request.key)).collect();
        // A notification fails while the lock table is full, and waits while any other transaction commits one. A
        // release that fails or hangs would end the session, so the notification is a separate, pipelined request with
        // a time limit. The waiter also polls.
        let notify = async {
            if !notifications.is_empty()
                && let Err(error) = self.query(&format!("set local lock_timeout=100;{notifications}")).await
            {
                logs::debug!(%error, "can't notify a waiter");
            }
        };
        let (released, ()) = join(self.query(&format!("{}{}", self.pooler_check(None), sql.join(";"))), notify).await;
        Ok(statements::rows(&released.map_err(failure::statement_error)?).map(|row| row.get(0) == Some("t")).collect())
    }
}

impl Session for PostgresSession {
    type Request = PostgresRequest;
    type Cookie = Cookie;

    async fn try_lock(&mut self, request: &PostgresRequest, held: &[Cookie]) -> Result<Attempted<Cookie>> {
        if self.is_server_fine() {
            return self.try_one(request, held).await;
        }
        Box::pin(self.try_checked(&[(*request, held.to_vec())])).await.remove(0)
    }

    async fn try_lock_each(&mut self, requests: &[(PostgresRequest, Vec<Cookie>)]) -> Vec<Result<Attempted<Cookie>>> {
        Box::pin(self.try_checked(requests)).await
    }

    fn attempts_at_once(&self) -> usize {
        match self.scope() {
            Scope::Session => 64,
            _ => 1,
        }
    }

    async fn lock(&mut self, request: &PostgresRequest, mut stop: Stop) -> Result<Option<Granted<Cookie>>> {
        self.within_heartbeat(Box::pin(self.prepare_wait(request))).await?;
        let cookie = match (self.scope(), request.mode) {
            // With `Scope::Transaction`, waiters poll, because waiting on the server would occupy one of a pooler's few
            // sessions. `shares_sessions` returns `false`, so the session pool never calls this method.
            (Scope::Transaction, _) => {
                return Err(Error::new(ErrorKind::Internal, "a transaction can't wait for a lock"));
            }
            (_, Mode::Permit(permits)) => permits::wait(self, request.key, permits, &mut stop).await?,
            (_, mode) => waiting::wait(self, request.key, mode, &mut stop).await?.then_some(0),
        };
        Ok(cookie.map(|cookie| Granted { cookie, token: None }))
    }

    async fn complete_wait(&mut self, request: &PostgresRequest, granted: Granted<Cookie>) -> Result<Granted<Cookie>> {
        // The waiter must confirm the grant with `CLAIM`, or the server ends the session. A permit has that already.
        let claim = (!matches!(request.mode, Mode::Permit(_))).then(|| self.query_in_wait(waiting::CLAIM));
        let check = Box::pin(self.check_server(CHECK_INTERVAL, ""));
        let token = Box::pin(self.with_token(request, granted.cookie));
        // The driver pipelines the three.
        let (claimed, _, granted) = join3(OptionFuture::from(claim), check, token).await;
        claimed.transpose()?;
        if !self.server.is_read_only() {
            return granted;
        }
        // A new primary may have given the lock to somebody else.
        let error = failure::read_only(&self.host).with_cause(Cause::Demoted);
        Err(match granted {
            Ok(granted) => self.undo(request, granted.cookie, error).await,
            Err(_) => error,
        })
    }

    async fn unlock(&mut self, holds: &[(PostgresRequest, Cookie)]) -> Result<Vec<bool>> {
        self.release_any(holds).await
    }

    fn releases_at_once(&self) -> usize {
        MAX_CALLS
    }

    async fn mint(&mut self, _: &PostgresRequest) -> Result<u64> {
        self.prepare_mint().await?;
        let token = self.token().await;
        if token.is_err() && self.scope() == Scope::Transaction {
            // The failed transaction has released the lock.
            self.mark_lost();
        }
        token
    }

    fn runs_rounds(&self) -> bool {
        self.scope() == Scope::Session
    }

    async fn run_round(
        &mut self,
        round: &Round<PostgresRequest, Cookie>,
        unlocked: UnlockReply,
    ) -> RoundResults<Cookie> {
        self.pipeline_round(round, unlocked).await
    }

    async fn ping(&mut self) -> Result<()> {
        self.check_session().await
    }

    async fn check_idle(&mut self) -> Result<()> {
        let answer = match self.due_check(CHECK_INTERVAL) {
            Some(check) => self.query_with_state(&check, "select 1").await,
            None => self.read("select 1").await,
        };
        answer.map_err(failure::statement_error)?;
        self.leave_old_primary()
    }

    fn refusal(&self) -> Option<&Error> {
        self.refusal.as_ref()
    }

    fn is_usable(&self) -> bool {
        !self.is_lost.load(Ordering::Acquire) && !self.connection.client.is_closed()
    }

    fn closed(&self) -> BoxFuture<'static, ()> {
        let mut closed = self.connection.closed.clone();
        let successor = self.server.successor.found();
        Box::pin(async move {
            tokio::select! {
                biased;
                // If the sender is gone, the connection has ended too.
                _ = closed.wait_for(|closed| *closed) => {}
                () = successor => {}
            }
        })
    }

    fn end_remotely(&self) -> BoxFuture<'static, ()> {
        let terminated = self.terminate();
        Box::pin(async { _ = terminated.await })
    }

    fn terminate(&self) -> BoxFuture<'static, bool> {
        let host = self.host.clone();
        let Identity { process, started, .. } = &self.identity;
        let connector = self.connector.clone();
        let process = *process;
        let started = started.clone();
        if self.identity.is_pooled() {
            // The server process may be serving other clients by now, so don't end it. The pooler cleans up after a
            // client disconnects.
            return Box::pin(async { false });
        }
        Box::pin(async move {
            let mut pause = Duration::from_millis(250);
            for _ in 0..TERMINATE_TRIES {
                match Self::open(&connector, Purpose::Cleanup(host.clone()), None).await {
                    Ok(other) if other.terminate_session(process, &started).await.unwrap_or(false) => return true,
                    // Retrying a refused login could make the server lock the account.
                    Err(error) if error.kind() == ErrorKind::Misconfigured => break,
                    _ => {}
                }
                let Ok(environment) = connector.environment.get() else { return false };
                Sleep::new(environment.clock.clone(), pause).await;
                pause *= 2;
            }
            logs::warn!(
                lock.backend = "postgres",
                process,
                "can't end a session; its locks stay until the server notices that the connection is gone"
            );
            false
        })
    }

    async fn end(self) {
        self.close().await;
    }
}
