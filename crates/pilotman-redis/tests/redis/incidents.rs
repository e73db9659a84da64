//! Tests that incidents (restarts, promotions, flushes, clock steps and disconnects) are detected and reported.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use pilotman_core::Locks;
use pilotman_redis::{Incident, IncidentKind, RedisNode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy, Traffic, unframed};
use pilotman_testkit::servers::redis::{Node, Replicated};

use crate::common::{LONG, at, locks, ms, replica_set};

#[derive(Clone, Default)]
struct IncidentLog(Arc<Mutex<Vec<Incident>>>);

impl IncidentLog {
    /// Returns a client of `node` that records its incidents in this log.
    fn locks_on(&self, node: RedisNode) -> Locks {
        let log = self.0.clone();
        locks(node.on_incident(move |incident| log.lock().unwrap().push(incident.clone())))
    }

    fn kinds(&self) -> Vec<IncidentKind> {
        self.0.lock().unwrap().iter().map(|incident| incident.kind.clone()).collect()
    }

    /// Waits until a matching incident is reported. Keeps making attempts meanwhile, because the backend doesn't check
    /// an idle server.
    async fn wait(&self, locks: &Locks, what: &str, is_expected: impl Fn(&IncidentKind) -> bool) {
        let start = Instant::now();
        while !self.kinds().iter().any(&is_expected) {
            assert!(start.elapsed() < LONG, "{what} was not reported, only {:?}", self.kinds());
            // The result doesn't matter here.
            let _ = locks.mutex("m").try_acquire().await;
            tokio::time::sleep(ms(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_is_reported() {
    let mut node = Node::start(&[]).unwrap();
    let log = IncidentLog::default();
    let locks = log.locks_on(at(node.port()));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    tokio::time::sleep(ms(1200)).await;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(log.kinds(), [], "no incident should be reported yet");
    node.restart().unwrap();
    log.wait(&locks, "the restart", |kind| *kind == IncidentKind::Restarted).await;
    assert_eq!(log.kinds(), [IncidentKind::Disconnected, IncidentKind::Restarted]);
    let server = format!("127.0.0.1:{}", node.port());
    assert!(log.0.lock().unwrap().iter().all(|incident| incident.server == server));
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_connection_is_reported_only_as_a_disconnect() {
    let node = Node::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(node.port()).unwrap();
    let log = IncidentLog::default();
    let locks = log.locks_on(at(proxy.port()));
    let guard = locks.mutex("held").acquire().await.unwrap();
    proxy.cut(Cut::Reset);
    log.wait(&locks, "the cut", |kind| *kind == IncidentKind::Disconnected).await;
    guard.ensure_held().unwrap();
    tokio::time::sleep(ms(1200)).await;
    locks.mutex("other").acquire().await.unwrap().release().await.unwrap();
    tokio::time::sleep(ms(200)).await;
    assert_eq!(log.kinds(), [IncidentKind::Disconnected]);
}

#[tokio::test(flavor = "multi_thread")]
async fn promotion_is_reported() {
    let mut set = Replicated::start(1, &[]).unwrap();
    let log = IncidentLog::default();
    let locks = log.locks_on(replica_set(&[set.primary.port(), set.replicas[0].port()]));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    set.primary.kill().unwrap();
    set.promote(0).unwrap();
    log.wait(&locks, "the promotion", |kind| *kind == IncidentKind::Promoted).await;
    assert!(!log.kinds().contains(&IncidentKind::Restarted), "{:?}", log.kinds());
}

#[tokio::test(flavor = "multi_thread")]
async fn flush_is_reported_once() {
    let node = Node::start(&[]).unwrap();
    let log = IncidentLog::default();
    let locks = log.locks_on(at(node.port()));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    node.cli(&["FLUSHALL"]).unwrap();
    log.wait(&locks, "the flush", |kind| *kind == IncidentKind::Flushed).await;
    tokio::time::sleep(ms(1500)).await;
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    tokio::time::sleep(ms(200)).await;
    assert_eq!(log.kinds(), [IncidentKind::Flushed]);
}

/// Starts a proxy, and returns it and a flag. While the flag is set, the proxy shifts the times in the server's replies
/// forward.
fn start_clock_proxy(port: u16) -> (Proxy, Arc<AtomicBool>) {
    let ahead = Arc::new(AtomicBool::new(false));
    let is_ahead = ahead.clone();
    let proxy = Proxy::rewriting(port, unframed, move || {
        let is_ahead = is_ahead.clone();
        move |traffic, _| match traffic {
            Traffic::Reply(bytes) if is_ahead.load(Ordering::Relaxed) => shift_times(bytes),
            _ => {}
        }
    });
    (proxy.unwrap(), ahead)
}

/// Timestamps in seconds are the only ten-digit strings in these replies. Changes their leading 1 to a 2.
fn shift_times(bytes: &mut [u8]) {
    let seconds = b"$10\r\n1";
    for at in 0..bytes.len().saturating_sub(seconds.len()) {
        if bytes[at..].starts_with(seconds) {
            bytes[at + seconds.len() - 1] = b'2';
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clock_step_is_reported() {
    let node = Node::start(&[]).unwrap();
    let (proxy, ahead) = start_clock_proxy(node.port());
    let log = IncidentLog::default();
    let locks = log.locks_on(at(proxy.port()));
    let stepped = |forwards: bool| move |kind: &IncidentKind| matches!(kind, IncidentKind::ClockStepped { forward, by } if *forward == forwards && *by > LONG);
    for _ in 0..2 {
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
        tokio::time::sleep(ms(1100)).await;
    }
    assert_eq!(log.kinds(), [], "no incident should be reported yet");
    ahead.store(true, Ordering::Relaxed);
    log.wait(&locks, "the step forward", stepped(true)).await;
    ahead.store(false, Ordering::Relaxed);
    log.wait(&locks, "the step back", stepped(false)).await;
    assert_eq!(log.kinds().len(), 2, "{:?}", log.kinds());
}

/// Sentinels can name one server differently, and a list can have it twice.
#[tokio::test(flavor = "multi_thread")]
async fn reconnect_through_another_address_is_not_a_promotion() {
    keep_defaults();
    let node = Node::start(&[]).unwrap();
    let proxies = [(); 2].map(|()| Proxy::in_front_of(node.port()).unwrap());
    let log = IncidentLog::default();
    let locks = log.locks_on(replica_set(&[proxies[0].port(), proxies[1].port()]));
    for (open, held) in [(0, 1), (1, 0)] {
        proxies[held].replies(Flow::Hold);
        proxies[open].replies(Flow::Pass);
        node.cli(&["CLIENT", "KILL", "TYPE", "pubsub"]).unwrap();
        let start = Instant::now();
        while let Err(error) = locks.check().await {
            assert!(start.elapsed() < LONG, "{error}");
        }
    }
    assert!(!log.kinds().contains(&IncidentKind::Promoted), "{:?}", log.kinds());
}
