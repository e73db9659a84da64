//! Sequence numbers restart when the node of a lock is recreated, so a later holder can get an earlier holder's path.

use pilotman_core::{Guard, HoldState, Locks, LossReason, Primitive, Release};
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::wait::within;
use pilotman_zookeeper::zookeeper_client::Error;

use crate::common::{
    children, client, create_node, eventually, locks, locks_with, ms, options, unique, wait_for_grant, wait_for_queue,
    waiter, zookeeper,
};
use crate::gate::{DELETE, GET_DATA, Gate};

/// Waits until a lock's node has no children, deletes it, and acquires the lock. The new holder gets sequence number 0.
async fn successor(others: &Locks, name: &str) -> Guard {
    let (client, path) = (client(zookeeper()).await, format!("/{name}"));
    wait_for_queue(&client, &path, 0).await;
    // The server also deletes empty containers.
    let deleted = client.delete(&path, None).await;
    assert!(matches!(deleted, Ok(()) | Err(Error::NoNode)), "{deleted:?}");
    let guard = others.mutex(name).acquire().await.unwrap();
    assert_eq!(children(&client, &path).await, ["lock-0000000000"]);
    guard
}

#[tokio::test(flavor = "multi_thread")]
async fn late_release_spares_successor_with_same_path() {
    let (ours, others, name) = (locks(zookeeper()), locks(zookeeper()), unique("late"));
    let first = ours.mutex(&name).acquire().await.unwrap();
    tokio::time::sleep(ms(50)).await;
    others.force_release(&name, Primitive::Mutex).await.unwrap();
    let second = successor(&others, &name).await;
    assert_eq!(first.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
    assert_eq!(second.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_is_reported_although_successor_has_same_path() {
    let (ours, others) = (locks(zookeeper()), locks(zookeeper()));
    for is_watched in [false, true] {
        let name = unique("loss");
        let first = ours.mutex(&name).acquire().await.unwrap();
        others.force_release(&name, Primitive::Mutex).await.unwrap();
        let second = successor(&others, &name).await;
        let renewals = first.renewals();
        let _watch = is_watched.then(|| tokio::spawn(first.lost()));
        eventually("the loss is reported", || async {
            assert!(first.renewals() <= renewals + 1, "the successor's node must not renew the first hold");
            first.state() == HoldState::Lost
        })
        .await;
        first.release().await.unwrap();
        assert_eq!(second.release().await.unwrap(), Release::Released);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn repeated_release_spares_successor_with_same_path() {
    let (proxy, others, name) = (Proxy::in_front_of(zookeeper()).unwrap(), locks(zookeeper()), unique("repeated"));
    let ours = locks_with(options(proxy.port()).session_timeout(ms(40_000)));
    let first = ours.mutex(&name).acquire().await.unwrap();
    proxy.replies(Flow::Hold);
    let release = tokio::spawn(first.release());
    // On a busy machine, the release reads the node before deleting it, and blocks because the proxy withholds the
    // reply. The force release ensures that the node is deleted in that case, too.
    others.force_release(&name, Primitive::Mutex).await.unwrap();
    let second = successor(&others, &name).await;
    proxy.cut(Cut::Reset);
    proxy.pass().unwrap();
    // If the release times out, it continues in the background until `close` below.
    let _ = release.await.unwrap();
    ours.close().await;
    assert_eq!(second.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn late_hand_off_does_not_write_to_successor_with_same_path() {
    let (ours, others, name) = (locks(zookeeper()), locks(zookeeper()), unique("hand-off"));
    let first = ours.mutex(&name).acquire().await.unwrap();
    let waiting = waiter(&ours.mutex(&name));
    tokio::time::sleep(ms(50)).await;
    others.force_release(&name, Primitive::Mutex).await.unwrap();
    let second = successor(&others, &name).await;
    first.release().await.unwrap();
    let (client, path) = (client(zookeeper()).await, format!("/{name}"));
    wait_for_queue(&client, &path, 2).await;
    assert_eq!(client.get_data(&format!("{path}/lock-0000000000")).await.unwrap().1.version, 0);
    second.release().await.unwrap();
    wait_for_grant(waiting).await.0.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn release_whose_deletion_was_lost_spares_successor_with_same_path() {
    let (gate, others, name) = (Gate::new(), locks(zookeeper()), unique("lost"));
    let ours = locks_with(options(gate.port()).session_timeout(ms(40_000)));
    let first = ours.mutex(&name).acquire().await.unwrap();
    gate.close_for(DELETE, &name);
    let release = tokio::spawn(first.release());
    gate.wait_for_request().await;
    others.force_release(&name, Primitive::Mutex).await.unwrap();
    let second = successor(&others, &name).await;
    gate.lose();
    release.await.unwrap().unwrap();
    assert_eq!(second.release().await.unwrap(), Release::Released);
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_does_not_take_a_holder_with_its_path_for_itself() {
    let (gate, others, name) = (Gate::new(), locks(zookeeper()), unique("waiter"));
    let (client, path) = (client(zookeeper()).await, format!("/{name}"));
    create_node(&client, &path).await;
    let first = others.mutex(&name).acquire().await.unwrap();
    // The waiter stops before it watches the holder's node.
    gate.close_for(GET_DATA, &name);
    let waiting = waiter(&locks_with(options(gate.port()).session_timeout(ms(40_000))).mutex(&name));
    gate.wait_for_request().await;
    first.release().await.unwrap();
    client.delete(&format!("{path}/lock-0000000001"), None).await.unwrap();
    client.delete(&path, None).await.unwrap();

    create_node(&client, &path).await;
    others.mutex(&name).acquire().await.unwrap().release().await.unwrap();
    let second = others.mutex(&name).acquire().await.unwrap();
    assert_eq!(children(&client, &path).await, ["lock-0000000001"]);
    gate.deliver();
    eventually("the waiter queues again", || async {
        assert!(!waiting.is_finished(), "the mutex has two holders");
        children(&client, &path).await.len() > 1
    })
    .await;
    assert_eq!(second.release().await.unwrap(), Release::Released);
    wait_for_grant(waiting).await.0.release().await.unwrap();
}

/// Renewals may skip a watched node, so the watch itself must tell the two nodes apart.
#[tokio::test(flavor = "multi_thread")]
async fn new_watch_reports_the_loss_to_a_successor_with_same_path() {
    let (others, name) = (locks(zookeeper()), unique("watch"));
    let first = locks_with(options(zookeeper()).session_timeout(ms(60_000))).mutex(&name).acquire().await.unwrap();
    others.force_release(&name, Primitive::Mutex).await.unwrap();
    let _second = successor(&others, &name).await;
    assert_eq!(within("the loss is reported before any renewal", ms(12_000), first.lost()).await, LossReason::Gone);
}
