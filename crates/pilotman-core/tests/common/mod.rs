//! A backend with scripted failures, and helpers that wait without fixed sleeps.
// No test binary uses every helper.
#![allow(dead_code)]

pub(crate) mod distant;

use std::any::Any;
use std::future::Future;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use pilotman_core::backend::{
    Attempt, Backend, BackendError, BoxFuture, Effect, Environment, Extensions, ForceRelease, Grant, Holding,
    LocalBackend, NewRecord, Outcome, Prepared, Record, RecordKey, RecordStore, Released, Renewal, Tuning,
};
use pilotman_core::blocking::CancelToken;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, Error, LockOptions, Primitive, Result, Target, Waiting};

/// A generous timeout for steps that are instant on an idle machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);

/// The planned failures and the call log of a [`Scripted`] backend.
#[derive(Debug, Default)]
pub(crate) struct Script {
    panic_in: Mutex<Option<&'static str>>,
    drop_next_reply: AtomicBool,
    refused_name: Mutex<Option<&'static str>>,
    refuse_token: AtomicBool,
    hang_attempts: AtomicBool,
    hang_waits: AtomicBool,
    lose_before_release: AtomicBool,
    lose_before_renewal: AtomicBool,
    refuse_abandons: AtomicBool,
    record_faults: Mutex<Vec<RecordFault>>,
    release_delay: Mutex<Duration>,
    grant_delay: Mutex<Option<Duration>>,
    granted_lease: Mutex<Option<Duration>>,
    log: Mutex<Vec<&'static str>>,
    prepared: Mutex<Vec<Weak<dyn Any + Send + Sync>>>,
}

/// A fault that is injected right after a record has been written.
#[derive(Debug)]
pub(crate) enum RecordFault {
    /// The write returns this error.
    Fail(Error),
    /// The lock is force-released.
    BreakLock,
    /// A record with the same version and this text takes its place, and the write's reply is lost.
    Replace(&'static str),
    /// The token is cancelled, and the write's reply is lost.
    Cancel(CancelToken),
}

impl Script {
    /// Queues a fault. Each write of a record triggers the oldest queued fault.
    pub(crate) fn after_record_write(&self, fault: RecordFault) {
        self.record_faults.lock().unwrap().insert(0, fault);
    }

    /// Makes the next release find its hold gone, without any earlier sign of the loss.
    pub(crate) fn lose_before_release(&self) {
        self.lose_before_release.store(true, Ordering::SeqCst);
    }

    /// Makes the next renewal find its hold gone, without any earlier sign of the loss.
    pub(crate) fn lose_before_renewal(&self) {
        self.lose_before_renewal.store(true, Ordering::SeqCst);
    }

    /// Makes all further waits (`enqueue`) hang. Single attempts (`try_acquire`) still work.
    pub(crate) fn hang_waits(&self) {
        self.hang_waits.store(true, Ordering::SeqCst);
    }

    /// Makes all further calls of `abandon` fail.
    pub(crate) fn refuse_abandons(&self) {
        self.refuse_abandons.store(true, Ordering::SeqCst);
    }

    /// Makes the next call of this operation panic.
    pub(crate) fn panic_in(&self, operation: &'static str) {
        *self.panic_in.lock().unwrap() = Some(operation);
    }

    /// Makes attempts to acquire this name fail.
    pub(crate) fn refuse(&self, name: &'static str) {
        *self.refused_name.lock().unwrap() = Some(name);
    }

    /// Makes the next hand-off fail to get a fencing token.
    pub(crate) fn refuse_token(&self) {
        self.refuse_token.store(true, Ordering::SeqCst);
    }

    /// Makes all further attempts hang.
    pub(crate) fn hang(&self) {
        self.hang_attempts.store(true, Ordering::SeqCst);
    }

    async fn maybe_hang_or_refuse(&self, attempt: &Attempt) -> Result<()> {
        if self.hang_attempts.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        match *self.refused_name.lock().unwrap() {
            Some(name) if name == attempt.spec.target.name.as_str() => Err(Error::misconfigured("refused for a test")),
            _ => Ok(()),
        }
    }

    /// Makes the next attempt or release take effect but return an error.
    pub(crate) fn drop_next_reply(&self) {
        self.drop_next_reply.store(true, Ordering::SeqCst);
    }

    /// Makes all further waits end with a grant that lasts only for `lease`.
    pub(crate) fn shorten_grants(&self, lease: Duration) {
        *self.granted_lease.lock().unwrap() = Some(lease);
    }

