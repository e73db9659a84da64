//! What a holder writes back after a reset, and what it leaves alone.

use std::sync::Arc;
use std::time::Instant;

use futures_util::future::{join_all, try_join_all};
use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Outcome, Renewal, Spec};
use pilotman_core::{HoldState, LockOptions, Locks, LossReason, Name, Primitive, Release, Target};
use pilotman_redis::{RedisBackend, RedisNode};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::redis::{Node, Reply};

use super::{assert_blocks_until_dropped, noticed};
use crate::common::layouts::on_one_server;
use crate::common::setups::plain;
use crate::common::*;
use crate::existing::manager;

/// Asserts that nothing stays but the announcement of the write-back, and that this expires. It is a field in the hash
/// of the waiters, so it lasts as long as the entry of a rival that had to queue would have.
async fn assert_only_announcement_stays(node: &Node) {
    for key in keys(node).iter().filter(|key| key.starts_with("pilotman:waiters:")) {
        assert_ne!(node.cli(&["PTTL", key]).unwrap(), Reply::Integer(-1), "{key} never expires");
        node.cli(&["HDEL", key, "written-back"]).unwrap();
    }
    nothing_left(node, SHORT_TIMEOUT).await;
}

#[test]
fn each_kind_of_lock_stays_blocked_after_a_flush_and_after_a_restart() {
    on_one_server(&[], async |layout, node| {
        let guard = layout.hold(node).await;
        node.cli(&["FLUSHDB"]).unwrap();
        assert_blocks_until_dropped(guard, &layout.rival(node.port())).await;
        assert_only_announcement_stays(node).await;

        let guard = layout.hold(node).await;
        node.restart().unwrap();
        assert_blocks_until_dropped(guard, &layout.rival(node.port())).await;
        assert_only_announcement_stays(node).await;
    });
}

