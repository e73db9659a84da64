//! A server at a distance, whose readers can share a hold. It sends no word of a loss.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, DirectBackend, Environment, Extensions, Grant, Holding, Inspect, Inspection, List,
    ListFilter, LocalBackend, Outcome, Prepared, Released, Renewal, SharedReads, TokenPolicy, Tuning,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, Error, LockOptions, Result, Target};
use tokio::time::sleep;

pub(crate) const ROUND_TRIP: Duration = Duration::from_millis(20);

/// What a backend can do for a long line of readers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Sharing {
    #[default]
    WithTokens,
    WithoutTokens,
    Never,
}

/// The settings and the counters of a [`Distant`] backend.
#[derive(Debug, Default)]
pub(crate) struct Server {
    pub(crate) sharing: Sharing,
    /// How much longer than a round trip several tokens take.
    pub(crate) token_delay: Duration,
    pub(crate) refuses_tokens: bool,
    /// Whether several tokens come in pairs of equal ones, as they can on a quorum.
    pub(crate) repeats_tokens: bool,
    /// Whether requests wait for a new connection, which only the I/O thread can open.
    pub(crate) is_reconnecting: AtomicBool,
    /// Whether requests get no answer.
    pub(crate) is_silent: AtomicBool,
    /// Whether requests fail after a round trip.
    pub(crate) is_down: bool,
    /// If set, the requests take turns for this long each, as they do on a session.
    pub(crate) service_time: Option<Duration>,
    pub(crate) turn: tokio::sync::Mutex<()>,
    pub(crate) checks: AtomicUsize,
    pub(crate) renewals: AtomicUsize,
    pub(crate) inner: MemoryBackend,
    pub(crate) attempts: Mutex<Vec<Attempt>>,
}

impl Server {
    /// Removes all holds, and tells nobody.
    pub(crate) async fn lose_holds(&self) {
        let attempts = self.attempts.lock().unwrap().clone();
        self.inner.abandon(&attempts).await;
    }

    /// Returns the number of holders of all locks. Unlike an inspection, it works after `close`.
    pub(crate) async fn holders(&self) -> usize {
        self.inner.list(ListFilter::All, None).await.unwrap().items.iter().map(|lock| lock.holders.len()).sum()
    }

    /// Runs `work` when a request has arrived, and returns its result when the reply has.
    async fn exchange<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        if self.is_silent.load(Ordering::SeqCst) {
            std::future::pending::<()>().await;
        }
        if self.is_down {
            sleep(ROUND_TRIP).await;
            return Err(Error::unavailable("the server is down"));
        }
        while self.is_reconnecting.load(Ordering::SeqCst) {
            sleep(ROUND_TRIP).await;
        }
        if let Some(time) = self.service_time {
            let _turn = self.turn.lock().await;
            sleep(time).await;
        }
        sleep(ROUND_TRIP / 2).await;
        let reply = work.await;
        sleep(ROUND_TRIP / 2).await;
        reply
    }

    async fn exchange_each<T: Clone>(&self, count: usize, work: BoxFuture<'_, Vec<Result<T>>>) -> Vec<Result<T>> {
        self.exchange(async { Ok(work.await) }).await.unwrap_or_else(|error| vec![Err(error); count])
    }
}

#[derive(Debug)]
pub(crate) struct Distant(pub(crate) Arc<Server>);

/// Removes a token that the caller has declined, so that a hand-off needs none.
fn as_requested(grant: Grant, attempt: &Attempt) -> Grant {
    Grant { token: grant.token.filter(|_| TokenPolicy::of(&attempt.spec.options) != TokenPolicy::Declined), ..grant }
}

impl Backend for Distant {
    fn kind(&self) -> &'static str {
        "distant"
    }

    fn capabilities(&self) -> Capabilities {
        self.0.inner.capabilities()
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = Some(self);
        extensions.records = self.0.inner.extensions().records;
        extensions.shared_reads = (self.0.sharing != Sharing::Never).then_some(self as _);
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.bounds_attempts = true;
        tuning.queues_single_attempts = self.0.service_time > Some(Duration::ZERO);
        tuning
    }

    fn start(&self, environment: Environment) {
        self.0.inner.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.0.inner.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.0.inner.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.0.inner.check()
    }

    fn direct(&self) -> Option<&dyn DirectBackend> {
        (!self.0.is_reconnecting.load(Ordering::SeqCst)).then_some(self)
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        self.0.attempts.lock().unwrap().push(attempt.clone());
        Box::pin(async {
            Ok(match self.0.exchange(Backend::try_acquire(&self.0.inner, attempt)).await? {
                Outcome::Granted(grant) => Outcome::Granted(as_requested(grant, attempt)),
                refused @ Outcome::Contended { .. } => refused,
            })
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        self.0.attempts.lock().unwrap().push(attempt.clone());
        Box::pin(async { Ok(as_requested(self.0.exchange(self.0.inner.enqueue(attempt)).await?, attempt)) })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(self.0.exchange_each(attempts.len(), self.0.inner.abandon(attempts)))
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        self.0.renewals.fetch_add(holds.len(), Ordering::SeqCst);
        Box::pin(self.0.exchange_each(holds.len(), self.0.inner.renew(holds)))
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(self.0.exchange_each(holds.len(), Backend::release(&self.0.inner, holds)))
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Box::pin(self.0.exchange(Backend::mint(&self.0.inner, hold)))
    }
}

impl Inspect for Distant {
    fn inspect<'a>(&'a self, target: &'a Target) -> BoxFuture<'a, Result<Inspection>> {
        let inspection = self.0.inner.inspect(target);
        // The other tests look at the server without letting time pass.
        if self.0.service_time.is_some() { Box::pin(self.0.exchange(inspection)) } else { inspection }
    }
}

impl DirectBackend for Distant {
    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Option<Outcome>>> {
        Box::pin(async { Backend::try_acquire(self, attempt).await.map(Some) })
    }

    fn release<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<Released>> {
        Box::pin(self.0.exchange(async { LocalBackend::release(&self.0.inner, hold) }))
    }
}

impl SharedReads for Distant {
    fn confirm<'a>(&'a self, hold: &'a Arc<Holding>) -> BoxFuture<'a, Result<()>> {
        self.0.checks.fetch_add(1, Ordering::SeqCst);
        Box::pin(self.0.exchange(async { self.0.inner.verify(hold).map_or(Ok(()), |reason| Err(Error::lost(reason))) }))
    }

    fn can_mint_several(&self) -> bool {
        self.0.sharing == Sharing::WithTokens
    }

    /// Returns the tokens in falling order, which the trait allows.
    fn mint_several<'a>(&'a self, hold: &'a Holding, count: usize) -> BoxFuture<'a, Result<Vec<u64>>> {
        Box::pin(self.0.exchange(async move {
            if self.0.refuses_tokens {
                return Err(Error::unavailable("refused for a test"));
            }
            let tokens: Result<Vec<_>> = (0..count).map(|_| LocalBackend::mint(&self.0.inner, hold)).collect();
            sleep(self.0.token_delay).await;
            let copies = if self.0.repeats_tokens { 2 } else { 1 };
            Ok(tokens?.into_iter().rev().flat_map(|token| vec![token; copies]).take(count).collect())
        }))
    }
}
