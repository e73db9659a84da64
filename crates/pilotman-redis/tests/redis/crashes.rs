//! Tests that a lease is renewed while its holder lives, expires soon after a crash, and is never extended for another
//! holder.

use std::time::{Duration, Instant};

use pilotman_core::{HoldState, LossReason, Release};
use pilotman_redis::RedisBackend;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, THEIRS, considers_held, eventually, get, granted, locks_at, ms, nothing_left,
    queued, retrying_waiter, waiter, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn shortest_lease_is_renewed_and_handed_off_in_real_time() {
    let node = Node::start(&[]).unwrap();
    let (ours, others) = (locks_at(node.port()), locks_at(node.port()));
    let lock = |locks: &pilotman_core::Locks| locks.mutex("tiny").lease(RedisBackend::SHORTEST_LEASE);
    // On a busy machine, such a short lease can really expire. The loss must then be reported before the next grant,
    // and the test retries.
    let (mut expired, start) = (0, Instant::now());
    loop {
        let guard = granted("ours", LONG, retrying_waiter(&lock(&ours))).await;
        let next = retrying_waiter(&lock(&others));
        while guard.ensure_held().is_ok() && guard.renewals() < 5 {
            let handed_off = next.is_finished();
            assert!(!(handed_off && considers_held(&guard.held())), "two holders");
            tokio::time::sleep(ms(1)).await;
        }
        let renewals = guard.renewals();
        let released = guard.release().await;
        drop(granted("the waiter gets it", LONG, next).await);
        if matches!(released, Ok(Release::Released)) && renewals >= 5 {
            break;
        }
        expired += 1;
        assert!(start.elapsed() < LONG, "a lease of 100 ms was never renewed five times");
    }
    println!("leases of 100 ms that ended before one was renewed five times: {expired}");
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_holders_lock_is_freed_on_time_among_100_000_expiring_keys_under_load() {
    const LEASE: Duration = SAFE_LEASE;
    let node = Node::start(&[]).unwrap();
    // On a busy machine, one script for all keys would outlast the timeout of `cli`.
    let noise = "for i = 1, 1000 do redis.call('SET', 'noise:' .. ARGV[1] .. ':' .. i, i, 'PX', 3600000 + i) end";
    for part in 0..100 {
        node.cli(&["EVAL", noise, "0", &part.to_string()]).unwrap();
    }
    assert!(node.cli(&["DBSIZE"]).unwrap().integer().unwrap() >= 100_000);
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (dying, others) = (locks_at(proxy.port()), locks_at(node.port()));
    let held = [
        dying.mutex("m").lease(LEASE).acquire().await.unwrap(),
        dying.rw_lock("rw").lease(LEASE).read().await.unwrap(),
        dying.semaphore("s", 1).lease(LEASE).acquire().await.unwrap(),
    ];
    let waits = [waiter(&others.mutex("m")), waiter(others.rw_lock("rw").writer()), waiter(&others.semaphore("s", 1))];
    queued(&node, "m", 1).await;
    eventually("the leases are renewed", LONG, || held.iter().all(|guard| guard.renewals() > 0)).await;
    proxy.requests(Flow::Drop);
    let died = Instant::now();
    for (guard, next) in held.iter().zip(waits) {
        // Redis's background scan for expired keys would take minutes to reach the lock's key.
        let limit = (LEASE + SHORT_TIMEOUT).saturating_sub(died.elapsed());
        let next = granted("the waiter gets the dead holder's lock", limit, next).await;
        assert!(!considers_held(&guard.held()), "{} has two holders", guard.name());
        assert_eq!(guard.ensure_held().unwrap_err().loss(), Some(&LossReason::Expired));
        next.ensure_held().unwrap();
    }
    println!("all waiters had their locks {:?} after the holder died", died.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_is_not_extended_for_another_holder() {
    let node = Node::start(&[]).unwrap();
    let locks = locks_at(node.port());
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    let gone = locks.mutex("gone").lease(SAFE_LEASE).acquire().await.unwrap();
    node.cli(&["DEL", "m", "gone"]).unwrap();
    node.cli(&["SET", "m", THEIRS, "NX", "PX", "60000"]).unwrap();
    for guard in [&guard, &gone] {
        assert_eq!(within("the loss is reported by the next renewal", LONG, guard.lost()).await, LossReason::Gone);
        assert_eq!(guard.state(), HoldState::Lost);
    }
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    assert_eq!(gone.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    // Wait until the next renewal would have been due.
    tokio::time::sleep(SAFE_LEASE / 3).await;
    assert_eq!(get(&node, "m").as_deref(), Some(THEIRS));
    let left = node.cli(&["PTTL", "m"]).unwrap().integer().unwrap();
    assert!((50_000..=60_000).contains(&left), "{left}");
    assert_eq!(node.cli(&["EXISTS", "gone"]).unwrap(), Reply::Integer(0), "the key is not recreated");
    // A late release doesn't affect the next holder.
    let guard = locks.mutex("late").acquire().await.unwrap();
    node.cli(&["SET", "late", THEIRS, "PX", "60000"]).unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    assert_eq!(get(&node, "late").as_deref(), Some(THEIRS));
}
