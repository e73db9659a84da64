//! A TCP socket wrapper that tracks whether a reply has begun and whether the server has disconnected.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use pilotman_core::backend::BoxFuture;
use pilotman_core::clock::{Clock, Sleep};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Notify;

// The values of `Traffic::state`.

/// The request is possibly still being sent.
const SENDING: u8 = 0;
/// The request was sent, and no reply has begun.
const SENT: u8 = 1;
/// A part of the reply was received.
const REPLYING: u8 = 2;
/// The first packet of the reply was received, and it isn't the last.
const PARTIAL: u8 = 3;

/// How often the connection is checked while it has data that the driver hasn't read.
const UNREAD_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// A TCP connection with the state of its current request.
#[derive(Debug, Clone)]
pub(crate) struct Socket {
    stream: Arc<TcpStream>,
    traffic: Arc<Traffic>,
}

/// The state of the current request. A *wait* is a request that blocks on the server until a lock is granted.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    state: AtomicU8,
    changed: Notify,
    /// Whether the request is a wait whose reply the driver has not yet begun to read.
    is_waiting: AtomicBool,
    /// Whether the server still has to acknowledge a cancellation.
    is_cancelling: AtomicBool,
}

impl Traffic {
    /// Records the start of a wait.
    pub(crate) fn begin_wait(&self) {
        self.state.store(SENDING, Ordering::Release);
        self.is_waiting.store(true, Ordering::Release);
    }

    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting.load(Ordering::Acquire)
    }

    /// Lets the driver read the reply to a wait.
    pub(crate) fn end_wait(&self) {
        self.is_waiting.store(false, Ordering::Release);
    }

    pub(crate) fn mark_partial(&self) {
        self.state.store(PARTIAL, Ordering::Release);
        self.changed.notify_waiters();
    }

    /// Waits until the server has sent a part of the reply early. The server does that to announce a grant.
    pub(crate) async fn partial_reply(&self) {
        self.wait_for_state(PARTIAL).await;
    }

    /// Records the start of a cancellation.
    pub(crate) fn begin_cancel(&self) {
        self.end_wait();
        self.is_cancelling.store(true, Ordering::Release);
    }

    /// Records that the server acknowledged the cancellation.
    pub(crate) fn end_cancel(&self) {
        self.is_cancelling.store(false, Ordering::Release);
    }

    pub(crate) fn is_cancelling(&self) -> bool {
        self.is_cancelling.load(Ordering::Acquire)
    }

    /// Waits for the state in which the request has been sent but no reply has begun. The request can be cancelled only
    /// in that state, because the driver is then not in the middle of a message.
    pub(crate) async fn awaiting_reply(&self) {
        self.wait_for_state(SENT).await;
    }

    /// Waits until a reply has begun.
    pub(crate) async fn reply_begun(&self) {
        self.wait_for_state(REPLYING).await;
    }

    async fn wait_for_state(&self, state: u8) {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            if self.state.load(Ordering::Acquire) == state {
                return;
            }
            changed.await;
        }
    }

    fn mark_sent(&self) {
        // Once a reply has begun, the state must not go back to `SENT`.
        if self.state.compare_exchange(SENDING, SENT, Ordering::AcqRel, Ordering::Acquire).is_ok() {
            self.changed.notify_waiters();
        }
    }

    fn mark_replying(&self) {
        if self.state.swap(REPLYING, Ordering::AcqRel) != REPLYING {
            self.changed.notify_waiters();
        }
    }
}

impl Socket {
    pub(crate) fn new(stream: TcpStream) -> Self {
        Self { stream: Arc::new(stream), traffic: Arc::default() }
    }

    pub(crate) fn traffic(&self) -> Arc<Traffic> {
        self.traffic.clone()
    }

    pub(crate) fn stream(&self) -> Arc<TcpStream> {
        self.stream.clone()
    }
}

/// Completes when the other side closes the connection, or the connection fails.
pub(crate) fn closed(stream: Arc<TcpStream>, clock: Arc<dyn Clock>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut byte = [0];
        loop {
            match stream.peek(&mut byte).await {
                Ok(0) | Err(_) => return,
                Ok(_) => {}
            }
            // Unread data keeps `peek` from seeing a close. Some systems report the close through the readiness flags.
            match stream.ready(Interest::READABLE).await {
                Ok(ready) if !ready.is_read_closed() => Sleep::new(clock.clone(), UNREAD_CHECK_INTERVAL).await,
                _ => return,
            }
        }
    })
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        loop {
            let Poll::Ready(ready) = self.stream.poll_read_ready(cx) else {
                self.traffic.mark_sent();
                return Poll::Pending;
            };
            ready?;
            match self.stream.try_read(buf.initialize_unfilled()) {
                Ok(read) => {
                    buf.advance(read);
                    self.traffic.mark_replying();
                    return Poll::Ready(Ok(()));
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.stream.poll_write_ready(cx))?;
            match self.stream.try_write(buf) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(socket2::SockRef::from(&*self.stream).shutdown(std::net::Shutdown::Write))
    }
}

#[cfg(test)]
mod tests {
    use pilotman_core::clock::ManualClock;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    async fn pair() -> (Socket, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (client, accepted) = tokio::join!(TcpStream::connect(listener.local_addr().unwrap()), listener.accept());
        (Socket::new(client.unwrap()), accepted.unwrap().0)
    }

    /// Polls a future once, and returns whether it has completed.
    async fn is_done(work: impl Future<Output = ()>) -> bool {
        let mut work = pin!(work);
        std::future::poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx).is_ready())).await
    }

    #[tokio::test]
    async fn wait_can_be_stopped_only_before_its_reply_begins() {
        let (mut socket, mut server) = pair().await;
        let traffic = socket.traffic();
        traffic.begin_wait();
        assert!(!is_done(traffic.awaiting_reply()).await, "the request was not sent yet");
        socket.write_all(b"?").await.unwrap();
        assert!(!is_done(traffic.awaiting_reply()).await, "the driver hasn't started reading");
        let mut reply = [0; 2];
        assert!(!is_done(async { drop(socket.read_exact(&mut reply).await) }).await);
        assert!(is_done(traffic.awaiting_reply()).await && !is_done(traffic.reply_begun()).await);
        server.write_all(b"!").await.unwrap();
        socket.read_exact(&mut reply[..1]).await.unwrap();
        assert!(is_done(traffic.reply_begun()).await && !is_done(traffic.awaiting_reply()).await);
        assert!(!is_done(async { drop(socket.read_exact(&mut reply).await) }).await);
        assert!(!is_done(traffic.awaiting_reply()).await, "the reply has begun");
        traffic.begin_wait();
        assert!(!is_done(traffic.reply_begun()).await);
    }

    #[tokio::test]
    async fn closed_connection_is_noticed() {
        let (socket, server) = pair().await;
        let mut end = closed(socket.stream(), ManualClock::new());
        assert!(!is_done(&mut end).await);
        drop(server);
        tokio::time::timeout(Duration::from_secs(30), end).await.unwrap();
    }
}