    /// Delays the grants of all further single attempts by `time`. They then don't say when their lease began.
    pub(crate) fn delay_grants(&self, time: Duration) {
        *self.grant_delay.lock().unwrap() = Some(time);
    }

    /// Delays all further background releases by `time`.
    pub(crate) fn delay_releases(&self, time: Duration) {
        *self.release_delay.lock().unwrap() = time;
    }

    /// Returns the calls of `release`, `abandon`, `observe` and `close` so far.
    pub(crate) fn log(&self) -> Vec<&'static str> {
        self.log.lock().unwrap().clone()
    }

    /// Returns the number of successful calls of `prepare`.
    pub(crate) fn prepare_calls(&self) -> usize {
        self.prepared.lock().unwrap().len()
    }

    /// Returns how many results of `prepare` have not been dropped.
    pub(crate) fn prepared_alive(&self) -> usize {
        self.prepared.lock().unwrap().iter().filter(|prepared| prepared.strong_count() > 0).count()
    }

    fn log_call(&self, operation: &'static str) {
        self.log.lock().unwrap().push(operation);
    }

    fn maybe_drop_reply(&self) -> Result<()> {
        if self.drop_next_reply.swap(false, Ordering::SeqCst) {
            Err(Error::unavailable("the answer to the attempt was lost").with_effect(Effect::Unknown))
        } else {
            Ok(())
        }
    }

    fn maybe_panic(&self, operation: &'static str) {
        let panics = self.panic_in.lock().unwrap().take_if(|planned| *planned == operation).is_some();
        assert!(!panics, "scripted panic in {operation}");
    }
}

/// Wraps the memory backend with a [`Script`]. Can appear to the engine as either local or remote.
#[derive(Debug)]
pub(crate) struct Scripted {
    inner: MemoryBackend,
    is_local: bool,
    waiting: Waiting,
    bounds_attempts: bool,
    script: Arc<Script>,
}

impl Scripted {
    fn new(inner: MemoryBackend, is_local: bool) -> (Self, Arc<Script>) {
        let script = Arc::new(Script::default());
        (Self { inner, is_local, waiting: Waiting::Queue, bounds_attempts: false, script: script.clone() }, script)
    }

    /// A backend whose operations run on the I/O thread.
    pub(crate) fn remote() -> (Self, Arc<Script>) {
        Self::new(MemoryBackend::new(), false)
    }

    /// A remote backend whose callers stand in line when too many attempts are in flight.
    pub(crate) fn bounded() -> (Self, Arc<Script>) {
        let (backend, script) = Self::remote();
        (Self { bounds_attempts: true, ..backend }, script)
    }

    /// A remote backend in a shared namespace.
    pub(crate) fn remote_shared(space: &str) -> (Self, Arc<Script>) {
        Self::new(MemoryBackend::shared(space), false)
    }

    /// A remote backend in a shared namespace, whose waiters poll.
    pub(crate) fn polling(space: &str) -> Self {
        Self { waiting: Waiting::Poll, ..Self::remote_shared(space).0 }
    }

    /// A backend whose operations run on the caller's thread.
    pub(crate) fn local() -> (Self, Arc<Script>) {
        Self::new(MemoryBackend::new(), true)
    }
}

