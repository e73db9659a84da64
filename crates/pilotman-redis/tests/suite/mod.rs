//! Helpers for running the conformance suite on each topology.

use std::any::Any;
use std::time::{Duration, Instant};

use pilotman_conformance::UnderTest;
use pilotman_core::Primitive;
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::Client;
use pilotman_testkit::servers::{is_available, shared};
use pilotman_testkit::unique;

/// Returns the connection options for a run's servers. The caller adds the key format.
pub(crate) type Connect = fn(&ServerLocation) -> pilotman_core::Result<RedisNode>;

/// Where a run keeps its locks: `<ports, separated by dots>-<random>@<directory of the server>`.
pub(crate) struct ServerLocation {
    pub(crate) ports: Vec<u16>,
    random: String,
    #[allow(dead_code, reason = "not every topology needs it")]
    pub(crate) directory: String,
}

impl ServerLocation {
    fn parse(location: &str) -> Self {
        let (before, directory) = location.split_once('@').unwrap_or((location, ""));
        let (ports, random) = before.split_once('-').unwrap_or((before, ""));
        // Use a dummy port until the server starts. At that stage the suite only reads the capabilities.
        let mut ports: Vec<u16> = ports.split('.').filter_map(|port| port.parse().ok()).collect();
        if ports.is_empty() {
            ports.push(1);
        }
        Self { ports, random: random.to_owned(), directory: directory.to_owned() }
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.ports.iter().map(|port| format!("127.0.0.1:{port}")).collect()
    }

    fn prefix(&self) -> String {
        format!("lock:{}:", self.random)
    }
}

/// Returns a fixture for a test kit server, or `None` if that server is skipped.
pub(crate) fn server(server: &'static str, connect: Connect) -> Option<UnderTest> {
    if !is_available(server) {
        return None;
    }
    let under_test = UnderTest::new(server, move |location| {
        let location = ServerLocation::parse(location);
        let node = connect(&location).and_then(|node| node.key_format(format!("{}{{}}", location.prefix())));
        node.and_then(RedisBackend::new).expect("valid options")
    });
    Some(under_test.each_case(move || {
        let shared = shared(server).expect(server);
        let ports: Vec<String> = shared.ports().iter().map(ToString::to_string).collect();
        (format!("{}-{}@{}", ports.join("."), unique(), shared.directory().display()), Box::new(()) as Box<dyn Any>)
    }))
}

/// Returns a single-node fixture. Unlike [`server`]'s fixture, it can also check for leftover keys and end a hold by
/// deleting its key, as an administrator would.
pub(crate) fn single_node(server: &'static str) -> Option<UnderTest> {
    single_node_with(server, server, endpoint)
}

/// Returns the options for the server on this port.
pub(crate) fn endpoint(port: u16) -> RedisNode {
    RedisNode::endpoint(format!("127.0.0.1:{port}")).expect("a valid address")
}

/// Returns a single-node fixture called `name`, which reaches the server's port through `node`.
pub(crate) fn single_node_with(name: &str, server: &'static str, node: fn(u16) -> RedisNode) -> Option<UnderTest> {
    if !is_available(server) {
        return None;
    }
    let connect = move |location: &str| {
        let location = ServerLocation::parse(location);
        let node = node(location.ports[0]).key_format(format!("{}{{}}", location.prefix()));
        node.and_then(RedisBackend::new).expect("valid options")
    };
    let under_test = UnderTest::new(name, connect)
        .each_case(move || {
            let port = shared(server).expect(server).ports()[0];
            (format!("{port}-{}@", unique()), Box::new(()) as Box<dyn Any>)
        })
        .lose(|hold| {
            let location = ServerLocation::parse(hold.place);
            let mut client = Client::connect(location.ports[0]).expect("the server answers");
            hold.primitive == Primitive::Mutex
                && client.call(&["DEL", hold.physical]).expect("a key can be removed").integer() == Some(1)
        })
        .clean_up(|location| assert_nothing_left(&ServerLocation::parse(location)));
    Some(under_test)
}

/// Checks that no keys remain except the token counter, the flush marker and the records of elections and jobs. Allows
/// time for the leases of killed processes to expire.
fn assert_nothing_left(location: &ServerLocation) {
    let Ok(mut client) = Client::connect(location.ports[0]) else { return };
    let start = Instant::now();
    loop {
        let reply = client.call(&["KEYS", &format!("{}*", location.prefix())]).expect("keys can be listed");
        let left: Vec<_> = reply.items().iter().filter_map(|key| key.text()).collect();
        let is_permanent = |key: &str| ["pilotman:token", "pilotman:mark"].iter().any(|end| key.ends_with(end));
        let leftovers: Vec<_> =
            left.iter().filter(|key| !is_permanent(key) && !key.contains("pilotman:record:")).collect();
        if leftovers.is_empty() {
            break;
        }
        assert!(start.elapsed() < Duration::from_secs(40), "left behind: {leftovers:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
