//! A TCP proxy with which a test drops, delays, throttles, rewrites and cuts the traffic between a client and a server.

mod connection;
mod rewrite;
mod round_trips;
mod throttle;

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use connection::Connection;
use rewrite::Rewriter;
pub use rewrite::{Client, Framing, Traffic, unframed};
pub use round_trips::RoundTrips;
use throttle::Throttle;

/// How often an idle thread checks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The same, after [`Proxy::poll_slowly`].
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time limit for connecting to the server, and for a port to become free again.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the proxy does with the traffic in one direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Flow {
    /// Bytes are forwarded.
    #[default]
    Pass,
    /// Data and the end of the stream are held back until the flow changes, as in a short network outage.
    Hold,
    /// Data is discarded, and the end of the stream is held back.
    Drop,
}

/// How to cut connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// Like an orderly close by the peer.
    Close,
    /// Like a crash: the peers see a reset. (On Windows, the same as [`Self::Close`].)
    Reset,
}

/// A direction of traffic. It is also the index into the arrays that have one element for each direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Direction {
    /// From the client to the server.
    Requests,
    /// From the server to the client.
    Replies,
}

#[derive(Debug, Default)]
struct Rules {
    flow: [Flow; 2],
    delay: [Duration; 2],
    lose_reply: Option<LoseReplyRule>,
    round_trips: Option<RoundTrips>,
    throttle: Option<Throttle>,
}

#[derive(Debug)]
struct LoseReplyRule {
    /// The bytes to search the requests for.
    /// They have the same length.
    needles: Vec<Vec<u8>>,
    /// The number of matches that are still to be ignored.
    skip: usize,
}

#[derive(Debug, Default)]
struct State {
    rules: Mutex<Rules>,
    /// The connections that may still be open.
    connections: Mutex<Vec<Weak<Connection>>>,
    listener: Mutex<Option<TcpListener>>,
    /// The server that replaces the first one, after [`Proxy::redirect`].
    new_target: Mutex<Option<SocketAddr>>,
    should_stop: AtomicBool,
    polls_slowly: AtomicBool,
    accepted_connections: AtomicUsize,
    open_connections: AtomicUsize,
    forwarded_bytes: [AtomicUsize; 2],
    lost_replies: AtomicUsize,
}

/// A proxy on a port on 127.0.0.1. It forwards everything at first. Changes apply to existing and new connections.
/// Dropping it closes all connections.
///
/// If the server is down, the proxy accepts clients and disconnects them immediately.
#[derive(Debug)]
pub struct Proxy {
    state: Arc<State>,
    port: u16,
    acceptor: Option<JoinHandle<()>>,
}

impl Proxy {
    /// Starts a proxy for the server on this port on 127.0.0.1.
    ///
    /// # Errors
    ///
    /// Fails if no port can be bound.
    pub fn in_front_of(port: u16) -> io::Result<Self> {
        Self::start((Ipv4Addr::LOCALHOST, port).into())
    }

    /// Starts a proxy for the server at this address.
    ///
    /// # Errors
    ///
    /// Fails if no port can be bound.
    pub fn start(target: SocketAddr) -> io::Result<Self> {
        Self::spawn(target, || None)
    }

