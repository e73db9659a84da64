//! Tests that bad node lists, leases and credentials give clear errors that name the node. Also covers the life cycle
//! of `Locks`.

use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use pilotman_core::blocking::{self, CancelToken};
use pilotman_core::{Error, ErrorKind, Locks, Release, Verdict, Vote};
use pilotman_redis::{QuorumStatus, RedisBackend, RedisNode, Redlock, RedlockBackend};
use pilotman_testkit::servers::redis::Node;

use crate::common::{LONG, SHORT_TIMEOUT, assert_error, at, eventually, ms, waiter, within};
use crate::redlock::quorum::{TestNodes, queued, quorum_locks, redlock, vote_counts};

/// The `longest_lease` setting. It is short because tests wait for it to pass.
const LONGEST_LEASE: Duration = Duration::from_secs(3);

/// Asserts the kind of an error and words in its text.
#[track_caller]
fn assert_kind_and_text(error: &Error, kind: ErrorKind, words: &[&str]) {
    let shown = format!("{error} {error:?}");
    assert_eq!(error.kind(), kind, "{shown}");
    for word in words {
        assert!(shown.contains(word), "no '{word}' in: {shown}");
    }
    assert!(!shown.contains("secret"), "a secret in: {shown}");
}

fn refused(redlock: Redlock) -> Error {
    RedlockBackend::new(redlock).map(drop).unwrap_err()
}

#[test]
fn a_quorum_without_nodes_is_refused() {
    let error = refused(Redlock::new([]));
    assert_error(&error, ErrorKind::Misconfigured, &["without nodes", "redlock://"]);
    assert_eq!(error.backend(), Some("redlock"));
}

#[test]
fn the_same_address_twice_is_refused() {
    let nodes = ["10.0.0.1:6379", "10.0.0.2", "10.0.0.1"].map(|address| RedisNode::endpoint(address).unwrap());
    let error = refused(Redlock::new(nodes));
    assert_error(&error, ErrorKind::Misconfigured, &["10.0.0.1", "the same", "two votes"]);
}

#[test]
fn the_error_for_a_bad_node_names_that_node() {
    let nodes = [RedisNode::endpoint("10.0.0.1").unwrap(), RedisNode::cluster(["10.0.0.2"]).unwrap().database(3)];
    let shown = refused(Redlock::new(nodes)).to_string();
    assert!(shown.contains("10.0.0.2") && shown.contains("database 0"), "{shown}");
}

