//! Tests Curator's semaphore layout: waiters queue on a mutex in `locks/` (the *gate*), and permits are nodes in
//! `leases/`. The CLI tests run against Curator itself.

use std::num::NonZeroU32;

use pilotman_core::{Locks, Primitive};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_zookeeper::Layout;
use pilotman_zookeeper::zookeeper_client::{Acls, Client, CreateMode};

use crate::common::{
    WAIT_LIMIT, children, client, locks_with, ms, options, unique, wait_for_grant, wait_for_queue, waiter, zookeeper,
};

const PERMIT: Primitive = Primitive::Permit(NonZeroU32::MIN);

fn curator(port: u16) -> Locks {
    locks_with(options(port).layout(Layout::Curator))
}

/// Waits until the semaphore has `gate` nodes in `locks/` and `permits` nodes in `leases/`. The first waiter has a node
/// in both.
async fn wait_for_nodes(client: &Client, name: &str, gate: usize, permits: usize) {
    wait_for_queue(client, &format!("/{name}/locks"), gate).await;
    wait_for_queue(client, &format!("/{name}/leases"), permits).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiters_keep_their_order_and_are_not_shown_as_holders() {
    let (client, name) = (client(zookeeper()).await, unique("order"));
    let [one, two, three] = [zookeeper(); 3].map(curator);
    let guard = one.semaphore(&name, 1).acquire().await.unwrap();
    let second = waiter(&two.semaphore(&name, 1));
    wait_for_nodes(&client, &name, 1, 2).await;
    let third = waiter(&three.semaphore(&name, 1));
    wait_for_nodes(&client, &name, 2, 2).await;
    let inspection = one.inspect(&name, PERMIT).await.unwrap();
    assert_eq!((inspection.holders.len(), inspection.waiters), (1, Some(2)), "{inspection:?}");
    assert_eq!(one.force_release(&name, PERMIT).await.unwrap(), inspection.holders);
    tokio::time::timeout(WAIT_LIMIT, guard.lost()).await.unwrap();
    let (second, _) = wait_for_grant(second).await;
    wait_for_nodes(&client, &name, 1, 2).await;
    assert!(!third.is_finished() && second.token() > guard.token());
    second.release().await.unwrap();
    wait_for_grant(third).await.0.release().await.unwrap();
    wait_for_nodes(&client, &name, 0, 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn try_acquire_skips_the_gate_but_leaves_a_permit_for_each_waiter() {
    let (client, name, locks) = (client(zookeeper()).await, unique("single"), curator(zookeeper()));
    client.mkdir(&format!("/{name}/locks"), &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
    let sequential = CreateMode::EphemeralSequential.with_acls(Acls::anyone_all());
    client.create(&format!("/{name}/locks/_c_x-lock-"), b"", &sequential).await.unwrap();
    assert!(locks.semaphore(&name, 1).try_acquire().await.unwrap().is_none());
    // The waiter counts only once, even when it has a node in both `locks/` and `leases/`.
    client.create(&format!("/{name}/leases/_c_x-lease-"), b"", &sequential).await.unwrap();
    let semaphore = locks.semaphore(&name, 2);
    let guard = semaphore.try_acquire().await.unwrap().expect("the second permit is free");
    assert!(semaphore.try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    wait_for_nodes(&client, &name, 1, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_waiter_deletes_both_nodes_after_lost_reply() {
    let (client, name, holder) = (client(zookeeper()).await, unique("cancel"), curator(zookeeper()));
    let _guard = holder.semaphore(&name, 1).acquire().await.unwrap();
    for request in ["-lock-", "-lease-"] {
        let proxy = Proxy::in_front_of(zookeeper()).unwrap();
        // Keep the session open: closing it would delete the nodes, and hide a leak.
        let locks = locks_with(options(proxy.port()).layout(Layout::Curator).idle_timeout(WAIT_LIMIT * 10));
        proxy.lose_reply(request, 0);
        let waiting = waiter(&locks.semaphore(&name, 1));
        assert!(proxy.wait_lost_replies(1, WAIT_LIMIT));
        wait_for_nodes(&client, &name, 1, 2).await;
        waiting.abort();
        wait_for_nodes(&client, &name, 0, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a session expires"]
async fn wait_survives_session_expiry_and_the_deletion_of_its_node() {
    keep_defaults();
    let (client, name, holder) = (client(zookeeper()).await, unique("survive"), curator(zookeeper()));
    let guard = holder.semaphore(&name, 1).acquire().await.unwrap();
    let leases = format!("/{name}/leases");
    let held = children(&client, &leases).await;
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let locks = curator(proxy.port());
    let waiting = waiter(&locks.semaphore(&name, 1));
    wait_for_nodes(&client, &name, 1, 2).await;
    proxy.requests(Flow::Hold);
    wait_for_nodes(&client, &name, 0, 1).await;
    proxy.pass().unwrap();
    wait_for_nodes(&client, &name, 1, 2).await;
    let node = children(&client, &leases).await.into_iter().find(|node| !held.contains(node)).unwrap();
    client.delete(&format!("{leases}/{node}"), None).await.unwrap();
    wait_for_nodes(&client, &name, 1, 2).await;
    tokio::time::sleep(ms(100)).await;
    assert!(!waiting.is_finished());
    guard.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
    wait_for_nodes(&client, &name, 0, 0).await;
}
