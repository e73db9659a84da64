//! A primary and its replicas without Sentinel. The test controls the failover.

use std::io;
use std::sync::Arc;

use tempfile::TempDir;

use super::{Node, ServerVersion, eventually, is_synced};

/// A primary and replicas without Sentinel. The test controls the failover.
#[derive(Debug)]
pub struct Replicated {
    /// The server that accepts writes, until [`Self::promote`].
    pub primary: Node,
    /// The replicas.
    pub replicas: Vec<Node>,
    _temp_dir: Arc<TempDir>,
}

impl Replicated {
    /// Starts a primary and `replicas` replicas, and waits until they are in sync. Each server gets the arguments
    /// `extra`.
    ///
    /// # Errors
    ///
    /// Fails if Redis is not installed or a server doesn't start.
    pub fn start(replicas: usize, extra: &[&str]) -> io::Result<Self> {
        Self::start_version(ServerVersion::Debian, replicas, extra)
    }

    /// Like [`Self::start`], but with the given server version.
    ///
    /// # Errors
    ///
    /// Fails if the servers are not installed or don't start.
    pub fn start_version(version: ServerVersion, replicas: usize, extra: &[&str]) -> io::Result<Self> {
        let temp_dir = super::temp_dir()?;
        let setup = version.setup(extra)?;
        let primary = Node::launch(setup.clone(), &temp_dir.path().join("primary"), None)?;
        let replicas = (0..replicas)
            .map(|i| {
                // Start them as replicas, so that they remain replicas after a restart.
                let setup = setup.clone().args(["--replicaof", "127.0.0.1", &primary.port().to_string()]);
                Node::launch(setup, &temp_dir.path().join(format!("replica-{i}")), None)
            })
            .collect::<io::Result<Vec<_>>>()?;
        let this = Self { primary, replicas, _temp_dir: temp_dir };
        this.wait_synced()?;
        // After the first sync, the primary can hold back its writes for another second.
        this.primary.cli(&["PUBLISH", "replication", "started"])?;
        for replica in &this.replicas {
            eventually("the replica receives writes", || {
                Ok(replica.info("master_repl_offset")? == this.primary.info("master_repl_offset")?)
            })?;
        }
        Ok(this)
    }

    /// Waits until every replica is connected and in sync.
    ///
    /// # Errors
    ///
    /// Fails if that takes more than 30 seconds.
    pub fn wait_synced(&self) -> io::Result<()> {
        self.replicas.iter().try_for_each(|replica| eventually("the replica is in sync", || is_synced(replica)))
    }

    /// Makes replica `i` the primary, like a failover, and makes the other replicas replicate from it. The promoted
    /// node moves to the field `primary`, and the old primary takes its place among the replicas. The old primary is
    /// not contacted, and may be dead.
    ///
    /// # Errors
    ///
    /// Fails if a replica doesn't respond.
    pub fn promote(&mut self, i: usize) -> io::Result<()> {
        self.replicas[i].cli(&["REPLICAOF", "NO", "ONE"])?;
        let port = self.replicas[i].port().to_string();
        for (_, other) in self.replicas.iter().enumerate().filter(|(other, _)| *other != i) {
            other.cli(&["REPLICAOF", "127.0.0.1", &port])?;
        }
        std::mem::swap(&mut self.primary, &mut self.replicas[i]);
        Ok(())
    }
}
