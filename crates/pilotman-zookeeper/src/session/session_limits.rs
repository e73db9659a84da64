//! Queries the session timeout limits of each member (server) of the ensemble. If a session moves to a member with a
//! lower limit, the session's timeout is shortened permanently, and the driver doesn't report the change.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::clock::Clock;
use pilotman_core::unstable::logs;

use crate::connection::four_letter;
use crate::options::ZooKeeper;
use crate::options::host::Host;
use crate::session::state::Session;

/// The configured limits of one member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionLimits {
    pub(crate) min: Duration,
    pub(crate) max: Duration,
    pub(crate) tick: Option<Duration>,
}

impl SessionLimits {
    fn parse(configuration: &str) -> Option<Self> {
        let millis = |key: &str| four_letter::value(configuration, key)?.parse().ok().map(Duration::from_millis);
        Some(Self { min: millis("minSessionTimeout")?, max: millis("maxSessionTimeout")?, tick: millis("tickTime") })
    }
}

/// Returns the limits of each host, or `None` for a host that doesn't report them.
pub(crate) async fn query(hosts: &[Host], clock: &Arc<dyn Clock>) -> Vec<Option<SessionLimits>> {
    let answers = hosts.iter().map(|host| four_letter::query(clock, host, "conf"));
    join_all(answers).await.iter().map(|answer| SessionLimits::parse(answer.as_deref()?)).collect()
}

/// Caps the session's timeout at the lowest `maxSessionTimeout` of any member.
pub(crate) async fn apply(zookeeper: &ZooKeeper, session: &Weak<Session>, clock: &Arc<dyn Clock>) {
    // `four_letter::query` sends only plain text. A TLS port would answer the command, but only after a handshake.
    if zookeeper.tls.is_some() {
        return;
    }
    let found = query(&zookeeper.hosts, clock).await;
    let Some(session) = session.upgrade() else { return };
    // Zero is not a real limit.
    let limits = zookeeper.hosts.iter().zip(found).filter_map(|(host, member)| Some((host, member?)));
    let limits = limits.filter(|(_, member)| !member.max.is_zero());
    if let Some((host, SessionLimits { max, tick, .. })) = limits.min_by_key(|(_, member)| member.max)
        && session.shorten(host, max, tick)
    {
        logs::warn!(
            member = %host,
            "a member limits sessions to {max:?} instead of {:?}, which shortens all leases",
            session.requested_timeout()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configuration_is_read() {
        let text = "clientPort=2181\ntickTime=2000\nminSessionTimeout=4000\nmaxSessionTimeout=40000\nserverId=0\n";
        let seconds = Duration::from_secs;
        let limits = SessionLimits { min: seconds(4), max: seconds(40), tick: Some(seconds(2)) };
        assert_eq!(SessionLimits::parse(text), Some(limits));
        for bad in ["", "maxSessionTimeout=40000", "minSessionTimeout=x\nmaxSessionTimeout=-1"] {
            assert_eq!(SessionLimits::parse(bad), None, "{bad}");
        }
    }
}
