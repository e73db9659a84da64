//! Forwards the calls of a [`Faulty`] to its inner backend, through the faults.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, BoxFuture, DirectBackend, Environment, Extensions, Grant, Holding, Outcome, Prepared,
    Purpose, Released, Renewal, Tuning, Watch,
};
use pilotman_core::clock::Sleep;
use pilotman_core::{Capabilities, LockOptions, LossReason, Result, Target, Waiting};
use tokio::sync::Notify;

use super::{Faults, Faulty, Operation, race};

fn ids(holds: &[Arc<Holding>]) -> Vec<AttemptId> {
    holds.iter().map(|hold| hold.attempt.id).collect()
}

/// Notified at each release through any [`Faulty`] of this process.
pub(super) static RELEASED: Notify = Notify::const_new();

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
        if let Some(waiting) = self.waiting.filter(|waiting| *waiting != capabilities.waiting) {
            capabilities.waiting = waiting;
            // FIFO order and writer preference need the inner backend's queue.
            capabilities.fifo = false;
            capabilities.writer_preference = false;
        }
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = self.inner.extensions();
        extensions.inspect = extensions.inspect.map(|_| self as _);
        extensions.list = extensions.list.map(|_| self as _);
        extensions.force_release = extensions.force_release.map(|_| self as _);
        extensions.detach = extensions.detach.map(|_| self as _);
        extensions.upgrade = extensions.upgrade.map(|_| self as _);
        // These would take requests past the faults, or change what the engine does after one.
        extensions.shared_reads = None;
        extensions.leave_free = None;
        extensions.neighbours = None;
        extensions.failover = None;
        extensions.voting = None;
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = self.inner.tuning();
        tuning.bounds_attempts |= self.bounds_attempts;
        tuning
    }

    fn start(&self, mut environment: Environment) {
        // A backend belongs to one engine. If a second engine starts it, keep the first one's environment.
        let _ = self.faults.0.environment.set(environment.clone());
        environment.events = self.diverted_events.clone().unwrap_or(environment.events);
        self.inner.start(environment);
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

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner.ready(purpose)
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

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        self.inner.verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.inner.observe(hold);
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
