//! Tests that a holder is recognized by its token, whichever majority of the nodes answers.

use std::time::Duration;

use pilotman_core::{JobStart, JobState, Locks};
use pilotman_testkit::servers::redis::Node;

use crate::common::{LONG, THEIRS, eventually, get};
use crate::redlock::quorum::{TestNodes, queued};

/// Short, because the tests wait for renewals.
const LEASE: Duration = Duration::from_secs(9);

/// Returns the token in a node's copy of the mutex `m`.
fn token_on(node: &Node) -> Option<u64> {
    get(node, "m")?.split(':').nth(2)?.parse().ok()
}

async fn job_state(locks: &Locks) -> JobState {
    locks.mutex("m").job().status().await.unwrap().last_run.unwrap().state
}

#[tokio::test(flavor = "multi_thread")]
async fn run_looks_crashed_during_a_rolling_restart_only_if_it_has_crashed() {
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[0].restart().unwrap();
    // A restarted node takes its token from its own clock, which is usually past the proposal. This makes sure of it.
    quorum.0[0].cli(&["SET", "pilotman:quorum:token:mutex:{m}", "8000000000000000"]).unwrap();
    let locks = quorum.ready().await;
    let mutex = locks.mutex("m").lease(LEASE);
    let guard = mutex.fenced().unwrap().acquire().await.unwrap();
    let start = mutex.job().tick("1").start(&guard).await.unwrap();
    assert!(matches!(start, JobStart::Started(_)));
    eventually("a renewal", LONG, || guard.renewals() > 0).await;

    quorum.0[1].freeze().unwrap();
    assert_eq!(job_state(&locks).await, JobState::Running);
    quorum.0[1].thaw().unwrap();

    // The run records no end, and somebody else takes its lock.
    guard.release().await.unwrap();
    let other = quorum.ready().await;
    let next = other.mutex("m").lease(LEASE).fenced().unwrap().acquire().await.unwrap();
    eventually("a renewal", LONG, || next.renewals() > 0).await;
    quorum.0[1].kill().unwrap();
    assert_eq!(job_state(&locks).await, JobState::Crashed);
}

#[tokio::test(flavor = "multi_thread")]
async fn early_grant_of_a_quarantined_node_gets_the_holders_token() {
    let mut quorum = TestNodes::start_initialized(3).await;
    quorum.0[0].restart().unwrap();
    for node in &quorum.0[1..] {
        node.cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    }
    let locks = quorum.ready().await;
    let mutex = locks.mutex("m").lease(LEASE).fenced().unwrap();

    let (guard, ()) = tokio::join!(mutex.acquire(), async {
        queued(&quorum.0[1], "m", 1).await;
        quorum.held_on("m", 3).await;
        for node in &quorum.0[1..] {
            node.cli(&["DEL", "m"]).unwrap();
        }
    });

    let guard = guard.unwrap();
    eventually("the node has the holder's token", LONG, || token_on(&quorum.0[0]) == Some(guard.token())).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_show_the_token_of_a_local_hand_off_after_a_restart() {
    let mut quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let mutex = locks.mutex("m").lease(LEASE).fenced().unwrap();
    let first = mutex.acquire().await.unwrap();
    let (second, released) = tokio::join!(mutex.acquire(), first.release());
    released.unwrap();
    let second = second.unwrap();
    quorum.granted_by_all(&second).await;

    quorum.0[0].restart().unwrap();

    let has_token = |node| token_on(node) == Some(second.token());
    eventually("all nodes have the holder's token", LONG, || quorum.0.iter().all(has_token)).await;
}