/// The earlier hold's rest of a lease could end before the holder has stopped, or outlast it by far.
#[test]
fn block_replaces_an_earlier_hold_that_a_snapshot_has_brought_back() {
    on_one_server(&[], async |layout, node| {
        // Holds that can share a lock prove nothing about each other.
        if layout.is_reader() || matches!(layout.primitive, Primitive::Permit(_)) {
            return;
        }
        let earlier = layout.hold(node).await;
        node.cli(&["SAVE"]).unwrap();
        earlier.release().await.unwrap();
        let guard = layout.hold(node).await;
        node.restart().unwrap();
        assert_blocks_until_dropped(guard, &layout.rival(node.port())).await;
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_that_a_snapshot_has_brought_back_lets_no_reader_join_a_writer() {
    let mut node = Node::start(&[]).unwrap();
    let lock = || locks_at(node.port()).rw_lock("m");
    let (earlier, writer, rival) = (lock(), lock(), lock());
    let reader = earlier.read().await.unwrap();
    node.cli(&["SAVE"]).unwrap();
    reader.release().await.unwrap();
    let guard = writer.write().await.unwrap();
    node.restart().unwrap();
    assert_blocks_until_dropped(guard, rival.reader()).await;
}

#[test]
fn block_never_replaces_a_later_holder() {
    on_one_server(&[], async |layout, node| {
        let proxy = Proxy::in_front_of(node.port()).unwrap();
        let guard = layout.lock(proxy.port()).acquire().await.unwrap();
        proxy.requests(Flow::Hold);
        node.cli(&["FLUSHDB"]).unwrap();
        let later = layout.rival(node.port()).try_acquire().await.unwrap().unwrap();
        proxy.pass().unwrap();
        noticed(&guard).await;
        guard.release().await.unwrap();
        assert_eq!(later.release().await.unwrap(), Release::Released, "{layout:?}");
    });
}

#[tokio::test(flavor = "multi_thread")]
async fn block_never_replaces_a_later_holder_without_a_token() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let guard = locks_at(proxy.port()).mutex("m").acquire().await.unwrap();
    proxy.requests(Flow::Hold);
    node.cli(&["FLUSHDB"]).unwrap();
    let mut options = LockOptions::default();
    options.without_token = true;
    let later = locks_at(node.port()).with_options(options).mutex("m").acquire().await.unwrap();
    proxy.pass().unwrap();
    noticed(&guard).await;
    assert_eq!(later.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn block_restores_a_token_counter_that_was_ahead_of_the_clock() {
    let node = Node::start(&[]).unwrap();
    node.cli(&["SET", "pilotman:token", "8000000000000000"]).unwrap();
    let guard = locks_at(node.port()).mutex("m").acquire().await.unwrap();
    node.cli(&["FLUSHDB"]).unwrap();
    assert_blocks_until_dropped(guard, &locks_at(node.port()).mutex("m")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn block_of_a_holder_that_never_stops_ends_after_one_lease_in_real_time() {
    let node = Node::start(&[]).unwrap();
    let guard = locks_at(node.port()).mutex("m").lease(ms(3000)).acquire().await.unwrap();
    node.cli(&["FLUSHDB"]).unwrap();
    noticed(&guard).await;
    let noticed_at = Instant::now();
    let next = within("the block expires", ms(4500), locks_at(node.port()).mutex("m").acquire()).await.unwrap();
    assert!(noticed_at.elapsed() > ms(2000), "{:?}", noticed_at.elapsed());
    assert_eq!(guard.state(), HoldState::Lost);
    guard.release().await.unwrap();
    assert_eq!(next.release().await.unwrap(), Release::Released);
}

/// The renewal comes before the holder's next check of the server, as one in ten does.
#[tokio::test(flavor = "multi_thread")]
async fn second_renewal_does_not_take_the_block_for_the_hold() {
    let node = Node::start(&[]).unwrap();
    let backend: Arc<dyn Backend> = Arc::new(RedisBackend::new(at(node.port())).unwrap());
    let options = LockOptions::default().operation_timeout(LONG);
    let _locks = Locks::builder_shared(backend.clone()).options(options.clone()).build();
    let target = Target { name: Name::new("m").unwrap(), primitive: Primitive::Mutex };
    let prepared = backend.prepare(&target, &options).unwrap();
    let spec = Arc::new(Spec { target, options, lease: Some(LONG), prepared });
    let attempt = Attempt { id: AttemptId(1), spec, waits: false };
    let Outcome::Granted(grant) = backend.try_acquire(&attempt).await.unwrap() else { panic!("the lock is free") };
    let hold = [Arc::new(Holding { attempt, state: grant.state })];

    node.cli(&["FLUSHDB"]).unwrap();
    for _ in 0..2 {
        assert_eq!(backend.renew(&hold).await.pop().unwrap().unwrap(), Renewal::Gone(LossReason::Gone));
        assert!(locks_at(node.port()).mutex("m").try_acquire().await.unwrap().is_none(), "the lock is not blocked");
    }
}

/// A holder on the program's connection gets no message, and learns of the force release from a renewal.
#[tokio::test(flavor = "multi_thread")]
async fn force_release_stays_in_force_also_after_an_earlier_reset() {
    let mut node = Node::start(&[]).unwrap();
    let holder = locks(RedisNode::connection(manager(node.port())));
    let guard = holder.mutex("m").lease(SAFE_LEASE).acquire().await.unwrap();
    node.cli(&["SAVE"]).unwrap();
    node.restart().unwrap();
    let renewals = guard.renewals();
    eventually("the hold is renewed after the restart", LONG, || guard.renewals() > renewals + 1).await;

    let operator = locks_at(node.port());
    assert_eq!(operator.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
    noticed(&guard).await;
    assert!(operator.mutex("m").try_acquire().await.unwrap().is_some());
}

/// The renewal finds the hold gone, and the guard is dropped while the holder asks the server why.
#[tokio::test(flavor = "multi_thread")]
async fn no_block_outlives_its_guard_in_real_time() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let holder = locks_at(proxy.port());
    let acquire = async |nth| holder.mutex(format!("m{nth}")).acquire().await;
    let guards = try_join_all((0..150).map(acquire)).await.unwrap();
    proxy.delay(ms(40), ms(40));
    node.cli(&["FLUSHDB"]).unwrap();
    for guard in guards {
        drop(guard);
        tokio::time::sleep(ms(12)).await;
    }
    nothing_left(&node, ms(3000)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ten_thousand_holds_are_renewed_or_blocked_within_the_pause_under_load_in_real_time() {
    if !run_isolated(
        module_path!(),
        "ten_thousand_holds_are_renewed_or_blocked_within_the_pause_under_load_in_real_time",
    ) {
        return;
    }
    let mut node = Node::start(&[]).unwrap();
    let holder = plain(at(node.port()));
    let acquire = async |nth| holder.mutex(format!("m{nth}")).acquire().await;
    let guards = try_join_all((0..10_000).map(acquire)).await.unwrap();

    let renewals: Vec<_> = guards.iter().map(|guard| guard.renewals()).collect();
    node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).unwrap();
    let start = Instant::now();
    let are_renewed = || guards.iter().zip(&renewals).all(|(guard, before)| guard.renewals() > *before);
    eventually("all holds are renewed", ms(2000), are_renewed).await;
    println!("renewed in {:?}", start.elapsed());

    node.restart().unwrap();
    let start = Instant::now();
    within("all holders notice", SHORT_TIMEOUT, join_all(guards.iter().map(|guard| guard.lost()))).await;
    println!("written back in {:?}", start.elapsed());
    assert_eq!(keys(&node).iter().filter(|key| key.starts_with('m')).count(), 10_000);
}
