//! A Redis cluster whose slots and members a test can change.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tempfile::TempDir;

use super::{Node, Reply, Setup, eventually};
use crate::process::Process;
use crate::servers::{Scratch, Started};

/// The number of slots in a cluster.
pub const SLOTS: u16 = 16_384;
const PRIMARIES: u16 = 3;
/// The time after which a requested failover is considered to have failed.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// A cluster. It starts with three primaries, each with a third of the slots, and without replicas.
#[derive(Debug)]
pub struct Cluster {
    /// The nodes, in the order in which they were started.
    pub nodes: Vec<Node>,
    setup: Setup,
    directory: PathBuf,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Cluster {
    /// Starts a cluster with these additional arguments for each node, and waits until all nodes report it as healthy.
    ///
    /// # Errors
    ///
    /// Fails if Redis is not installed or the cluster doesn't start.
    pub fn start(extra: &[&str]) -> io::Result<Self> {
        Self::start_version(super::ServerVersion::Debian, extra)
    }

    /// Starts a cluster of this version, which must be 7.0 or newer.
    ///
    /// # Errors
    ///
    /// Fails if the server is not installed or the cluster doesn't start.
    pub fn start_version(version: super::ServerVersion, extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        launch(version.setup(extra)?, temp_dir.path(), Some(temp_dir.clone()))
    }

    /// Returns a URL that lists all nodes: `redis-cluster://HOST:PORT,HOST:PORT,…`.
    pub fn url(&self) -> String {
        let hosts: Vec<String> = self.nodes.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
        format!("redis-cluster://{}", hosts.join(","))
    }

    /// Adds a node without slots, and waits until all nodes know it. Returns its index in `nodes`.
    ///
    /// # Errors
    ///
    /// Fails if the node doesn't start or can't join.
    pub fn add(&mut self) -> io::Result<usize> {
        let directory = self.directory.join(format!("node-{}", self.nodes.len()));
        let node = Node::launch(self.setup.clone(), &directory, None)?;
        meet(&node, &self.nodes[0])?;
        self.nodes.push(node);
        self.wait_ok()?;
        Ok(self.nodes.len() - 1)
    }

    /// Adds a replica of the given primary, and waits until it is in sync. Returns its index in `nodes`.
    ///
    /// # Errors
    ///
    /// Fails if the node doesn't start or can't join.
    pub fn add_replica(&mut self, primary_index: usize) -> io::Result<usize> {
        let (added, primary) = (self.add()?, self.id(primary_index)?);
        eventually("the node becomes a replica", || {
            self.nodes[added].cli(&["CLUSTER", "REPLICATE", &primary]).map(|_| true)
        })?;
        eventually("the replica is in sync", || super::is_synced(&self.nodes[added]))?;
        Ok(added)
    }

    /// Fails over to a replica while its primary is still running, and waits for the failover to finish.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn failover(&self, replica: usize) -> io::Result<()> {
        let mut requested_at: Option<Instant> = None;
        eventually("the replica is the primary", || {
            if self.nodes[replica].info("role")? == "master" {
                return Ok(true);
            }
            // Repeat the request if needed. A node rejects `FAILOVER` until it knows that it is a replica. A failover
            // also fails if the other nodes don't vote within five seconds, which can happen on a busy machine.
            if requested_at.is_none_or(|requested_at| requested_at.elapsed() > FAILOVER_TIMEOUT) {
                self.nodes[replica].cli(&["CLUSTER", "FAILOVER"])?;
                requested_at = Some(Instant::now());
            }
            Ok(false)
        })?;
        self.wait_ok()
    }

    /// Returns the id of a node in the cluster.
    ///
    /// # Errors
    ///
    /// Fails if the node doesn't respond.
    pub fn id(&self, node: usize) -> io::Result<String> {
        Ok(self.nodes[node].cli(&["CLUSTER", "MYID"])?.to_string())
    }

    /// Returns the slot of a key.
    ///
    /// # Errors
    ///
    /// Fails if the first node doesn't respond.
    pub fn slot(&self, key: &str) -> io::Result<u16> {
        let reply = self.nodes[0].cli(&["CLUSTER", "KEYSLOT", key])?;
        let slot = reply.integer().and_then(|slot| u16::try_from(slot).ok());
        slot.ok_or_else(|| io::Error::other(format!("expected a slot number, got {reply}")))
    }

    /// Returns the index in `nodes` of the primary that owns a slot, according to the first live node.
    ///
    /// # Errors
    ///
    /// Fails if no node responds, or no primary has the slot.
    pub fn owner(&self, slot: u16) -> io::Result<usize> {
        let slots = self.call_any(&["CLUSTER", "SLOTS"])?;
        let number = |reply: Option<&Reply>| reply.and_then(Reply::integer);
        let range = slots.items().iter().find(|range| {
            let (first, last) = (number(range.items().first()), number(range.items().get(1)));
            first.is_some_and(|first| first <= slot.into()) && last.is_some_and(|last| last >= slot.into())
        });
        let port = number(range.and_then(|range| range.items().get(2)?.items().get(1)));
        let index = self.nodes.iter().position(|node| Some(i64::from(node.port())) == port);
        index.ok_or_else(|| io::Error::other(format!("no node has slot {slot}: {slots}")))
    }

    /// Moves slots with all their keys from one primary to another, and notifies every node.
    ///
    /// # Errors
    ///
    /// Fails if a node doesn't respond or rejects the command.
    pub fn reshard(&self, slots: Range<u16>, from: usize, to: usize) -> io::Result<()> {
        for slot in slots {
            self.begin_move(slot, from, to)?;
            self.finish_move(slot, from, to)?;
        }
        Ok(())
    }

