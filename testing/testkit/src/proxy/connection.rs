//! A proxied connection. Each direction has a reader and a writer thread, so that delays don't limit throughput.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use super::{Client, Cut, Direction, Flow, POLL_INTERVAL, Rewriter, State, Throttle, Traffic, lock};

/// A reply is considered complete once the server has been silent for this long.
const QUIET_PERIOD: Duration = Duration::from_millis(20);
/// How often a blocked write checks whether the connection was cut.
const WRITE_TIMEOUT: Duration = Duration::from_millis(20);

/// One proxied connection. Its sockets are closed when its four threads have ended.
#[derive(Debug)]
pub(super) struct Connection {
    client: TcpStream,
    server: TcpStream,
    rewriter: Option<Rewriter>,
    is_cut: AtomicBool,
    /// Whether all traffic is blocked, regardless of the proxy's [`Flow`] settings.
    is_stalled: AtomicBool,
    /// Whether replies are discarded, for [`super::Proxy::lose_reply`].
    is_dropping_replies: AtomicBool,
    /// Whether the client has closed its side, and so waits for no reply.
    has_client_left: AtomicBool,
    // Must be the last field, so that the connection counts as open until its sockets are closed.
    open_guard: OpenGuard,
}

/// Holds the proxy's state, and decrements its count of open connections when dropped.
#[derive(Debug)]
struct OpenGuard {
    state: Arc<State>,
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.state.open_connections.fetch_sub(1, Ordering::SeqCst);
    }
}

/// What a reader sends to its writer.
enum Chunk {
    /// Data, and the time at which it was read.
    Bytes(Vec<u8>, Instant),
    End,
}

/// Starts to forward traffic.
pub(super) fn start(
    state: Arc<State>,
    client: TcpStream,
    server: TcpStream,
    rewriter: Option<Rewriter>,
) -> io::Result<Arc<Connection>> {
    for stream in [&client, &server] {
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(WRITE_TIMEOUT))?;
    }
    state.open_connections.fetch_add(1, Ordering::SeqCst);
    if let Some(counter) = state.round_trips() {
        // A server that speaks first answers the last packet of TCP's handshake.
        counter.note_traffic(true);
    }
    let [is_cut, is_stalled, is_dropping_replies, has_client_left] = [(); 4].map(|()| AtomicBool::new(false));
    let connection = Arc::new(Connection {
        client,
        server,
        rewriter,
        is_cut,
        is_stalled,
        is_dropping_replies,
        has_client_left,
        open_guard: OpenGuard { state },
    });
    let started = start_threads(&connection);
    if started.is_err() {
        connection.cut(Cut::Close);
    }
    started.map(|()| connection)
}

fn start_threads(connection: &Arc<Connection>) -> io::Result<()> {
    for direction in [Direction::Requests, Direction::Replies] {
        let (sender, receiver) = mpsc::channel();
        let (reading, writing) = (connection.clone(), connection.clone());
        thread::Builder::new().name("proxy-read".to_owned()).spawn(move || reading.read(direction, &sender))?;
        thread::Builder::new().name("proxy-write".to_owned()).spawn(move || writing.write(direction, &receiver))?;
    }
    Ok(())
}

impl Connection {
    pub(super) fn cut(&self, how: Cut) {
        if self.is_cut.swap(true, Ordering::SeqCst) {
            return;
        }
        for stream in [&self.client, &self.server] {
            // An error means that the peer has already closed the connection.
            let _ = match how {
                Cut::Close => stream.shutdown(Shutdown::Both),
                // The reset is sent when the threads exit and close the socket. For now, just wake the reader threads.
                Cut::Reset => reset_on_close(stream).and_then(|()| stream.shutdown(Shutdown::Read)),
            };
        }
    }

    pub(super) fn set_stalled(&self, is_stalled: bool) {
        self.is_stalled.store(is_stalled, Ordering::SeqCst);
    }

    pub(super) fn send_to_client(&self, bytes: &[u8]) {
        // The reader notices a client that has left.
        let _ = self.write_all(Direction::Replies, bytes);
    }

    pub(super) fn close_client(&self) {
        // An error means that the client has already closed the connection.
        let _ = self.client.shutdown(Shutdown::Both);
    }

    fn flow(&self, direction: Direction) -> Flow {
        if self.is_stalled.load(Ordering::SeqCst) {
            Flow::Hold
        } else {
            self.open_guard.state.rules().flow[direction as usize]
        }
    }

