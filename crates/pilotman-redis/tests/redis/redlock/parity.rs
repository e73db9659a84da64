//! Ports of RedLock.net's tests under their original names, on real servers and without needless sleeps. Where the
//! original has a blocking and an async version, so does the port.

use std::thread;
use std::time::Instant;

use pilotman_core::blocking::{self, CancelToken};
use pilotman_core::{ErrorKind, HoldState, Locks, Release, Verdict};
use pilotman_redis::{RedisNode, Redlock, RedlockBackend, redis};
use pilotman_testkit::servers::redis::{LOCKER, LOCKER_PASSWORD, Node, Reply, Tls};
use tokio::runtime::Runtime;

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, assert_error, at, eventually, get, granted, ms, run_isolated, waiter, within,
};
use crate::redlock::quorum::{TestNodes, checked, quorum_locks, redlock, start, vote_counts};

/// Starts nodes for a blocking test.
fn start_initialized(count: usize) -> TestNodes {
    Runtime::new().unwrap().block_on(TestNodes::start_initialized(count))
}

fn kill(quorum: &mut TestNodes, nodes: impl IntoIterator<Item = usize>) {
    for node in nodes {
        quorum.0[node].kill().unwrap();
    }
}

fn blocking(locks: Locks) -> blocking::Locks {
    blocking::Locks::from(locks)
}

/// `TestSingleLock`: three servers are up and two are down.
#[test]
fn test_single_lock() {
    let mut quorum = start_initialized(5);
    kill(&mut quorum, [3, 4]);
    let locks = blocking(quorum.locks());
    let guard = locks.mutex("testredislock").acquire_timeout(LONG).unwrap();
    let (granted, conflicted, failed, verdict) = vote_counts(guard.votes());
    assert_eq!((granted, conflicted, verdict), (3, 0, Verdict::Acquired));
    assert!(failed <= 2);
    assert_eq!(guard.name(), "testredislock");
    assert_eq!(guard.release().unwrap(), Release::Released);
}

