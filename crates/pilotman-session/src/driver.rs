//! The traits that a backend implements for its database.

use std::fmt;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, LossReason, Result};
use tokio::sync::oneshot;

use crate::stop::Stop;

/// Starts a timer for a new session's setup. The future completes once the setup is overdue, although another session
/// of the pool gets answers.
pub type QueueTimer = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// How long a hold may last, although its session goes on.
#[derive(Debug, Clone)]
pub struct HoldLimit {
    /// The time from the grant to the loss.
    pub duration: Duration,
    /// What the holder is told.
    pub reason: LossReason,
}

/// Opens database sessions.
pub trait Driver: fmt::Debug + Send + Sync + 'static {
    /// A session of this database.
    type Session: Session;

    /// Opens a new session. The driver must enforce its own timeout.
    ///
    /// `timer` is for a server that queues new sessions in silence when it is full. If it completes first, such a driver
    /// fails with a [`ConnectionLimit`](crate::ConnectionLimit). Other drivers ignore it.
    ///
    /// # Errors
    ///
    /// `Unavailable` or `Misconfigured`, with advice.
    fn connect(&self, timer: QueueTimer) -> BoxFuture<'_, Result<Self::Session>>;

    /// Returns whether one session can carry several holds that are released one by one. If not, each hold needs its
    /// own session. In that case waiters poll instead of occupying a session, their order is unspecified, and
    /// [`Session::lock`] is not called.
    fn shares_sessions(&self) -> bool {
        true
    }

    /// Returns whether the sessions [run rounds](Session::runs_rounds) that create tokens for sharers.
    fn can_mint_several(&self) -> bool {
        false
    }

    /// Returns the limit for a new hold, if the server frees old locks.
    fn hold_limit(&self) -> Option<HoldLimit> {
        None
    }

    /// Closes the connections that the driver keeps besides its sessions. The pool calls it after ending those.
    fn close_other_connections(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Reads the password or token that the next login would send. Returns `None` if there is none, or if it can't be
    /// read, which that login reports.
    fn current_password(&self) -> BoxFuture<'static, Option<Vec<u8>>> {
        Box::pin(async { None })
    }
}

/// A request for a lock, in the server's terms.
pub trait Request: Clone + Send + Sync + 'static {
    /// Requests with equal keys ask for the same lock. A session that already holds a lock acquires it again only
    /// through [`Session::try_lock`], which receives the existing holds as an argument.
    type Key: Clone + Eq + Hash + Send + Sync + 'static;

    /// Returns the key of the lock.
    fn key(&self) -> &Self::Key;

    /// Returns whether a session that already holds this key through `other` may also serve this request.
    fn can_join(&self, other: &Self) -> bool;

    /// Returns whether this request may be in one call of [`Session::try_lock_each`] with `other`, which has the same key
    /// and which it [can join](Self::can_join). If not, it waits for the next call.
    fn can_try_with(&self, other: &Self) -> bool {
        let _ = other;
        false
    }

    /// Returns whether the hold needs a session of its own. An upgradeable read does, because a later wait for the
    /// upgrade would block its session.
    fn is_alone(&self) -> bool {
        false
    }

    /// Returns whether a grant needs a fencing token, which the session creates while it holds the lock.
    fn needs_token(&self) -> bool {
        false
    }
}

/// A lock that the server granted.
#[derive(Debug, Clone)]
pub struct Granted<C> {
    /// Identifies the hold to the driver on release, for example by its permit number.
    pub cookie: C,
    /// The fencing token, if the request asked for one.
    pub token: Option<u64>,
}

/// The result of an attempt that doesn't wait.
#[derive(Debug)]
pub enum Attempted<C> {
    /// This session now holds the lock.
    Granted(Granted<C>),
    /// Others hold the lock.
    Contended,
    /// This session can't make the attempt, for example because it already holds the lock. The pool repeats the attempt
    /// on another session, and closes this one if it has no holds.
    Elsewhere,
}

/// What waits for a session, for [`Session::run_round`]. Any part may be empty.
#[derive(Debug)]
pub struct Round<R, C> {
    /// The argument of [`Session::unlock`].
    pub releases: Vec<(R, C)>,
    /// Whether to show that the session still has its holds.
    pub needs_check: bool,
    /// The holds that need a new token.
    pub mints: Vec<R>,
    /// How many tokens the sharers of read holds need. It is zero unless the driver [can](Driver::can_mint_several)
    /// create those.
    pub sharers: usize,
    /// The argument of [`Session::try_lock_each`].
    pub attempts: Vec<(R, Vec<C>)>,
}