    fn is_cut(&self) -> bool {
        self.is_cut.load(Ordering::SeqCst)
    }

    fn source(&self, direction: Direction) -> &TcpStream {
        if direction == Direction::Requests { &self.client } else { &self.server }
    }

    fn destination(&self, direction: Direction) -> &TcpStream {
        if direction == Direction::Requests { &self.server } else { &self.client }
    }

    fn read(&self, direction: Direction, chunks: &Sender<Chunk>) {
        let mut buffer = vec![0; 64 * 1024];
        let mut source = self.source(direction);
        loop {
            let chunk = match source.read(&mut buffer) {
                Ok(0) => Chunk::End,
                Ok(length) => Chunk::Bytes(buffer[..length].to_vec(), Instant::now()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                // Forward a reset as a reset.
                Err(_) => return self.cut(Cut::Reset),
            };
            let (is_end, is_request) = (matches!(chunk, Chunk::End), direction == Direction::Requests);
            self.has_client_left.fetch_or(is_end && is_request, Ordering::SeqCst);
            if let Some(counter) = self.open_guard.state.round_trips() {
                counter.note_traffic(is_request && !is_end);
            }
            // If the connection was cut, the writer has already exited.
            if chunks.send(chunk).is_err() || is_end || self.is_cut() {
                return;
            }
        }
    }

    fn write(&self, direction: Direction, chunks: &Receiver<Chunk>) {
        let mut search = NeedleSearch::default();
        let mut pending = Vec::new();
        let mut has_discarded_reply = false;
        loop {
            // Only time out while discarding a reply, to detect its end.
            let limit = if has_discarded_reply { QUIET_PERIOD } else { Duration::MAX };
            match chunks.recv_timeout(limit) {
                Ok(Chunk::End) | Err(_) if has_discarded_reply => {
                    self.cut(Cut::Close);
                    self.open_guard.state.lost_replies.fetch_add(1, Ordering::SeqCst);
                    return;
                }
                Err(_) => return,
                Ok(Chunk::Bytes(bytes, read_at)) => {
                    let Some(should_forward) = self.wait_until_forwardable(direction, read_at) else { return };
                    if direction == Direction::Replies && self.is_dropping_replies.load(Ordering::SeqCst) {
                        has_discarded_reply = true;
                    } else if should_forward {
                        if direction == Direction::Requests && search.matches_needle(&self.open_guard.state, &bytes) {
                            // Set this before the server gets the request, and so before it can reply.
                            self.is_dropping_replies.store(true, Ordering::SeqCst);
                        }
                        if self.rewrite_and_forward(direction, &bytes, &mut pending, read_at).is_err() {
                            return self.cut(Cut::Reset);
                        }
                    }
                }
                Ok(Chunk::End) => {
                    if self.wait_until_flowing(direction) {
                        if let (Some(rewriter), Direction::Requests) = (&self.rewriter, direction) {
                            lock(&rewriter.hook)(Traffic::EndOfRequests, Client(self));
                        }
                        // This fails if the peer has already closed the connection.
                        let _ = self.destination(direction).shutdown(Shutdown::Write);
                    }
                    return;
                }
            }
        }
    }

    /// Waits until the bytes read at `read_at` can be forwarded. Returns `Some(false)` if they should be discarded, or
    /// `None` if the connection was cut.
    fn wait_until_forwardable(&self, direction: Direction, read_at: Instant) -> Option<bool> {
        loop {
            if self.is_cut() {
                return None;
            }
            let (flow, delay) = (self.flow(direction), self.open_guard.state.rules().delay[direction as usize]);
            let remaining = delay.saturating_sub(read_at.elapsed());
            match flow {
                Flow::Drop => return Some(false),
                Flow::Pass if direction == Direction::Replies && self.is_held_for_count(read_at) => {
                    thread::sleep(POLL_INTERVAL);
                }
                Flow::Pass if remaining.is_zero() => return Some(true),
                Flow::Pass => thread::sleep(remaining.min(POLL_INTERVAL)),
                Flow::Hold => self.open_guard.state.idle(),
            }
        }
    }

    /// Returns whether the reply that was read at `read_at` must wait for the end of a counted round trip.
    fn is_held_for_count(&self, read_at: Instant) -> bool {
        !self.has_client_left.load(Ordering::SeqCst)
            && self.open_guard.state.round_trips().is_some_and(|counter| !counter.may_deliver(read_at))
    }

    /// Waits until a close can be forwarded. Returns `false` if the connection was cut.
    fn wait_until_flowing(&self, direction: Direction) -> bool {
        while self.flow(direction) != Flow::Pass {
            if self.is_cut() {
                return false;
            }
            self.open_guard.state.idle();
        }
        !self.is_cut()
    }

    /// Passes each complete message through the hook, if there is one. `pending` keeps the start of the next message.
    fn rewrite_and_forward(
        &self,
        direction: Direction,
        bytes: &[u8],
        pending: &mut Vec<u8>,
        read_at: Instant,
    ) -> io::Result<()> {
        let Some(rewriter) = &self.rewriter else { return self.forward(direction, bytes, read_at) };
        pending.extend_from_slice(bytes);
        while let Some(mut message) = rewriter.take_message(pending) {
            let traffic = match direction {
                Direction::Requests => Traffic::Request(&mut message),
                Direction::Replies => Traffic::Reply(&mut message),
            };
            lock(&rewriter.hook)(traffic, Client(self));
            self.forward(direction, &message, read_at)?;
        }
        Ok(())
    }

    /// Writes the bytes that were read at `read_at`, as fast as the throttle allows.
    fn forward(&self, direction: Direction, mut bytes: &[u8], read_at: Instant) -> io::Result<()> {
        while direction == Direction::Requests && !bytes.is_empty() && !self.is_cut() {
            let reserve = |throttle: &mut Throttle| throttle.reserve(bytes.len(), read_at);
            let Some((length, due)) = self.open_guard.state.rules().throttle.as_mut().map(reserve) else { break };
            thread::sleep(due.saturating_duration_since(Instant::now()));
            self.write_all(direction, &bytes[..length])?;
            bytes = &bytes[length..];
        }
        self.write_all(direction, bytes)
    }

    fn write_all(&self, direction: Direction, mut bytes: &[u8]) -> io::Result<()> {
        use io::ErrorKind::{Interrupted, TimedOut, WouldBlock};
        let mut destination = self.destination(direction);
        let forwarded_bytes = &self.open_guard.state.forwarded_bytes[direction as usize];
        while !bytes.is_empty() {
            // Count the bytes before the write, so that they are already counted when a test sees their effect. Then
            // subtract those that were not written.
            forwarded_bytes.fetch_add(bytes.len(), Ordering::SeqCst);
            let written = destination.write(bytes);
            forwarded_bytes.fetch_sub(bytes.len() - written.as_ref().copied().unwrap_or(0), Ordering::SeqCst);
            match written {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(written) => bytes = &bytes[written..],
                Err(error) if matches!(error.kind(), Interrupted | TimedOut | WouldBlock) && !self.is_cut() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

/// Searches requests for the bytes passed to [`super::Proxy::lose_reply`] (the *needle*), even if they are split across
/// reads.
#[derive(Debug, Default)]
struct NeedleSearch {
    recent_bytes: Vec<u8>,
}

impl NeedleSearch {
    /// Searches the next bytes. Returns `true` if they complete the request whose reply must be dropped, and then
    /// clears the `lose_reply` rule.
    fn matches_needle(&mut self, state: &State, bytes: &[u8]) -> bool {
        let mut rules = state.rules();
        let Some(rule) = &mut rules.lose_reply else {
            self.recent_bytes.clear();
            return false;
        };
        let length = rule.needles[0].len();
        self.recent_bytes.extend_from_slice(bytes);
        let matches = self
            .recent_bytes
            .windows(length)
            .filter(|window| rule.needles.iter().any(|needle| needle == window))
            .count();
        // Keep only `length - 1` bytes: enough to find a split needle, but too few to count a match twice.
        self.recent_bytes.drain(..self.recent_bytes.len().saturating_sub(length - 1));
        if matches > rule.skip {
            rules.lose_reply = None;
            return true;
        }
        rule.skip -= matches;
        false
    }
}

#[cfg(unix)]
fn reset_on_close(stream: &TcpStream) -> io::Result<()> {
    Ok(rustix::net::sockopt::set_socket_linger(stream, Some(Duration::ZERO))?)
}

#[cfg(not(unix))]
fn reset_on_close(_: &TcpStream) -> io::Result<()> {
    Ok(())
}
