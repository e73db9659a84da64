//! Tests that an expired hold's node is deleted even though nobody releases the hold and the session stays alive.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, ready};
use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Grant, Holding, Outcome, Prepared, Purpose, Released, Renewal, Tuning,
};
use pilotman_core::{Capabilities, Error, Guard, LockOptions, LossReason, Release, Result, Target};
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_zookeeper::ZooKeeperBackend;

use crate::common::{WAIT_LIMIT, client, locks_with, ms, options, unique, wait_for_queue, zookeeper};

/// Much longer than the lease, so that the end of the session can't free the lock.
const SESSION_TIMEOUT: Duration = Duration::from_secs(50);
const LEASE: Duration = Duration::from_secs(2);

/// A backend whose renewals and releases fail.
#[derive(Debug)]
struct NoRenewals(Arc<ZooKeeperBackend>);

fn fail_all<T: Send + Sync + 'static>(holds: &[Arc<Holding>]) -> BoxFuture<'_, Vec<Result<T>>> {
    let refused = || Error::unavailable("for a test").retryable(false);
    Box::pin(ready(holds.iter().map(|_| Err(refused())).collect()))
}

impl Backend for NoRenewals {
    fn kind(&self) -> &'static str {
        self.0.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn start(&self, environment: Environment) {
        self.0.start(environment);
    }

    fn tuning(&self) -> Tuning {
        self.0.tuning()
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.0.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.0.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.0.check()
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.0.ready(purpose)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        self.0.try_acquire(attempt)
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        self.0.enqueue(attempt)
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.0.abandon(attempts)
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        fail_all(holds)
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        fail_all(holds)
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.0.close()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_hold_is_deleted_in_live_session_in_real_time() {
    let port = zookeeper();
    let (admin, name) = (client(port).await, unique("sweep"));
    let path = format!("/{name}");
    let backend = Arc::new(ZooKeeperBackend::new(options(port).session_timeout(SESSION_TIMEOUT)).unwrap());
    let locks = pilotman_testkit::locks!(NoRenewals(backend.clone()));
    let start = Instant::now();
    let guard = locks.mutex(&name).lease(LEASE).acquire().await.unwrap();
    wait_for_queue(&admin, &path, 1).await;
    // This hold shows that the session stays alive.
    let other_hold = locks.mutex(format!("{name}-stays")).acquire().await.unwrap();
    let reason = tokio::time::timeout(WAIT_LIMIT, guard.lost()).await.expect("the loss is reported");
    assert_eq!(reason, LossReason::Expired);
    wait_for_queue(&admin, &path, 0).await;
    assert!(start.elapsed() < SESSION_TIMEOUT * 9 / 10, "{:?}", start.elapsed());
    assert!(backend.has_session() && other_hold.ensure_held().is_ok());
    // Repeat with `try_acquire`.
    drop(guard);
    drop(locks.mutex(&name).lease(LEASE).try_acquire().await.unwrap().expect("the lock is free"));
    wait_for_queue(&admin, &path, 0).await;
    locks.close().await;
}

/// The sweep also deletes the node of a slow release. The release must not take that deletion for a loss.
#[tokio::test(flavor = "multi_thread")]
async fn interrupted_release_does_not_report_a_loss() {
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let locks = locks_with(options(proxy.port()).session_timeout(ms(12_000)));
    let mut guards = Vec::new();
    for _ in 0..20 {
        guards.push(locks.mutex(unique("interrupted")).acquire().await.unwrap());
    }
    proxy.requests(Flow::Hold);
    let releases = tokio::spawn(join_all(guards.into_iter().map(Guard::release)));
    // A sweep runs every 1.2 s.
    tokio::time::sleep(ms(1300)).await;
    proxy.cut(Cut::Reset);
    proxy.pass().unwrap();
    for released in releases.await.unwrap() {
        assert_eq!(released.unwrap(), Release::Released);
    }
    locks.close().await;
}