impl<R, C> Round<R, C> {
    /// Returns whether any hold needs a token.
    pub fn has_mints(&self) -> bool {
        !self.mints.is_empty() || self.sharers > 0
    }
}

/// Takes the result of a round's releases and check.
pub type UnlockReply = oneshot::Sender<Result<Vec<bool>>>;

/// The other results of a round. An error of the tokens concerns all of them.
pub type RoundResults<C> = (Result<Minted>, Vec<Result<Attempted<C>>>);

/// The tokens of a [`Round`].
#[derive(Debug, Default)]
pub struct Minted {
    /// One result for each hold.
    pub for_holds: Vec<Result<u64>>,
    /// Tokens that are greater than those of all the session's holds. There may be fewer than were requested.
    pub for_sharers: Vec<u64>,
}

/// A database session. A single task calls its methods sequentially. Each call runs to completion unless the session is
/// closed.
pub trait Session: Send + 'static {
    /// The request for a lock.
    type Request: Request;
    /// Identifies a hold when it is released.
    type Cookie: Clone + Send + Sync + 'static;

    /// Tries to acquire a lock without waiting. `held` contains this session's holds of the same key. It is empty
    /// unless the request [can join](Request::can_join) them.
    ///
    /// # Errors
    ///
    /// Returns an error if the attempt failed. In that case either nothing was acquired, or the session is no longer
    /// [usable](Self::is_usable).
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip in the common case.
    fn try_lock(
        &mut self,
        request: &Self::Request,
        held: &[Self::Cookie],
    ) -> impl Future<Output = Result<Attempted<Self::Cookie>>> + Send;

    /// Calls [`Self::try_lock`] for several different locks. Override it if the driver can pipeline statements.
    ///
    /// A key repeats only if the driver's `Request::can_try_with` allows that. The cookies then lack the grants of the
    /// same call, so the driver must override this method, and keep those attempts from taking the same permit.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`Self::try_lock`], one result for each request.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip each, unless the driver pipelines them.
    fn try_lock_each(
        &mut self,
        requests: &[(Self::Request, Vec<Self::Cookie>)],
    ) -> impl Future<Output = Vec<Result<Attempted<Self::Cookie>>>> + Send {
        async move {
            let mut answers = Vec::with_capacity(requests.len());
            for (request, held) in requests {
                answers.push(self.try_lock(request, held).await);
            }
            answers
        }
    }

    /// Returns the maximum batch size for [`Self::try_lock_each`]. The whole batch shares one statement timeout.
    fn attempts_at_once(&self) -> usize {
        1
    }

    /// Waits on the server for a lock, in a session without holds. Returns `None` if `stop` ended the wait; then
    /// nothing is held. After a grant, the task calls [`Self::complete_wait`].
    ///
    /// # Errors
    ///
    /// Returns an error under the same rules as [`Self::try_lock`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip, and the wait.
    fn lock(
        &mut self,
        request: &Self::Request,
        stop: Stop,
    ) -> impl Future<Output = Result<Option<Granted<Self::Cookie>>>> + Send;

    /// Completes a grant of [`Self::lock`], for example by adding its fencing token. Unlike the wait, this step has the
    /// time limit of a statement.
    ///
    /// # Errors
    ///
    /// Returns an error under the same rules as [`Self::try_lock`].
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    fn complete_wait(
        &mut self,
        request: &Self::Request,
        granted: Granted<Self::Cookie>,
    ) -> impl Future<Output = Result<Granted<Self::Cookie>>> + Send {
        let _ = request;
        std::future::ready(Ok(granted))
    }

    /// Releases holds of this session. Returns, for each hold, whether the server still had it.
    ///
    /// # Errors
    ///
    /// Returns an error if the result is unknown. The session should then report that it isn't usable.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip for all of them.
    fn unlock(&mut self, holds: &[(Self::Request, Self::Cookie)]) -> impl Future<Output = Result<Vec<bool>>> + Send;

    /// Upgrades an upgradeable read to a write. The hold has [a session of its own](Request::is_alone).
    ///
    /// If `stop` is `None`, the call doesn't wait. Otherwise it waits until the upgrade succeeds or `stop` is
    /// requested. Returns `false` if the hold is unchanged. If the server grants the upgrade just as the wait is
    /// stopped, the session keeps the write lock until the hold is released.
    ///
    /// No heartbeat runs during the wait, so the call must fail if the server is silent for about a heartbeat.
    ///
    /// # Errors
    ///
    /// Returns an error if the upgrade failed. Then the hold is unchanged, or the session is no longer
    /// [usable](Self::is_usable).
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip, and the wait.
    fn upgrade(
        &mut self,
        request: &Self::Request,
        cookie: &Self::Cookie,
        stop: Option<Stop>,
    ) -> impl Future<Output = Result<bool>> + Send {
        let _ = (request, cookie, stop);
        std::future::ready(Err(Error::unsupported("this database does not support upgradeable reads")))
    }

    /// Returns the maximum batch size for [`Self::unlock`]. The whole batch shares one statement timeout, so a batch
    /// should take only a few round trips.
    fn releases_at_once(&self) -> usize {
        usize::MAX
    }

    /// Creates a new fencing token for a hold of this session.
    ///
    /// # Errors
    ///
    /// Returns an error if the server created no token.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip.
    fn mint(&mut self, request: &Self::Request) -> impl Future<Output = Result<u64>> + Send;

    /// Returns whether the session has [`Self::run_round`]. If not, each kind of request takes its own round trip, and so
    /// does each token.
    fn runs_rounds(&self) -> bool {
        false
    }

    /// Runs all parts of a round in about one round trip, and within one statement timeout.
    ///
    /// The releases must run first. Their result goes to `unlocked` as soon as it is known, because tokens may wait for
    /// a commit. If the releases or the check fail, the session is closed.
    fn run_round(
        &mut self,
        round: &Round<Self::Request, Self::Cookie>,
        unlocked: UnlockReply,
    ) -> impl Future<Output = RoundResults<Self::Cookie>> + Send {
        let _ = round;
        let error = Error::unsupported("this driver runs its statements one by one");
        let _ = unlocked.send(Err(error.clone()));
        std::future::ready((Err(error), Vec::new()))
    }

    /// Checks that the server answers.
    ///
    /// # Errors
    ///
    /// Returns an error if the server doesn't answer.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip.
    fn ping(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Checks an idle session (one without holds) before [`Sessions::visit`](crate::Sessions::visit) uses it. The
    /// default calls [`Self::ping`]. Override it to discard a session whose server is no longer the primary.
    ///
    /// # Errors
    ///
    /// Returns an error if another session is needed. This session should then report that it isn't usable.
    fn check_idle(&mut self) -> impl Future<Output = Result<()>> + Send {
        self.ping()
    }

    /// Returns why this session must grant no lock, if its login has found a reason that can pass. The pool then uses
    /// it only for queries, and soon replaces it.
    fn refusal(&self) -> Option<&Error> {
        None
    }

    /// Returns whether the session can run statements and its state is known.
    fn is_usable(&self) -> bool;

    /// Completes when the connection has ended, or another server has taken over. If the driver can notice neither, the
    /// future never completes.
    fn closed(&self) -> BoxFuture<'static, ()>;

    /// Returns how long a session with holds may be idle before it is pinged. The value is capped at half of
    /// [`SessionOptions::heartbeat`](crate::SessionOptions::heartbeat). Override this if the driver can't watch its
    /// socket, and so detects a closed connection only by sending a request.
    fn longest_silence(&self) -> Option<Duration> {
        None
    }

    /// Terminates this session on the server, using another connection. Called when the session was closed in the
    /// middle of a statement, or broke while it had locks. The driver must enforce its own timeout and log failures.
    fn end_remotely(&self) -> BoxFuture<'static, ()>;

    /// Like [`Self::end_remotely`], but returns whether the server has confirmed that the session and its locks are
    /// gone. Without that, a refusal of one of those locks counts as an outage for two heartbeats. The default calls
    /// `end_remotely` and confirms nothing.
    fn terminate(&self) -> BoxFuture<'static, bool> {
        let ended = self.end_remotely();
        Box::pin(async {
            ended.await;
            false
        })
    }

    /// Logs out and closes the connection. Dropping the session only closes the connection.
    ///
    /// # Errors
    ///
    /// None.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the connection closes without a logout.
    ///
    /// # Cost
    ///
    /// One message.
    fn end(self) -> impl Future<Output = ()> + Send;
}
