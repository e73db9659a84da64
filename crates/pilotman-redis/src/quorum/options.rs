//! The options of a quorum.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{BackendError, FreeTurns};
use pilotman_core::{Error, Result};

use super::status::QuorumStatus;
use crate::lease;
use crate::options::{RedisNode, Topology};

/// The default for [`Redlock::longest_lease`].
const LONGEST_LEASE: Duration = Duration::from_secs(60);
/// The maximum number of nodes, because sets of nodes are stored as `u64` bitmasks.
const MAX_NODES: usize = 64;

/// A quorum of independent Redis nodes: a lock is held when more than half of them have granted it.
///
/// ```
/// use pilotman_redis::{Redlock, RedisNode};
///
/// # fn main() -> pilotman_core::Result<()> {
/// let nodes = Redlock::new([
///     RedisNode::endpoint("10.0.0.1:6379")?,
///     RedisNode::endpoint("10.0.1.1:6380")?.password("another one").tls(true),
///     RedisNode::sentinel(["10.0.2.1:26379", "10.0.2.2:26379"], "mymaster")?.database(2),
/// ]);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Redlock {
    pub(super) nodes: Vec<RedisNode>,
    pub(super) name: Option<String>,
    pub(super) longest_lease: Duration,
    pub(super) quarantine: bool,
    pub(super) semaphores: bool,
    pub(super) leave_free: u32,
    pub(super) observer: Option<Observer>,
}

/// The callback of [`Redlock::on_change`].
#[derive(Clone)]
pub(super) struct Observer(pub(super) Arc<dyn Fn(&QuorumStatus) + Send + Sync>);

impl Redlock {
    /// Creates a quorum in which each node has one vote. A node is a server, a primary with replicas, or a cluster.
    /// Each keeps its own credentials, database, key format and timeouts.
    pub fn new(nodes: impl IntoIterator<Item = RedisNode>) -> Self {
        let mut nodes: Vec<_> = nodes.into_iter().collect();
        for (index, node) in nodes.iter_mut().enumerate() {
            if let Topology::Existing(existing) = &mut node.topology {
                existing.position = Some(index + 1);
            }
        }
        Self {
            nodes,
            name: None,
            longest_lease: LONGEST_LEASE,
            quarantine: true,
            semaphores: false,
            leave_free: 0,
            observer: None,
        }
    }

    /// Names the node set. All programs that use the nodes must use the same name. While a node is in use, it rejects
    /// clients that are configured with a different node set. Otherwise two clients could each get a majority of their
    /// own set. Default: a hash of the addresses as written, regardless of their order. Existing connections have no
    /// addresses, so they need a name.
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// Sets the longest lease that a lock may have, which is also the length of a quarantine. Default: 60 s. The nodes
    /// record the first client's setting. While they are in use, they refuse clients with a larger setting.
    pub fn longest_lease(mut self, lease: Duration) -> Self {
        self.longest_lease = lease;
        self
    }

    /// Sets whether a node is quarantined after a restart, a promotion, a flush or a clock step. Default: `true`.
    /// Without quarantine, such a node can grant a lock a second time, so that two holders each have a majority. Turn
    /// quarantine off only if the nodes keep every write (`appendfsync always`, no failover) and their clocks are never
    /// stepped.
    pub fn quarantine(mut self, on: bool) -> Self {
        self.quarantine = on;
        self
    }

    /// Allows semaphores. Default: `false`. A semaphore of `k` permits needs grants from more than `k/(k+1)` of the
    /// nodes. For example, with two permits and three nodes, all three nodes must be up.
    pub fn semaphores(mut self, on: bool) -> Self {
        self.semaphores = on;
        self
    }

    /// Shares reader-writer locks with the .NET library DistributedLock, by using its key layout on all nodes.
    /// Default: `false`.
    ///
    /// All programs that share a lock must use the same setting, because holders that use different layouts don't
    /// exclude each other.
    pub fn dotnet_rw(mut self, on: bool) -> Self {
        for node in &mut self.nodes {
            node.dotnet_rw = on;
        }
        self
    }

    /// Sets the percentage of time, from 1 to 90, for which a contended mutex is left free for programs that poll.
    /// Default: 0, which means never.
    pub fn leave_free(mut self, percent: u32) -> Self {
        self.leave_free = percent;
        self
    }

    /// Sets a callback that runs when a node connects, fails or is quarantined. It must not block. By default, these
    /// changes are only logged.
    pub fn on_change(mut self, observer: impl Fn(&QuorumStatus) + Send + Sync + 'static) -> Self {
        self.observer = Some(Observer(Arc::new(observer)));
        self
    }

