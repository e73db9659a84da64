//! Tests requests that are executed but whose replies are lost.

use pilotman_core::{HoldState, Release};
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{
    LONG, SAFE_LEASE, SHORT_TIMEOUT, eventually, get, granted, locks_at, ms, nothing_left, queued, waiter,
};

#[tokio::test(flavor = "multi_thread")]
async fn acquire_is_retried_after_a_lost_reply() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks_at(proxy.port());
    locks.check().await.unwrap();
    let (rw, semaphore, mutex) = (locks.rw_lock("lost-rw"), locks.semaphore("lost-s", 1), locks.mutex("lost-m"));
    for (nth, lock) in [&*mutex, rw.reader(), rw.writer(), &*semaphore].into_iter().enumerate() {
        proxy.lose_reply(lock.name(), 0);
        // A single attempt succeeds, because the retry recognises the hold that the first request created.
        let guard = lock.try_acquire().await.unwrap().expect("the lock is free");
        assert!(proxy.wait_lost_replies(nth + 1, LONG), "no reply was lost");
        guard.ensure_held().unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        nothing_left(&node, SHORT_TIMEOUT).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_acquire_leaves_nothing() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks_at(proxy.port());
    locks.check().await.unwrap();
    proxy.replies(Flow::Hold);
    let attempt = waiter(&locks.mutex("m"));
    eventually("the server has granted the lock", LONG, || get(&node, "m").is_some()).await;
    // Also hold back the release that the client sends when the attempt is cancelled.
    proxy.requests(Flow::Hold);
    attempt.abort();
    assert!(attempt.await.unwrap_err().is_cancelled());
    assert!(get(&node, "m").is_some());
    proxy.cut(Cut::Reset);
    proxy.pass().unwrap();
    // The key must be gone long before its 30 s lease expires.
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn release_survives_a_lost_reply() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (locks, others) = (locks_at(proxy.port()), locks_at(node.port()));
    for round in 0..2 {
        let guard = locks.mutex("m").acquire().await.unwrap();
        let next = (round == 1).then(|| waiter(&others.mutex("m")));
        if next.is_some() {
            queued(&node, "m", 1).await;
        }
        proxy.lose_reply("EVALSHA", 0);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        assert!(proxy.wait_lost_replies(round + 1, LONG), "no reply was lost");
        if let Some(next) = next {
            let next = granted("the lock is handed off once", SHORT_TIMEOUT, next).await;
            tokio::time::sleep(ms(100)).await;
            next.ensure_held().unwrap();
            assert!(get(&node, "m").is_some(), "the repeated release freed the next holder's lock");
        }
    }
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_survives_a_lost_reply() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let locks = locks_at(proxy.port());
    let guard = locks.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    for round in 0..2 {
        proxy.lose_reply("EVALSHA", 0);
        assert!(proxy.wait_lost_replies(round + 1, LONG), "no reply was lost");
    }
    let before = guard.renewals();
    eventually("the hold is renewed", LONG, || guard.renewals() > before || guard.state() == HoldState::Lost).await;
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(node.cli(&["EXISTS", "m"]).unwrap(), Reply::Integer(0));
}
