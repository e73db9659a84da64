//! Chooses among the addresses of a host, some of which might drop all packets or serve no clients.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::race_addresses;
use pilotman_core::backend::{OPERATION_LIMIT, within};
use pilotman_core::clock::Clock;
use tokio::net::TcpStream;

use crate::connection::four_letter;
use crate::options::Tls;
use crate::options::host::Host;

/// How long [`fallback_address`] waits for an address to accept a connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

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
        match four_letter::value(&four_letter::status(host, tls, address).await?, "Mode") {
            None | Some("read-only") => Err(io::Error::other("the member serves no clients")),
            Some(_) => Ok(address),
        }
    };
    within(clock, OPERATION_LIMIT, race_addresses(addresses.to_vec(), probe)).await?.ok()
}
