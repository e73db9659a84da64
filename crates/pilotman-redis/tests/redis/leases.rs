//! Tests that the server keeps a hold for as long as its holder relies on it.

use futures_util::future::try_join_all;
use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit::proxy::{Client, Flow, Proxy, Traffic, unframed};
use pilotman_testkit::servers::redis::Node;

use crate::common::gate::position;
use crate::common::layouts::{Layout, on_layouts};
use crate::common::{LONG, at, considers_held, eventually, granted, locks_at, ms, retrying_waiter};

/// A hand-off grants only a part of the lease.
#[tokio::test]
async fn notified_waiter_relies_only_on_what_it_was_granted() {
    on_layouts(Layout::has_queue, async |layout, node| {
        let holder = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(node.port())).await;
        holder.finish().await.unwrap();
        layout.assert_kept_as_promised(node, &granted("the hand-off", LONG, waiting).await).await;
    })
    .await;
}

#[tokio::test]
async fn grant_that_is_found_late_is_extended() {
    fn spoil_notification(traffic: Traffic<'_>, _: Client<'_>) {
        if let Traffic::Reply(reply) = traffic
            && let Some(start) = position(reply, "granted ")
        {
            reply[start] = b'-';
        }
    }
    on_layouts(Layout::has_queue, async |layout, node| {
        let proxy = Proxy::rewriting(node.port(), unframed, || spoil_notification).unwrap();
        let holder = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(proxy.port())).await;
        holder.finish().await.unwrap();
        let guard = granted("the waiter asks again", LONG, waiting).await;
        // An early renewal would hide a grant that is too short.
        proxy.requests(Flow::Hold);
        layout.assert_kept_as_promised(node, &guard).await;
    })
    .await;
}

/// The waiter's own request makes the hand-off.
#[tokio::test]
async fn waiter_behind_a_vanished_holder_gets_the_lease_that_it_relies_on() {
    on_layouts(Layout::has_queue, async |layout, node| {
        let _vanished = layout.rival(node.port()).acquire().await.unwrap();
        let waiting = layout.enqueue(node, &layout.lock(node.port())).await;
        layout.evict(node);
        layout.assert_kept_as_promised(node, &granted("the waiter asks again", LONG, waiting).await).await;
    })
    .await;
}

/// All readers are stored in one key, which has one expiry.
#[tokio::test]
async fn reader_with_a_short_lease_does_not_shorten_other_holds() {
    on_layouts(Layout::is_reader, async |layout, node| {
        let long = layout.hold(node).await;
        let short = granted("a second reader", LONG, retrying_waiter(&layout.lock(node.port()).lease(ms(3000)))).await;
        eventually("a renewal", LONG, || short.renewals() > 0 || !considers_held(&short.held())).await;
        short.release().await.unwrap();
        layout.assert_kept_as_promised(node, &long).await;
    })
    .await;
}

/// All permits are stored in one key too, and the next task's token comes with a write of that key's expiry.
#[tokio::test]
async fn hand_off_of_a_permit_with_a_short_lease_does_not_shorten_other_holds() {
    let is_permit = |layout: Layout| matches!(layout.primitive, Primitive::Permit(_));
    on_layouts(is_permit, async |layout, node| {
        let locks = layout.client(at(node.port()));
        locks.check().await.unwrap();
        // With a limit of one, the next task waits in this process.
        let short = locks.semaphore("m", 1).lease(ms(15_000)).fenced().unwrap();
        let first = short.try_acquire().await.unwrap().unwrap();
        let wider = Layout { primitive: Primitive::Permit(2.try_into().unwrap()), ..layout };
        let other = wider.client(at(node.port()));
        other.check().await.unwrap();
        let long = other.semaphore("m", 2).lease(ms(60_000)).try_acquire().await.unwrap().unwrap();
        let (next, released) = tokio::join!(biased; short.acquire_timeout(LONG), first.release());
        released.unwrap();
        next.unwrap().release().await.unwrap();
        wider.assert_kept_as_promised(node, &long).await;
    })
    .await;
}

/// Unlike a force release, a flush sends the holder no message.
#[tokio::test]
async fn reader_that_shares_a_hold_reports_its_loss_by_a_flush() {
    let node = Node::start(&[]).unwrap();
    let lock = locks_at(node.port()).rw_lock("m");
    let writer = lock.write().await.unwrap();
    let mut line = Box::pin(try_join_all((0..16).map(|_| lock.read())));
    assert!(tokio::time::timeout(ms(500), &mut line).await.is_err(), "the writer keeps the readers out");
    writer.finish().await.unwrap();
    let mut readers = line.await.unwrap();
    let sharer = readers.pop().unwrap();
    assert!(readers.iter().any(|reader| reader.owner_id() == sharer.owner_id()), "the readers share no hold");

    node.cli(&["FLUSHALL"]).unwrap();
    assert_eq!(sharer.finish().await.unwrap_err().kind(), ErrorKind::Lost);
}
