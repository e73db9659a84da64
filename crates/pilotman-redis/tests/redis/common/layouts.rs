//! Runs a test with each kind of lock in each layout, because each has its own scripts.

use std::num::NonZeroU32;
use std::time::Instant;

use futures_util::future::join_all;
use pilotman_core::{Guard, Lock, Locks, Primitive, Result};
use pilotman_redis::RedisNode;
use pilotman_testkit::servers::redis::Node;
use pilotman_testkit::wait::until_send;
use tokio::task::JoinHandle;

use super::{at, locks, ms, waiter};
use crate::redlock::quorum::{checked, quorum_locks, redlock};

/// A kind of lock, and how it is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) primitive: Primitive,
    /// Whether the server is used as a quorum of one node.
    pub(crate) is_quorum: bool,
    pub(crate) is_dotnet: bool,
}

impl Layout {
    fn all() -> impl Iterator<Item = Self> {
        let primitives = [Primitive::Read, Primitive::Write, Primitive::Permit(NonZeroU32::MIN), Primitive::Mutex];
        [false, true].into_iter().flat_map(move |is_quorum| {
            let own = primitives.map(|primitive| Self { primitive, is_quorum, is_dotnet: false });
            let dotnet =
                [Primitive::Read, Primitive::Write].map(|primitive| Self { primitive, is_quorum, is_dotnet: true });
            own.into_iter().chain(dotnet)
        })
    }

    pub(crate) fn is_mutex(self) -> bool {
        self.primitive == Primitive::Mutex
    }

    pub(crate) fn is_reader(self) -> bool {
        self.primitive == Primitive::Read
    }

    pub(crate) fn has_queue(self) -> bool {
        self.is_quorum || !self.is_dotnet
    }

    pub(crate) fn client(self, node: RedisNode) -> Locks {
        if self.is_quorum {
            quorum_locks(redlock([node]).semaphores(true).dotnet_rw(self.is_dotnet))
        } else {
            locks(node.dotnet_rw(self.is_dotnet))
        }
    }

    /// Returns the lock `m` of a new client, for the server or proxy on this port.
    pub(crate) fn lock(self, port: u16) -> Lock {
        self.client(at(port)).lock("m", self.primitive)
    }

    /// Takes the free lock with its full lease. A grant from a queue would be renewed at once.
    pub(crate) async fn hold(self, node: &Node) -> Guard {
        let locks = checked(self.client(at(node.port()))).await;
        locks.lock("m", self.primitive).try_acquire().await.unwrap().unwrap()
    }

    /// Returns a lock of a new client that excludes [`Self::lock`].
    pub(crate) fn rival(self, port: u16) -> Lock {
        self.client(at(port)).lock("m", if self.is_reader() { Primitive::Write } else { self.primitive })
    }

    /// Returns the key that stores the holders.
    fn key(self, node: &Node) -> String {
        if self.is_dotnet && !self.is_reader() {
            return "m.writer".to_owned();
        }
        self.client(at(node.port())).physical_name("m", self.primitive).unwrap()
    }

    /// Ends all holds without telling their holders, as an eviction would.
    pub(crate) fn evict(self, node: &Node) {
        node.cli(&["DEL", &self.key(node), "m.writer"]).unwrap();
    }

    /// Starts the only waiter, and returns once the server has queued it.
    pub(crate) async fn enqueue(self, node: &Node, lock: &Lock) -> JoinHandle<Result<Guard>> {
        let waiting = waiter(lock);
        let inspector = &self.client(at(node.port()));
        let is_queued = || async move { inspector.inspect("m", self.primitive).await.unwrap().waiters == Some(1) };
        until_send("the waiter is queued", is_queued).await;
        waiting
    }

    /// Asserts that the server keeps a hold for as long as its holder relies on it.
    pub(crate) async fn assert_kept_as_promised(self, node: &Node, guard: &Guard) {
        let inspector = self.client(at(node.port()));
        inspector.check().await.unwrap();
        let promised_end = Instant::now() + guard.remaining().unwrap();
        let holders = inspector.inspect("m", self.primitive).await.unwrap().holders;
        // A slow wait makes an extra attempt. If that gets a read lock, the queued attempt can have a grant too.
        let hold = holders.iter().find(|holder| holder.owner_id == Some(guard.owner_id()));
        let of_hold = hold.expect("the server has the hold").remaining.unwrap();
        let of_key = ms(node.cli(&["PTTL", &self.key(node)]).unwrap().integer().unwrap().try_into().unwrap());
        let promised = promised_end.saturating_duration_since(Instant::now());
        let kept = of_hold.min(of_key);
        assert!(kept >= promised, "{self:?}: the holder relies on {promised:?}, but the lock is free in {kept:?}");
    }
}

/// Runs a test with each layout of one Redis at the same time, each on its own server with these arguments.
pub(crate) fn on_one_server(arguments: &[&str], test: impl AsyncFn(Layout, &mut Node) + Sync) {
    on_own_servers(Layout::all().filter(|layout| !layout.is_quorum), arguments, test);
}

/// Like [`on_one_server`], but also with the layouts of a quorum.
pub(crate) fn on_all_layouts(arguments: &[&str], test: impl AsyncFn(Layout, &mut Node) + Sync) {
    on_own_servers(Layout::all(), arguments, test);
}

fn on_own_servers(
    layouts: impl Iterator<Item = Layout>,
    arguments: &[&str],
    test: impl AsyncFn(Layout, &mut Node) + Sync,
) {
    super::setups::on_each(layouts, async |layout| test(layout, &mut Node::start(arguments).unwrap()).await);
}

/// Runs a test with the selected layouts at the same time, each on its own server.
pub(crate) async fn on_layouts(is_selected: fn(Layout) -> bool, test: impl AsyncFn(Layout, &Node)) {
    let mut servers = Vec::new();
    for layout in Layout::all().filter(|layout| is_selected(*layout)) {
        let node = Node::start(&[]).unwrap();
        // The first client of a quorum lifts the quarantine of its new node.
        layout.client(at(node.port())).check().await.unwrap();
        servers.push((layout, node));
    }
    assert!(!servers.is_empty());
    join_all(servers.iter().map(|(layout, node)| test(*layout, node))).await;
}