    /// Validates the options without a server.
    pub(super) fn check(&self) -> Result<()> {
        if self.nodes.is_empty() {
            return Err(Error::misconfigured("a quorum without nodes can't grant locks")
                .with_advice("name the nodes, as in redlock://10.0.0.1,10.0.0.2,10.0.0.3"));
        }
        if self.nodes.len() > MAX_NODES {
            return Err(Error::misconfigured(format!(
                "the quorum has {} nodes, and the limit is {MAX_NODES}",
                self.nodes.len()
            )));
        }
        FreeTurns::with_share(self.leave_free)?;
        for (index, node) in self.nodes.iter().enumerate() {
            let label = node.label();
            node.check().map_err(|error| with_node_label(&label, &error))?;
            if node.leave_free > 0 {
                return Err(Error::misconfigured(format!("leave-free is set for the node {label}"))
                    .with_advice("set it for the quorum: all nodes leave a lock free at the same time"));
            }
            if node.dotnet_semaphore {
                return Err(Error::unsupported("the .NET library has no semaphores on a quorum")
                    .with_advice("remove semaphore=dotnet, or use a single Redis"));
            }
            if node.dotnet_rw != self.nodes[0].dotnet_rw {
                let first = self.nodes[0].label();
                return Err(Error::misconfigured(format!("only one of the nodes {first} and {label} has rw=dotnet"))
                    .with_advice("set it for the whole quorum"));
            }
            if let Some(first) = self.nodes[..index].iter().find(|other| other.has_same_address(node)) {
                return Err(Error::misconfigured(format!("the nodes {} and {label} are the same", first.label()))
                    .with_advice("one server would have two votes; name each node once"));
            }
        }
        if self.has_existing_connections() && self.name.is_none() {
            return Err(Error::misconfigured("a quorum of existing connections needs a name")
                .with_advice("set Redlock::name, and the same quorum-name in all programs that use these nodes"));
        }
        let bounds = lease::SHORTEST_LEASE..=lease::LONGEST_LEASE;
        if !bounds.contains(&self.longest_lease) {
            let [lease, min, max] =
                [self.longest_lease, *bounds.start(), *bounds.end()].map(pilotman_core::unstable::spell_duration);
            return Err(Error::misconfigured(format!("the longest lease, {lease}, is outside {min} … {max}")));
        }
        if self
            .name
            .as_ref()
            .is_some_and(|name| name.is_empty() || name.len() > 64 || !name.bytes().all(is_name_character))
        {
            return Err(Error::misconfigured(
                "a quorum name must consist of 1 to 64 letters, digits, dots, dashes or _",
            ));
        }
        Ok(())
    }

    pub(super) fn has_existing_connections(&self) -> bool {
        self.nodes.iter().any(RedisNode::is_existing)
    }

    /// Returns the id of this node set. Each node stores the id in its membership record.
    pub(super) fn node_set_id(&self) -> String {
        let count = self.nodes.len();
        if let Some(name) = &self.name {
            return format!("{name}/{count}");
        }
        let mut node_addresses: Vec<_> = self.nodes.iter().map(RedisNode::canonical_address).collect();
        node_addresses.sort();
        // Use FNV-1a: the id must be stable, and the standard library's hash may change between Rust versions.
        let hash = node_addresses
            .join("\n")
            .bytes()
            .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3));
        format!("{hash:016x}/{count}")
    }
}

fn is_name_character(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b".-_".contains(&byte)
}

/// Adds the node's label to an error.
pub(super) fn with_node_label(label: &str, error: &Error) -> Error {
    error.clone().with_part(&format!("the node {label}"))
}

impl fmt::Debug for Redlock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redlock")
            .field("nodes", &self.nodes)
            .field("name", &self.name)
            .field("longest_lease", &self.longest_lease)
            .field("quarantine", &self.quarantine)
            .field("semaphores", &self.semaphores)
            .field("leave_free", &self.leave_free)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(addresses: &[&str]) -> Redlock {
        Redlock::new(addresses.iter().map(|address| RedisNode::endpoint(address).unwrap()))
    }

    #[test]
    fn node_set_id_ignores_node_order() {
        assert_eq!(nodes(&["a", "b:1", "c"]).node_set_id(), nodes(&["c:6379", "A", "b:1"]).node_set_id());
        assert_ne!(nodes(&["a", "b", "c"]).node_set_id(), nodes(&["a", "b", "d"]).node_set_id());
        assert_ne!(nodes(&["a", "b", "c"]).node_set_id(), nodes(&["a", "b"]).node_set_id());
        assert_eq!(nodes(&["a", "b"]).name("us").node_set_id(), nodes(&["c", "d"]).name("us").node_set_id());
    }

    #[test]
    fn invalid_options_are_refused() {
        let error_of = |redlock: Redlock| redlock.check().unwrap_err().to_string();
        assert!(error_of(nodes(&[])).contains("without nodes"));
        assert!(error_of(nodes(&["a", "b", "a:6379"])).contains("the same"));
        assert!(error_of(nodes(&["a"]).longest_lease(Duration::ZERO)).contains("longest lease"));
        assert!(error_of(nodes(&["a"]).name("")).contains("name"));
        assert!(error_of(nodes(&["a"]).leave_free(91)).contains("91 %"));
        let node = RedisNode::endpoint("a").unwrap().leave_free(20);
        assert!(error_of(Redlock::new([node])).contains("for the quorum"));
        let node = |host| RedisNode::endpoint(host).unwrap();
        assert!(error_of(Redlock::new([node("a"), node("b").dotnet_rw(true)])).contains("whole quorum"));
        assert!(error_of(Redlock::new([node("a").dotnet_semaphore(true)])).contains("semaphore=dotnet"));
        let clustered = RedisNode::cluster(["a"]).unwrap().database(3);
        assert!(error_of(Redlock::new([clustered])).contains("database 0"));
        for good in [&["a"][..], &["a", "b"], &["a", "b", "c", "d"]] {
            nodes(good).check().unwrap();
        }
    }
}
