//! Finds the primary through Sentinels and follows failovers.
//!
//! Redis describes the steps in its [specification for Sentinel clients].
//!
//! [specification for Sentinel clients]: https://redis.io/docs/reference/sentinel-clients/

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use redis::aio::MultiplexedConnection;
use redis::{ConnectionAddr, PushInfo, PushKind, Value};
use tokio::sync::mpsc;

use super::connect::{NewConnection, no_primary, with_timeout};
use super::connector::Connector;
use super::{Node, exchange};
use crate::failure::{code, failed, is_login_rejected, unknown_service};
use crate::options::Topology;

/// The initial pause before subscribing to the next Sentinel. It doubles with each failure, up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const LONGEST_PAUSE: Duration = Duration::from_secs(15);

/// Which primary a caller can use.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Primary {
    /// Only one that is [trusted](super::trust), as locks need.
    Trusted,
    Any,
}

/// Queries all Sentinels concurrently, and uses the first server that confirms it is the primary.
pub(super) async fn find(node: &Arc<Node>, wanted: Primary) -> Result<NewConnection> {
    let Topology::Sentinel { sentinels, service, .. } = &node.spec.topology else {
        unreachable!("only called for Sentinels")
    };
    let query = |sentinel: ConnectionAddr| async move {
        let name = sentinel.to_string();
        let primary = async {
            let connection = connect(node, sentinel).await?.0;
            let primary = query_primary(node, &connection).await?;
            if wanted == Primary::Trusted {
                node.keep_sentinel(name.clone(), connection);
            }
            Ok(primary)
        };
        let primary: Result<_> = primary.await;
        (name, primary)
    };
    let reach = |address| async move {
        let reached = node.check_role(node.reach(address).await?)?;
        if wanted == Primary::Trusted {
            let replicas = reached.identity.as_ref().and_then(|identity| identity.replicas);
            node.ensure_trusted(&reached.server, &reached.connection, replicas).await?;
        }
        Ok::<_, Error>(reached)
    };
    let mut queries: FuturesUnordered<_> = sentinels.iter().cloned().map(query).collect();
    // The candidates are tried concurrently too: a stale Sentinel may name a server that hangs.
    let mut candidates = FuturesUnordered::new();
    let mut tried = Vec::new();
    let mut failures = Vec::new();
    loop {
        tokio::select! {
            Some((sentinel, found)) = queries.next() => match found {
                Ok(primary) if tried.contains(&primary) => {}
                Ok(primary) => {
                    tried.push(primary.clone());
                    candidates.push(async move { (format!("{sentinel} names {primary}"), reach(primary).await) });
                }
                Err(error) => failures.push((sentinel, error)),
            },
            Some((origin, reached)) = candidates.next() => match reached {
                Ok(reached) => {
                    if !node.sentinel_watched.swap(true, Ordering::AcqRel) {
                        watch(node, sentinels.clone());
                    }
                    return Ok(reached);
                }
                Err(error) if error.kind() == ErrorKind::Misconfigured => return Err(error),
                Err(error) => failures.push((origin, error)),
            },
            else => break,
        }
    }
    let advice = "a failover takes a few seconds; check the Sentinels if the error persists";
    Err(no_primary(&format!("no Sentinel knows a working primary of '{service}'"), advice, &failures))
}

/// Connects to a Sentinel.
pub(super) async fn connect(
    node: &Arc<Node>,
    sentinel: ConnectionAddr,
) -> Result<(MultiplexedConnection, mpsc::UnboundedReceiver<PushInfo>)> {
    let Topology::Sentinel { username, password, .. } = &node.spec.topology else {
        unreachable!("only called for Sentinels")
    };
    let (sender, pushes) = mpsc::unbounded_channel();
    let connector = Connector::new(sentinel, &node.spec, node.resolver()?, username.as_deref(), password.as_ref())?;
    match connector.open(sender).await {
        Ok(connection) => Ok((connection, pushes)),
        Err(error) if is_login_rejected(&error) => {
            Err(error.with_advice("Sentinels have their own login: set sentinel-username and sentinel-password"))
        }
        Err(error) => Err(error),
    }
}