/// `TestSingleLockAsync`.
#[tokio::test(flavor = "multi_thread")]
async fn test_single_lock_async() {
    let mut quorum = TestNodes::start_initialized(5).await;
    kill(&mut quorum, [3, 4]);
    let locks = quorum.locks();
    let guard = locks.mutex("testredislock").try_acquire().await.unwrap().expect("three of five are enough");
    assert_eq!(vote_counts(guard.votes()).3, Verdict::Acquired);
    assert_eq!(guard.state(), HoldState::Held);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// `TestOverlappingLocks`.
#[test]
fn test_overlapping_locks() {
    let quorum = start_initialized(3);
    let (first, second) = (blocking(quorum.locks()), blocking(quorum.locks()));
    let guard = first.mutex("m").acquire().unwrap();
    assert!(second.mutex("m").try_acquire().unwrap().is_none());
    let error = second.mutex("m").acquire_timeout(ms(2000)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    assert_eq!(vote_counts(error.votes().cloned()).3, Verdict::Conflicted, "{error}");
    guard.ensure_held().unwrap();
}

/// `TestOverlappingLocksAsync`.
#[tokio::test(flavor = "multi_thread")]
async fn test_overlapping_locks_async() {
    let quorum = TestNodes::start_initialized(3).await;
    let (first, second) = (quorum.ready().await, quorum.ready().await);
    let guard = first.mutex("m").acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    assert!(second.mutex("m").try_acquire().await.unwrap().is_none());
    let error = second.mutex("m").acquire_timeout(ms(2000)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    let (granted, conflicted, failed, verdict) = vote_counts(error.votes().cloned());
    assert_eq!((granted, failed, verdict), (0, 0, Verdict::Conflicted), "{error}");
    assert!(conflicted >= 2, "{error}");
    guard.ensure_held().unwrap();
}

/// `TestBlockingConcurrentLocks`: two threads each hold the lock for longer than its lease.
#[test]
#[ignore = "long: two leases have to pass"]
fn test_blocking_concurrent_locks() {
    let quorum = start_initialized(3);
    let held = thread::scope(|scope| {
        let threads = [0, 1].map(|_| {
            let locks = blocking(quorum.locks());
            scope.spawn(move || {
                let guard = locks.mutex("m").lease(SAFE_LEASE).acquire_timeout(LONG).unwrap();
                let from = Instant::now();
                thread::sleep(SAFE_LEASE + ms(500));
                let until = Instant::now();
                guard.ensure_held().unwrap();
                assert_eq!(guard.release().unwrap(), Release::Released);
                (from, until)
            })
        });
        threads.map(|thread| thread.join().unwrap())
    });
    let [one, other] = held;
    assert!(one.1 <= other.0 || other.1 <= one.0, "both held it: {held:?}");
}

/// `TestSequentialLocks`: acquire, release, and acquire again at once.
#[test]
fn test_sequential_locks() {
    let quorum = start_initialized(3);
    let locks = [blocking(quorum.locks()), blocking(quorum.locks())];
    let mut last = 0;
    for locks in [&locks[0], &locks[1], &locks[0], &locks[0]] {
        let guard = locks.mutex("m").try_acquire().unwrap().expect("it was released");
        assert!(guard.token().unwrap() > last);
        last = guard.token().unwrap();
        assert_eq!(guard.release().unwrap(), Release::Released);
    }
}

/// `TestRenewing`.
#[tokio::test(flavor = "multi_thread")]
async fn test_renewing() {
    let quorum = TestNodes::start_initialized(3).await;
    let guard = quorum.locks().mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    assert_eq!(guard.renewals(), 0);
    eventually("the hold is renewed", LONG, || guard.renewals() > 2).await;
    guard.ensure_held().unwrap();
}

/// `TestContendedExtendCancellation`: a lock acquired after a wait is renewed too.
#[tokio::test(flavor = "multi_thread")]
async fn test_contended_extend_cancellation() {
    let quorum = TestNodes::start_initialized(3).await;
    let (first, second) = (quorum.locks(), quorum.locks());
    let one = first.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let next = waiter(&second.mutex("m").lease(SAFE_LEASE));
    eventually("the hold is renewed", LONG, || one.renewals() >= 1).await;
    assert_eq!(one.release().await.unwrap(), Release::Released);
    let next = granted("the second one gets it", SHORT_TIMEOUT, next).await;
    eventually("the next one is renewed", LONG, || next.renewals() >= 2).await;
    next.ensure_held().unwrap();
}

/// `TestLockReleasedAfterTimeout`: the holder's connections are cut, as if its process had died.
#[tokio::test(flavor = "multi_thread")]
async fn test_lock_released_after_timeout() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let guard = proxies.locks().mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    proxies.cut_all();
    let other = quorum.locks();
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    let next = within("the lease ends", SAFE_LEASE * 4, other.mutex("m").acquire()).await.unwrap();
    assert_eq!(guard.state(), HoldState::Lost);
    assert!(next.token() > guard.token());
}

async fn try_with_dead_nodes(nodes: usize, killed: usize) -> pilotman_core::Result<Option<pilotman_core::Guard>> {
    let mut quorum = TestNodes::start_initialized(nodes).await;
    kill(&mut quorum, 0..killed);
    let guard = within("an answer", SHORT_TIMEOUT, quorum.locks().mutex("m").try_acquire()).await;
    if let Ok(Some(guard)) = &guard {
        guard.ensure_held().unwrap();
    }
    guard
}

/// `TestQuorum`: all nodes are up.
#[tokio::test(flavor = "multi_thread")]
async fn test_quorum_all_live() {
    assert!(try_with_dead_nodes(3, 0).await.unwrap().is_some());
}

/// `TestQuorum`: all nodes are down.
#[tokio::test(flavor = "multi_thread")]
async fn test_quorum_none_live() {
    let error = try_with_dead_nodes(3, 3).await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["0 of 3 nodes", "2 needed"]);
    let (granted, conflicted, failed, verdict) = vote_counts(error.votes().cloned());
    assert_eq!((granted, conflicted, verdict), (0, 0, Verdict::NoQuorum));
    assert!(failed >= 2, "{error}");
    assert!(error.is_retryable());
}

/// `TestQuorum`.
#[tokio::test(flavor = "multi_thread")]
async fn test_quorum_3_of_5() {
    assert!(try_with_dead_nodes(5, 2).await.unwrap().is_some());
}

/// `TestQuorum`: three of six nodes are not a majority.
#[tokio::test(flavor = "multi_thread")]
async fn test_quorum_3_of_6_no_quorum() {
    let error = try_with_dead_nodes(6, 3).await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["of 6 nodes", "4 needed"]);
    assert_eq!(vote_counts(error.votes().cloned()).3, Verdict::NoQuorum);
}

