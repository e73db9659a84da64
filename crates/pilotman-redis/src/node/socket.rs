//! A socket that moves to the runtime that polls it, so that a reply wakes no other thread.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use redis::io::tcp::{TcpSettings, socket2};
use redis::{ConnectionAddr, ConnectionInfo};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::runtime::{Handle, Id};

/// A socket that registers with whichever runtime polls it. That runtime must have an I/O driver.
pub(super) struct Socket {
    /// `None` after a failed move between runtimes, which closes the socket.
    stream: Option<Box<dyn Stream>>,
    runtime: Id,
}

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    fn move_to_current_runtime(self: Box<Self>) -> io::Result<Box<dyn Stream>>;
}

impl Stream for TcpStream {
    fn move_to_current_runtime(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(Self::from_std(self.into_std()?)?))
    }
}

#[cfg(unix)]
impl Stream for tokio::net::UnixStream {
    fn move_to_current_runtime(self: Box<Self>) -> io::Result<Box<dyn Stream>> {
        Ok(Box::new(Self::from_std(self.into_std()?)?))
    }
}

impl Socket {
    /// Connects to a server. Returns `None` for a user-supplied client with TLS, as its TLS settings can't be read.
    pub(super) async fn connect(info: &ConnectionInfo) -> io::Result<Option<Self>> {
        let stream: Box<dyn Stream> = match info.addr() {
            ConnectionAddr::Tcp(host, port) => Box::new(connect_tcp(host, *port, info.tcp_settings()).await?),
            #[cfg(unix)]
            ConnectionAddr::Unix(path) => Box::new(tokio::net::UnixStream::connect(path).await?),
            _ => return Ok(None),
        };
        Ok(Some(Self { stream: Some(stream), runtime: Handle::current().id() }))
    }

    fn stream(&mut self) -> io::Result<Pin<&mut Box<dyn Stream>>> {
        let current = Handle::current().id();
        if std::mem::replace(&mut self.runtime, current) != current {
            let moved = self.stream.take().map(Stream::move_to_current_runtime).transpose();
            // Use an error kind that makes the `redis` crate close the connection; not all kinds do.
            self.stream = moved.map_err(|error| io::Error::new(io::ErrorKind::ConnectionAborted, error))?;
        }
        self.stream.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }
}

/// Connects with the driver's settings, which may come from a user-supplied client.
async fn connect_tcp(host: &str, port: u16, settings: &TcpSettings) -> io::Result<TcpStream> {
    let stream = pilotman_connect::connect_tcp(host, port).await?;
    stream.set_nodelay(settings.nodelay())?;
    let socket = socket2::SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        socket.set_tcp_keepalive(keepalive)?;
    }
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(settings.user_timeout())?;
    Ok(stream)
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_read(cx, buffer)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.stream()?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.stream()?.poll_shutdown(cx)
    }
}