/// Asks a Sentinel for the address of the primary.
pub(super) async fn query_primary(node: &Node, connection: &MultiplexedConnection) -> Result<ConnectionAddr> {
    let Topology::Sentinel { service, .. } = &node.spec.topology else { unreachable!("only called for Sentinels") };
    let mut cmd = redis::cmd("SENTINEL");
    cmd.arg("GET-MASTER-ADDR-BY-NAME").arg(service);
    let answer = exchange(connection, &cmd).await.map_err(|error| match code(&error) {
        Some("NOCOMMAND") => Error::misconfigured("this server is not a Sentinel")
            .with_advice("list the Sentinels (usually on port 26379), or use redis:// or rediss://"),
        Some("NOPERM") => failed(error).with_advice("grant the Sentinel user +sentinel|get-master-addr-by-name"),
        _ => failed(error),
    })?;
    let Value::Array(parts) = answer else { return Err(unknown_service(service)) };
    let text = |index: usize| match parts.get(index) {
        Some(Value::BulkString(bytes)) => String::from_utf8(bytes.clone()).ok(),
        _ => None,
    };
    match (text(0), text(1).and_then(|port| port.parse().ok())) {
        (Some(host), Some(port)) => Ok(ConnectionAddr::Tcp(host, port)),
        _ => Err(unknown_service(service)),
    }
}

/// Watches one Sentinel at a time until the node is closed or dropped.
fn watch(node: &Arc<Node>, sentinels: Vec<ConnectionAddr>) {
    let mut closed = node.closed.subscribe();
    let node = Arc::downgrade(node);
    let watch_all = async move {
        let mut pause = FIRST_PAUSE;
        for sentinel in sentinels.into_iter().cycle() {
            match watch_one(&node, sentinel).await {
                Ok(()) => pause = FIRST_PAUSE,
                Err(error) => logs::debug!(%error, "can't watch a Sentinel"),
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            () = watch_all => {}
            _ = closed.wait_for(|is_closed| *is_closed) => {}
        }
    });
}

/// Follows the failovers that one Sentinel reports. The connection to the old primary wouldn't reveal a failover: that
/// server might hang, or keep serving its clients for a while.
async fn watch_one(weak: &Weak<Node>, sentinel: ConnectionAddr) -> Result<()> {
    let Some(node) = weak.upgrade() else { return Ok(()) };
    let subscribe = async {
        let (mut connection, pushes) = connect(&node, sentinel).await?;
        if let Err(error) = connection.subscribe("+switch-master").await {
            logs::debug!(%error, "can't subscribe to a Sentinel");
        }
        node.disconnect_unless_connected_to(&query_primary(&node, &connection).await?.to_string());
        Ok((connection, pushes))
    };
    let (connection, mut pushes) = node.with_connect_timeout(subscribe).await?;
    let health_checked = node.health_checked.clone();
    drop(node);
    loop {
        tokio::select! {
            push = pushes.recv() => {
                let push = push.filter(|push| push.kind != PushKind::Disconnection);
                let (Some(node), Some(push)) = (weak.upgrade(), push) else { return Ok(()) };
                if let Some(primary) = node.parse_switch_master(&push) {
                    node.disconnect_unless_connected_to(&primary);
                    node.primary_switched.notify_waiters();
                    node.renew_all();
                }
            }
            // Also poll while locks are in use: the Sentinel might have refused the subscription, or the
            // connection might have gone silent.
            () = health_checked.notified() => {
                let Some(node) = weak.upgrade() else { return Ok(()) };
                let query = query_primary(&node, &connection);
                let primary = with_timeout(&node.spec, node.resolver()?, node.operation_timeout(), query).await?;
                if node.disconnect_unless_connected_to(&primary.to_string()) {
                    node.renew_all();
                    // Move on to the next Sentinel, in case this one is stale.
                    return Ok(());
                }
            }
        }
    }
}

impl Node {
    /// Returns the new primary from a message of the form `<service> <old host> <old port> <new host> <new port>`.
    fn parse_switch_master(&self, push: &PushInfo) -> Option<String> {
        let Topology::Sentinel { service, .. } = &self.spec.topology else { return None };
        let Some(Value::BulkString(text)) = push.data.last() else { return None };
        let words: Vec<&str> = std::str::from_utf8(text).ok()?.split(' ').collect();
        match words[..] {
            [name, _, _, host, port] if name == service => Some(format!("{host}:{port}")),
            _ => None,
        }
    }

    /// Drops the connection unless it goes to `primary`. Returns whether it was dropped.
    fn disconnect_unless_connected_to(&self, primary: &str) -> bool {
        let Some(live) = self.current().filter(|live| live.server != primary) else { return false };
        logs::info!(old = live.server, new = primary, "the primary has changed");
        self.invalidate(live.generation)
    }
}
