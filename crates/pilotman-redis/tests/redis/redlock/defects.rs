//! Tests that known defects of other libraries don't occur here.
//!
//! Other files cover these defects:
//!
//! - rslock unlocks when `extend` fails (`renewal::transient_oom…`), and waits for a hung node (`hung`).
//! - rslock panics on a short lease, and doesn't release a dropped guard (`renewal`).
//! - redsync holds a lock on only a bare majority of the nodes (`faults`).
//! - Redisson fails to renew some locks, renews others endlessly, and overflows the stack on many (`renewal`).
//! - rueidislock waits for an expiry notification that doesn't come (`waiting::waiter_wakes…`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, HoldState, LockOptions, Primitive, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::timing::mostly_within;

use crate::common::{LONG, SAFE_LEASE, SHORT_TIMEOUT, THEIRS, eventually, granted, ms, waiter, within};
use crate::redlock::quorum::{FAST_LIMIT, TestNodes, queued, scripts_run};

/// Guards against a defect of rslock.
///
/// The library kept a grant that arrived too late to use.
#[tokio::test(flavor = "multi_thread")]
async fn late_grant_is_not_kept() {
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    // The requests arrive at once, and the replies are delayed.
    proxies.0.iter().for_each(|proxy| proxy.delay(Duration::ZERO, ms(8000)));
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert!([ErrorKind::NoQuorum, ErrorKind::Unavailable].contains(&error.kind()), "{error}");
    // The grants are released before their lease ends.
    quorum.nothing_left(SHORT_TIMEOUT).await;
    proxies.0.iter().for_each(|proxy| proxy.pass().unwrap());
    drop(within("the lock is free", LONG, locks.mutex("m").acquire()).await.unwrap());
}

/// Guards against a defect of rslock.
///
/// The library trusted the first node's reply about whether a lock was free.
#[tokio::test(flavor = "multi_thread")]
async fn status_does_not_trust_the_first_node() {
    let quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let holders = || async { locks.inspect("m", Primitive::Mutex).await.unwrap().holders };
    quorum.0[0].cli(&["SET", "m", THEIRS, "PX", "60000"]).unwrap();
    assert_eq!(holders().await.len(), 0, "one node is no quorum");
    quorum.0[0].cli(&["DEL", "m"]).unwrap();
    let guard = locks.mutex("m").acquire().await.unwrap();
    quorum.granted_by_all(&guard).await;
    for node in &quorum.0 {
        assert_eq!(holders().await.len(), 1);
        assert_eq!(holders().await[0].token, guard.token());
        node.cli(&["DEL", "m"]).unwrap();
        if node.port() == quorum.0[0].port() {
            assert_eq!(holders().await.len(), 1, "two of three have it");
        } else {
            assert_eq!(holders().await.len(), 0, "{}", node.port());
            break;
        }
    }
}

/// Guards against a defect of rslock.
///
/// The work under a lock paused during each extension.
#[tokio::test(flavor = "multi_thread")]
async fn work_continues_during_a_renewal() {
    let mut quorum = TestNodes::start_initialized(3).await;
    // A renewal waits 3 s for frozen nodes, which is longer than the work may pause below.
    let locks = quorum.ready().await.with_options(LockOptions::default().operation_timeout(ms(4000)));
    let ticks = Arc::new(AtomicU64::new(0));
    let (ticking, mutex) = (ticks.clone(), locks.mutex("m").lease(SAFE_LEASE));
    let work = tokio::spawn(async move {
        mutex
            .run(|_| async move {
                loop {
                    tokio::time::sleep(ms(5)).await;
                    ticking.fetch_add(1, Ordering::Relaxed);
                }
            })
            .await
    });
    eventually("the work starts", LONG, || ticks.load(Ordering::Relaxed) > 5).await;
    quorum.0.iter_mut().for_each(|node| node.freeze().unwrap());
    let frozen = Instant::now();
    // A renewal starts after a third of the lease.
    while frozen.elapsed() < SAFE_LEASE / 2 {
        let before = ticks.load(Ordering::Relaxed);
        eventually("the work continues", ms(2000), || ticks.load(Ordering::Relaxed) > before).await;
    }
    let ended: pilotman_core::Result<()> = within("lease expiry cancels the work", SAFE_LEASE * 2, work).await.unwrap();
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Lost);
    quorum.0.iter_mut().for_each(|node| node.thaw().unwrap());
}

