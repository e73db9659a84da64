//! Forwards the calls of a [`Faulty`] to its inner backend, through the faults.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, DirectBackend, Environment, Grant, Holder, Holding, Inspection, Leftover,
    Outcome, Prepared, RecordStore, Released, Renewal, Watch,
};
use pilotman_core::clock::Sleep;
use pilotman_core::{Capabilities, LockOptions, LossReason, Result, Target, Waiting};
use tokio::sync::Notify;

use super::{Faults, Faulty, Operation, race};

fn ids(holds: &[Arc<Holding>]) -> Vec<AttemptId> {
    holds.iter().map(|hold| hold.attempt.id).collect()
}

/// Notified at each release through any [`Faulty`] of this process.
static RELEASED: Notify = Notify::const_new();

/// Waits for a release. A timer covers releases that don't pass through a [`Faulty`].
struct ReleaseWatch(Faults);

impl Watch for ReleaseWatch {
    fn changed(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            let timer = Sleep::new(self.0.clock(), Duration::from_millis(20));
            race(pin!(RELEASED.notified()), pin!(timer)).await;
        })
    }
}

impl Backend for Faulty {
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.bounds_attempts |= self.bounds_attempts;
        if let Some(waiting) = self.waiting.filter(|waiting| *waiting != capabilities.waiting) {
            capabilities.waiting = waiting;
            // FIFO order and writer preference need the inner backend's queue.
            capabilities.fifo = false;
            capabilities.writer_preference = false;
        }
        capabilities
    }

    fn start(&self, environment: Environment) {
        // A backend belongs to one engine. If a second engine starts it, keep the first one's environment.
        let _ = self.faults.0.environment.set(environment.clone());
        let events = self.diverted_events.clone().unwrap_or(environment.events);
        self.inner.start(Environment { events, ..environment });
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.faults.call(Operation::Check, Vec::new(), self.inner.check()))
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        self.is_direct.then_some(self)
    }

    fn records(&self) -> Option<&dyn RecordStore> {
        self.inner.records()
    }

    fn ready(&self) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner.ready()
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(self.faults.call(Operation::TryAcquire, vec![attempt.id], async move {
            match self.inner.local() {
                Some(local) => local.try_acquire(attempt),
                None => self.inner.try_acquire(attempt).await,
            }
        }))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(self.faults.call(Operation::Enqueue, vec![attempt.id], self.inner.enqueue(attempt)))
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        Box::pin(self.faults.call(Operation::Watch, vec![attempt.id], async move {
            match self.inner.capabilities().waiting {
                Waiting::Watch => self.inner.watch(attempt).await,
                _ => Ok(Box::new(ReleaseWatch(self.faults.clone())) as Box<dyn Watch>),
            }
        }))
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        let ids = attempts.iter().map(|attempt| attempt.id).collect();
        Box::pin(async move {
            let result = self.faults.batch(Operation::Abandon, ids, self.inner.abandon(attempts)).await;
            RELEASED.notify_waiters();
            result
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(self.faults.batch(Operation::Renew, ids(holds), self.inner.renew(holds)))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            let release = async {
                match self.inner.local() {
                    Some(local) => holds.iter().map(|hold| local.release(hold)).collect(),
                    None => self.inner.release(holds).await,
                }
            };
            let mut result = self.faults.batch(Operation::Release, ids(holds), release).await;
            if self.waiting.is_some_and(|waiting| waiting != Waiting::Queue) {
                // Without a queue, always claim that others are waiting. The engine then lets them try first.
                for released in result.iter_mut().flatten() {
                    if let Released::Free { others_wait } = released {
                        *others_wait = true;
                    }
                }
            }
            RELEASED.notify_waiters();
            result
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(self.faults.call(Operation::Mint, vec![hold.attempt.id], async move {
            match self.inner.local() {
                Some(local) => local.mint(hold),
                None => self.inner.mint(hold).await,
            }
        }))
    }

    fn upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.faults.call(Operation::Upgrade, vec![hold.attempt.id], self.inner.upgrade(hold)))
    }

    fn try_upgrade<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.faults.call(Operation::TryUpgrade, vec![hold.attempt.id], self.inner.try_upgrade(hold)))
    }

    fn detach<'a>(&'a self, hold: &'a Holding, id: AttemptId, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.faults.call(Operation::Renew, vec![hold.attempt.id], self.inner.detach(hold, id, duration)))
    }

    fn renew_detached<'a>(&'a self, hold: &'a Holding, duration: Duration) -> BoxFuture<'a, Result<bool>> {
        Box::pin(self.faults.call(Operation::Renew, vec![hold.attempt.id], self.inner.renew_detached(hold, duration)))
    }

    fn release_detached<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(async move {
            let release = self.inner.release_detached(hold);
            let result = self.faults.call(Operation::Release, vec![hold.attempt.id], release).await;
            RELEASED.notify_waiters();
            result
        })
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        self.inner.verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.inner.observe(hold);
    }

    fn lease_id(&self, hold: &Holding) -> Option<String> {
        self.inner.lease_id(hold)
    }

    #[cfg(unix)]
    fn descriptor(&self, hold: &Holding) -> Option<Arc<std::os::fd::OwnedFd>> {
        self.inner.descriptor(hold)
    }

    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        Box::pin(self.faults.call(Operation::Inspect, Vec::new(), self.inner.inspect(target)))
    }

    fn list(&self) -> BoxFuture<'_, Result<Vec<Inspection>>> {
        Box::pin(self.faults.call(Operation::List, Vec::new(), self.inner.list()))
    }

    fn prune(&self, older_than: Duration, is_dry_run: bool) -> BoxFuture<'_, Result<Vec<Leftover>>> {
        self.inner.prune(older_than, is_dry_run)
    }

    fn force_release<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.faults.call(Operation::ForceRelease, Vec::new(), self.inner.force_release(target)))
    }

    fn force_release_of<'a>(&'a self, target: &'a Target, holders: &'a [Holder]) -> BoxFuture<'a, Result<Vec<Holder>>> {
        Box::pin(self.faults.call(Operation::ForceRelease, Vec::new(), self.inner.force_release_of(target, holders)))
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let close = async {
                self.inner.close().await;
                Ok(())
            };
            // `close` can't return an error, so an injected failure just skips the inner backend's `close`.
            let _ = self.faults.call(Operation::Close, Vec::new(), close).await;
        })
    }
}
