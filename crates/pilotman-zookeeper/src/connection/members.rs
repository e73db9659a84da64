//! Tells an ensemble that is electing a leader from one that is down.

use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};

use crate::connection::{four_letter, tcp};
use crate::options::host::Host;
use crate::options::{Tls, ZooKeeper};

/// How long an ensemble takes at most to replace a leader that hangs. With the sample configuration, the followers
/// notice it after 10 s. The election and the clients' new connections can each wait for the hung member again.
pub(crate) const FAILOVER: Duration = Duration::from_secs(30);

/// Returns whether any member of an ensemble answers. It needs no session, which only a leader could open.
pub(crate) async fn any_answers(zookeeper: &ZooKeeper) -> bool {
    let hosts = zookeeper.hosts.iter().map(|host| host_answers(host, zookeeper.tls.as_ref()));
    hosts.collect::<FuturesUnordered<_>>().any(std::future::ready).await
}

/// One name may stand for all members, so this asks each of its addresses.
async fn host_answers(host: &Host, tls: Option<&Tls>) -> bool {
    let Ok(addresses) = tcp::addresses(host).await else { return false };
    let answers = addresses.into_iter().map(|address| async move {
        let Ok(status) = four_letter::status(host, tls, address).await else { return false };
        !status.is_empty() && four_letter::value(&status, "Mode") != Some("standalone")
    });
    answers.collect::<FuturesUnordered<_>>().any(std::future::ready).await
}