/// Guards against a defect of node-redlock.
///
/// With an even number of nodes, a tied vote left the attempt pending forever.
#[tokio::test(flavor = "multi_thread")]
async fn tie_is_settled() {
    let quorum = TestNodes::start_initialized(2).await;
    let locks = [quorum.ready().await, quorum.ready().await];
    for nth in 0..20 {
        let tries = locks.each_ref().map(|locks| {
            let mutex = locks.mutex(format!("m{nth}"));
            tokio::spawn(async move { mutex.try_acquire().await })
        });
        let mut won = 0;
        for one in tries {
            let guard = within("a tie is resolved", LONG, one).await.unwrap().unwrap();
            won += usize::from(guard.is_some_and(|guard| guard.ensure_held().is_ok()));
        }
        // The winner may release before the other client tries.
        assert!(won >= 1, "nobody has won round {nth}");
    }
}

/// Guards against a defect of node-redlock.
///
/// The library measured the lease from the first try or from the last reply. The lease must start when the successful
/// request is sent.
#[tokio::test(flavor = "multi_thread")]
async fn lease_begins_when_the_request_is_sent() {
    const LEASE: Duration = Duration::from_secs(6);
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let slow = proxies.ready().await;
    proxies.0.iter().for_each(|proxy| proxy.delay(ms(150), ms(150)));
    let guard = within("an answer", LONG, slow.mutex("m").lease(LEASE).acquire()).await.unwrap();
    let left = guard.remaining().unwrap();
    assert!(left <= LEASE - ms(300) - LEASE / 100, "{left:?} after answers that took 300 ms");
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// Guards against a defect of node-redlock.
///
/// The time spent waiting must not be deducted from the lease, or from the shorter initial lease that a hand-off
/// grants.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: the wait has to last longer than an initial lease"]
async fn wait_does_not_count_against_the_lease() {
    const LEASE: Duration = Duration::from_secs(6);
    let quorum = TestNodes::start_initialized(3).await;
    let (other, holder) = (quorum.ready().await, quorum.ready().await);
    let guard = within("the lock is free", LONG, holder.mutex("m").lease(LEASE).acquire()).await.unwrap();
    let next = waiter(&other.mutex("m").lease(LEASE));
    tokio::time::sleep(LEASE * 2 / 3).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = granted("the lock is handed off", SHORT_TIMEOUT, next).await;
    let left = next.remaining().unwrap();
    assert!(left > ms(1000) && left <= LEASE, "{left:?}");
}

/// Guards against a defect of node-redlock.
///
/// Releasing an expired lock retried for seconds, and returned a generic error.
#[tokio::test(flavor = "multi_thread")]
async fn release_of_an_expired_lock_is_not_retried_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    let guard = locks.mutex("m").lease(ms(2000)).acquire().await.unwrap();
    proxies.cut_all();
    within("the lease ends", LONG, guard.lost()).await;
    let start = Instant::now();
    let released = guard.release().await.unwrap();
    assert!(matches!(released, Release::AlreadyLost(_)), "{released:?}");
    assert!(start.elapsed() < FAST_LIMIT * 2, "{:?}", start.elapsed());
}

/// Guards against a defect of redsync.
///
/// Unlock and extend had no timeout.
#[tokio::test(flavor = "multi_thread")]
async fn release_times_out_if_the_majority_hangs_in_real_time() {
    keep_defaults();
    let mut quorum = TestNodes::start_initialized(3).await;
    let locks = quorum.ready().await;
    let guard = locks.mutex("m").lease(ms(6000)).acquire().await.unwrap();
    quorum.held_on("m", 3).await;
    quorum.0[1..].iter_mut().for_each(|node| node.freeze().unwrap());
    let start = Instant::now();
    let error = guard.release().await.unwrap_err();
    assert!(start.elapsed() < ms(2000) + FAST_LIMIT * 2, "{:?}", start.elapsed());
    assert_eq!(error.kind(), ErrorKind::NoQuorum, "{error}");
    let start = Instant::now();
    locks.close().await;
    assert!(start.elapsed() < SHORT_TIMEOUT, "a close took {:?}", start.elapsed());
    quorum.0[1..].iter_mut().for_each(|node| node.thaw().unwrap());
    quorum.nothing_left(LONG).await;
}

