//! Starts the nodes of a test, and observes a quorum from outside.

use std::future::Future;
use std::net::TcpListener;
use std::thread;
use std::time::{Duration, Instant};

use pilotman_core::{Guard, Locks, Verdict, Votes};
use pilotman_redis::{RedisNode, Redlock, RedlockBackend};
use pilotman_testkit::proxy::{Cut, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{LONG, at, eventually, ms};

/// The time limit for an operation that should not wait, with room for a busy machine. Waiting for a hung node takes
/// longer.
pub(crate) const FAST_LIMIT: Duration = Duration::from_secs(1);

/// Nodes that belong to one test, which is free to break them.
pub(crate) struct TestNodes(pub(crate) Vec<Node>);

/// Proxies between one client and the nodes.
pub(crate) struct Proxies(pub(crate) Vec<Proxy>);

/// Starts `count` nodes in parallel.
pub(crate) fn start(count: usize, start_node: impl Fn(usize) -> Node + Send + Sync) -> Vec<Node> {
    let start_node = &start_node;
    thread::scope(|scope| {
        let starts: Vec<_> = (0..count).map(|index| scope.spawn(move || start_node(index))).collect();
        starts.into_iter().map(|start| start.join().unwrap()).collect()
    })
}

/// Returns options with a fixed quorum name, so that clients behind different proxies see the same node set.
pub(crate) fn redlock(nodes: impl IntoIterator<Item = RedisNode>) -> Redlock {
    Redlock::new(nodes).name("test")
}

pub(crate) fn quorum_locks(redlock: Redlock) -> Locks {
    pilotman_testkit::locks!(RedlockBackend::new(redlock).unwrap())
}

/// Connects all nodes, which may take several attempts on a busy machine.
pub(crate) async fn checked(locks: Locks) -> Locks {
    let start = Instant::now();
    while let Err(error) = locks.check().await {
        assert!(error.is_retryable() && start.elapsed() < LONG, "{error}");
        tokio::time::sleep(ms(50)).await;
    }
    locks
}

impl TestNodes {
    /// Starts nodes that belong to no set yet.
    pub(crate) fn start(count: usize) -> Self {
        Self(start(count, |_| Node::start(&[]).unwrap()))
    }

    /// Starts nodes and initializes them: a first client joins them into a node set while all are up, which avoids a
    /// quarantine.
    pub(crate) async fn start_initialized(count: usize) -> Self {
        Self::start(count).initialize().await
    }

    /// Starts initialized nodes whose clocks can be stepped.
    pub(crate) async fn with_clocks(count: usize) -> Self {
        Self(start(count, |_| Node::start_with_clock(&[]).unwrap())).initialize().await
    }

    pub(crate) async fn initialize(self) -> Self {
        self.initialize_with(self.redlock()).await;
        self
    }

    /// Joins the nodes into a node set with these options.
    pub(crate) async fn initialize_with(&self, redlock: Redlock) {
        let start = Instant::now();
        loop {
            let backend = RedlockBackend::new(redlock.clone()).unwrap();
            let watch = backend.watch();
            let locks = checked(pilotman_testkit::locks!(backend)).await;
            let status = watch.status();
            locks.close().await;
            if status.voting() == status.nodes.len() {
                return;
            }
            // Nodes that didn't all join in time are quarantined. Flush them, so that they look new on the next try.
            assert!(start.elapsed() < LONG, "{status}");
            self.0.iter().for_each(|node| drop(node.cli(&["FLUSHALL"]).unwrap()));
        }
    }

    pub(crate) fn ports(&self) -> Vec<u16> {
        self.0.iter().map(Node::port).collect()
    }

    pub(crate) fn redlock(&self) -> Redlock {
        redlock(self.ports().into_iter().map(at))
    }

    /// Returns a new client, which acts like another process.
    pub(crate) fn locks(&self) -> Locks {
        quorum_locks(self.redlock())
    }

    /// Returns a new client with all nodes connected.
    pub(crate) async fn ready(&self) -> Locks {
        checked(self.locks()).await
    }

    pub(crate) fn proxies(&self) -> Proxies {
        Proxies(self.ports().into_iter().map(|port| Proxy::in_front_of(port).unwrap()).collect())
    }

    /// Returns the number of nodes on which a mutex is held.
    pub(crate) fn holding(&self, name: &str) -> usize {
        // A starting node replies with an error.
        let held = |node: &&Node| node.cli(&["EXISTS", name]).is_ok_and(|reply| reply == Reply::Integer(1));
        self.0.iter().filter(held).count()
    }

    /// Describes the holder and the waiters of a mutex on each node.
    pub(crate) fn queue_of(&self, name: &str) -> String {
        let show = |node: &Node| {
            let ask = |command: &[&str]| {
                node.cli(command).map_or_else(|error| error.to_string(), |output| output.to_string())
            };
            let queue = format!("pilotman:quorum:queue:mutex:{{{name}}}");
            let waiters = format!("pilotman:quorum:waiters:mutex:{{{name}}}");
            let (lock, left) = (ask(&["GET", name]), ask(&["PTTL", name]));
            let (time, queue) = (ask(&["TIME"]), ask(&["ZRANGE", &queue, "0", "-1", "WITHSCORES"]));
            format!("{lock} for {left} ms at {time}; {queue}; {}\n", ask(&["HGETALL", &waiters]))
        };
        self.0.iter().map(show).collect()
    }

    /// Waits until a mutex is held on this many nodes.
    #[track_caller]
    pub(crate) fn held_on<'a>(&'a self, name: &'a str, count: usize) -> impl Future<Output = ()> + 'a {
        eventually("the expected nodes have the lock", LONG, move || self.holding(name) == count)
    }

    /// Waits until the holder has counted every node's grant. Before that, a follow-up renewal can restore a key that
    /// the test has deleted.
    pub(crate) async fn granted_by_all(&self, guard: &Guard) {
        eventually("all nodes have voted", LONG, || guard.votes().unwrap().granted() == self.0.len()).await;
    }

    /// Waits until nothing of any lock is left on these nodes.
    #[track_caller]
    pub(crate) fn nothing_left(&self, limit: Duration) -> impl Future<Output = ()> + '_ {
        let caller = std::panic::Location::caller();
        async move {
            let start = Instant::now();
            for node in &self.0 {
                while !lock_keys(node).is_empty() {
                    assert!(
                        start.elapsed() < limit,
                        "left behind on {}: {:?} ({caller})",
                        node.port(),
                        lock_keys(node)
                    );
                    tokio::time::sleep(ms(10)).await;
                }
            }
        }
    }
}

