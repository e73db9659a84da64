//! Tests killed sessions and broken connections. Run them with `--no-capture` to see how soon a loss is reported.

use std::time::Instant;

use futures_util::future::join_all;
use pilotman_core::{HoldState, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow};
use pilotman_testkit::timing::mostly_within;
use pilotman_testkit::wait::until_async;

use crate::helpers::{
    HEARTBEAT, SECOND, acquire, acquire_at_once, assert_lost, client, granted, holder, proxy, release, spawn_acquire,
    time_to_loss,
};
use crate::{Fixture, SessionId};

/// The first ping comes later, so only the socket can report the loss this early.
pub async fn killed_session_is_reported_within_a_second_in_real_time(server: &impl Fixture) {
    let (mutex, mut times) = (client(server).locks().mutex("m"), Vec::new());
    for _ in 0..5 {
        let guard = acquire(&mutex).await;
        let (session, start) = (holder(server).await, Instant::now());
        server.kill(session).await;
        times.push(time_to_loss(&guard, start).await);
        assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
    }
    mostly_within("a killed session", SECOND, &times);
}

/// After each loss, a new session gets the lock.
pub async fn closed_connection_is_reported_within_a_second_in_real_time(server: &impl Fixture) {
    let (proxy, mut times) = (proxy(server), Vec::new());
    let mutex = client(server).behind(&proxy).locks().mutex("m");
    for cut in [Cut::Close, Cut::Reset, Cut::Close, Cut::Reset, Cut::Close] {
        let (guard, start) = (acquire(&mutex).await, Instant::now());
        proxy.cut(cut);
        times.push(time_to_loss(&guard, start).await);
    }
    mostly_within("a closed connection", SECOND, &times);
}

/// The connection stays open, but delivers nothing in one direction or in both.
pub async fn silent_network_is_reported_within_two_heartbeats_in_real_time(server: &impl Fixture) {
    keep_defaults();
    let flows = [(Flow::Drop, Flow::Drop), (Flow::Pass, Flow::Drop), (Flow::Hold, Flow::Pass)];
    let losses = flows.into_iter().enumerate().map(async |(nth, (requests, replies))| {
        let proxy = proxy(server);
        let locks = client(server).behind(&proxy).heartbeat(HEARTBEAT).locks();
        let (guard, start) = (acquire(&locks.mutex(format!("m{nth}"))).await, Instant::now());
        proxy.requests(requests);
        proxy.replies(replies);
        time_to_loss(&guard, start).await
    });
    mostly_within("a silent network, with a heartbeat of 2 s", HEARTBEAT * 2, &join_all(losses).await);
}

/// Other sessions keep their holds, and the next acquire opens a new session.
pub async fn killed_session_loses_all_its_holds(server: &impl Fixture) {
    let (locks, mut guards) = (client(server).counted().locks(), Vec::new());
    for nth in 0..20 {
        guards.push(acquire_at_once(&locks.mutex(format!("m{nth}"))).await);
    }
    let session = holder(server).await;
    assert_eq!(server.requests().await.len(), 20);
    assert_eq!(server.sessions().await, [session]);
    let spared = acquire(&client(server).locks().mutex("spared")).await;
    server.kill(session).await;
    for guard in guards {
        assert_lost(&guard).await;
        assert_eq!(guard.state(), HoldState::Lost);
        assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::SessionEnded));
    }
    spared.ensure_held().unwrap();
    release(spared).await;
    release(acquire(&locks.mutex("m0")).await).await;
}

/// The waiter queues again on a new session.
pub async fn wait_continues_after_its_session_is_killed(server: &impl Fixture) {
    let guard = acquire(&client(server).locks().mutex("m")).await;
    let wait = spawn_acquire(&client(server).locks().mutex("m"));
    let mut session = next_waiter(server, None).await;
    for _ in 0..2 {
        server.kill(session).await;
        session = next_waiter(server, Some(session)).await;
    }
    release(guard).await;
    release(granted(wait).await).await;
}

/// Waits for a waiting session other than `killed`, which the server may still list.
async fn next_waiter(server: &impl Fixture, killed: Option<SessionId>) -> SessionId {
    let mut waiter = None;
    until_async("a new session waits", async || {
        waiter = server.requests().await.iter().find(|request| !request.is_granted).map(|request| request.session);
        waiter.is_some() && waiter != killed
    })
    .await;
    waiter.unwrap()
}
