//! Tests that the URL option `leave-free` lets a polling program acquire a lock that six waiters keep busy.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman::{Locks, Primitive};
use pilotman_testkit::plain_lock::PlainLock;
use pilotman_testkit::servers::redis::Node;

const CONTENDERS: usize = 6;
const HOLD_TIME: Duration = Duration::from_millis(20);
const TEST_DURATION: Duration = Duration::from_secs(24);

/// Whether the lock is held. Each holder records its acquire and its release here.
#[derive(Clone, Default)]
struct HeldFlag(Arc<AtomicBool>);

impl HeldFlag {
    fn set(&self, is_held: bool) {
        assert_ne!(self.0.swap(is_held, Ordering::SeqCst), is_held, "the lock had two holders");
    }
}

/// Runs the contenders, each with its own backend to simulate a process. Returns how often they acquired the
/// lock.
async fn contend(url: &str, time: Duration, held: &HeldFlag) -> usize {
    let mut contenders = Vec::new();
    for _ in 0..CONTENDERS {
        let (locks, held) = (Locks::connect(url).await.unwrap(), held.clone());
        contenders.push(tokio::spawn(async move {
            let (start, mut holds) = (Instant::now(), 0);
            while start.elapsed() < time {
                let guard = locks.mutex("m").acquire().await.unwrap();
                held.set(true);
                tokio::time::sleep(HOLD_TIME).await;
                held.set(false);
                guard.release().await.unwrap();
                holds += 1;
            }
            holds
        }));
    }
    let mut holds = 0;
    for contender in contenders {
        holds += contender.await.unwrap();
    }
    holds
}

/// Checks that, with `leave-free=20%`, a program that polls `lock` acquires it repeatedly, while the contenders keep
/// at least 60 % of their throughput. `url` must already have a query string.
async fn assert_poller_gets_its_share(url: &str, mut lock: PlainLock) {
    let held = HeldFlag::default();
    // Warm up, because the nodes of a new quorum take a moment to initialize.
    contend(url, TEST_DURATION / 24, &held).await;
    // Measure for a quarter of the test's duration, and scale the count up.
    let baseline = contend(url, TEST_DURATION / 4, &held).await * 4;
    let poller_flag = held.clone();
    let polling = tokio::task::spawn_blocking(move || {
        let mut is_held = false;
        // `poll` calls the closure twice for each hold: after the acquire and before the release.
        lock.poll(TEST_DURATION, || {
            is_held = !is_held;
            poller_flag.set(is_held);
        })
    });
    let holds = contend(&format!("{url}&leave-free=20%"), TEST_DURATION, &held).await;
    let poller_holds = polling.await.unwrap().unwrap();
    println!(
        "{url}: the poller acquired the lock {poller_holds} times, the contenders {holds} times instead of {baseline}"
    );
    assert!(poller_holds >= 5, "the poller acquired the lock {poller_holds} times");
    assert!(holds * 10 >= baseline * 6, "the contenders got {holds} holds instead of {baseline}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: half a minute of contention"]
async fn poller_gets_its_share_of_a_file_in_real_time() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}?retry=250ms", directory.path().display());
    let locks = Locks::connect(&url).await.unwrap();
    drop(locks.mutex("m").acquire().await.unwrap());
    let file = locks.physical_name("m", Primitive::Mutex).unwrap();
    assert_poller_gets_its_share(&url, PlainLock::file(file.as_ref()).unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: half a minute of contention"]
async fn poller_gets_its_share_on_a_quorum_in_real_time() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let url = format!("redlock://{hosts}?lease=30s");
    assert_poller_gets_its_share(&url, PlainLock::redis(&nodes, "m").unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: half a minute of contention"]
async fn poller_gets_its_share_on_redis_in_real_time() {
    if pilotman_testkit::servers::is_skipped("redis") {
        return;
    }
    let node = Node::start(&[]).unwrap();
    assert_poller_gets_its_share(&format!("{}?lease=30s", node.url()), PlainLock::redis([&node], "m").unwrap()).await;
}