/// Three clients race for each key in turn, and exactly one gets it.
async fn race(nodes: usize, keys: usize) {
    let quorum = TestNodes::start_initialized(nodes).await;
    let clients = [quorum.ready().await, quorum.ready().await, quorum.ready().await];
    for nth in 0..keys {
        let attempts = clients.each_ref().map(|locks| {
            let mutex = locks.mutex(format!("m{nth}"));
            tokio::spawn(async move { mutex.try_acquire().await.unwrap() })
        });
        let mut guards = Vec::new();
        for attempt in attempts {
            guards.push(within("an answer", LONG, attempt).await.unwrap());
        }
        let holders = guards.iter().flatten().filter(|guard| guard.ensure_held().is_ok()).count();
        assert_eq!(holders, 1, "holders of key {nth}");
    }
}

/// `TestRaceForQuorum`.
#[tokio::test(flavor = "multi_thread")]
async fn test_race_for_quorum() {
    race(3, 1).await;
}

/// `TestRaceForQuorumMultiple`.
#[tokio::test(flavor = "multi_thread")]
async fn test_race_for_quorum_multiple() {
    race(3, 20).await;
}

/// `TestRaceForQuorumMultiple` on an even number of nodes, where half is not a majority.
#[tokio::test(flavor = "multi_thread")]
async fn test_race_for_quorum_multiple_even() {
    race(4, 20).await;
}

/// `TestPasswordConnection`.
#[tokio::test(flavor = "multi_thread")]
async fn test_password_connection() {
    let quorum = TestNodes::start(3);
    for (nth, node) in quorum.0.iter().enumerate() {
        node.cli(&["CONFIG", "SET", "requirepass", &format!("secret-{nth}")]).unwrap();
    }
    let nodes = quorum.0.iter().enumerate().map(|(nth, node)| at(node.port()).password(format!("secret-{nth}")));
    let locks = quorum_locks(redlock(nodes));
    locks.check().await.unwrap();
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_some());
}

/// `TestNonDefaultRedisDatabases`.
#[tokio::test(flavor = "multi_thread")]
async fn test_non_default_redis_databases() {
    let quorum = TestNodes::start(3);
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(|port| at(port).database(1))));
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(quorum.holding("m"), 0);
    for node in &quorum.0 {
        let mut client = node.connect().unwrap();
        client.call(&["SELECT", "1"]).unwrap();
        let limit = Instant::now() + LONG;
        while client.call(&["EXISTS", "m"]).unwrap() != Reply::Integer(1) {
            assert!(Instant::now() < limit, "the lock is in the database that was asked for");
            tokio::time::sleep(ms(5)).await;
        }
    }
    drop(guard);
}

/// `TestNonDefaultRedisKeyFormat`.
#[tokio::test(flavor = "multi_thread")]
async fn test_non_default_redis_key_format() {
    let quorum = TestNodes::start(3);
    let node_with_format = |port| at(port).key_format("{0}-redislock").unwrap();
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(node_with_format)));
    let guard = locks.mutex("m").acquire().await.unwrap();
    quorum.held_on("m-redislock", 3).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    quorum.held_on("m-redislock", 0).await;
}

async fn over_tls(arguments: &[&str]) {
    let servers: Vec<Tls> = {
        let servers = std::sync::Mutex::new(Vec::new());
        thread::scope(|scope| {
            for _ in 0..3 {
                scope.spawn(|| servers.lock().unwrap().push(Tls::start(arguments).unwrap()));
            }
        });
        servers.into_inner().unwrap()
    };
    let node = |server: &Tls| {
        let ca = std::fs::read(&server.certificates.ca).unwrap();
        let node = at(server.node.port()).ca(ca).username(LOCKER).password(LOCKER_PASSWORD);
        node.key_format("lock:{}").unwrap()
    };
    let (first, second) =
        (quorum_locks(redlock(servers.iter().map(node))), quorum_locks(redlock(servers.iter().map(node))));
    first.check().await.unwrap();
    let guard = first.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let next = waiter(&second.mutex("m"));
    eventually("the hold is renewed", LONG, || guard.renewals() >= 1).await;
    assert!(!next.is_finished());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("the lock is handed off over TLS", SHORT_TIMEOUT, next).await);
}

/// `TestSslConnection`.
#[tokio::test(flavor = "multi_thread")]
async fn test_ssl_connection() {
    over_tls(&[]).await;
}

/// `TestSslWithProtocolConnection`.
#[tokio::test(flavor = "multi_thread")]
async fn test_ssl_with_protocol_connection() {
    over_tls(&["--tls-protocols", "TLSv1.2"]).await;
}

