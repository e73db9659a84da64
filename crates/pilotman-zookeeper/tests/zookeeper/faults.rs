//! Tests network and server faults: a loss is reported before the next grant, and a short fault loses nothing.

use std::time::{Duration, Instant};

use pilotman_core::{Guard, HoldState, LossReason, Primitive, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::zookeeper::ZooKeeper as Server;

use crate::common::{
    WAIT_LIMIT, client, eventually, locks, locks_with, ms, options, unique, wait_for_grant, wait_for_queue, waiter,
    zookeeper,
};

/// Spawns a task that returns the reason and the time of the loss.
fn watch_loss(guard: &Guard) -> tokio::task::JoinHandle<(LossReason, Instant)> {
    let lost = guard.lost();
    tokio::spawn(async move { (lost.await, Instant::now()) })
}

async fn wait_for_state(guard: &Guard, state: HoldState) {
    eventually("the hold reaches the state", || async { guard.state() == state }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn expiry_is_reported_before_next_grant() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("cut"));
    let proxy = Proxy::in_front_of(port).unwrap();
    let (ours, others) = (locks(proxy.port()), locks(port));
    let holds = [
        ours.mutex(&name).acquire().await.unwrap(),
        ours.rw_lock(&name).write().await.unwrap(),
        ours.semaphore(&name, 1).acquire().await.unwrap(),
    ];
    let waits =
        [waiter(&others.mutex(&name)), waiter(others.rw_lock(&name).writer()), waiter(&others.semaphore(&name, 1))];
    // Three holders and three waiters.
    wait_for_queue(&client, &format!("/{name}"), 6).await;
    proxy.requests(Flow::Hold);
    proxy.replies(Flow::Hold);
    wait_for_state(&holds[0], HoldState::AtRisk).await;
    for (hold, next) in holds.iter().zip(waits) {
        let (next, _) = wait_for_grant(next).await;
        assert_eq!(hold.state(), HoldState::Lost, "two holders");
        assert_eq!(tokio::time::timeout(WAIT_LIMIT, hold.lost()).await.unwrap(), LossReason::Expired);
        next.ensure_held().unwrap();
        next.release().await.unwrap();
    }
    // After the network returns, the old holder's release is harmless.
    proxy.pass().unwrap();
    for hold in holds {
        assert!(matches!(hold.release().await, Ok(Release::AlreadyLost(_))));
    }
    // The client continues in a new session.
    ours.mutex(&name).acquire().await.unwrap().release().await.unwrap();
    ours.close().await;
    others.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_short_disconnection() {
    let port = zookeeper();
    let name = unique("short");
    let proxy = Proxy::in_front_of(port).unwrap();
    let zookeeper = crate::common::options(proxy.port()).session_timeout(Duration::from_secs(20));
    let (ours, others) = (crate::common::locks_with(zookeeper), locks(port));
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let token = guard.token().unwrap();
    for how in [Cut::Reset, Cut::Close] {
        proxy.refuse();
        proxy.cut(how);
        wait_for_state(&guard, HoldState::AtRisk).await;
        assert!(guard.ensure_held().is_ok(), "at risk is not lost");
        assert!(others.mutex(&name).try_acquire().await.unwrap().is_none());
        proxy.accept_again().unwrap();
        wait_for_state(&guard, HoldState::Held).await;
    }
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = others.mutex(&name).acquire().await.unwrap();
    assert!(next.token().unwrap() > token);
    next.release().await.unwrap();
    ours.close().await;
    others.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_survives_disconnects_and_expired_sessions() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("wait"));
    let path = format!("/{name}");
    let proxy = Proxy::in_front_of(port).unwrap();
    let (holder, contender) = (locks(port), locks(proxy.port()));
    let guard = holder.mutex(&name).acquire().await.unwrap();
    let waiting = waiter(&contender.mutex(&name));
    wait_for_queue(&client, &path, 2).await;
    let before = crate::common::children(&client, &path).await;
    // The waiter keeps its node through a short disconnection.
    proxy.cut(Cut::Reset);
    tokio::time::sleep(ms(500)).await;
    assert_eq!(crate::common::children(&client, &path).await, before);
    // A long disconnection ends the session, which deletes the node.
    proxy.requests(Flow::Hold);
    proxy.replies(Flow::Hold);
    wait_for_queue(&client, &path, 1).await;
    proxy.pass().unwrap();
    wait_for_queue(&client, &path, 2).await;
    assert!(!waiting.is_finished());
    guard.release().await.unwrap();
    let (next, _) = wait_for_grant(waiting).await;
    next.ensure_held().unwrap();
    next.release().await.unwrap();
    holder.close().await;
    contender.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_expires_and_timeouts_apply_while_server_is_frozen_in_real_time() {
    keep_defaults();
    let mut server = Server::start(&[]).unwrap();
    let name = unique("frozen");
    let ours = locks_with(options(server.port()).session_timeout(ms(3000)));
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let loss = watch_loss(&guard);
    server.freeze().unwrap();
    let frozen_at = Instant::now();
    wait_for_state(&guard, HoldState::AtRisk).await;
    // Timeouts still apply. The limit below is the 300 ms timeout plus the 2 s that one operation can take.
    let start = Instant::now();
    assert!(ours.mutex("other").try_acquire_for(ms(300)).await.map_or(true, |guard| guard.is_none()));
    assert!(start.elapsed() < ms(2300), "an acquire with a 300 ms timeout took {:?}", start.elapsed());
    let (reason, reported) = tokio::time::timeout(WAIT_LIMIT, loss).await.unwrap().unwrap();
    assert_eq!(reason, LossReason::Expired);
    assert!(reported - frozen_at < ms(3000), "reported after the timeout: {:?}", reported - frozen_at);
    server.thaw().unwrap();
    drop(guard);
    let next = locks(server.port());
    let (guard, _) = wait_for_grant(waiter(&next.mutex(&name))).await;
    guard.release().await.unwrap();
    // The first client reconnects.
    let (guard, _) = wait_for_grant(waiter(&ours.mutex(&name))).await;
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_server_restart() {
    let mut server = Server::start(&[]).unwrap();
    let name = unique("restart");
    let zookeeper = crate::common::options(server.port()).session_timeout(Duration::from_secs(60));
    let ours = crate::common::locks_with(zookeeper);
    let guard = ours.mutex(&name).acquire().await.unwrap();
    let token = guard.token().unwrap();
    server.restart().unwrap();
    wait_for_state(&guard, HoldState::Held).await;
    let others = locks(server.port());
    assert!(others.mutex(&name).try_acquire().await.unwrap().is_none());
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    let next = others.mutex(&name).acquire().await.unwrap();
    assert!(next.token().unwrap() > token, "tokens should increase across a restart");
    next.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn close_returns_while_server_is_frozen() {
    keep_defaults();
    let mut server = Server::start(&[]).unwrap();
    let ours = locks(server.port());
    let guard = ours.mutex("m").acquire().await.unwrap();
    server.freeze().unwrap();
    drop(guard);
    let start = Instant::now();
    tokio::time::timeout(WAIT_LIMIT, ours.close()).await.expect("`close` should return");
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
}

/// A waiter that is cut off from the server keeps its node until its session ends. While the waiter blocks others, it
/// is listed as the holder.
#[tokio::test(flavor = "multi_thread")]
async fn silent_waiter_blocks_others_only_until_session_ends() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("silent"));
    let proxy = Proxy::in_front_of(port).unwrap();
    let (silent, others) = (locks(proxy.port()), locks(port));
    let reader = others.rw_lock(&name).read().await.unwrap();
    let writer = waiter(silent.rw_lock(&name).writer());
    wait_for_queue(&client, &format!("/{name}"), 2).await;
    proxy.requests(Flow::Hold);
    proxy.replies(Flow::Hold);
    reader.release().await.unwrap();
    if others.rw_lock(&name).try_read().await.unwrap().is_none() {
        let holders = others.inspect(&name, Primitive::Read).await.unwrap().holders;
        assert!(
            holders.iter().all(|holder| holder.primitive == Some("write") && holder.owner.contains("pid")),
            "{holders:?}"
        );
    }
    let (reader, _) = wait_for_grant(waiter(others.rw_lock(&name).reader())).await;
    reader.release().await.unwrap();
    writer.abort();
    proxy.pass().unwrap();
    others.close().await;
}
