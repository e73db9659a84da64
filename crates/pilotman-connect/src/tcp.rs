//! Opens TCP connections to hosts with several addresses, and keeps them alive.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use pilotman_core::unstable::logs;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpStream, lookup_host};

use crate::stagger::{ADDRESS_HEAD_START, race};

/// The shortest keepalive time that the operating system accepts.
const MIN_KEEPALIVE: Duration = Duration::from_secs(1);
/// The longest TCP timeout that Linux accepts.
const MAX_LIMIT: Duration = Duration::from_millis(i32::MAX as u64);

/// Tries all addresses of the host at once, and returns the first connection.
///
/// # Errors
///
/// Fails if the name has no address, or with the error of the last address.
pub async fn connect_tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let addresses = lookup_host((host, port)).await?.collect();
    connect_addresses(addresses).await
}

/// Tries all addresses at once, and returns the first connection.
///
/// # Errors
///
/// Fails if there is no address, or with the error of the last address.
pub async fn connect_addresses(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    race(addresses, || std::future::ready(()), TcpStream::connect).await.map_err(last_error)
}

/// Calls `attempt` for one address after another, and returns the first success. An attempt starts when another one
/// fails, or 250 ms after the previous one.
///
/// # Errors
///
/// Fails if there is no address, or with the error of the last address.
pub async fn race_addresses<T, F: Future<Output = io::Result<T>> + Send>(
    addresses: Vec<SocketAddr>,
    attempt: impl Fn(SocketAddr) -> F + Send,
) -> io::Result<T> {
    race(addresses, || tokio::time::sleep(ADDRESS_HEAD_START), attempt).await.map_err(last_error)
}

fn last_error(mut errors: Vec<io::Error>) -> io::Error {
    errors.pop().unwrap_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host has no address"))
}

/// Lets the operating system detect a vanished host, which a waiter that sends nothing would never notice.
///
/// Probes start after `idle`, and go on until the host has been silent for `limit`. On Linux, that limit also applies
/// to data that the host doesn't acknowledge.
///
/// # Errors
///
/// None: the settings are [optional](optional_setting). Linux accepts an `idle` of at most 32,767 s.
pub fn keep_alive(stream: &TcpStream, idle: Duration, limit: Duration) -> io::Result<()> {
    let socket = SockRef::from(stream);
    let limit = limit.min(MAX_LIMIT);
    let keepalive = TcpKeepalive::new().with_time(idle.max(MIN_KEEPALIVE));
    #[cfg(any(target_os = "linux", target_os = "android", target_os = "freebsd", target_vendor = "apple", windows))]
    let keepalive = {
        // Systems count whole seconds, and Linux accepts at most 127 probes.
        let seconds = limit.saturating_sub(idle).as_secs();
        let interval = (idle.as_secs() / 2).max(seconds.div_ceil(127)).max(MIN_KEEPALIVE.as_secs());
        let probes = seconds.div_ceil(interval).clamp(3, 127);
        keepalive.with_interval(Duration::from_secs(interval)).with_retries(probes as u32)
    };
    // Keepalive doesn't apply while sent data is unacknowledged. Without this limit, TCP retransmits for 15 minutes.
    #[cfg(any(target_os = "linux", target_os = "android"))]
    optional_setting(socket.set_tcp_user_timeout(Some(limit)));
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    let _ = limit;
    // The number of probes is set last, so the times apply even where it is refused, as on Windows Server 2016.
    optional_setting(socket.set_tcp_keepalive(&keepalive));
    Ok(())
}

/// Logs the refusal of a socket option that only tunes a connection. A broken connection fails at its next use.
pub fn optional_setting(result: io::Result<()>) {
    if let Err(error) = result {
        logs::debug!(%error, "the system refused a socket option; continuing without it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn refused_keepalive_time_is_not_an_error() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        keep_alive(&stream, Duration::from_secs(32_768), Duration::from_secs(30)).unwrap();
        assert!(SockRef::from(&stream).keepalive().unwrap());
    }

    /// Other systems have only the probes.
    #[tokio::test]
    #[cfg(target_os = "linux")]
    async fn probes_last_as_long_as_the_limit() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        for (limit, interval, probes) in [(25, 5, 3), (70, 5, 12), (7210, 57, 127), (u64::MAX, 16_910, 127)] {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
            let limit = Duration::from_secs(limit);
            keep_alive(&stream, Duration::from_secs(10), limit).unwrap();
            let socket = SockRef::from(&stream);
            assert_eq!(socket.tcp_keepalive_interval().unwrap().as_secs(), interval);
            assert_eq!(socket.tcp_keepalive_retries().unwrap(), probes);
            assert_eq!(socket.tcp_user_timeout().unwrap(), Some(limit.min(MAX_LIMIT)));
        }
    }

    #[tokio::test]
    async fn silent_or_failing_address_does_not_block_the_next() {
        let addresses = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let attempt = |address: SocketAddr| async move {
            match address.port() {
                1 => std::future::pending().await,
                2 => Err(io::ErrorKind::ConnectionRefused.into()),
                port => Ok(port),
            }
        };
        let raced = tokio::time::timeout(Duration::from_secs(30), race_addresses(addresses.into(), attempt)).await;
        assert_eq!(raced.unwrap().unwrap(), 3);
        assert_eq!(race_addresses(Vec::new(), attempt).await.unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
