//! The TCP or Unix socket to a server.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use redis::io::AsyncDNSResolver;
use redis::io::tcp::{TcpSettings, socket2};
use redis::{ConnectionAddr, ConnectionInfo, RedisFuture};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

pub(super) trait Stream: AsyncRead + AsyncWrite + Send {}

impl<T: AsyncRead + AsyncWrite + Send> Stream for T {}

/// The result of a lookup. As the driver's resolver, it keeps the driver from repeating that lookup.
#[derive(Clone)]
pub(super) struct Addresses(pub(super) Vec<SocketAddr>);

impl AsyncDNSResolver for Addresses {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _: &'b str,
        _: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        let addresses: Box<dyn Iterator<Item = SocketAddr> + Send> = Box::new(self.0.iter().copied());
        Box::pin(std::future::ready(Ok(addresses)))
    }
}

/// Connects to a server. Returns `None` for a user-supplied client with TLS, as its TLS settings can't be read.
pub(super) async fn connect(info: &ConnectionInfo, addresses: &Addresses) -> io::Result<Option<Pin<Box<dyn Stream>>>> {
    Ok(match info.addr() {
        ConnectionAddr::Tcp(..) => Some(Box::pin(connect_tcp(addresses, info.tcp_settings()).await?)),
        #[cfg(unix)]
        ConnectionAddr::Unix(path) => Some(Box::pin(tokio::net::UnixStream::connect(path).await?)),
        _ => None,
    })
}

/// Connects with the driver's settings, which may come from a user-supplied client.
async fn connect_tcp(addresses: &Addresses, settings: &TcpSettings) -> io::Result<TcpStream> {
    let stream = pilotman_connect::connect_addresses(addresses.0.clone()).await?;
    pilotman_connect::optional_setting(stream.set_nodelay(settings.nodelay()));
    let socket = socket2::SockRef::from(&stream);
    if let Some(keepalive) = settings.keepalive() {
        pilotman_connect::optional_setting(socket.set_tcp_keepalive(keepalive));
    }
    #[cfg(target_os = "linux")]
    pilotman_connect::optional_setting(socket.set_tcp_user_timeout(settings.user_timeout()));
    Ok(stream)
}
