//! Sets up the conformance suite for ZooKeeper.

use std::any::Any;
use std::time::{Duration, Instant};

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::Primitive;
use pilotman_testkit::servers::{is_available, shared};
use pilotman_testkit::unique;
use pilotman_zookeeper::zookeeper_client::{Client, Error};
use pilotman_zookeeper::{Layout, ZooKeeper, ZooKeeperBackend};
use tokio::runtime::Runtime;

/// The session timeout. A request times out after a sixth of this time, and that sixth must suffice on a busy machine.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// The session timeout on an ensemble.
const ENSEMBLE_SESSION_TIMEOUT: Duration = Duration::from_secs(12);

/// The servers and the directory in which a test case keeps its locks. Its text form is
/// `<ports, separated by dots>-<random>`.
struct Namespace {
    addresses: Vec<String>,
    directory: String,
}

impl Namespace {
    fn parse(namespace: &str) -> Self {
        // The suite reads the capabilities before it starts a server, so fall back to a dummy port.
        let (ports, random) = namespace.split_once('-').unwrap_or(("1", ""));
        let addresses = ports.split('.').map(|port| format!("127.0.0.1:{port}")).collect();
        Self { addresses, directory: format!("/run-{random}") }
    }

    fn connect(&self, layout: Layout) -> ZooKeeperBackend {
        let zookeeper = ZooKeeper::hosts(&self.addresses).and_then(|zk| zk.directory(&self.directory));
        let session_timeout = if self.addresses.len() > 1 { ENSEMBLE_SESSION_TIMEOUT } else { SESSION_TIMEOUT };
        let zookeeper = zookeeper.expect("the options should be valid").session_timeout(session_timeout).layout(layout);
        ZooKeeperBackend::new(zookeeper.connect_timeout(Duration::from_secs(20))).expect("the options should be valid")
    }
}

/// A client that uses the driver directly, for inspecting and deleting nodes.
struct Admin {
    runtime: Runtime,
    client: Client,
}

impl Admin {
    fn new(namespace: &Namespace) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let connector = Client::connector().with_session_timeout(Duration::from_secs(30));
        let client = runtime.block_on(connector.connect(&namespace.addresses.join(","))).expect("the server answers");
        Self { runtime, client }
    }

    /// Lists the children of `path`. Syncs with the leader first, because the connected member may lag behind.
    fn children(&self, path: &str) -> Vec<String> {
        self.runtime.block_on(self.client.sync("/")).expect("the leader answers");
        match self.runtime.block_on(self.client.list_children(path)) {
            Ok(children) => children,
            Err(Error::NoNode) => Vec::new(),
            Err(error) => panic!("{path}: {error}"),
        }
    }
}

/// Returns the fixture for a server of the test kit, or `None` if its tests are skipped.
pub(crate) fn fixture(name: &'static str, server: &'static str, layout: Layout) -> Option<UnderTest> {
    if !is_available(server) {
        return None;
    }
    let under_test = UnderTest::new(name, move |namespace| Namespace::parse(namespace).connect(layout))
        .each_case(move || {
            let ports: Vec<String> = shared(server).expect(server).ports().iter().map(ToString::to_string).collect();
            (format!("{}-{}", ports.join("."), unique()), Box::new(()) as Box<dyn Any>)
        })
        .names(2000)
        .settle(Duration::from_millis(250))
        .short_lease(Duration::from_secs(3))
        .lose(delete_holder_node)
        .clean_up(assert_no_leftovers);
    Some(under_test)
}

/// Deletes the holder's node, like an administrator.
fn delete_holder_node(hold: &LoseHold<'_>) -> bool {
    if hold.primitive != Primitive::Mutex {
        return false;
    }
    let admin = Admin::new(&Namespace::parse(hold.place));
    let mut nodes = admin.children(hold.physical);
    nodes.sort_by_key(|name| name.rsplit_once("lock-").map(|(_, number)| number.to_owned()));
    let Some(first) = nodes.first() else { return false };
    admin.runtime.block_on(admin.client.delete(&format!("{}/{first}", hold.physical), None)).is_ok()
}

/// Waits until no holder or waiter is left. Nodes of killed processes end with their sessions.
fn assert_no_leftovers(namespace: &str) {
    let namespace = Namespace::parse(namespace);
    let admin = Admin::new(&namespace);
    let start = Instant::now();
    loop {
        let leftovers: Vec<String> = admin
            .children(&namespace.directory)
            .into_iter()
            .filter(|lock| {
                let path = format!("{}/{lock}", namespace.directory);
                // The servers delete the empty containers of Curator's semaphore only once a minute.
                let is_empty_container = |child: &String| {
                    ["locks", "leases"].contains(&child.as_str())
                        && admin.children(&format!("{path}/{child}")).is_empty()
                };
                !admin.children(&path).iter().all(is_empty_container)
            })
            .collect();
        if leftovers.is_empty() {
            return;
        }
        assert!(start.elapsed() < Duration::from_secs(40), "left behind: {leftovers:?}");
        std::thread::sleep(Duration::from_millis(100));
    }
}
