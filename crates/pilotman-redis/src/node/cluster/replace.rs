//! Replaces the connections to a cluster when they stop working.
//!
//! The driver reconnects by itself, but it never drops an unresponsive connection. So an unanswered request
//! triggers a probe of its slot. The old connections are replaced if they can't reach the slot but fresh ones can.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;
use pilotman_core::Result;
use pilotman_core::unstable::{lock, logs};
use redis::cluster_routing::{RoutingInfo, SingleNodeRoutingInfo};
use redis::{Cmd, ConnectionAddr, RedisResult, Value};
use tokio::time::{sleep, timeout};

use super::{Cluster, Seeds, host_and_port, is_unanswered, slot_probe};
use crate::failure::failed;
use crate::node::silence::PROBE_TIMEOUT;
use crate::node::survey::parse_ranges;
use crate::node::watcher::RECONNECT_INTERVAL;
use crate::node::{CHECK_INTERVAL, Conn, Live, Node};
use crate::options::RedisNode;

/// New connections that work, and the old ones that they replace.
pub(in crate::node) struct Replacement {
    new: Arc<Live>,
    old_generation: u64,
    old_clients: Vec<(String, String)>,
}

/// Probes the slot on drop, unless the request was answered.
struct RequestGuard<'a> {
    node: &'a Arc<Node>,
    live: &'a Arc<Live>,
    slot: u16,
    is_answered: bool,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        if self.is_answered || !self.live.silence.begin_check() {
            return;
        }
        let node = self.node.clone();
        let live = self.live.clone();
        let slot = self.slot;
        self.node.spawn(async move {
            let mut closed = node.closed.subscribe();
            tokio::select! {
                biased;
                _ = closed.wait_for(|is_closed| *is_closed) => {}
                () = node.check_slot(&live, slot) => live.silence.end_check(),
            }
        });
    }
}

impl Cluster {
    /// Waits until another server reports a new primary for this slot, and returns all primaries that it knows.
    async fn primaries_after_failover(&self, spec: &RedisNode, slot: u16) -> Vec<ConnectionAddr> {
        let owner = |ranges: &[(String, u16)]| {
            let range = ranges.iter().filter(|(_, first)| *first <= slot).max_by_key(|(_, first)| *first);
            range.map(|(server, _)| server.clone())
        };
        let known = lock(&self.ranges).clone();
        let old_owner = owner(&known);
        let others = known.iter().map(|(server, _)| server).filter(|server| Some(*server) != old_owner.as_ref());
        for (host, port) in others.filter_map(|server| host_and_port(server)).cycle() {
            let routing = RoutingInfo::SingleNode(SingleNodeRoutingInfo::ByAddress { host, port });
            let answer =
                timeout(CHECK_INTERVAL, self.commands.route(redis::cmd("CLUSTER").arg("SLOTS"), routing)).await;
            if let Some(ranges) = answer.ok().and_then(|answer| parse_ranges(&answer.ok()?, spec))
                && owner(&ranges) != old_owner
            {
                let primaries = BTreeSet::from_iter(ranges.iter().filter_map(|(server, _)| host_and_port(server)));
                return primaries.into_iter().map(|(host, port)| ConnectionAddr::Tcp(host, port)).collect();
            }
            sleep(RECONNECT_INTERVAL).await;
        }
        // There is nobody to ask.
        std::future::pending().await
    }

    /// Closes an old connection at its server, so that the server never runs the requests stuck in that connection.
    /// Returns whether the server has refused that.
    async fn kill(&self, node: &str, info: &str) -> bool {
        let field = |name| info.split(' ').find_map(|field| field.strip_prefix(name));
        let address = host_and_port(node);
        let (Some((host, port)), Some(id), Some(peer)) = (address, field("id="), field("addr=")) else { return true };
        let mut kill = redis::cmd("CLIENT");
        // Match the address too: after a restart, the id may belong to another client.
        kill.arg("KILL").arg("ID").arg(id).arg("ADDR").arg(peer);
        let routing = RoutingInfo::SingleNode(SingleNodeRoutingInfo::ByAddress { host, port });
        let answer = timeout(CHECK_INTERVAL, self.commands.route(&kill, routing)).await;
        logs::debug!(node, ?answer, "asked a node to close the previous connection");
        matches!(answer, Ok(Err(error)) if error.code().is_some())
    }
}

