//! Tests waiters that stop running. To the server, a client behind a stalled proxy looks like a stopped process.
//!
//! The server announces a grant in an early part of its reply. The waiter then has one heartbeat, its *turn*, to claim
//! the lock before the server releases it again.

use std::time::Duration;

use pilotman_core::Guard;
use pilotman_mssql::{MsSql, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy, Traffic};
use pilotman_testkit_mssql::{Fault, SqlError, StandIn};
use tokio::task::JoinHandle;

use crate::common::{
    assert_no_locks, has_holders_and_waiters, heartbeat, locks, locks_with, options, server, until, with_timeout,
};

const HEARTBEAT: Duration = Duration::from_secs(2);
/// A name that wouldn't survive being pasted into a T-SQL string literal.
const NAME: &str = "é'\\\n😀";

/// Starts a wait behind its own proxy, and returns when the waiter is in the server's queue.
async fn queue(server: &StandIn, tls: TlsMode) -> (Proxy, JoinHandle<Guard>) {
    let (proxy, (user, password)) = (Proxy::start(server.address()).unwrap(), server.credentials());
    let mssql = MsSql::host(format!("127.0.0.1:{}", proxy.port())).unwrap().login(user, password);
    let mutex = locks_with(mssql.database(server.database()).tls(tls).sessions(heartbeat(HEARTBEAT))).mutex(NAME);
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    until("the waiter queues", || has_holders_and_waiters(server, NAME, 1, 1)).await;
    (proxy, wait)
}

/// After three missed turns, the waiter assumes that the server's announcements don't reach it in time, and requests a
/// grant that doesn't expire.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for four turns to expire"]
async fn waiter_keeps_its_grant_after_three_missed_turns() {
    keep_defaults();
    let server = server();
    let mutex = locks(&server).mutex(NAME);
    let mut guard = mutex.acquire().await.unwrap();
    let (proxy, stopped) = queue(&server, TlsMode::Disable).await;
    for _ in 0..3 {
        proxy.replies(Flow::Hold);
        guard.release().await.unwrap();
        guard = with_timeout("another client gets the lock", mutex.acquire()).await.unwrap();
        proxy.replies(Flow::Pass);
        until("the waiter queues again", || has_holders_and_waiters(&server, NAME, 1, 1)).await;
    }
    proxy.replies(Flow::Hold);
    guard.release().await.unwrap();
    tokio::time::sleep(HEARTBEAT * 3 / 2).await;
    assert!(mutex.try_acquire().await.unwrap().is_none());
    proxy.replies(Flow::Pass);
    with_timeout("the waiter gets the lock", stopped).await.unwrap().finish().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: outlasts a turn"]
async fn waiter_claims_its_first_turn_with_and_without_tls() {
    keep_defaults();
    for tls in [TlsMode::Disable, TlsMode::Require] {
        let server = server();
        let guard = locks(&server).mutex(NAME).acquire().await.unwrap();
        let (proxy, wait) = queue(&server, tls).await;
        server.clear_statements();
        guard.release().await.unwrap();
        let _guard = with_timeout("the waiter gets the lock", wait).await.unwrap();
        assert!(server.statements().iter().all(|statement| !statement.text.contains("sp_getapplock")), "missed a turn");
        proxy.requests(Flow::Hold);
        tokio::time::sleep(HEARTBEAT * 3 / 2).await;
        assert!(has_holders_and_waiters(&server, NAME, 1, 0));
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: waits for a heartbeat"]
async fn wait_continues_if_its_session_hangs_after_a_failure() {
    keep_defaults();
    let server = server();
    let guard = locks(&server).mutex("m").acquire().await.unwrap();
    server.fault("@LockTimeout = -1", Fault::Error(SqlError::new(1204, "out of locks")));
    server.fault("APPLOCK_MODE", Fault::StallAfter(0));
    let mutex = locks_with(options(&server).sessions(heartbeat(HEARTBEAT))).mutex("m");
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    until("the session hangs", || server.pending_faults() == 0).await;
    guard.release().await.unwrap();
    with_timeout("the waiter gets the lock", wait).await.unwrap().finish().await.unwrap();
}

/// The heartbeat of a waiter whose turns [`without_turns`] shortens.
const LONG_HEARTBEAT: Duration = Duration::from_secs(15);

/// Returns a proxy behind which each turn ends at once. A short heartbeat would also end sessions on a busy machine.
fn without_turns(server: &StandIn, hides_announcements: bool) -> Proxy {
    let packet_length = |bytes: &[u8]| Some(usize::from(u16::from_be_bytes([*bytes.get(2)?, *bytes.get(3)?])));
    let delay = |seconds: u64| Vec::from_iter(format!("00:00:{seconds:02}").encode_utf16().flat_map(u16::to_le_bytes));
    let proxy = Proxy::rewriting(server.address().port(), packet_length, move || {
        move |traffic, _| match traffic {
            Traffic::Request(packet) => {
                let turn = delay(LONG_HEARTBEAT.as_secs());
                if let Some(at) = packet.windows(turn.len()).position(|bytes| bytes == turn) {
                    packet[at..at + turn.len()].copy_from_slice(&delay(0));
                }
            }
            // Only an announcement lacks the flag for the end of a message.
            Traffic::Reply(packet) if hides_announcements && packet[1] & 1 == 0 => packet.clear(),
            _ => {}
        }
    });
    proxy.unwrap()
}

/// The waiter claims the lock too late, or learns of its turn only when that is over.
#[tokio::test(flavor = "multi_thread")]
async fn missed_turn_is_no_grant() {
    for hides_announcements in [false, true] {
        let server = server();
        let mutex = locks(&server).mutex("m");
        let guard = mutex.acquire().await.unwrap();
        let proxy = without_turns(&server, hides_announcements);
        let (user, password) = server.credentials();
        let mssql = MsSql::host(format!("127.0.0.1:{}", proxy.port())).unwrap().login(user, password);
        let waiter =
            locks_with(mssql.database(server.database()).tls(TlsMode::Disable).sessions(heartbeat(LONG_HEARTBEAT)));
        let wait = tokio::spawn(async move { waiter.mutex("m").acquire().await.unwrap() });
        let is_queued = || {
            assert!(!wait.is_finished(), "the wait has ended beside the holder");
            has_holders_and_waiters(&server, "m", 1, 1)
        };
        until("the waiter queues", is_queued).await;

        proxy.replies(Flow::Hold);
        guard.release().await.unwrap();
        let guard = with_timeout("the turn is over", mutex.acquire()).await.unwrap();
        proxy.replies(Flow::Pass);
        until("the waiter queues again", is_queued).await;
        guard.finish().await.unwrap();
        with_timeout("the waiter gets the lock", wait).await.unwrap().finish().await.unwrap();
    }
}
