//! Tests releases that are repeated, late, or follow a loss.

use std::time::{Duration, Instant};

use pilotman_core::{Guard, HoldState, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Flow;

use crate::common::{LONG, SAFE_LEASE, SHORT_TIMEOUT, THEIRS, eventually, ms, within};
use crate::redlock::quorum::{FAST_LIMIT, TestNodes, checked, scripts_run};

const LEASE: Duration = Duration::from_secs(2);

/// A lost reply makes the client release twice. The next holder keeps the lock.
#[tokio::test(flavor = "multi_thread")]
async fn double_release_is_harmless() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (ours, others) = (proxies.ready().await, quorum.ready().await);
    for _ in 0..2 {
        let guard = ours.mutex("m").acquire().await.unwrap();
        quorum.held_on("m", 3).await;
        let lost: Vec<_> = proxies.0.iter().map(pilotman_testkit::proxy::Proxy::lost_replies).collect();
        for proxy in &proxies.0 {
            proxy.lose_reply("EVALSHA", 0);
        }
        let released = tokio::spawn(guard.release());
        let next = within("it is released", LONG, others.mutex("m").acquire()).await.unwrap();
        for (proxy, lost) in proxies.0.iter().zip(lost) {
            assert!(proxy.wait_lost_replies(lost + 1, LONG));
        }
        assert_eq!(within("an answer", LONG, released).await.unwrap().unwrap(), Release::Released);
        next.ensure_held().unwrap();
        quorum.held_on("m", 3).await;
        assert_eq!(next.release().await.unwrap(), Release::Released);
        quorum.nothing_left(SHORT_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn release_of_an_expired_lock_reports_it_without_retries_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let (ours, others) = (proxies.ready().await, quorum.ready().await);
    let guard = ours.mutex("m").lease(LEASE).acquire().await.unwrap();
    // A release is rightly repeated on a node that hasn't answered the acquire.
    quorum.granted_by_all(&guard).await;
    for proxy in &proxies.0 {
        proxy.requests(Flow::Hold);
    }
    let next = within("the lease ends", LONG, others.mutex("m").lease(SAFE_LEASE).acquire()).await.unwrap();
    assert_eq!(guard.state(), HoldState::Lost);
    for proxy in &proxies.0 {
        proxy.pass().unwrap();
    }
    // Neither the requests that the proxies held back nor the successor's follow-up renewals may count as retries.
    checked(ours.clone()).await;
    quorum.granted_by_all(&next).await;
    quorum.held_on("m", 3).await;
    let before: Vec<_> = quorum.0.iter().map(scripts_run).collect();
    let start = Instant::now();
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Expired));
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    tokio::time::sleep(ms(1000)).await;
    for (node, before) in quorum.0.iter().zip(before) {
        let script_count = scripts_run(node) - before;
        assert!(script_count <= 6, "{script_count} scripts after a release");
    }
    next.ensure_held().unwrap();
    assert_eq!(quorum.holding("m"), 3, "a late release takes nothing from its successor");
}

/// The keys are gone, and only the release notices.
#[tokio::test(flavor = "multi_thread")]
async fn release_of_a_deleted_lock_reports_the_loss_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").acquire().await.unwrap();
    quorum.granted_by_all(&guard).await;
    for node in &quorum.0[1..] {
        node.cli(&["DEL", "m"]).unwrap();
    }
    let start = Instant::now();
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// The lock is still held with two votes of three.
#[tokio::test(flavor = "multi_thread")]
async fn release_with_one_vote_gone_reports_no_loss() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    for nth in 0..3 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        quorum.held_on("m", 3).await;
        quorum.0[nth].cli(&["DEL", "m"]).unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        quorum.nothing_left(SHORT_TIMEOUT).await;
    }
}

/// Starts three nodes and acquires the lock on the first two. Another program has the lock on the third.
async fn bare_majority() -> (TestNodes, Guard) {
    let quorum = TestNodes::start_initialized(3).await;
    quorum.0[2].cli(&["SET", "m", THEIRS, "PX", "600000"]).unwrap();
    let guard = quorum.ready().await.mutex("m").acquire().await.unwrap();
    (quorum, guard)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts three servers for each case"]
async fn bare_majority_with_a_failed_voter_is_released_in_real_time() {
    keep_defaults();
    let mut times = Vec::new();
    for _ in 0..3 {
        let (mut quorum, guard) = bare_majority().await;
        quorum.0[1].freeze().unwrap();
        let start = Instant::now();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        times.push(start.elapsed());
        quorum.0[1].thaw().unwrap();
        quorum.held_on("m", 1).await;
    }
    assert!(times.iter().any(|time| *time < FAST_LIMIT), "each release waited for the hung node: {times:?}");
    let (mut quorum, guard) = bare_majority().await;
    quorum.0[1].kill().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a request has to time out"]
async fn bare_majority_with_a_deleted_key_is_lost() {
    keep_defaults();
    for hung in [1, 2] {
        let (mut quorum, guard) = bare_majority().await;
        quorum.0[hung].freeze().unwrap();
        quorum.0[0].cli(&["DEL", "m"]).unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    }
}

/// A *fill* copies a hold to a node that lacks it. After `NOSCRIPT`, the fill is sent again, and so can arrive after
/// the release.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it waits for two renewals"]
async fn fill_that_follows_the_release_is_undone() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let (proxies, node) = (quorum.proxies(), &quorum.0[2]);
    let locks = proxies.ready().await;
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let other = locks.mutex("other").acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    // Flush the scripts. A release and a renewal then reload theirs, so only the script for fills is missing.
    node.cli(&["SCRIPT", "FLUSH"]).unwrap();
    other.release().await.unwrap();
    eventually("a renewal", LONG, || guard.renewals() > 0).await;
    tokio::time::sleep(ms(300)).await;
    node.cli(&["CONFIG", "RESETSTAT"]).unwrap();
    proxies.0[2].delay(ms(0), ms(200));
    node.cli(&["DEL", "m"]).unwrap();
    let reports = |text| node.cli(&["INFO", "all"]).unwrap().to_string().contains(text);
    eventually("the fill fails", LONG, || reports("errorstat_NOSCRIPT")).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    eventually("the fill is repeated", LONG, || reports("cmdstat_eval:")).await;
    quorum.nothing_left(SAFE_LEASE / 2).await;
}
