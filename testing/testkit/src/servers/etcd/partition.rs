//! Cuts a member off from its peers.
//!
//! Raft's messages travel in both directions on connections that either side has opened. So it isn't enough to block
//! the member's own port: the proxies of the others must recognize its connections too.

use std::collections::BTreeSet;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use crate::proxy::{Client, Proxy, Traffic, unframed};

/// The header in which a member names its advertised URL, up to the port, in lower case.
const SENDER: &str = "x-peerurls: http://127.0.0.1:";

/// The advertised ports of the members that are cut off.
#[derive(Debug, Clone, Default)]
pub(super) struct Partition(Arc<Mutex<BTreeSet<u16>>>);

impl Partition {
    /// Starts the proxy through which the others reach the member that listens for peers on `port`.
    pub(super) fn proxy(&self, port: u16) -> io::Result<Peer> {
        let advertised = Arc::new(OnceLock::new());
        let (partition, receiver) = (self.clone(), advertised.clone());
        let proxy = Proxy::rewriting(port, unframed, move || {
            let (partition, receiver, mut sender) = (partition.clone(), receiver.get().copied(), None);
            move |traffic: Traffic<'_>, client: Client<'_>| {
                let (Traffic::Request(bytes) | Traffic::Reply(bytes)) = traffic else { return };
                sender = sender.or_else(|| sender_of(bytes));
                if [sender, receiver].iter().flatten().any(|port| partition.ports().contains(port)) {
                    bytes.clear();
                    client.close();
                }
            }
        })?;
        advertised.get_or_init(|| proxy.port());
        Ok(Peer { proxy, partition: self.clone() })
    }

    fn ports(&self) -> MutexGuard<'_, BTreeSet<u16>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn sender_of(request: &[u8]) -> Option<u16> {
    String::from_utf8_lossy(request).to_lowercase().split_once(SENDER)?.1.lines().next()?.parse().ok()
}

/// The proxy in front of one member's port for peers.
#[derive(Debug)]
pub(super) struct Peer {
    proxy: Proxy,
    partition: Partition,
}

impl Peer {
    pub(super) fn port(&self) -> u16 {
        self.proxy.port()
    }

    pub(super) fn is_cut_off(&self) -> bool {
        self.partition.ports().contains(&self.port())
    }

    pub(super) fn set_cut_off(&self, is_cut_off: bool) {
        if is_cut_off {
            self.partition.ports().insert(self.port());
        } else {
            self.partition.ports().remove(&self.port());
        };
    }
}
