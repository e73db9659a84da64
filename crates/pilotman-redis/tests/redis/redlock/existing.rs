//! A quorum of connections that the program already has, and that reconnect silently.

use pilotman_core::{ErrorKind, Lock, Locks};
use pilotman_redis::{RedisNode, Redlock, RedlockBackend};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::redis::{Node, ServerVersion};
use redis::aio::ConnectionManager;

use crate::common::{LONG, SHORT_TIMEOUT, assert_error, at, considers_held, granted, ms, waiter, within};
use crate::existing::{
    assert_fails_at_once_without_its_runtime, assert_no_connection_changed, assert_take_turns, manager, program_runtime,
};
use crate::redlock::quorum::{TestNodes, checked, detach, queued, quorum_locks, redlock, start};

fn managers(nodes: &TestNodes) -> Vec<ConnectionManager> {
    nodes.ports().into_iter().map(manager).collect()
}

fn on(managers: &[ConnectionManager]) -> Redlock {
    redlock(managers.iter().cloned().map(RedisNode::connection))
}

async fn ready_on(managers: &[ConnectionManager]) -> Locks {
    checked(quorum_locks(on(managers))).await
}

/// Lets the program's own traffic reconnect, so that the locks never see an error.
async fn reconnect(mut manager: ConnectionManager) {
    let ping = async { while redis::cmd("PING").exec_async(&mut manager).await.is_err() {} };
    within("the manager reconnects", LONG, ping).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_and_notified_waiters_take_turns() {
    let nodes = TestNodes::start_initialized(3).await;
    let clients = [ready_on(&managers(&nodes)).await, nodes.ready().await, nodes.ready().await];
    assert!(clients[0].capabilities().polls_queue && clients[0].capabilities().needs_runtime);
    assert_take_turns(clients.each_ref().map(|locks| Lock::clone(&locks.mutex("m"))), async |count| {
        for node in &nodes.0 {
            queued(node, "m", count).await;
        }
    })
    .await;
    nodes.nothing_left(SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn connections_are_left_as_they_were() {
    let nodes = TestNodes::start_initialized(3).await;
    let managers = managers(&nodes);
    for (node, manager) in nodes.0.iter().zip(&managers) {
        reconnect(manager.clone()).await;
        node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
    }
    let locks = ready_on(&managers).await;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().all(|finding| !finding.about.starts_with("same-")), "{findings:?}");
    locks.close().await;
    nodes.0.iter().for_each(assert_no_connection_changed);
}

/// A holder has nodes 0 and 1, and node 1 then loses the lock. Without a quarantine, a rival would get nodes 1 and 2.
async fn assert_no_second_holder(version: ServerVersion, has_snapshot: bool, lose_lock: impl FnOnce(&mut Node)) {
    // An attempt on split votes lasts almost an operation timeout, and all three must end within the lease.
    keep_defaults();
    let mut nodes = TestNodes(start(3, |_| Node::start_version(version, &[]).unwrap())).initialize().await;
    if has_snapshot {
        nodes.0[1].cli(&["SAVE"]).unwrap();
    }
    let (proxies, managers) = (nodes.proxies(), managers(&nodes));
    let holder = proxies.ready().await;
    proxies.cut(2);
    let guard = holder.mutex("m").acquire().await.unwrap();
    // The holder must not be the one that notices.
    proxies.cut_all();
    let rival = ready_on(&managers).await;
    lose_lock(&mut nodes.0[1]);
    reconnect(managers[1].clone()).await;
    for _ in 0..3 {
        let attempt = rival.mutex("m").try_acquire().await;
        assert!(!matches!(attempt, Ok(Some(_))) && considers_held(&guard.held()), "{attempt:?}");
    }
    // The other two nodes still grant locks.
    drop(granted("another lock is free", LONG, waiter(&rival.mutex("other"))).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn node_that_restarts_empty_lets_no_second_holder_in() {
    assert_no_second_holder(ServerVersion::Debian, false, |node| node.restart().unwrap()).await;
}

/// The node still has its membership record, so only the run id reveals the restart.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_restarts_from_a_snapshot_lets_no_second_holder_in() {
    assert_no_second_holder(ServerVersion::Debian, true, |node| node.restart().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts the oldest and the newest servers"]
async fn scripts_detect_a_restart_on_all_versions() {
    for version in ServerVersion::available() {
        assert_no_second_holder(version, true, |node| node.restart().unwrap()).await;
    }
}

/// The client has just read the membership record, so it repeats the refused request without reading it again.
#[tokio::test(flavor = "multi_thread")]
async fn busy_client_gets_no_vote_from_a_node_that_restarts_from_a_snapshot() {
    let mut nodes = TestNodes::start_initialized(1).await;
    nodes.0[0].cli(&["SAVE"]).unwrap();
    let managers = managers(&nodes);
    let locks = ready_on(&managers).await;
    locks.mutex("first").acquire().await.unwrap().finish().await.unwrap();
    locks.check().await.unwrap();
    nodes.0[0].restart().unwrap();
    reconnect(managers[0].clone()).await;
    let attempt = locks.mutex("m").try_acquire().await;
    assert!(attempt.is_err(), "{attempt:?}");
}

/// Even the run id stays the same.
#[tokio::test(flavor = "multi_thread")]
async fn node_that_is_promoted_again_lets_no_second_holder_in() {
    assert_no_second_holder(ServerVersion::Debian, false, |node| {
        node.cli(&["DEL", "m"]).unwrap();
        let _primary = detach(node);
        node.cli(&["REPLICAOF", "NO", "ONE"]).unwrap();
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the longest lease has to pass"]
async fn idle_client_does_not_repeat_a_quarantine_that_is_over() {
    let mut nodes = TestNodes::start(3);
    let by_url = nodes.redlock().longest_lease(ms(4000));
    nodes.initialize_with(by_url.clone()).await;
    let idle = checked(quorum_locks(on(&managers(&nodes)).longest_lease(ms(4000)))).await;
    for node in &mut nodes.0[..2] {
        node.cli(&["SAVE"]).unwrap();
        node.restart().unwrap();
    }
    let busy = checked(quorum_locks(by_url)).await;
    drop(granted("the quarantine ends", LONG, waiter(&busy.mutex("busy"))).await);
    // Let the later of the two quarantines end too, and the idle client's clock readings expire.
    tokio::time::sleep(ms(1500)).await;
    assert!(idle.mutex("m").try_acquire().await.unwrap().is_some());
}

#[test]
fn release_fails_at_once_after_the_runtime_has_ended() {
    let nodes = program_runtime().block_on(TestNodes::start_initialized(3));
    assert_fails_at_once_without_its_runtime(async || ready_on(&managers(&nodes)).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn unsafe_quorums_are_refused() {
    let nodes = TestNodes::start_initialized(3).await;
    let (managers, ports) = (managers(&nodes), nodes.ports());
    let existing = |index: usize| RedisNode::connection(managers[index].clone());
    let unnamed = RedlockBackend::new(Redlock::new([existing(0), at(ports[1]), at(ports[2])])).unwrap_err();
    assert_error(&unnamed, ErrorKind::Misconfigured, &["quorum-name"]);
    let waiting = RedlockBackend::new(redlock([existing(0), existing(1), existing(2).wait_replicas(1, LONG)]));
    assert_error(&waiting.unwrap_err(), ErrorKind::Unsupported, &["existing connection 3", "wait-replicas"]);
    for twice in [existing(1), at(ports[1])] {
        let error = quorum_locks(redlock([existing(0), existing(1), twice])).check().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["the same server"]);
    }
    nodes.0[2].cli(&["ACL", "SETUSER", "default", "-info"]).unwrap();
    assert_error(&quorum_locks(on(&managers)).check().await.unwrap_err(), ErrorKind::Misconfigured, &["+info"]);
}
