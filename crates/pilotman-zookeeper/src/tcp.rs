//! Connects to hosts with several addresses, some of which might drop all packets or serve no clients.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::race_addresses;
use pilotman_core::backend::{OPERATION_LIMIT, within};
use pilotman_core::clock::Clock;
use tokio::net::{TcpStream, lookup_host};

use crate::four_letter;
use crate::host::Host;
use crate::options::Tls;
use crate::tls::{self, CertificateRules};

/// How long [`fallback_address`] waits for an address to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Returns a better address than the host's first one, if there is any: one that serves clients, or else one that
/// accepts connections. The driver tries the other addresses only if the first one refuses the connection.
pub(crate) async fn fallback_address(
    clock: &Arc<dyn Clock>,
    host: &Host,
    tls: Option<&Tls>,
    addresses: &[SocketAddr],
) -> Option<SocketAddr> {
    if addresses.len() < 2 {
        return None;
    }
    let best = match serving_address(clock, host, tls, addresses).await {
        Some(address) => address,
        None => {
            let connect = race_addresses(addresses.to_vec(), TcpStream::connect);
            within(clock, PROBE_TIMEOUT, connect).await?.ok()?.peer_addr().ok()?
        }
    };
    (best != addresses[0]).then_some(best)
}

/// Returns the first of several addresses whose server says that it serves clients. A connection alone proves nothing:
/// a member accepts it even while it is frozen or has no leader.
async fn serving_address(
    clock: &Arc<dyn Clock>,
    host: &Host,
    tls: Option<&Tls>,
    addresses: &[SocketAddr],
) -> Option<SocketAddr> {
    let probe = |address: SocketAddr| async move {
        let stream = TcpStream::connect(address).await?;
        let answer = match tls {
            Some(tls) => {
                let stream = tls::handshake(tls, CertificateRules::Tunnel, host, stream).await;
                four_letter::exchange(stream.map_err(io::Error::other)?, "srvr").await
            }
            None => four_letter::exchange(stream, "srvr").await,
        };
        match four_letter::value(&answer?, "Mode") {
            None | Some("read-only") => Err(io::Error::other("the member serves no clients")),
            Some(_) => Ok(address),
        }
    };
    within(clock, OPERATION_LIMIT, race_addresses(addresses.to_vec(), probe)).await?.ok()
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