    /// Starts to move a slot. During the move, node `from` answers requests for keys that it doesn't have with an `ASK`
    /// redirect to node `to`.
    ///
    /// # Errors
    ///
    /// Fails if a node doesn't respond or rejects the command.
    pub fn begin_move(&self, slot: u16, from: usize, to: usize) -> io::Result<()> {
        let (source, target, slot) = (self.id(from)?, self.id(to)?, slot.to_string());
        self.nodes[to].cli(&["CLUSTER", "SETSLOT", &slot, "IMPORTING", &source])?;
        self.nodes[from].cli(&["CLUSTER", "SETSLOT", &slot, "MIGRATING", &target])?;
        Ok(())
    }

    /// Moves the keys of a slot that is being migrated.
    ///
    /// # Errors
    ///
    /// Fails if a node doesn't respond or rejects the command.
    pub fn move_keys(&self, slot: u16, from: usize, to: usize) -> io::Result<()> {
        let (slot, port) = (slot.to_string(), self.nodes[to].port().to_string());
        let mut source = self.nodes[from].connect()?;
        loop {
            let keys = source.call(&["CLUSTER", "GETKEYSINSLOT", &slot, "100"])?;
            let keys: Vec<&str> = keys.items().iter().filter_map(Reply::text).collect();
            if keys.is_empty() {
                return Ok(());
            }
            let mut command = vec!["MIGRATE", "127.0.0.1", &port, "", "0", "5000", "KEYS"];
            command.extend(keys);
            source.call(&command)?;
        }
    }

    /// Moves the remaining keys of a slot, and assigns the slot to its new owner.
    ///
    /// # Errors
    ///
    /// Fails if a node doesn't respond or rejects the command.
    pub fn finish_move(&self, slot: u16, from: usize, to: usize) -> io::Result<()> {
        self.move_keys(slot, from, to)?;
        let (slot, target) = (slot.to_string(), self.id(to)?);
        // Notify the new owner first, so that it owns the slot before any node redirects clients to it.
        for node in [to, from] {
            self.nodes[node].cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &target])?;
        }
        // Notify the other primaries too, instead of waiting for gossip. Skip replicas, which reject the command.
        for node in (0..self.nodes.len()).filter(|node| *node != to && *node != from) {
            if self.nodes[node].info("role").is_ok_and(|role| role == "master") {
                self.nodes[node].cli(&["CLUSTER", "SETSLOT", &slot, "NODE", &target])?;
            }
        }
        Ok(())
    }

    /// Waits until all responding nodes report the cluster as healthy, and know each other.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn wait_ok(&self) -> io::Result<()> {
        let responding: Vec<&Node> = self.nodes.iter().filter(|node| node.cli(&["PING"]).is_ok()).collect();
        let mut ids = Vec::new();
        for node in &responding {
            ids.push(node.cli(&["CLUSTER", "MYID"])?.to_string());
        }
        for node in &responding {
            eventually("the cluster is healthy and its nodes know each other", || {
                let mut client = node.connect()?;
                let info = client.call(&["CLUSTER", "INFO"])?.to_string();
                let known = client.call(&["CLUSTER", "NODES"])?.to_string();
                // Look for the real ids: a node that is still joining is listed under a temporary id.
                Ok(info.contains("cluster_state:ok") && ids.iter().all(|id| known.contains(id.as_str())))
            })?;
        }
        Ok(())
    }

    /// Sends the command to each node in turn, and returns the first successful reply.
    fn call_any(&self, command: &[&str]) -> io::Result<Reply> {
        let mut last_error = io::Error::other("the cluster has no nodes");
        for node in &self.nodes {
            match node.cli(command) {
                Ok(reply) => return Ok(reply),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

fn meet(node: &Node, other: &Node) -> io::Result<()> {
    let (port, bus_port) = (other.port().to_string(), other.bus_port().to_string());
    node.cli(&["CLUSTER", "MEET", "127.0.0.1", &port, &bus_port]).map(|_| ())
}

pub(super) fn start(scratch: &Scratch) -> io::Result<Started> {
    let cluster = launch(Setup::new(scratch.program(&super::REDIS)?), scratch.path(), None)?;
    let urls = vec![cluster.url()];
    let processes: Vec<Process> = cluster.nodes.into_iter().map(Node::into_process).collect();
    Ok(Started { processes, urls })
}

fn launch(setup: Setup, directory: &Path, temp_dir: Option<Arc<TempDir>>) -> io::Result<Cluster> {
    let setup = Setup { cluster: true, ..setup };
    let mut nodes = Vec::new();
    for i in 0..PRIMARIES {
        let node = Node::launch(setup.clone(), &directory.join(format!("node-{i}")), None)?;
        let first = u32::from(SLOTS) * u32::from(i) / u32::from(PRIMARIES);
        let last = u32::from(SLOTS) * u32::from(i + 1) / u32::from(PRIMARIES) - 1;
        node.cli(&["CLUSTER", "ADDSLOTSRANGE", &first.to_string(), &last.to_string()])?;
        // Give each node its own configuration epoch, or the nodes would first have to resolve a conflict.
        node.cli(&["CLUSTER", "SET-CONFIG-EPOCH", &(i + 1).to_string()])?;
        nodes.push(node);
    }
    for node in &nodes[1..] {
        meet(node, &nodes[0])?;
    }
    let cluster = Cluster { nodes, setup, directory: directory.to_owned(), _temp_dir: temp_dir };
    cluster.wait_ok()?;
    Ok(cluster)
}
