//! The traits that a backend implements for its database.

use std::fmt;
use std::future::Future;
use std::hash::Hash;
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, Result};
use tokio::sync::watch;

/// Opens sessions of a database.
pub trait Driver: fmt::Debug + Send + Sync + 'static {
    /// A session of this database.
    type Session: Session;

    /// Opens a new session. The driver limits the time itself.
    ///
    /// # Errors
    ///
    /// `Unavailable` or `Misconfigured`, with advice.
    fn connect(&self) -> BoxFuture<'_, Result<Self::Session>>;

    /// Returns whether one session can carry several holds that are released one by one. If not, each hold needs its
    /// own session. Then a wait occupies no session: it polls, in no order, and [`Session::lock`] is not called.
    fn shares_sessions(&self) -> bool {
        true
    }

    /// Returns whether a caller's thread may poll the futures of a session, which saves a thread switch for each
    /// statement. They must follow the rules of [`allow_inline`](crate::allow_inline).
    fn allows_inline(&self) -> bool {
        false
    }
}

/// A request for a lock, in the server's terms.
pub trait Request: Clone + Send + Sync + 'static {
    /// Requests with equal keys ask for the same lock. A session acquires such a lock again only through
    /// [`Session::try_lock`], which gets the existing holds.
    type Key: Clone + Eq + Hash + Send + Sync + 'static;

    /// Returns the key of the lock.
    fn key(&self) -> &Self::Key;

    /// Returns whether a session that got a hold of this key by `other` may also get one by this request.
    fn can_join(&self, other: &Self) -> bool;

    /// Returns whether the hold needs a session of its own. An upgradeable read does: its session may wait for the
    /// upgrade later.
    fn is_alone(&self) -> bool {
        false
    }
}

/// A lock that the server granted.
#[derive(Debug, Clone)]
pub struct Granted<C> {
    /// Identifies the hold when the driver releases it, such as the number of a permit.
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
    /// This session can't answer; another one may.
    Elsewhere,
}

/// A session of a database. One task calls its methods one after the other. Each call runs to its end unless the
/// session is closed.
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
    /// Returns an error if the attempt failed. Then nothing is held, or the session is no longer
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

    /// Calls [`Self::try_lock`] for several different locks. Override it if the driver can send a statement before the
    /// last one is answered.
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

    /// Returns the most attempts that [`Self::try_lock_each`] gets at once. Together they have the time limit of one
    /// statement.
    fn attempts_at_once(&self) -> usize {
        1
    }

    /// Waits on the server for a lock, in a session without holds. Returns `None` if `stop` ended the wait; then
    /// nothing is held.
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

    /// Releases holds of this session. Returns for each whether it existed.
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

    /// Upgrades an upgradeable read to a write. Its request [is alone](Request::is_alone), and the session holds
    /// nothing else.
    ///
    /// Without `stop`, it doesn't wait. With it, it waits until the upgrade succeeds or `stop` is requested. Returns
    /// `false` if the hold is unchanged. If the server grants the upgrade just as the wait is stopped, the session
    /// keeps it until the hold is released.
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

    /// Returns the most holds that [`Self::unlock`] gets at once. Together they have the time limit of one statement,
    /// so they should take only a few round trips.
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

    /// Checks that the server answers.
    ///
    /// # Errors
    ///
    /// Returns an error if it doesn't.
    ///
    /// # Cancel safety
    ///
    /// Not cancel safe: the session is closed if the future is dropped.
    ///
    /// # Cost
    ///
    /// One round trip.
    fn ping(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Returns whether the session can run statements and its state is known.
    fn is_usable(&self) -> bool;

    /// Completes when the connection has ended. If the driver can't watch its socket, the future never completes.
    fn closed(&self) -> BoxFuture<'static, ()>;

    /// Returns the time without an answer after which a session with holds is checked, if that is shorter than half a
    /// heartbeat. For drivers that can't watch their socket: only a request shows them that the connection has ended.
    fn longest_silence(&self) -> Option<Duration> {
        None
    }

    /// Ends the server's side of this session over another connection. It is called after the session was closed during
    /// a statement. The driver limits the time and logs failures itself.
    fn end_remotely(&self) -> BoxFuture<'static, ()>;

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

/// Asks a wait to end because its caller no longer wants the lock.
#[derive(Debug, Clone)]
pub struct Stop(watch::Receiver<bool>);

impl Stop {
    pub(crate) fn new() -> (watch::Sender<bool>, Self) {
        let (sender, receiver) = watch::channel(false);
        (sender, Self(receiver))
    }

    /// Waits until the wait should end.
    ///
    /// # Errors
    ///
    /// None.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe.
    ///
    /// # Cost
    ///
    /// None.
    pub async fn requested(&mut self) {
        // If the sender is gone, nobody wants the lock.
        let _ = self.0.wait_for(|stop| *stop).await;
    }

    /// Returns whether the wait should end.
    pub fn is_requested(&self) -> bool {
        *self.0.borrow()
    }
}
