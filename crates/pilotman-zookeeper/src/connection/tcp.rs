//! Resolves the name of a host, and connects to one of its addresses.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::race_addresses;
use pilotman_core::backend::within;
use pilotman_core::clock::Clock;
use tokio::net::{TcpStream, lookup_host};

use crate::options::host::Host;

/// The pause between attempts to connect.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// Races the host's addresses, and returns the first connection to succeed.
pub(crate) async fn connect(host: &Host) -> io::Result<TcpStream> {
    connect_preferring(host, None).await
}

/// Like [`connect`], but begins with the address `preferred` if the host still has it.
pub(crate) async fn connect_preferring(host: &Host, preferred: Option<SocketAddr>) -> io::Result<TcpStream> {
    let mut addresses = addresses(host).await?;
    addresses.sort_by_key(|address| Some(*address) != preferred);
    race_addresses(addresses, TcpStream::connect).await
}

/// Returns the addresses that `lookup` finds in time.
pub(crate) async fn addresses_within(
    clock: &Arc<dyn Clock>,
    lookup: impl Future<Output = io::Result<Vec<SocketAddr>>>,
    timeout: Duration,
) -> Vec<SocketAddr> {
    within(clock, timeout, lookup).await.and_then(Result::ok).unwrap_or_default()
}

/// Resolves the name of a host.
pub(crate) async fn addresses(host: &Host) -> io::Result<Vec<SocketAddr>> {
    Ok(lookup_host((host.name.as_str(), host.port)).await?.collect())
}

#[cfg(test)]
mod tests {
    use pilotman_core::clock::SystemClock;

    use super::*;

    #[tokio::test]
    async fn a_hung_lookup_times_out() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let found = addresses_within(&clock, std::future::pending(), Duration::from_millis(1));
        assert_eq!(tokio::time::timeout(Duration::from_secs(20), found).await, Ok(Vec::new()));
    }
}