#[test]
fn too_many_nodes_are_refused() {
    let nodes = |count: u32| Redlock::new((0..count).map(|nth| at(1000 + u16::try_from(nth).unwrap())));
    assert!(refused(nodes(65)).to_string().contains("64"));
    drop(RedlockBackend::new(nodes(64)).unwrap());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_works() {
    let quorum = TestNodes::start(1);
    let (locks, other) = (quorum.locks(), quorum.locks());
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(vote_counts(guard.votes()), (1, 0, 0, Verdict::Acquired));
    let next = waiter(&other.mutex("m"));
    queued(&quorum.0[0], "m", 1).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = within("the lock is handed off", SHORT_TIMEOUT, next).await.unwrap().unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// Four nodes tolerate only one failure, just as three nodes do.
#[tokio::test(flavor = "multi_thread")]
async fn even_number_of_nodes_works() {
    let mut quorum = TestNodes::start_initialized(4).await;
    let locks = quorum.ready().await;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    quorum.0[0].kill().unwrap();
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    quorum.0[1].kill().unwrap();
    let error = within("an answer", SHORT_TIMEOUT, locks.mutex("m").try_acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["3 needed"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_server_under_two_addresses_is_refused() {
    let quorum = TestNodes::start(2);
    let [first, second] = [0, 1].map(|nth| quorum.0[nth].port());
    let with_duplicate_node = || {
        let other_name = RedisNode::endpoint(format!("localhost:{first}")).unwrap();
        quorum_locks(redlock([at(first), other_name, at(second)]))
    };
    let error = with_duplicate_node().check().await.unwrap_err();
    assert_kind_and_text(&error, ErrorKind::Misconfigured, &["127.0.0.1", "localhost", "same server", "two votes"]);
    // One server must never make a majority.
    quorum.0[1].cli(&["CONFIG", "SET", "requirepass", "secret"]).unwrap();
    let locks = with_duplicate_node();
    for _ in 0..3 {
        let error = locks.mutex("m").try_acquire().await.unwrap_err();
        assert_kind_and_text(&error, ErrorKind::Misconfigured, &["same server"]);
        let error = locks.mutex("m").acquire_timeout(LONG).await.unwrap_err();
        assert_kind_and_text(&error, ErrorKind::Misconfigured, &["same server"]);
    }
    assert_eq!(crate::redlock::quorum::lock_keys(&quorum.0[0]), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_over_the_agreed_maximum_is_refused() {
    let quorum = TestNodes::start(3);
    let agreed = quorum_locks(quorum.redlock().longest_lease(ms(20_000)));
    agreed.check().await.unwrap();
    let error = agreed.mutex("m").lease(ms(20_001)).try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("20s") && error.has_no_effect(), "{error}");
    assert!(agreed.mutex("m").lease(ms(20_000)).try_acquire().await.unwrap().is_some());
    // Another program sets a higher `longest_lease` than the nodes have recorded.
    let longer = quorum_locks(quorum.redlock().longest_lease(ms(40_000)));
    let error = longer.mutex("m").try_acquire().await.unwrap_err();
    assert_kind_and_text(&error, ErrorKind::Misconfigured, &["20s", "40s"]);
    assert_kind_and_text(&longer.check().await.unwrap_err(), ErrorKind::Misconfigured, &["20s", "40s"]);
    // A shorter one is accepted.
    let shorter = quorum_locks(quorum.redlock().longest_lease(ms(5000)));
    shorter.check().await.unwrap();
    assert!(shorter.mutex("other").try_acquire().await.unwrap().is_some());
    for bad in [RedisBackend::SHORTEST_LEASE - ms(1), RedisBackend::LONGEST_LEASE + ms(1)] {
        assert_eq!(refused(quorum.redlock().longest_lease(bad)).kind(), ErrorKind::Misconfigured);
    }
}

/// Clients with different node lists could each get a majority of their own list.
#[tokio::test(flavor = "multi_thread")]
async fn another_list_of_nodes_is_refused() {
    let quorum = TestNodes::start_initialized(3).await;
    let error = quorum_locks(Redlock::new(quorum.ports().into_iter().take(2).map(at))).check().await.unwrap_err();
    assert_kind_and_text(&error, ErrorKind::Misconfigured, &["another set of nodes", "same list", "127.0.0.1"]);
}

/// A new list works once the old one has been unused for the longest lease.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the longest lease has to pass"]
async fn another_list_of_nodes_is_refused_until_the_old_one_is_out_of_use() {
    let quorum = TestNodes::start(5);
    let list = |nodes: &[usize]| {
        quorum_locks(Redlock::new(nodes.iter().map(|nth| at(quorum.0[*nth].port()))).longest_lease(LONGEST_LEASE))
    };
    let (old, new) = (list(&[0, 1, 2]), list(&[2, 3, 4, 0]));
    old.check().await.unwrap();
    let guard = old.mutex("m").lease(LONGEST_LEASE).acquire().await.unwrap();
    // A held lock keeps the old list in use.
    let start = Instant::now();
    while start.elapsed() < LONGEST_LEASE * 2 {
        assert!(new.check().await.is_err(), "after {:?}", start.elapsed());
        tokio::time::sleep(ms(100)).await;
    }
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    old.close().await;
    let start = Instant::now();
    while let Err(error) = new.check().await {
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(start.elapsed() < LONG, "{error}");
        tokio::time::sleep(ms(50)).await;
    }
    println!("the new list works {:?} after the end of the old one", start.elapsed());
    drop(within("a lock", LONG, new.mutex("m").lease(LONGEST_LEASE).acquire()).await.unwrap());
    assert_kind_and_text(&list(&[0, 1, 2]).check().await.unwrap_err(), ErrorKind::Misconfigured, &["another set"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_same_list_in_another_order_is_the_same_set() {
    let quorum = TestNodes::start(3);
    let list = |order: [usize; 3]| quorum_locks(Redlock::new(order.map(|nth| at(quorum.0[nth].port()))));
    let (one, other) = (list([0, 1, 2]), list([2, 0, 1]));
    let guard = one.mutex("m").acquire().await.unwrap();
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert!(other.mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn one_node_with_a_wrong_password_is_named_and_costs_its_vote_only() {
    let quorum = TestNodes::start_initialized(3).await;
    quorum.0[1].cli(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    let bad = quorum.0[1].port();
    let with_password = |password: &str| {
        quorum_locks(redlock(
            quorum.ports().into_iter().map(|port| if port == bad { at(port).password(password) } else { at(port) }),
        ))
    };
    let locks = with_password("wrong-secret");
    let error = locks.check().await.unwrap_err();
    assert_kind_and_text(&error, ErrorKind::Misconfigured, &["user name or password", &format!("127.0.0.1:{bad}")]);
    let guard = locks.mutex("m").acquire().await.unwrap();
    guard.ensure_held().unwrap();
    let other = with_password("wrong-secret");
    let next = waiter(&other.mutex("m"));
    queued(&quorum.0[0], "m", 1).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = within("the lock is handed off", SHORT_TIMEOUT, next).await.unwrap().unwrap();
    let is_misconfigured =
        |vote: &Vote| matches!(vote, Vote::Failed(error) if error.kind() == ErrorKind::Misconfigured);
    eventually("the guard's votes say why", LONG, || {
        next.votes()
            .unwrap()
            .nodes
            .iter()
            .any(|node| node.node.ends_with(&bad.to_string()) && is_misconfigured(&node.vote))
    })
    .await;
    drop(next);
    with_password("right-secret").check().await.unwrap();
}

/// Adding the node's name must not drop the advice.
#[tokio::test(flavor = "multi_thread")]
async fn an_error_of_one_node_keeps_its_advice() {
    let quorum = TestNodes::start_initialized(3).await;
    quorum.0[1].cli(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    let error = quorum.locks().check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["password", &quorum.0[1].port().to_string()]);
}

/// With quarantine off, a node that persists every write can vote as soon as it has restarted.
#[tokio::test(flavor = "multi_thread")]
async fn without_quarantine_a_node_that_kept_everything_votes_at_once() {
    let durable = ["--appendonly", "yes", "--appendfsync", "always"];
    let mut quorum = TestNodes(crate::redlock::quorum::start(3, |_| Node::start(&durable).unwrap()));
    let redlock = quorum.redlock().quarantine(false);
    quorum.initialize_with(redlock.clone()).await;
    let locks = quorum_locks(redlock.clone());
    let guard = locks.mutex("m").acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    for node in &mut quorum.0[..2] {
        node.terminate().unwrap();
        node.restart().unwrap();
    }
    // The nodes kept the lock. Wait until it reappears, because a node shows no keys while it loads its data.
    quorum.held_on("m", 3).await;
    for locks in [locks, quorum_locks(redlock)] {
        let other = locks.mutex("other").acquire_timeout(LONG).await.unwrap();
        assert_eq!(other.release().await.unwrap(), Release::Released);
    }
    guard.ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn quorum_without_its_passwords_is_misconfigured() {
    let quorum = TestNodes::start(3);
    for node in &quorum.0 {
        node.cli(&["CONFIG", "SET", "requirepass", "right-secret"]).unwrap();
    }
    let locks = quorum.locks();
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["password"]);
    let error = within("an answer", ms(9000), locks.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["password"]);
    // The error names each node.
    for port in quorum.ports().into_iter().take(2) {
        assert!(error.to_string().contains(&port.to_string()), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn semaphores_are_refused_with_the_reason() {
    let quorum = TestNodes::start_initialized(3).await;
    let error = quorum.locks().semaphore("s", 2).try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unsupported, &["2 permits", "3 of 3 nodes", "semaphores=true"]);
    let allowed = || quorum_locks(quorum.redlock().semaphores(true));
    let (one, two, three) = (allowed(), allowed(), allowed());
    let first = one.semaphore("s", 2).acquire().await.unwrap();
    let second = two.semaphore("s", 2).acquire().await.unwrap();
    assert_eq!(vote_counts(first.votes()), (3, 0, 0, Verdict::Acquired));
    assert!(three.semaphore("s", 2).try_acquire().await.unwrap().is_none());
    assert_eq!(second.release().await.unwrap(), Release::Released);
    assert!(within("a permit", SHORT_TIMEOUT, three.semaphore("s", 2).acquire()).await.is_ok());
}

/// Corresponds to RedLock.net's `ConfigurationChanged` event.
#[tokio::test(flavor = "multi_thread")]
async fn node_changes_are_reported() {
    let mut quorum = TestNodes::start_initialized(3).await;
    let reported: Arc<Mutex<Vec<QuorumStatus>>> = Arc::default();
    let reports = reported.clone();
    let redlock = quorum.redlock().longest_lease(ms(60_000)).on_change(move |status| {
        reports.lock().unwrap().push(status.clone());
    });
    let backend = RedlockBackend::new(redlock).unwrap();
    let watch = backend.watch();
    assert!(!watch.status().has_quorum(), "nothing is connected yet");
    let locks = Locks::new(backend);
    locks.check().await.unwrap();
    let status = watch.status();
    assert_eq!((status.needed, status.nodes.len(), status.voting()), (2, 3, 3), "{status}");
    assert!(status.has_quorum());
    assert!(reported.lock().unwrap().last().is_some_and(|status| status.voting() == 3));
    quorum.0[0].kill().unwrap();
    let _guard = locks.mutex("m").lease(ms(6000)).acquire().await.unwrap();
    eventually("one is down", LONG, || watch.status().voting() == 2).await;
    assert!(watch.status().has_quorum());
    assert!(!watch.status().nodes[0].is_connected);
    quorum.0[1].kill().unwrap();
    eventually("there is no quorum", LONG, || !watch.status().has_quorum()).await;
    eventually("the change was reported", LONG, || {
        reported.lock().unwrap().last().is_some_and(|last| !last.has_quorum())
    })
    .await;
    // The nodes restart empty. They connect, but may have lost locks.
    for nth in [0, 1] {
        quorum.0[nth].restart().unwrap();
    }
    let start = Instant::now();
    loop {
        // The result doesn't matter here.
        let _ = locks.mutex("other").acquire_timeout(ms(200)).await;
        let status = watch.status();
        if status.nodes[..2].iter().all(|node| node.is_connected && node.set_aside.is_some()) {
            break;
        }
        assert!(start.elapsed() < LONG, "{status}");
    }
    assert!(!watch.status().has_quorum(), "{}", watch.status());
    let shown = watch.status().to_string();
    assert!(shown.contains("quarantined"), "{shown}");
    let count = reported.lock().unwrap().len();
    assert!((3..60).contains(&count), "reported {count} times");
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_reuse_their_connections_until_closed() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.locks();
    for nth in 0..20 {
        let guard = locks.mutex(format!("m{}", nth % 3)).acquire().await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    let connections = |nth: usize| {
        let list = quorum.0[nth].cli(&["CLIENT", "LIST"]).unwrap().to_string();
        list.lines().filter(|line| line.contains("name=pilotman")).count()
    };
    for nth in 0..3 {
        eventually("one connection to each node", LONG, || connections(nth) == 1).await;
    }
    let held = locks.mutex("held").acquire().await.unwrap();
    drop(locks.mutex("dropped").acquire().await.unwrap());
    locks.close().await;
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    assert_eq!(quorum.holding("dropped"), 0, "close() should wait until dropped guards are released");
    held.ensure_held().unwrap();
    quorum.held_on("held", 3).await;
    assert_eq!(held.release().await.unwrap(), Release::Released);
    for nth in 0..3 {
        eventually("the connections end with the last guard", LONG, || connections(nth) == 0).await;
    }
    quorum.nothing_left(SHORT_TIMEOUT).await;
    // Another client still works.
    assert!(quorum.locks().mutex("m").try_acquire().await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dropped_acquire_leaves_nothing_in_any_node() {
    let quorum = TestNodes::start_initialized(3).await;
    let (holder, other) = (quorum.ready().await, quorum.ready().await);
    for nth in 0..30_u64 {
        let guard = holder.mutex("m").acquire().await.unwrap();
        let waiting = waiter(&other.mutex("m"));
        tokio::time::sleep(Duration::from_micros(nth * 200)).await;
        // Drop the waiting acquire during a request, during the wait, or just at the grant.
        let release = tokio::spawn(guard.release());
        tokio::time::sleep(Duration::from_micros((nth % 5) * 150)).await;
        waiting.abort();
        drop(waiting.await);
        assert_eq!(within("an answer", LONG, release).await.unwrap().unwrap(), Release::Released);
        // Also drop a single attempt in flight.
        drop(tokio::time::timeout(Duration::from_micros(nth * 50), other.mutex("m").try_acquire()).await);
    }
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

#[test]
fn a_cancelled_blocking_wait_leaves_nothing_in_any_node_in_real_time() {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let quorum = runtime.block_on(TestNodes::start_initialized(3));
    let (holder, other) = (blocking::Locks::from(quorum.locks()), blocking::Locks::from(quorum.locks()));
    let guard = holder.mutex("m").acquire().unwrap();
    let cancel = CancelToken::new();
    thread::scope(|scope| {
        let waits: Vec<_> = ["m", "m", "m"]
            .into_iter()
            .map(|name| {
                let lock = other.mutex(name).with_cancel(&cancel);
                scope.spawn(move || lock.acquire().map(drop).unwrap_err())
            })
            .collect();
        runtime.block_on(queued(&quorum.0[2], "m", 1));
        let start = Instant::now();
        cancel.cancel();
        for wait in waits {
            assert_eq!(wait.join().unwrap().kind(), ErrorKind::Cancelled);
        }
        assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    });
    for node in &quorum.0 {
        runtime.block_on(queued(node, "m", 0));
    }
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().unwrap(), Release::Released);
    runtime.block_on(quorum.nothing_left(SHORT_TIMEOUT));
}

/// If a node is missing at first use, the others can't prove that they lost no lock. So they are quarantined, and the
/// error says so.
#[tokio::test(flavor = "multi_thread")]
async fn first_use_with_a_missing_node_reports_quarantine() {
    let mut quorum = TestNodes::start(3);
    quorum.0[2].kill().unwrap();
    let locks = quorum_locks(quorum.redlock().longest_lease(LONGEST_LEASE));
    let error = within("an answer", LONG, locks.mutex("m").lease(LONGEST_LEASE).try_acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::NoQuorum, &["quarantined for the longest lease"]);
    let start = Instant::now();
    drop(within("they vote again", LONG, locks.mutex("m").lease(LONGEST_LEASE).acquire()).await.unwrap());
    println!("after {:?}", start.elapsed());
    // Without quarantine, they vote at once.
    let mut quorum = TestNodes::start(3);
    quorum.0[2].kill().unwrap();
    let locks = quorum_locks(quorum.redlock().quarantine(false));
    assert!(within("an answer", SHORT_TIMEOUT, locks.mutex("m").try_acquire()).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts three servers"]
async fn reading_a_record_reports_a_configuration_error() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum_locks(quorum.redlock().name("another"));
    let error = locks.election("e").leader().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["another set of nodes"]);
}
