//! Tests which votes make a quorum, and how they are reported.

use pilotman_core::{Error, ErrorKind, Release, Verdict, blocking};
use tokio::runtime::Runtime;

use crate::common::{LONG, SHORT_TIMEOUT, THEIRS, assert_error, ms, within};
use crate::redlock::quorum::{TestNodes, queued, vote_counts};

fn kill(quorum: &mut TestNodes, nodes: impl IntoIterator<Item = usize>) {
    for node in nodes {
        quorum.0[node].kill().unwrap();
    }
}

#[test]
fn three_of_five_nodes_grant_a_lock() {
    let mut quorum = Runtime::new().unwrap().block_on(TestNodes::start_initialized(5));
    kill(&mut quorum, [3, 4]);
    let locks = blocking::Locks::from(quorum.locks());
    let guard = locks.mutex("testredislock").acquire_timeout(LONG).unwrap();
    let (granted, conflicted, failed, verdict) = vote_counts(guard.votes());
    assert_eq!((granted, conflicted, verdict), (3, 0, Verdict::Acquired));
    assert!(failed <= 2);
    assert_eq!(guard.name(), "testredislock");
    assert_eq!(guard.release().unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn timeout_reports_the_conflicting_votes() {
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

/// A waiter refreshes its votes every second, and a vote doesn't count until the node has confirmed it again.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_a_free_lock_although_replies_take_over_a_second() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let mutex = proxies.ready().await.mutex("m");
    // A holder of another program hands nothing off, so each grant comes only with the waiter's next request.
    for node in &quorum.0 {
        node.cli(&["SET", "m", THEIRS, "EX", "3600"]).unwrap();
    }
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    for node in &quorum.0 {
        queued(node, "m", 1).await;
    }

    for (proxy, delay) in proxies.0.iter().zip([1100, 1150, 1200]) {
        proxy.delay(ms(0), ms(delay));
    }
    for node in &quorum.0 {
        node.cli(&["DEL", "m"]).unwrap();
    }

    let guard = within("the grant", LONG, waiter).await.unwrap().unwrap();
    guard.ensure_held().unwrap();
}

async fn error_with_dead_nodes(nodes: usize, killed: usize) -> Error {
    let mut quorum = TestNodes::start_initialized(nodes).await;
    kill(&mut quorum, 0..killed);
    within("an answer", SHORT_TIMEOUT, quorum.locks().mutex("m").try_acquire()).await.unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_nodes_are_no_quorum() {
    let error = error_with_dead_nodes(3, 3).await;
    assert_error(&error, ErrorKind::NoQuorum, &["0 of 3 nodes", "2 needed"]);
    let (granted, conflicted, failed, verdict) = vote_counts(error.votes().cloned());
    assert_eq!((granted, conflicted, verdict), (0, 0, Verdict::NoQuorum));
    assert!(failed >= 2, "{error}");
    assert!(error.is_retryable());
}

#[tokio::test(flavor = "multi_thread")]
async fn three_of_six_nodes_are_no_quorum() {
    let error = error_with_dead_nodes(6, 3).await;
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

#[tokio::test(flavor = "multi_thread")]
async fn race_has_one_winner() {
    race(3, 20).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn race_on_an_even_number_of_nodes_has_one_winner() {
    race(4, 20).await;
}