impl Node {
    /// Sends a request, and checks the connection if no answer comes.
    pub(in crate::node) async fn send_to_cluster(
        self: &Arc<Self>,
        live: &Arc<Live>,
        slot: u16,
        cmd: &Cmd,
    ) -> RedisResult<Value> {
        let mut guard = RequestGuard { node: self, live, slot, is_answered: false };
        let answer = live.send(slot, cmd).await;
        guard.is_answered = !answer.as_ref().is_err_and(is_unanswered);
        drop(guard);
        answer
    }

    /// Replaces the connections if they can't reach this slot but fresh ones can. Keeps them if the slot's server is
    /// down.
    async fn check_slot(self: &Arc<Self>, live: &Live, slot: u16) {
        let Conn::Cluster(old) = &live.conn else { return };
        if *old.is_replaced.borrow() {
            return;
        }
        let Some(new) = self.find_replacement(old, slot).await else { return };
        *lock(&self.replacement) =
            Some(Replacement { new, old_generation: live.generation, old_clients: lock(&old.clients).clone() });
        logs::info!(slot, "replacing the connections to the cluster, because one no longer works");
        self.continuity.record_hang(old.shard(slot), self.now());
        self.invalidate(live.generation);
        old.is_replaced.send_replace(true);
        if let Err(error) = self.live().await {
            logs::debug!(%error, slot, "the new connections to the cluster have failed");
        }
    }

    /// Returns new connections that reach this slot, unless the old ones do. Keeps trying while there are holds on it.
    async fn find_replacement(self: &Arc<Self>, old: &Cluster, slot: u16) -> Option<Arc<Live>> {
        let probe = slot_probe(&self.spec, slot);
        let reach = async |seeds| {
            let connect = async {
                let new = self.open_cluster(seeds).await?;
                new.send(slot, &probe).await.map_err(failed)?;
                Ok(new)
            };
            let reached = self.with_connect_timeout(connect).await;
            reached.inspect_err(|error| logs::debug!(%error, slot, "new connections don't reach the slot either")).ok()
        };
        // Connecting to a server that hangs takes seconds, in which a rival could take a lock that the failover has lost.
        let after_failover = async {
            sleep(PROBE_TIMEOUT).await;
            reach(Seeds::Only(old.primaries_after_failover(&self.spec, slot).await)).await
        };
        let mut after_failover = pin!(after_failover.fuse());
        loop {
            let through_all_seeds = async {
                sleep(PROBE_TIMEOUT).await;
                self.continuity.record_break(Some(old.shard(slot)), self.now());
                let new = reach(Seeds::ConfiguredAnd(old.primaries())).await;
                if new.is_none() {
                    sleep(CHECK_INTERVAL).await;
                }
                new
            };
            let new = tokio::select! {
                biased;
                Ok(_) = old.send(slot, &probe) => return None,
                Some(new) = &mut after_failover => Some(new),
                new = through_all_seeds => new,
            };
            if new.is_some() || !self.held_shards().contains(&old.shard(slot)) {
                return new;
            }
        }
    }

    pub(in crate::node) async fn connect_cluster(self: &Arc<Self>) -> Result<Arc<Live>> {
        let replacement = lock(&self.replacement).take();
        let Some(Replacement { new, old_generation, old_clients }) = replacement else {
            return self.open_cluster(Seeds::ConfiguredAnd(Vec::new())).await;
        };
        if let Conn::Cluster(cluster) = &new.conn {
            let refusals = join_all(old_clients.iter().map(|(node, info)| cluster.kill(node, info))).await;
            if refusals.is_empty() || refusals.contains(&true) {
                self.unanswered.record_left_open(old_generation);
            }
        }
        Ok(new)
    }
}
