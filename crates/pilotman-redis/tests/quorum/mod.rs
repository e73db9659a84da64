//! The conformance setup for quorums.

use std::any::Any;
use std::time::Duration;
use std::time::Instant;

use pilotman_conformance::UnderTest;
use pilotman_core::Primitive;
use pilotman_redis::{RedisNode, Redlock, RedlockBackend};
use pilotman_testkit::servers::redis::{Client, SERVICE};
use pilotman_testkit::servers::{is_available, shared};
use pilotman_testkit::unique;
use tokio::net::TcpSocket;

/// The quorum under test.
#[derive(Clone, Copy)]
pub(crate) struct QuorumConfig {
    pub(crate) name: &'static str,
    pub(crate) nodes: usize,
    /// The number of nodes that are down.
    pub(crate) down: usize,
    /// Whether the last node is a Sentinel set.
    pub(crate) sentinel: bool,
    /// Whether reader-writer locks use the .NET layout.
    pub(crate) dotnet_rw: bool,
    /// Returns the options for the node on a port.
    pub(crate) node: fn(u16) -> RedisNode,
}

/// Where a run keeps its locks, encoded as `<dot-separated ports>-<random>[@<Sentinel ports>]`.
struct ServerLocation {
    ports: Vec<u16>,
    sentinels: Vec<u16>,
    random: String,
}

fn ports(text: &str) -> Vec<u16> {
    text.split('.').filter_map(|port| port.parse().ok()).collect()
}

fn join_ports(ports: &[u16]) -> String {
    ports.iter().map(ToString::to_string).collect::<Vec<_>>().join(".")
}

impl ServerLocation {
    fn parse(location: &str) -> Self {
        let (before, sentinels) = location.split_once('@').unwrap_or((location, ""));
        let (before, random) = before.split_once('-').unwrap_or((before, ""));
        // Before the servers start, there are no ports. A dummy port will do, because the suite then only reads the
        // backend's capabilities.
        let mut nodes = ports(before);
        if nodes.is_empty() {
            nodes.push(1);
        }
        Self { ports: nodes, sentinels: ports(sentinels), random: random.to_owned() }
    }

    fn prefix(&self) -> String {
        format!("lock:{}:", self.random)
    }

    fn redlock(&self, down: usize, node: fn(u16) -> RedisNode) -> Redlock {
        let address = |port: &u16| format!("127.0.0.1:{port}");
        let mut nodes: Vec<_> = self.ports.iter().copied().map(node).collect();
        if !self.sentinels.is_empty() {
            nodes.push(RedisNode::sentinel(self.sentinels.iter().map(address), SERVICE).unwrap());
        }
        let format = format!("{}{{}}", self.prefix());
        let nodes = nodes.into_iter().map(|node| node.key_format(&format).unwrap());
        // Each run has its own membership records, so its nodes are always new. With one of them down, the others
        // would start in quarantine, so turn quarantine off in that case.
        let redlock = Redlock::new(nodes).name("conformance").quarantine(down == 0).semaphores(down == 0);
        redlock.longest_lease(Duration::from_secs(3600))
    }
}

/// Reserves a port that refuses connections.
fn closed_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket
}

/// Returns a quorum fixture, or `None` if its servers are skipped.
pub(crate) fn fixture(config: QuorumConfig) -> Option<UnderTest> {
    let QuorumConfig { name, nodes, down, sentinel, dotnet_rw, node } = config;
    if !is_available("redlock") || (sentinel && !is_available("redis-sentinel")) {
        return None;
    }
    let under_test = UnderTest::new(name, move |location| {
        RedlockBackend::new(ServerLocation::parse(location).redlock(down, node).dotnet_rw(dotnet_rw))
            .expect("the options should be valid")
    })
    .each_case(move || {
        let servers = shared("redlock").expect("redlock");
        let sentinels = sentinel.then(|| shared("redis-sentinel").expect("redis-sentinel"));
        let mut ports: Vec<u16> = servers.ports()[..nodes - usize::from(sentinel) - down].to_vec();
        let closed: Vec<_> = (0..down).map(|_| closed_port()).collect();
        ports.extend(closed.iter().map(|socket| socket.local_addr().unwrap().port()));
        let mut location = format!("{}-{}", join_ports(&ports), unique());
        if let Some(sentinels) = &sentinels {
            location.push_str(&format!("@{}", join_ports(&sentinels.ports())));
        }
        (location, Box::new(closed) as Box<dyn Any>)
    })
    .lose(move |hold| {
        let location = ServerLocation::parse(hold.place);
        if hold.primitive != Primitive::Mutex {
            return false;
        }
        // Remove the lock from all nodes that are up.
        let up = location.ports.len() - down;
        let removed = location.ports[..up].iter().filter(|port| {
            let mut client = Client::connect(**port).expect("the server answers");
            client.call(&["DEL", hold.physical]).expect("a key can be removed").integer() == Some(1)
        });
        removed.count() > 0
    })
    .clean_up(move |location| wait_for_keys_to_expire(&ServerLocation::parse(location), down));
    Some(under_test)
}

/// Waits until the keys of killed processes have expired.
fn wait_for_keys_to_expire(location: &ServerLocation, down: usize) {
    let permanent_suffixes = [":token", ":mark", ":quorum"];
    for port in &location.ports[..location.ports.len() - down] {
        let Ok(mut client) = Client::connect(*port) else { continue };
        let start = Instant::now();
        loop {
            let reply = client.call(&["KEYS", &format!("{}*", location.prefix())]).expect("keys can be listed");
            let keys: Vec<_> = reply.items().iter().filter_map(|key| key.text()).collect();
            let unexpired: Vec<_> = keys
                .iter()
                .filter(|key| !permanent_suffixes.iter().any(|end| key.ends_with(end)))
                .filter(|key| !key.contains("pilotman:quorum:token:") && !key.contains("pilotman:record:"))
                .collect();
            if unexpired.is_empty() {
                break;
            }
            assert!(start.elapsed() < Duration::from_secs(40), "left behind on {port}: {unexpired:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}