impl Backend for Scripted {
    fn kind(&self) -> &'static str {
        "scripted"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.waiting = self.waiting;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = self.inner.extensions().inspect;
        extensions.force_release = self.inner.extensions().force_release;
        extensions.records = (!self.is_local).then_some(self as _);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = self.bounds_attempts;
        tuning
    }

    fn start(&self, environment: Environment) {
        self.inner.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.script.maybe_panic("prepare");
        let prepared = self.inner.prepare(target, options)?;
        self.script.prepared.lock().unwrap().push(Arc::downgrade(&prepared));
        Ok(prepared)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.inner.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn local(&self) -> Option<&dyn LocalBackend> {
        self.is_local.then_some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            self.script.maybe_panic("try_acquire");
            self.script.maybe_hang_or_refuse(attempt).await?;
            let mut outcome = Backend::try_acquire(&self.inner, attempt).await?;
            let delay = *self.script.grant_delay.lock().unwrap();
            if let (Outcome::Granted(grant), Some(delay)) = (&mut outcome, delay) {
                grant.valid_from = None;
                tokio::time::sleep(delay).await;
            }
            self.script.maybe_drop_reply()?;
            Ok(outcome)
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            self.script.maybe_panic("enqueue");
            if self.script.hang_waits.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            self.script.maybe_hang_or_refuse(attempt).await?;
            let grant = self.inner.enqueue(attempt).await?;
            self.script.maybe_drop_reply()?;
            Ok(Grant { lease: self.script.granted_lease.lock().unwrap().or(grant.lease), ..grant })
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.script.log_call("abandon");
        if self.script.refuse_abandons.load(Ordering::SeqCst) {
            return Box::pin(async { vec![Err(Error::misconfigured("refused for a test")); attempts.len()] });
        }
        self.inner.abandon(attempts)
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            if self.script.lose_before_renewal.swap(false, Ordering::SeqCst) {
                Backend::release(&self.inner, holds).await;
            }
            self.inner.renew(holds).await
        })
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            self.script.maybe_panic("release");
            let time = *self.script.release_delay.lock().unwrap();
            if !time.is_zero() {
                tokio::time::sleep(time).await;
            }
            self.script.log_call("release");
            if self.script.lose_before_release.swap(false, Ordering::SeqCst) {
                Backend::release(&self.inner, holds).await;
            }
            let replies = Backend::release(&self.inner, holds).await;
            let for_waiting_mode = |reply| match reply {
                Released::Free { .. } => Released::Free { others_wait: self.waiting == Waiting::Poll },
                gone @ Released::Gone(_) => gone,
            };
            replies.into_iter().map(|reply| self.script.maybe_drop_reply().and(reply).map(for_waiting_mode)).collect()
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        if self.script.refuse_token.swap(false, Ordering::SeqCst) {
            return Box::pin(async { Err(Error::misconfigured("refused for a test")) });
        }
        Backend::mint(&self.inner, hold)
    }

    fn observe(&self, hold: &Arc<Holding>) {
        self.script.log_call("observe");
        self.inner.observe(hold);
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        self.script.log_call("close");
        self.inner.close()
    }
}

impl RecordStore for Scripted {
    fn read<'a>(&'a self, key: &'a RecordKey) -> BoxFuture<'a, Result<Option<Record>>> {
        self.inner.read(key)
    }

    fn write<'a>(&'a self, key: &'a RecordKey, record: &'a NewRecord) -> BoxFuture<'a, Result<bool>> {
        Box::pin(async move {
            let is_written = self.inner.write(key, record).await?;
            let fault = self.script.record_faults.lock().unwrap().pop();
            match fault {
                Some(RecordFault::Fail(error)) => return Err(error),
                Some(RecordFault::BreakLock) => {
                    self.inner
                        .force_release(&Target { name: key.name.clone(), primitive: Primitive::Mutex }, None)
                        .await?;
                }
                Some(RecordFault::Replace(text)) => {
                    self.inner.write(key, &NewRecord { value: text.into(), ..*record }).await?;
                    return Err(Error::unavailable("the reply was lost"));
                }
                Some(RecordFault::Cancel(token)) => {
                    token.cancel();
                    return Err(Error::unavailable("the reply was lost"));
                }
                None => {}
            }
            Ok(is_written)
        })
    }
}

impl LocalBackend for Scripted {
    fn try_acquire(&self, attempt: &Attempt) -> Result<Outcome> {
        self.script.maybe_panic("try_acquire");
        let outcome = LocalBackend::try_acquire(&self.inner, attempt)?;
        self.script.maybe_drop_reply()?;
        Ok(outcome)
    }

    fn release(&self, hold: &Holding) -> Result<Released> {
        self.script.maybe_panic("release");
        self.script.log_call("release");
        LocalBackend::release(&self.inner, hold)
    }

    fn mint(&self, hold: &Holding) -> Result<u64> {
        LocalBackend::mint(&self.inner, hold)
    }
}

/// Polls a future once, so that it starts waiting before the test continues.
pub(crate) fn poll_once<T>(work: Pin<&mut (impl Future<Output = T> + ?Sized)>) -> Poll<T> {
    work.poll(&mut Context::from_waker(Waker::noop()))
}

/// Awaits `work`, and panics if it hangs.
pub(crate) async fn with_timeout<T>(work: impl Future<Output = T>) -> T {
    tokio::time::timeout(TIMEOUT, work).await.expect("timed out")
}

/// Waits until `condition` is true. Panics with the message `what` on timeout.
pub(crate) async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(start.elapsed() < TIMEOUT, "{what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Runs `work` on a new thread, and panics if it hangs.
pub(crate) fn run_with_timeout<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, receiver) = std::sync::mpsc::channel();
    std::thread::spawn(move || sender.send(work()));
    receiver.recv_timeout(TIMEOUT).expect("the thread hung or panicked")
}

/// A waker that records whether it was woken.
#[derive(Debug, Default)]
pub(crate) struct Flag(AtomicBool);

impl Flag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}
