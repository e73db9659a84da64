//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.
//!
//! After a grant, a waiter has one heartbeat, its *turn*, to claim the lock before the server takes it back.

use pilotman_core::{Guard, Lock, Primitive};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::wait::until_async;
use tokio::task::JoinHandle;

use crate::helpers::{
    HEARTBEAT, TIMEOUT, acquire, client, granted, ms, permit_of, proxy, release, spawn_acquire, until_queued,
};
use crate::{Fixture, assert_nothing_is_left};

/// Starts a wait behind its own proxy, and returns when the waiter is in the server's queue.
async fn queue_waiter(server: &impl Fixture, primitive: Primitive) -> (Proxy, Lock, JoinHandle<Guard>) {
    let proxy = proxy(server);
    let locks = client(server).counted().behind(&proxy).heartbeat(HEARTBEAT).connect_timeout(2 * TIMEOUT).locks();
    let lock = locks.lock("m", primitive);
    let wait = spawn_acquire(&lock);
    until_queued(server).await;
    (proxy, lock, wait)
}

/// Another client gets the lock, and the expired grant doesn't end the wait.
pub async fn stopped_waiter_loses_its_turn_and_queues_again(server: &impl Fixture) {
    use Primitive::{Mutex, Read, Write};
    keep_defaults();
    let others = client(server).locks();
    for (held, awaited) in [(Mutex, Mutex), (Read, Write), (Write, Read), (permit_of(1), permit_of(1))] {
        if !others.capabilities().supports(awaited) || !server.has_turns(awaited).await {
            continue;
        }
        println!("waiting for {awaited:?}");
        let guard = acquire(&others.lock("m", held)).await;
        let (proxy, _, wait) = queue_waiter(server, awaited).await;
        proxy.requests(Flow::Hold);
        proxy.replies(Flow::Hold);
        release(guard).await;
        let guard = acquire(&others.lock("m", held)).await;
        proxy.pass().unwrap();
        until_queued(server).await;
        tokio::time::sleep(ms(300)).await;
        assert!(!wait.is_finished(), "the expired grant must not end the wait");
        release(guard).await;
        release(granted(wait).await).await;
    }
}

/// The time limit of a turn ends with the wait, whether that is granted or cancelled.
pub async fn stopped_holder_keeps_the_lock_that_it_waited_for(server: &impl Fixture) {
    keep_defaults();
    let others = client(server).locks();
    for (primitive, is_cancelled) in [(Primitive::Mutex, false), (Primitive::Mutex, true), (permit_of(1), false)] {
        if !others.capabilities().supports(primitive) {
            continue;
        }
        let guard = acquire(&others.lock("m", primitive)).await;
        let (proxy, lock, wait) = queue_waiter(server, primitive).await;
        if is_cancelled {
            wait.abort();
            until_async("the wait ends", async || !server.is_queued().await).await;
        }
        release(guard).await;
        let guard = if is_cancelled { acquire(&lock).await } else { granted(wait).await };
        proxy.requests(Flow::Hold);
        tokio::time::sleep(HEARTBEAT * 3 / 2).await;
        let granted: Vec<_> = server.requests().await.iter().map(|request| request.is_granted).collect();
        assert_eq!(granted, [true], "{primitive:?}, after a cancelled wait: {is_cancelled}");
        drop((proxy, guard));
        assert_nothing_is_left(server).await;
    }
}