/// `TestCancelBlockingLock`.
#[test]
fn test_cancel_blocking_lock() {
    let quorum = start_initialized(3);
    let (holder, other) = (blocking(quorum.locks()), blocking(quorum.locks()));
    let guard = holder.mutex("m").acquire().unwrap();
    let cancel = CancelToken::new();
    let canceller = cancel.clone();
    let start = Instant::now();
    let cancelling = thread::spawn(move || {
        thread::sleep(ms(300));
        canceller.cancel();
    });
    let error = other.mutex("m").with_cancel(&cancel).acquire_timeout(LONG).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Cancelled, "{error}");
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    cancelling.join().unwrap();
    assert_eq!(guard.release().unwrap(), Release::Released);
    // The cancelled waiter leaves the queues in the background.
    other.mutex("m").acquire_timeout(SHORT_TIMEOUT).map(drop).expect("the cancelled wait must leave nothing behind");
}

/// `TestCancelBlockingLock` in async form: the wait is dropped.
#[tokio::test(flavor = "multi_thread")]
async fn test_cancel_blocking_lock_async() {
    let quorum = TestNodes::start_initialized(3).await;
    let (holder, other) = (quorum.locks(), quorum.locks());
    let guard = holder.mutex("m").acquire().await.unwrap();
    let waited = tokio::time::timeout(ms(300), other.mutex("m").acquire()).await;
    assert!(waited.is_err(), "the lock is held, so the wait must time out");
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(within("the lock is free", SHORT_TIMEOUT, holder.mutex("m").acquire()).await.unwrap());
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// `TestFactoryHasAtLeastOneEndPoint`.
#[test]
fn test_factory_has_at_least_one_end_point() {
    let error = RedlockBackend::new(Redlock::new([])).unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["without nodes", "redlock://"]);
    assert_eq!(error.backend(), Some("redlock"));
}

/// `TestExistingMultiplexers`: caller-supplied clients.
#[tokio::test(flavor = "multi_thread")]
async fn test_existing_multiplexers() {
    if !run_isolated(module_path!(), "test_existing_multiplexers") {
        return;
    }
    let quorum = TestNodes::start_initialized(3).await;
    let client = |port| RedisNode::client(redis::Client::open(format!("redis://127.0.0.1:{port}/")).unwrap());
    let locks = checked(quorum_locks(redlock(quorum.ports().into_iter().map(client)))).await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    let next = waiter(&quorum.ready().await.mutex("m"));
    tokio::time::sleep(SAFE_LEASE).await;
    assert!(!next.is_finished());
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    drop(granted("a client configured by address gets the same lock", SHORT_TIMEOUT, next).await);
}

/// `TimeLock`, which only prints timings in the original. The timings that this test prints come from a debug build.
#[tokio::test(flavor = "multi_thread")]
async fn time_lock() {
    const ROUNDS: u32 = 50;
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let start = Instant::now();
    for _ in 0..ROUNDS {
        let guard = locks.mutex("m").try_acquire().await.unwrap().expect("it was released");
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    println!("{:?} per acquire and release", start.elapsed() / ROUNDS);
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// RedLock.net's locks and ours exclude each other if they use the same key format.
#[tokio::test(flavor = "multi_thread")]
async fn a_lock_of_redlock_net_excludes_and_is_excluded() {
    let quorum = TestNodes(start(3, |_| Node::start(&[]).unwrap()));
    let node_with_format = |port| at(port).key_format("redlock:{0}").unwrap();
    let locks = quorum_locks(redlock(quorum.ports().into_iter().map(node_with_format)));
    let id = "3f2504e0-4f89-11d3-9a0c-0305e82c3301";
    for node in &quorum.0[..2] {
        node.cli(&["SET", "redlock:m", id, "NX", "PX", "600000"]).unwrap();
    }
    assert!(locks.mutex("m").try_acquire().await.unwrap().is_none());
    for node in &quorum.0[..2] {
        node.cli(&["PEXPIRE", "redlock:m", "500"]).unwrap();
    }
    let guard = within("the RedLock.net lock expires", LONG, locks.mutex("m").acquire()).await.unwrap();
    quorum.held_on("redlock:m", 3).await;
    for node in &quorum.0 {
        let taken = node.cli(&["SET", "redlock:m", id, "NX", "PX", "2000"]).unwrap();
        assert_eq!(taken, Reply::Nil, "{:?}", get(node, "redlock:m"));
    }
    drop(guard);
}
