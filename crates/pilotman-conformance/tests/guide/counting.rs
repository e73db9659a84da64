use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, DirectBackend, Environment, Extensions, Grant, Holding, LocalBackend, Outcome,
    Prepared, Purpose, Released, Renewal, Tuning, Watch,
};
use pilotman_core::{Capabilities, LockOptions, LossReason, Result, Target};

/// Counts the releases of another backend.
#[derive(Debug)]
pub(crate) struct Counting<B> {
    pub(crate) inner: B,
    pub(crate) releases: Arc<AtomicU64>,
}

// A default method would silently replace that of the inner backend.
#[deny(clippy::missing_trait_methods)]
impl<B: Backend> Backend for Counting<B> {
    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        self.releases.fetch_add(holds.len() as u64, Ordering::Relaxed);
        self.inner.release(holds)
    }

    // These two routes would take the releases past this wrapper.
    fn local(&self) -> Option<&dyn LocalBackend> {
        None
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        None
    }

    // Everything else is forwarded.
    fn kind(&self) -> &'static str {
        self.inner.kind()
    }

    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn extensions(&self) -> Extensions<'_> {
        self.inner.extensions()
    }

    fn tuning(&self) -> Tuning {
        self.inner.tuning()
    }

    fn start(&self, environment: Environment) {
        self.inner.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        self.inner.ready(purpose)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        self.inner.try_acquire(attempt)
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        self.inner.enqueue(attempt)
    }

    fn watch<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Box<dyn Watch>>> {
        self.inner.watch(attempt)
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.inner.abandon(attempts)
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        self.inner.renew(holds)
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        self.inner.mint(hold)
    }

    fn verify(&self, hold: &Holding) -> Option<LossReason> {
        self.inner.verify(hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.inner.observe(hold);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.inner.close()
    }
}