impl Proxies {
    pub(crate) fn redlock(&self) -> Redlock {
        redlock(self.0.iter().map(|proxy| at(proxy.port())))
    }

    pub(crate) fn locks(&self) -> Locks {
        quorum_locks(self.redlock())
    }

    pub(crate) async fn ready(&self) -> Locks {
        checked(self.locks()).await
    }

    /// Makes a node unreachable for this client.
    pub(crate) fn cut(&self, node: usize) {
        self.0[node].refuse();
        self.0[node].cut(Cut::Reset);
    }

    /// Cuts all connections, like a crash of the client.
    pub(crate) fn cut_all(&self) {
        (0..self.0.len()).for_each(|node| self.cut(node));
    }
}

/// Returns all keys except those that outlive a lock, such as the membership record and the token counters.
pub(crate) fn lock_keys(node: &Node) -> Vec<String> {
    let all = node.cli(&["KEYS", "*"]).unwrap();
    let is_permanent = |key: &str| {
        key.ends_with("pilotman:mark") || key.ends_with("pilotman:quorum") || key.contains("pilotman:quorum:token:")
    };
    all.items().iter().filter_map(Reply::text).filter(|key| !is_permanent(key)).map(str::to_owned).collect()
}

/// Waits until a mutex has `count` waiters.
pub(crate) async fn queued(node: &Node, name: &str, count: i64) {
    let key = format!("pilotman:quorum:queue:mutex:{{{name}}}");
    eventually("the waiters are queued", LONG, || node.cli(&["ZCARD", &key]).unwrap() == Reply::Integer(count)).await;
}

/// Returns the numbers of granted, conflicted and failed votes, and the verdict.
pub(crate) fn vote_counts(votes: Option<Votes>) -> (usize, usize, usize, Verdict) {
    let votes = votes.expect("a quorum has votes");
    (votes.granted(), votes.conflicted(), votes.failed(), votes.verdict())
}

/// Returns the number of scripts that a server has run.
pub(crate) fn scripts_run(node: &Node) -> u64 {
    let stats = node.cli(&["INFO", "commandstats"]).unwrap().to_string();
    let calls = |command: &str| {
        let line = stats.lines().find_map(|line| line.strip_prefix(&format!("cmdstat_{command}:calls=")))?;
        line.split(',').next()?.parse::<u64>().ok()
    };
    calls("evalsha").unwrap_or(0) + calls("eval").unwrap_or(0)
}

/// Makes a node the replica of a primary that never answers, so that the node keeps its data. Keep the returned
/// listener for as long as the node must stay detached.
pub(crate) fn detach(node: &Node) -> TcpListener {
    let silent = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    node.cli(&["REPLICAOF", "127.0.0.1", &silent.local_addr().unwrap().port().to_string()]).unwrap();
    silent
}
