//! Creates clients, and waits for their locks.

use std::num::NonZeroU32;
use std::time::{Duration, Instant};

use pilotman_core::{Guard, Lock, Locks, LossReason, Primitive, Release};
use pilotman_session::SessionOptions;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::wait::{until_async, within};
use tokio::task::JoinHandle;

use crate::{Client, Fixture, SessionId};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
/// The shortest heartbeat that every backend accepts.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(2);
/// How long cases wait for an expected event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) fn permit_of(permits: u32) -> Primitive {
    Primitive::Permit(NonZeroU32::new(permits).unwrap())
}

/// Spreads delays evenly from zero to `limit`, as the fractional parts of multiples of the golden ratio are.
pub(crate) fn spread(nth: u32, limit: Duration) -> Duration {
    limit.mul_f64((f64::from(nth) * 0.618_034).fract())
}

pub(crate) struct ClientBuilder<'a, F> {
    server: &'a F,
    client: Client,
}

pub(crate) fn client<F: Fixture>(server: &F) -> ClientBuilder<'_, F> {
    let sessions = SessionOptions::default();
    let client = Client { port: server.port(), sessions, connect_timeout: None, is_counted: false };
    ClientBuilder { server, client }
}

impl<F: Fixture> ClientBuilder<'_, F> {
    pub(crate) fn counted(mut self) -> Self {
        self.client.is_counted = true;
        self
    }

    pub(crate) fn behind(mut self, proxy: &Proxy) -> Self {
        self.client.port = proxy.port();
        self
    }

    pub(crate) fn connect_timeout(mut self, limit: Duration) -> Self {
        self.client.connect_timeout = Some(limit);
        self
    }

    pub(crate) fn sessions(mut self, set: impl FnOnce(&mut SessionOptions)) -> Self {
        set(&mut self.client.sessions);
        self
    }

    pub(crate) fn heartbeat(self, interval: Duration) -> Self {
        self.sessions(|options| options.heartbeat = interval)
    }

    pub(crate) fn backend(self) -> F::Backend {
        self.server.backend(self.client)
    }

    pub(crate) fn locks(self) -> Locks {
        pilotman_testkit::locks!(self.backend())
    }
}

pub(crate) fn proxy(server: &impl Fixture) -> Proxy {
    Proxy::in_front_of(server.port()).unwrap()
}

/// Returns the only session that holds locks.
pub(crate) async fn holder(server: &impl Fixture) -> SessionId {
    let requests = server.requests().await;
    let session = requests.first().expect("nothing is held").session;
    assert!(requests.iter().all(|request| request.is_granted && request.session == session), "{requests:?}");
    session
}

pub(crate) async fn until_queued(server: &impl Fixture) {
    until_async("the waiter queues", async || server.is_queued().await).await;
}

pub(crate) async fn until_no_session(server: &impl Fixture) {
    until_async("no session is left", async || server.sessions().await.is_empty()).await;
}

pub(crate) fn spawn_acquire(lock: &Lock) -> JoinHandle<Guard> {
    let lock = lock.clone();
    tokio::spawn(async move { lock.acquire().await.unwrap() })
}

pub(crate) async fn granted(wait: JoinHandle<Guard>) -> Guard {
    within("the waiter gets the lock", TIMEOUT, wait).await.unwrap()
}

pub(crate) async fn acquire(lock: &Lock) -> Guard {
    within("the lock is free", TIMEOUT, lock.acquire()).await.unwrap()
}

/// Acquires a free lock on an open session, if there is one. A slow wait would open another to probe the server.
pub(crate) async fn acquire_at_once(lock: &Lock) -> Guard {
    lock.try_acquire().await.unwrap().expect("the lock is free")
}

/// Releases a lock, and checks that it was still held.
pub(crate) async fn release(guard: Guard) {
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

pub(crate) async fn assert_lost(guard: &Guard) {
    assert_eq!(within("the loss is reported", TIMEOUT, guard.lost()).await, LossReason::SessionEnded);
}

/// Returns the time from `start` until the guard reports its loss.
pub(crate) async fn time_to_loss(guard: &Guard, start: Instant) -> Duration {
    assert_lost(guard).await;
    start.elapsed()
}
