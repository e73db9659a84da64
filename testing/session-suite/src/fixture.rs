//! What the cases need from a backend and its server.

use std::time::Duration;

use pilotman_core::Primitive;
use pilotman_core::backend::Backend;
use pilotman_session::SessionOptions;
use pilotman_testkit::wait::until_async;

/// Identifies a session. A later session of the same fixture has another id.
pub type SessionId = u64;

/// The options that a case chooses for one client.
#[derive(Debug)]
pub struct Client {
    /// The port on 127.0.0.1: the server's, or that of a proxy in front of it.
    pub port: u16,
    /// The options of the session pool.
    pub sessions: SessionOptions,
    /// The time limit for connecting. `None` keeps the backend's default.
    pub connect_timeout: Option<Duration>,
    /// Whether [`Fixture::sessions`] includes this client's sessions.
    pub is_counted: bool,
}

/// A hold or a wait, as the server sees it.
#[derive(Debug)]
pub struct Request {
    /// The session that holds or waits.
    pub session: SessionId,
    /// `true` for a hold, `false` for a wait.
    pub is_granted: bool,
}

/// One case's view of a server. Fixtures that share a server don't see each other's locks or sessions.
pub trait Fixture {
    /// The backend under test.
    type Backend: Backend;

    /// Returns the server's port on 127.0.0.1.
    fn port(&self) -> u16;

    /// Returns a new backend with these options.
    fn backend(&self, client: Client) -> Self::Backend;

    /// Returns how many sessions the backend's pool has. Unlike the server, the pool knows which ones it has given up.
    fn open_sessions(backend: &Self::Backend) -> usize;

    /// Returns the server's sessions of the clients that are [counted](Client::is_counted).
    async fn sessions(&self) -> Vec<SessionId>;

    /// Returns the holds and waits of all clients.
    async fn requests(&self) -> Vec<Request>;

    /// Ends a session, as an administrator would.
    async fn kill(&self, session: SessionId);

    /// Returns whether the only waiter, which is counted and holds nothing, has a place in the server's queue.
    async fn is_queued(&self) -> bool {
        self.requests().await.iter().any(|request| !request.is_granted)
    }

    /// Returns whether the server takes this primitive back from a waiter that doesn't claim it.
    async fn has_turns(&self, _: Primitive) -> bool {
        true
    }

    /// Returns the statements that a stand-in didn't understand.
    fn unknown_statements(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A server that no other test uses.
pub trait OwnServer: Fixture {
    /// Whether the backend exempts its sessions from the idle limit. Otherwise only pings keep them open.
    const LIFTS_IDLE_LIMIT: bool;

    /// Makes the server end those new sessions that are idle for `limit`, which is in whole seconds.
    async fn limit_idle_time(&mut self, limit: Duration);

    /// Makes the server hang without closing its connections.
    fn freeze(&mut self);

    /// Resumes a frozen server.
    fn thaw(&mut self);
}

/// A server that can run out of connections.
pub trait FullServer: Fixture {
    /// Sets whether new logins are refused for lack of connections. Open sessions stay.
    async fn refuse_logins(&self, is_full: bool);
}

/// A server that runs in its own process.
pub trait ServerProcess: Fixture {
    /// Shuts the server down, and blocks until it has exited.
    fn terminate(&mut self);

    /// Kills the server, and blocks until it has exited.
    fn crash(&mut self);

    /// Starts the server again, on the same port.
    async fn restart(&mut self);
}

/// Checks the server after a case has dropped its guards and clients.
pub async fn assert_nothing_is_left(server: &impl Fixture) {
    until_async("nothing is held or waited for", async || server.requests().await.is_empty()).await;
    assert_eq!(server.unknown_statements(), Vec::<String>::new());
}
