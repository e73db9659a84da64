//! Tests a process that can't start a thread, which tokio needs to look up a host name.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::{ErrorKind, LockOptions, Locks};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::servers::redis::{Cluster, Node, SERVICE, Sentinels};
use redis::cluster::ClusterClient;
use tokio::runtime::{Builder, Handle};

use crate::common::{LONG, eventually, within};

/// Makes `spawn_blocking` panic, as it does when the system refuses a thread. A real limit wouldn't apply to root.
#[derive(Default)]
struct Threads {
    are_refused: AtomicBool,
    refusals: AtomicUsize,
}

impl Threads {
    /// Runs `test` on the runtime of its locks.
    fn run(node: RedisNode, test: impl AsyncFnOnce(&Self, &Locks)) {
        let threads = Arc::new(Self::default());
        let name_or_refuse = {
            let threads = threads.clone();
            move || {
                if threads.are_refused.load(Ordering::SeqCst) {
                    threads.refusals.fetch_add(1, Ordering::SeqCst);
                    panic!("no thread can start");
                }
                "lookup".to_owned()
            }
        };
        let mut runtime = Builder::new_current_thread();
        runtime.enable_all().thread_keep_alive(Duration::ZERO).thread_name_fn(name_or_refuse);
        runtime.build().unwrap().block_on(async {
            let builder = Locks::builder(RedisBackend::new(node).unwrap()).runtime(Handle::current());
            let locks = builder.options(LockOptions::default().operation_timeout(LONG)).build();
            within("the test ends", LONG * 2, test(&threads, &locks)).await;
        });
    }

    async fn refuse(&self) {
        self.are_refused.store(true, Ordering::SeqCst);
        let is_refused = || std::panic::catch_unwind(|| drop(tokio::task::spawn_blocking(|| ()))).is_err();
        eventually("no idle thread is left", LONG, is_refused).await;
        self.refusals.store(0, Ordering::SeqCst);
    }

    fn allow(&self) {
        assert!(self.refusals.load(Ordering::SeqCst) > 0, "no lookup has needed a thread");
        self.are_refused.store(false, Ordering::SeqCst);
    }
}

fn by_name(node: &Node) -> String {
    format!("localhost:{}", node.port())
}

fn disconnect_clients(node: &Node) {
    node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).unwrap();
}

/// Expects an outage for as long as no thread can start. The locks must need a new connection.
async fn assert_outage(threads: &Threads, locks: &Locks) {
    // A call that still finds the old connection fails without a lookup.
    while threads.refusals.load(Ordering::SeqCst) == 0 {
        let error = locks.mutex("refused").try_acquire().await.unwrap_err();
        assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Unavailable, true), "{error}");
    }
    threads.allow();
    locks.mutex("allowed").acquire().await.unwrap().finish().await.unwrap();
}

#[test]
fn reconnect_without_a_thread_is_an_outage() {
    let server = Node::start(&[]).unwrap();
    Threads::run(RedisNode::endpoint(by_name(&server)).unwrap(), async |threads, locks| {
        locks.check().await.unwrap();
        threads.refuse().await;
        disconnect_clients(&server);
        assert_outage(threads, locks).await;
    });
}

#[test]
fn sentinels_are_asked_and_watched_again_once_a_thread_can_start() {
    let set = Sentinels::start(&[]).unwrap();
    let sentinel = &set.sentinels[0];
    let node = || RedisNode::sentinel([by_name(sentinel)], SERVICE).unwrap();
    let is_watched = || sentinel.cli(&["CLIENT", "LIST"]).unwrap().text().unwrap().contains(" sub=1 ");
    Threads::run(node(), async |threads, locks| {
        locks.check().await.unwrap();
        eventually("the Sentinel is watched", LONG, is_watched).await;
        threads.refuse().await;
        disconnect_clients(sentinel);
        eventually("the watcher gets no thread", LONG, || threads.refusals.load(Ordering::SeqCst) > 0).await;
        threads.allow();
        eventually("the Sentinel is watched again", LONG, is_watched).await;
    });
    Threads::run(node(), async |threads, locks| {
        threads.refuse().await;
        assert_outage(threads, locks).await;
    });
}

#[test]
fn cluster_without_a_thread_is_an_outage() {
    let cluster = Cluster::start(&[]).unwrap();
    let seed = by_name(&cluster.nodes[0]);
    let client = ClusterClient::new([format!("redis://{seed}?protocol=resp3")]).unwrap();
    for node in [RedisNode::cluster([seed]).unwrap(), RedisNode::cluster_client(client)] {
        Threads::run(node, async |threads, locks| {
            threads.refuse().await;
            assert_outage(threads, locks).await;
        });
    }
}
