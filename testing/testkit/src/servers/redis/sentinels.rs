//! A primary and a replica with three sentinels.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use tempfile::TempDir;

use super::{Node, Reply, ServerVersion, Setup, eventually, is_synced};
use crate::process::Process;
use crate::servers::{Scratch, Started};

/// The name under which the sentinels monitor the primary.
pub const SERVICE: &str = "mymaster";
const SENTINELS: usize = 3;

/// A primary and a replica with three sentinels, which treat half a second of silence as a failure.
#[derive(Debug)]
pub struct Sentinels {
    /// The two data servers. The primary can change: see [`Self::primary`].
    pub nodes: Vec<Node>,
    /// The sentinels.
    pub sentinels: Vec<Node>,
    _temp_dir: Option<Arc<TempDir>>,
}

impl Sentinels {
    /// Starts the servers, and waits until they have discovered each other. `extra` holds additional arguments for the
    /// data servers.
    ///
    /// # Errors
    ///
    /// Fails if Redis is not installed or a server doesn't start.
    pub fn start(extra: &[&str]) -> io::Result<Self> {
        Self::start_version(ServerVersion::Debian, extra)
    }

    /// Starts servers of this version.
    ///
    /// # Errors
    ///
    /// Fails if the servers are not installed or don't start.
    pub fn start_version(version: ServerVersion, extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        launch(version.setup(&[])?, extra, temp_dir.path(), Some(temp_dir.clone()))
    }

    /// Returns a URL that lists the sentinels, followed by [`SERVICE`]: `redis-sentinel://HOST:PORT,…/mymaster`.
    pub fn url(&self) -> String {
        let hosts: Vec<String> = self.sentinels.iter().map(|node| format!("127.0.0.1:{}", node.port())).collect();
        format!("redis-sentinel://{}/{SERVICE}", hosts.join(","))
    }

    /// Returns the port of the primary, as the first responding sentinel sees it.
    ///
    /// # Errors
    ///
    /// Fails if no sentinel responds.
    pub fn primary_port(&self) -> io::Result<u16> {
        let mut last_error = io::Error::other("there are no sentinels");
        for sentinel in &self.sentinels {
            match primary_of(sentinel) {
                Ok(port) => return Ok(port),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Returns the primary, as the sentinels see it.
    ///
    /// # Errors
    ///
    /// Fails if no sentinel responds.
    pub fn primary(&mut self) -> io::Result<&mut Node> {
        let port = self.primary_port()?;
        self.nodes.iter_mut().find(|node| node.port() == port).ok_or_else(|| unknown_port(port))
    }

    /// Returns the data server that is not the primary.
    ///
    /// # Errors
    ///
    /// Fails if no sentinel responds.
    pub fn replica(&mut self) -> io::Result<&mut Node> {
        let port = self.primary_port()?;
        self.nodes.iter_mut().find(|node| node.port() != port).ok_or_else(|| unknown_port(port))
    }

    /// Fails over to the replica while both servers run, and waits until all sentinels agree. The old primary accepts
    /// writes for another ten seconds, and those writes are lost. [`Self::wait_ready`] waits until the old primary has
    /// become a replica.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn failover(&mut self) -> io::Result<()> {
        let old = self.primary_port()?;
        // Retry, because the sentinels reject the request during another failover, or before they know the replica.
        eventually("a failover starts", || self.sentinels[0].cli(&["SENTINEL", "FAILOVER", SERVICE]).map(|_| true))?;
        self.wait_failed_over(old)
    }

    /// Waits until all sentinels have replaced the primary on port `old` with one that accepts writes.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn wait_failed_over(&self, old: u16) -> io::Result<()> {
        eventually("every sentinel reports the new primary", || {
            for sentinel in &self.sentinels {
                if primary_of(sentinel)? == old {
                    return Ok(false);
                }
            }
            let new = self.primary_port()?;
            let node = self.nodes.iter().find(|node| node.port() == new).ok_or_else(|| unknown_port(new))?;
            Ok(node.info("role")? == "master")
        })
    }

    /// Waits until the sentinels know each other and the replica, and the replica is in sync.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn wait_ready(&mut self) -> io::Result<()> {
        for sentinel in &self.sentinels {
            eventually("the sentinels know each other and the replica", || knows_topology(sentinel))?;
        }
        let replica = self.replica()?;
        eventually("the replica is in sync", || is_synced(replica))
    }
}

fn knows_topology(sentinel: &Node) -> io::Result<bool> {
    let mut client = sentinel.connect()?;
    client.call(&["SENTINEL", "CKQUORUM", SERVICE])?;
    let primary_info = client.call(&["SENTINEL", "MASTER", SERVICE])?;
    let others = primary_info.field("num-other-sentinels").and_then(Reply::integer);
    let replicas = client.call(&["SENTINEL", "REPLICAS", SERVICE])?;
    let online = |replica: &Reply| replica.field("master-link-status").and_then(Reply::text) == Some("ok");
    Ok(others == Some(SENTINELS as i64 - 1) && replicas.items().iter().any(online))
}

fn primary_of(sentinel: &Node) -> io::Result<u16> {
    let address = sentinel.cli(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", SERVICE])?;
    let port = address.items().get(1).and_then(Reply::integer).and_then(|port| u16::try_from(port).ok());
    port.ok_or_else(|| io::Error::other(format!("the sentinel does not know {SERVICE}: {address}")))
}

fn unknown_port(port: u16) -> io::Error {
    io::Error::other(format!("the sentinels report port {port}, which is not one of this test's servers"))
}

pub(super) fn start(scratch: &Scratch) -> io::Result<Started> {
    let all = launch(Setup::new(scratch.program(&super::REDIS)?), &[], scratch.path(), None)?;
    let urls = vec![all.url()];
    let processes: Vec<Process> = all.sentinels.into_iter().chain(all.nodes).map(Node::into_process).collect();
    Ok(Started { processes, urls })
}

fn launch(setup: Setup, extra: &[&str], directory: &Path, temp_dir: Option<Arc<TempDir>>) -> io::Result<Sentinels> {
    let data_server_setup = setup.clone().args(extra.iter().copied());
    let primary = Node::launch(data_server_setup.clone(), &directory.join("node-0"), None)?;
    let port = primary.port().to_string();
    let replica =
        Node::launch(data_server_setup.args(["--replicaof", "127.0.0.1", &port]), &directory.join("node-1"), None)?;
    let sentinels = (0..SENTINELS)
        .map(|i| {
            let directory = directory.join(format!("sentinel-{i}"));
            fs::create_dir_all(&directory)?;
            let configuration = directory.join("sentinel.conf");
            let quorum = SENTINELS / 2 + 1;
            let text = format!(
                "sentinel monitor {SERVICE} 127.0.0.1 {port} {quorum}\n\
                 sentinel down-after-milliseconds {SERVICE} 500\nsentinel failover-timeout {SERVICE} 3000\n"
            );
            fs::write(&configuration, text)?;
            Node::launch(Setup { sentinel: Some(configuration), ..setup.clone() }, &directory, None)
        })
        .collect::<io::Result<Vec<_>>>()?;
    let mut all = Sentinels { nodes: vec![primary, replica], sentinels, _temp_dir: temp_dir };
    all.wait_ready()?;
    Ok(all)
}