/// Guards against a defect of Redisson.
///
/// The waiters of a process shared a small pool of subscriptions, which ran out. Some waiters missed their wake-ups.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_do_not_run_out_of_subscriptions_under_load_in_real_time() {
    const NAMES: usize = 100;
    let quorum = TestNodes::start_initialized(3).await;
    let (holder, other) = (quorum.ready().await, quorum.ready().await);
    let mut guards = Vec::new();
    for nth in 0..NAMES {
        guards.push(holder.mutex(format!("m{nth}")).acquire().await.unwrap());
        // A node that lags behind the quorum would grant the lock to the waiter, and not queue it.
        quorum.granted_by_all(&guards[nth]).await;
    }
    let waits: Vec<_> = (0..NAMES).map(|nth| waiter(&other.mutex(format!("m{nth}")))).collect();
    for nth in 0..NAMES {
        queued(&quorum.0[2], &format!("m{nth}"), 1).await;
    }
    let connections = quorum.0[0].cli(&["CLIENT", "LIST"]).unwrap().to_string();
    let ours = connections.lines().filter(|line| line.contains("name=pilotman")).count();
    assert_eq!(ours, 2, "each client should have one connection");
    let start = Instant::now();
    drop(guards);
    for wait in waits {
        let guard = granted("each waiter is woken", LONG, wait).await;
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    }
    println!("{NAMES} hand-offs in {:?}", start.elapsed());
    quorum.nothing_left(SHORT_TIMEOUT).await;
}

/// Guards against a defect of DistributedLock.
///
/// Waiters polled, and took up to 800 ms to notice a release.
#[tokio::test(flavor = "multi_thread")]
async fn waiters_do_not_poll_in_real_time() {
    let quorum = TestNodes::start_initialized(3).await;
    let (holder, other) = (quorum.ready().await, quorum.ready().await);
    let mut times = Vec::new();
    for _ in 0..10 {
        let guard = holder.mutex("m").acquire().await.unwrap();
        let next = waiter(&other.mutex("m"));
        for node in &quorum.0 {
            queued(node, "m", 1).await;
        }
        let start = Instant::now();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        let next = granted("the lock is handed off", SHORT_TIMEOUT, next).await;
        times.push(start.elapsed());
        assert_eq!(next.release().await.unwrap(), Release::Released);
    }
    mostly_within("a hand-off", ms(600), &times);
    let guard = holder.mutex("m").acquire().await.unwrap();
    let next = waiter(&other.mutex("m"));
    queued(&quorum.0[0], "m", 1).await;
    tokio::time::sleep(ms(300)).await;
    let before = scripts_run(&quorum.0[0]);
    tokio::time::sleep(ms(2000)).await;
    let requests = scripts_run(&quorum.0[0]) - before;
    assert!(requests <= 6, "asked {requests} times in two seconds");
    drop(guard);
    drop(granted("the lock is handed off", SHORT_TIMEOUT, next).await);
}

/// Guards against a defect of DistributedLock.
///
/// A late reply to one renewal was taken as the reply to the next.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a lease has to pass"]
async fn old_renewal_does_not_count_for_a_new_one_in_real_time() {
    const LEASE: Duration = Duration::from_secs(3);
    keep_defaults();
    let quorum = TestNodes::start_initialized(3).await;
    let proxies = quorum.proxies();
    let locks = proxies.ready().await;
    let guard = locks.mutex("m").lease(LEASE).acquire().await.unwrap();
    eventually("renewed", LONG, || guard.renewals() >= 1).await;
    // Delay the next replies until the lease has nearly ended.
    proxies.0.iter().for_each(|proxy| proxy.replies(pilotman_testkit::proxy::Flow::Hold));
    let delayed_since = Instant::now();
    let before = guard.remaining().unwrap();
    eventually("the lease has nearly ended", LEASE, || guard.remaining().unwrap() < ms(600)).await;
    assert!(delayed_since.elapsed() >= before - ms(900), "it was extended without an answer");
    // The late replies belong to old requests, and the keys are gone by now.
    for node in &quorum.0 {
        node.cli(&["DEL", "m"]).unwrap();
    }
    proxies.0.iter().for_each(|proxy| proxy.replies(pilotman_testkit::proxy::Flow::Pass));
    let start = Instant::now();
    while guard.state() != HoldState::Lost {
        assert!(start.elapsed() < LEASE, "replies from before the loss kept the hold alive");
        tokio::time::sleep(ms(2)).await;
    }
}
