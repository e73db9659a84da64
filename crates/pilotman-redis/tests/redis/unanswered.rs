//! Tests requests that are stuck in a silent connection, while new connections work.

use pilotman_core::{ErrorKind, Lock, Locks, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::redis::Node;

use crate::common::{LONG, SHORT_TIMEOUT, eventually, get, locks_at, ms, nothing_left, within};
use crate::redlock::quorum::{TestNodes, scripts_run};

#[tokio::test(flavor = "multi_thread")]
async fn request_after_a_timeout_gets_a_new_connection_in_real_time() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks_at(proxy.port());
    let (held, election) = (locks.mutex("held").acquire().await.unwrap(), locks.election("e"));
    proxy.stall_existing();
    assert_eq!(election.leader().await.unwrap_err().kind(), ErrorKind::Unavailable);
    let (mutex, plain) = (locks.mutex("m"), locks.mutex("plain").without_token());
    let (leader, released, first, second) =
        tokio::join!(election.leader(), held.release(), mutex.try_acquire(), plain.try_acquire());
    assert!(leader.unwrap().is_none());
    assert_eq!(released.unwrap(), Release::Released);
    for guard in [first, second] {
        assert_eq!(guard.unwrap().expect("there is no rival").release().await.unwrap(), Release::Released);
    }
    assert_eq!(locks.close_and_report(SHORT_TIMEOUT).await, [""; 0]);
    nothing_left(&node, ms(0)).await;
}

fn deny_kill(node: &Node) {
    node.cli(&["ACL", "SETUSER", "default", "-client|kill"]).unwrap();
}

/// Leaves an acquire in the stalled connections, and undoes it over new ones.
async fn overtake_acquire(locks: &Locks, lock: &Lock, nodes: &[Node], proxies: &[Proxy]) {
    locks.check().await.unwrap();
    proxies.iter().for_each(Proxy::stall_existing);
    let reconnect = async {
        // A request that meets the silence replaces the connection.
        while proxies.iter().any(|proxy| proxy.connections() < 2) {
            drop(tokio::time::timeout(ms(100), locks.check()).await);
        }
        locks.check().await.unwrap();
        nodes.iter().map(scripts_run).collect::<Vec<_>>()
    };
    let before = tokio::select! {
        biased;
        outcome = lock.try_acquire() => panic!("the acquire is not stuck: {outcome:?}"),
        before = within("new connections work", LONG, reconnect) => before,
    };
    for (node, before) in nodes.iter().zip(before) {
        eventually("the undo has run", LONG, || scripts_run(node) > before).await;
    }
}

/// Delivers the stuck acquire, and asserts that it doesn't block the lock.
async fn assert_late_acquire_is_undone(locks: &Locks, lock: &Lock, nodes: &[Node], proxies: &[Proxy]) {
    proxies.iter().for_each(Proxy::resume_existing);
    eventually("the old connections end", LONG, || proxies.iter().all(|proxy| proxy.open_connections() == 1)).await;
    drop(lock.try_acquire().await.unwrap().expect("there is no rival"));
    assert_eq!(locks.close_and_report(LONG).await, [""; 0]);
    eventually("the lock is free", SHORT_TIMEOUT, || nodes.iter().all(|node| get(node, "m").is_none())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_that_arrives_after_its_undo_leaves_no_lock() {
    let case = async |may_kill: bool, has_token: bool| {
        let nodes = [Node::start(&[]).unwrap()];
        if !may_kill {
            deny_kill(&nodes[0]);
        }
        let proxies = [Proxy::in_front_of(nodes[0].port()).unwrap()];
        let locks = locks_at(proxies[0].port());
        let mutex = if has_token { locks.mutex("m") } else { locks.mutex("m").without_token() };
        overtake_acquire(&locks, &mutex, &nodes, &proxies).await;
        assert_late_acquire_is_undone(&locks, &mutex, &nodes, &proxies).await;
    };
    tokio::join!(case(true, true), case(false, true), case(false, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_that_reaches_a_quorum_after_its_undo_leaves_no_lock() {
    let nodes = TestNodes::start_initialized(3).await;
    nodes.0.iter().for_each(deny_kill);
    let proxies = nodes.proxies();
    let locks = proxies.ready().await;
    let mutex = locks.mutex("m");
    overtake_acquire(&locks, &mutex, &nodes.0, &proxies.0).await;
    assert_late_acquire_is_undone(&locks, &mutex, &nodes.0, &proxies.0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stuck_acquire_is_reported_and_hides_no_rival() {
    let nodes = [Node::start(&[]).unwrap()];
    deny_kill(&nodes[0]);
    let proxies = [Proxy::in_front_of(nodes[0].port()).unwrap()];
    let locks = locks_at(proxies[0].port());
    let mutex = locks.mutex("m").lease(LONG * 2);
    overtake_acquire(&locks, &mutex, &nodes, &proxies).await;
    let _rival = locks_at(nodes[0].port()).mutex("m").acquire().await.unwrap();
    assert!(mutex.try_acquire().await.unwrap().is_none());
    assert_eq!(locks.close_and_report(ms(100)).await, ["m"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_were_never_reached_leave_nothing_to_report() {
    let nodes = TestNodes::start_initialized(3).await;
    for down in [3, 2] {
        let proxies = nodes.proxies();
        (0..down).for_each(|node| proxies.cut(node));
        let locks = proxies.locks();
        // This connects the remaining node.
        locks.check().await.unwrap_err();
        let error = locks.mutex("m").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error}");
        assert!(down < 3 || error.has_no_effect(), "{error:?}");
        assert_eq!(locks.close_and_report(SHORT_TIMEOUT).await, [""; 0]);
        assert_eq!(nodes.holding("m"), 0);
    }
}
