//! Tests that each read, write and permit hold expires independently.

use std::time::{Duration, Instant};

use pilotman_core::{LossReason, Primitive, Release};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};

use crate::common::{
    LONG, SHORT_TIMEOUT, considers_held, eventually, granted, locks_at, ms, nothing_left, waiter, within,
};

async fn rw_queued(node: &Node, count: i64) {
    let queue = ["ZCARD", "pilotman:queue:rw:{rw}"];
    eventually("all waiters are queued", LONG, || node.cli(&queue).unwrap() == Reply::Integer(count)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn renewal_does_not_extend_a_dead_reader() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (dying, living, writing) = (locks_at(proxy.port()), locks_at(node.port()), locks_at(node.port()));
    let dead = dying.rw_lock("rw").lease(ms(2000)).read().await.unwrap();
    let read = living.rw_lock("rw").lease(ms(9000)).read().await.unwrap();
    let write = waiter(writing.rw_lock("rw").writer());
    rw_queued(&node, 1).await;
    proxy.requests(Flow::Drop);
    assert_eq!(within("the dead reader's lease ends", LONG, dead.lost()).await, LossReason::Expired);
    let before = read.renewals();
    eventually("the live reader is renewed", LONG, || read.renewals() > before).await;
    read.ensure_held().unwrap();
    assert!(!write.is_finished());
    let inspection = living.inspect("rw", Primitive::Read).await.unwrap();
    assert_eq!(inspection.holders.len(), 1, "{inspection:?}");
    // The live reader's renewals keep the shared key alive for longer than the 4 s timeout below, so the writer only
    // succeeds if the dead reader's hold expired independently.
    assert_eq!(read.release().await.unwrap(), Release::Released);
    drop(granted("nothing blocks the writer", ms(4000), write).await);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_waits_for_the_lease_of_a_dead_reader_and_no_longer() {
    const LEASE: Duration = Duration::from_secs(2);
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (dying, living, writing) = (locks_at(proxy.port()), locks_at(node.port()), locks_at(node.port()));
    let dead = dying.rw_lock("rw").lease(LEASE).read().await.unwrap();
    let read = living.rw_lock("rw").read().await.unwrap();
    let write = waiter(writing.rw_lock("rw").writer());
    rw_queued(&node, 1).await;
    proxy.requests(Flow::Drop);
    assert_eq!(read.release().await.unwrap(), Release::Released);
    // The writer must not wait out the longer lease of the reader that released.
    let write = granted("the writer follows the dead reader", LEASE * 5, write).await;
    assert!(!considers_held(&dead.held()), "a reader and a writer hold the lock at once");
    write.ensure_held().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_writer_that_waits_goes_before_readers_that_come_later() {
    let node = Node::start(&[]).unwrap();
    let [ours, writing, later] = [(); 3].map(|()| locks_at(node.port()));
    let read = ours.rw_lock("rw").read().await.unwrap();
    let second_read = later.rw_lock("rw").try_read().await.unwrap().expect("readers share the lock");
    let write = waiter(writing.rw_lock("rw").writer());
    rw_queued(&node, 1).await;
    assert!(later.rw_lock("rw").try_read().await.unwrap().is_none());
    let reads = [(); 3].map(|()| locks_at(node.port())).map(|locks| waiter(locks.rw_lock("rw").reader()));
    rw_queued(&node, 4).await;
    assert_eq!(read.release().await.unwrap(), Release::Released);
    tokio::time::sleep(ms(100)).await;
    assert!(!write.is_finished());
    assert_eq!(second_read.release().await.unwrap(), Release::Released);
    let write = granted("the writer has its turn", SHORT_TIMEOUT, write).await;
    tokio::time::sleep(ms(100)).await;
    assert!(reads.iter().all(|read| !read.is_finished()));
    assert_eq!(write.release().await.unwrap(), Release::Released);
    let mut held = Vec::new();
    for read in reads {
        held.push(granted("all readers get the lock together", SHORT_TIMEOUT, read).await);
    }
    for read in &held {
        read.ensure_held().unwrap();
    }
    drop(held);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn permits_stay_exact_when_holders_die_in_real_time() {
    const LEASE: Duration = Duration::from_secs(2);
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let (dying, living, waiting) = (locks_at(proxy.port()), locks_at(node.port()), locks_at(node.port()));
    let dead = dying.semaphore("s", 3).lease(LEASE).acquire().await.unwrap();
    let semaphore = living.semaphore("s", 3);
    let (first, second) = (semaphore.acquire().await.unwrap(), semaphore.acquire().await.unwrap());
    let waits = [waiter(&waiting.semaphore("s", 3)), waiter(&living.semaphore("s", 3))];
    let queue = ["ZCARD", "pilotman:queue:semaphore:{s}"];
    eventually("both wait", LONG, || node.cli(&queue).unwrap() == Reply::Integer(2)).await;
    proxy.requests(Flow::Drop);
    let died = Instant::now();
    while waits.iter().all(|wait| !wait.is_finished()) {
        assert!(died.elapsed() < LEASE * 5, "the dead holder's permit was not handed off");
        tokio::time::sleep(ms(1)).await;
    }
    assert!(!considers_held(&dead.held()), "four holders of three permits");
    tokio::time::sleep(ms(500)).await;
    assert_eq!(waits.iter().filter(|wait| wait.is_finished()).count(), 1, "four holders of three permits");
    first.ensure_held().unwrap();
    second.ensure_held().unwrap();
    assert!(living.semaphore("s", 3).try_acquire().await.unwrap().is_none());
    assert_eq!(first.release().await.unwrap(), Release::Released);
    let mut held = Vec::new();
    for wait in waits {
        held.push(granted("both waiters get a permit", SHORT_TIMEOUT, wait).await);
    }
    held.push(second);
    assert!(living.semaphore("s", 3).try_acquire().await.unwrap().is_none());
    drop(held);
    nothing_left(&node, SHORT_TIMEOUT).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn force_release_notifies_all_holders() {
    let node = Node::start(&[]).unwrap();
    let [one, other, admin] = [(); 3].map(|()| locks_at(node.port()));
    let held = [one.rw_lock("rw").read().await.unwrap(), other.rw_lock("rw").read().await.unwrap()];
    let write = waiter(admin.rw_lock("rw").writer());
    rw_queued(&node, 1).await;
    assert_eq!(admin.force_release("rw", Primitive::Read).await.unwrap().len(), 2);
    for guard in &held {
        assert_eq!(within("the holder sees the loss", SHORT_TIMEOUT, guard.lost()).await, LossReason::Gone);
    }
    let write = granted("the writer has it", SHORT_TIMEOUT, write).await;
    assert!(held.iter().all(|read| read.token() < write.token()));
}