    /// Starts a proxy for the server on this port on 127.0.0.1, which passes each message through a hook.
    ///
    /// `new_hook` creates the hook of each connection. A hook may block, which pauses its connection in both
    /// directions.
    ///
    /// # Errors
    ///
    /// Fails if no port can be bound.
    pub fn rewriting<H>(port: u16, framing: Framing, new_hook: impl Fn() -> H + Send + 'static) -> io::Result<Self>
    where
        H: FnMut(Traffic<'_>, Client<'_>) + Send + 'static,
    {
        let new_rewriter = move || Some(Rewriter { framing, hook: Mutex::new(Box::new(new_hook())) });
        Self::spawn((Ipv4Addr::LOCALHOST, port).into(), new_rewriter)
    }

    fn spawn(target: SocketAddr, new_rewriter: impl Fn() -> Option<Rewriter> + Send + 'static) -> io::Result<Self> {
        let listener = crate::net::listen_on_new_port()?;
        listener.set_nonblocking(true)?;
        let port = listener.local_addr()?.port();
        let state = Arc::new(State { listener: Mutex::new(Some(listener)), ..State::default() });
        let shared = state.clone();
        let accept = move || accept(&shared, target, &new_rewriter);
        let acceptor = thread::Builder::new().name("proxy".to_owned()).spawn(accept)?;
        Ok(Self { state, port, acceptor: Some(acceptor) })
    }

    /// Returns the port on 127.0.0.1 to which clients connect.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Resumes normal forwarding in both directions, and accepts new connections again. Cancels a pending
    /// [`Self::lose_reply`]. Connections that [`Self::stall_existing`] has blocked stay blocked.
    ///
    /// # Errors
    ///
    /// Fails if [`Self::refuse`] closed the port, and another process has taken it since.
    pub fn pass(&self) -> io::Result<()> {
        *self.state.rules() = Rules::default();
        self.accept_again()
    }

    /// Sets how client-to-server traffic is handled. The setting also applies to bytes in flight.
    pub fn requests(&self, flow: Flow) {
        self.state.rules().flow[Direction::Requests as usize] = flow;
    }

    /// Sets how server-to-client traffic is handled. The setting also applies to bytes in flight.
    pub fn replies(&self, flow: Flow) {
        self.state.rules().flow[Direction::Replies as usize] = flow;
    }

    /// Sets the delay of each direction.
    pub fn delay(&self, requests: Duration, replies: Duration) {
        self.state.rules().delay = [requests, replies];
    }

    /// Limits the requests of all connections together to this rate, until [`Self::pass`] is called. The server then
    /// seems to work through its requests one by one. Unlike a delay, this also slows a client that pipelines.
    ///
    /// # Panics
    ///
    /// If the rate is zero.
    pub fn throttle(&self, bytes_per_second: usize) {
        assert!(bytes_per_second > 0, "the rate is zero");
        self.state.rules().throttle = Some(Throttle::new(bytes_per_second));
    }

    /// Counts round trips, until [`Self::pass`] is called. The proxies of a client's servers can share one counter.
    pub fn count_round_trips(&self, counter: &RoundTrips) {
        self.state.rules().round_trips = Some(counter.clone());
    }

    /// Delivers a request to the server but drops its reply. Of the requests that contain `needle`, the first `skip`
    /// are unaffected, and the next one is the target. From then on, all replies on its connection are lost. The
    /// connection is cut when the server has replied and then been silent for 20 ms. Each call has only one
    /// target; see [`Self::lost_replies`].
    ///
    /// # Panics
    ///
    /// If the needle is empty.
    pub fn lose_reply(&self, needle: impl Into<Vec<u8>>, skip: usize) {
        let needle = needle.into();
        assert!(!needle.is_empty(), "the needle is empty");
        self.state.rules().lose_reply = Some(LoseReplyRule { needles: vec![needle], skip });
    }

    /// Like [`Self::lose_reply`], for the next request that contains either needle.
    pub fn lose_reply_to_either<const LENGTH: usize>(&self, needles: [[u8; LENGTH]; 2]) {
        const { assert!(LENGTH > 0) };
        self.state.rules().lose_reply = Some(LoseReplyRule { needles: needles.map(Vec::from).into(), skip: 0 });
    }

    /// Returns how many replies [`Self::lose_reply`] has dropped. Each counts once its connection is cut.
    pub fn lost_replies(&self) -> usize {
        self.state.lost_replies.load(Ordering::SeqCst)
    }

    /// Waits until [`Self::lose_reply`] has dropped this many replies. Returns `false` on timeout.
    pub fn wait_lost_replies(&self, count: usize, timeout: Duration) -> bool {
        wait_until(timeout, || self.lost_replies() >= count)
    }

    /// Cuts all existing connections, and returns when they are cut.
    ///
    /// # Panics
    ///
    /// If that takes more than 5 seconds.
    pub fn cut(&self, how: Cut) {
        // Hold the listener's lock, so that no new connection is accepted until the existing ones have closed.
        let _listener = lock(&self.state.listener);
        for connection in lock(&self.state.connections).drain(..).filter_map(|connection| connection.upgrade()) {
            connection.cut(how);
        }
        assert!(
            wait_until(TIMEOUT, || self.open_connections() == 0),
            "timed out waiting for the proxy's connections to close"
        );
    }

    /// Blocks all existing connections until [`Self::resume_existing`] is called. New connections are not affected.
    pub fn stall_existing(&self) {
        self.for_each_connection(|connection| connection.set_stalled(true));
    }

    /// Unblocks the connections and forwards their buffered data.
    pub fn resume_existing(&self) {
        self.for_each_connection(|connection| connection.set_stalled(false));
    }

    fn for_each_connection(&self, change: impl Fn(&Connection)) {
        lock(&self.state.connections).iter().filter_map(Weak::upgrade).for_each(|connection| change(&connection));
    }

    /// Connects new clients to the server on this port on 127.0.0.1, like a virtual IP. Existing connections continue.
    pub fn redirect(&self, port: u16) {
        *lock(&self.state.new_target) = Some((Ipv4Addr::LOCALHOST, port).into());
    }

    /// Lets new connections and held data wait up to 50 ms longer, so that many proxies don't keep a processor busy.
    pub fn poll_slowly(&self) {
        self.state.polls_slowly.store(true, Ordering::SeqCst);
    }

    /// Refuses new connections, as if nothing listened on the port. Existing ones continue.
    pub fn refuse(&self) {
        lock(&self.state.listener).take();
    }

    /// Accepts new connections again.
    ///
    /// # Errors
    ///
    /// Fails if another process has taken the port since [`Self::refuse`] closed it.
    pub fn accept_again(&self) -> io::Result<()> {
        let mut listener = lock(&self.state.listener);
        let start = Instant::now();
        while listener.is_none() {
            match listen(self.port) {
                Ok(again) => *listener = Some(again),
                // A child that another thread is starting may still have the old listener open.
                Err(error) if error.kind() == io::ErrorKind::AddrInUse && start.elapsed() < TIMEOUT => {
                    thread::sleep(POLL_INTERVAL);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Returns the total number of connections accepted so far, including those that have since closed.
    pub fn connections(&self) -> usize {
        self.state.accepted_connections.load(Ordering::SeqCst)
    }

    /// Returns the number of open connections.
    pub fn open_connections(&self) -> usize {
        self.state.open_connections.load(Ordering::SeqCst)
    }

    /// Returns the number of bytes forwarded to the server.
    pub fn request_bytes(&self) -> usize {
        self.state.forwarded_bytes[Direction::Requests as usize].load(Ordering::SeqCst)
    }

    /// Returns the number of bytes forwarded to clients.
    pub fn reply_bytes(&self) -> usize {
        self.state.forwarded_bytes[Direction::Replies as usize].load(Ordering::SeqCst)
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.state.should_stop.store(true, Ordering::SeqCst);
        self.refuse();
        if let Some(acceptor) = self.acceptor.take() {
            // Ignore the result: if the thread panicked, the panic has already been printed.
            let _ = acceptor.join();
        }
        for connection in lock(&self.state.connections).drain(..).filter_map(|connection| connection.upgrade()) {
            connection.cut(Cut::Close);
        }
        if !wait_until(TIMEOUT, || self.open_connections() == 0) {
            eprintln!("{} proxy connections failed to close", self.open_connections());
        }
    }
}

impl State {
    fn idle(&self) {
        let is_slow = self.polls_slowly.load(Ordering::SeqCst);
        thread::sleep(if is_slow { SLOW_POLL_INTERVAL } else { POLL_INTERVAL });
    }

    fn rules(&self) -> MutexGuard<'_, Rules> {
        lock(&self.rules)
    }

    fn round_trips(&self) -> Option<RoundTrips> {
        self.rules().round_trips.clone()
    }
}

/// Locks a mutex, ignoring poisoning: no panic can leave the data inconsistent.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !condition() {
        if start.elapsed() > timeout {
            return false;
        }
        thread::sleep(POLL_INTERVAL);
    }
    true
}

fn listen(port: u16) -> io::Result<TcpListener> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))?;
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn accept(state: &Arc<State>, target: SocketAddr, new_rewriter: &dyn Fn() -> Option<Rewriter>) {
    while !state.should_stop.load(Ordering::SeqCst) {
        if !accept_one(state, target, new_rewriter) {
            state.idle();
        }
    }
}

/// Accepts one client, and connects it to the server. Returns `false` if no client was waiting.
fn accept_one(state: &Arc<State>, target: SocketAddr, new_rewriter: &dyn Fn() -> Option<Rewriter>) -> bool {
    let listener = lock(&state.listener);
    let Some(Ok((client, _))) = listener.as_ref().map(TcpListener::accept) else { return false };
    state.accepted_connections.fetch_add(1, Ordering::SeqCst);
    let target = lock(&state.new_target).unwrap_or(target);
    let connection = TcpStream::connect_timeout(&target, TIMEOUT)
        .and_then(|server| connection::start(state.clone(), client, server, new_rewriter()));
    // If the server is down, the client connection is dropped.
    if let Ok(connection) = connection {
        let mut connections = lock(&state.connections);
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(Arc::downgrade(&connection));
    }
    true
}
