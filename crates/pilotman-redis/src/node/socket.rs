//! The TCP or Unix socket to a server.

use std::io;
use std::pin::Pin;

use redis::io::tcp::{TcpSettings, socket2};
use redis::{ConnectionAddr, ConnectionInfo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// Connects to a server. Returns `None` for a user-supplied client with TLS, as its TLS settings can't be read.
pub(super) async fn connect(info: &ConnectionInfo) -> io::Result<Option<Pin<Box<dyn Stream>>>> {
    Ok(match info.addr() {
        ConnectionAddr::Tcp(host, port) => Some(Box::pin(connect_tcp(host, *port, info.tcp_settings()).await?)),
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => Some(Box::pin(tokio::net::UnixStream::connect(path).await?)),
        _ => None,
    })
}

/// Connects with the driver's settings, which may come from a user-supplied client.
async fn connect_tcp(host: &str, port: u16, settings: &TcpSettings) -> io::Result<TcpStream> {
    let stream = pilotman_connect::connect_tcp(host, port).await?;
    pilotman_connect::optional_setting(stream.set_nodelay(settings.nodelay()));
    let socket = socket2::SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        pilotman_connect::optional_setting(socket.set_tcp_keepalive(keepalive));
    }
    #[cfg(target_os = "linux")]
    pilotman_connect::optional_setting(socket.set_tcp_user_timeout(settings.user_timeout()));
    Ok(stream)
}
