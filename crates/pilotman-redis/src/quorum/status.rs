//! Which nodes are up, and whether there is a quorum.

use std::fmt;
use std::time::Duration;

use pilotman_core::Error;

/// The last known state of the nodes of a quorum.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct QuorumStatus {
    /// The number of nodes that must grant a mutex.
    pub needed: usize,
    /// Each node, in the order in which they were configured.
    pub nodes: Vec<NodeStatus>,
}

/// The state of one node.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's name, as it was configured.
    pub node: String,
    /// Whether there is a connection to the node's primary server.
    pub is_connected: bool,
    /// How much longer the node is quarantined, or `None` if it is not. A quarantined node's grants don't count.
    pub set_aside: Option<Duration>,
    /// The error of the last request, if it failed.
    pub error: Option<Error>,
}

impl QuorumStatus {
    /// Returns the number of nodes that are connected, working and not quarantined.
    pub fn voting(&self) -> usize {
        self.nodes.iter().filter(|node| node.is_connected && node.set_aside.is_none() && node.error.is_none()).count()
    }

    /// Returns whether enough nodes can vote to acquire a mutex.
    pub fn has_quorum(&self) -> bool {
        self.voting() >= self.needed
    }
}

impl fmt::Display for QuorumStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} of {} nodes can vote, {} needed", self.voting(), self.nodes.len(), self.needed)?;
        for node in &self.nodes {
            match (&node.error, node.set_aside) {
                (Some(error), _) => write!(f, "; {}: {error}", node.node)?,
                (None, Some(remaining)) => write!(f, "; {}: quarantined for another {remaining:?}", node.node)?,
                (None, None) if !node.is_connected => write!(f, "; {}: not connected", node.node)?,
                (None, None) => {}
            }
        }
        Ok(())
    }
}
