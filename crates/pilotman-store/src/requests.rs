//! Sends requests to the store: sets it up, and limits their number and their time.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use pilotman_core::backend::{Budget, Environment};
use pilotman_core::clock::Time;
use pilotman_core::unstable::retry::repeat;
use pilotman_core::unstable::{SlotPermit, Slots};
use pilotman_core::{Error, Result};

use crate::clock::StoreClock;
use crate::lock_record::Stamp;
use crate::{Put, PutOutcome, Snapshot, Store, locked};

#[derive(Debug)]
pub(crate) struct Requests<S> {
    pub(crate) store: S,
    environment: OnceLock<Environment>,
    is_ready: AtomicBool,
    /// Locked during a setup. Contains the last one that failed.
    setup: tokio::sync::Mutex<Option<(Time, Error)>>,
    slots: Slots,
    shortest_request: Mutex<Option<Duration>>,
    last_write: Mutex<Option<Duration>>,
    pub(crate) store_clock: StoreClock,
}

/// One of the store's [`max_requests`](Store::max_requests), from its first request on. A change keeps its slot from the
/// read to the write. If the write waited in line again, the read would go stale meanwhile.
pub(crate) struct Slot<'a, S> {
    requests: &'a Requests<S>,
    permit: Option<SlotPermit<'a>>,
    /// What [`Store::expect_requests`] has returned.
    announcement: Option<Box<dyn Send + Sync>>,
    /// How long the last answer took.
    took: Duration,
}

/// Starts the call's timeout again. That is meant for the few requests of an ordinary call. This one needs more, although
/// the store answers, and that must not look like an outage.
pub(crate) fn allow_another_timeout() {
    Budget::current().allow_pause(Duration::ZERO);
}

impl<S: Store> Requests<S> {
    pub(crate) fn new(store: S) -> Self {
        Self {
            slots: Slots::new(store.max_requests().max(1)),
            store,
            environment: OnceLock::new(),
            is_ready: AtomicBool::new(false),
            setup: tokio::sync::Mutex::default(),
            shortest_request: Mutex::default(),
            last_write: Mutex::default(),
            store_clock: StoreClock::new::<S>(),
        }
    }

    pub(crate) fn start(&self, environment: Environment) {
        self.store.start(self.environment.get_or_init(|| environment));
    }

    pub(crate) fn environment(&self) -> &Environment {
        self.environment.get().expect("the engine starts a backend before it uses it")
    }

    pub(crate) fn now(&self) -> Time {
        self.environment().clock.now()
    }

    pub(crate) fn nonce(&self) -> String {
        format!("{:016x}", self.environment().random.next())
    }

    /// Returns the distance to the store, without the effects of its load.
    pub(crate) fn round_trip(&self) -> Duration {
        locked(&self.shortest_request).unwrap_or_default()
    }

    /// Returns how long a write takes at present.
    pub(crate) fn write_time(&self) -> Duration {
        locked(&self.last_write).unwrap_or_else(|| self.round_trip())
    }

    pub(crate) fn write_ms(&self) -> Option<u32> {
        self.write_time().as_millis().try_into().ok()
    }

    /// Returns whether writes are so slow that a conflict could cost a hold with this lease.
    pub(crate) fn is_slow_for(&self, lease: Duration) -> bool {
        self.write_time() > lease / 10
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.is_ready.load(Ordering::Acquire)
    }

    pub(crate) async fn ready(&self) -> Result<()> {
        if self.is_ready() {
            return Ok(());
        }
        let arrived = self.now();
        let mut failure = self.setup.lock().await;
        match &*failure {
            _ if self.is_ready() => {}
            // Callers share a failure, so that the last one doesn't wait for the timeouts of all others.
            Some((failed, error)) if *failed > arrived => return Err(error.clone()),
            _ => {
                let outcome = repeat(self.environment(), || self.store.ready()).await;
                // The request that needs the setup must not repeat it once more.
                let outcome = outcome.map_err(|error| error.no_effect(true).with_retry_after(None));
                outcome.inspect_err(|error| *failure = Some((self.now(), error.clone())))?;
                self.is_ready.store(true, Ordering::Release);
            }
        }
        Budget::current().restart();
        Ok(())
    }

    pub(crate) fn slot(&self) -> Slot<'_, S> {
        Slot { requests: self, permit: None, announcement: None, took: Duration::ZERO }
    }

    /// Reads a key. Repeats the request after a transient error.
    pub(crate) async fn get(&self, key: &str) -> Result<Snapshot<S::Version>> {
        repeat(self.environment(), || async { self.slot().get(key).await }).await
    }

    /// Deletes a key if it is unchanged. Repeats the request after a transient error.
    pub(crate) async fn delete(&self, key: &str, expected: &S::Version) -> Result<bool> {
        repeat(self.environment(), || async { self.slot().send(self.store.delete(key, expected)).await }).await
    }

    /// Returns a time that the store's clock has reached, if it was read recently.
    pub(crate) fn store_time(&self) -> Option<Stamp> {
        self.store_clock.time(self.now())
    }
}

impl<S: Store> Slot<'_, S> {
    /// Tells the store that requests will follow.
    pub(crate) fn announce(&mut self) {
        self.announcement = self.announcement.take().or_else(|| self.requests.store.expect_requests());
    }

    /// Waits until a request can be sent at once.
    pub(crate) async fn enter(&mut self) -> Result<()> {
        let requests = self.requests;
        if self.permit.is_none() {
            requests.ready().await?;
            self.announce();
            let turn = async {
                let permit = requests.slots.acquire(requests.now()).await?;
                requests.store.has_connection().await.map(|()| permit)
            };
            self.permit = Some(Budget::current().wait_in_line(turn).await??);
        }
        Ok(())
    }

    async fn send<T: Send>(&mut self, request: impl Future<Output = Result<T>> + Send) -> Result<T> {
        self.enter().await?;
        let requests = self.requests;
        let sent = self.requests.now();
        let mut has_returned = false;
        let request = pin!(request);
        let watched = async {
            let answer = request.await;
            has_returned = true;
            answer
        };
        let mut answer = Budget::current().request(watched).await;
        if !has_returned && let Some(advice) = requests.store.advice_on_silence() {
            answer = answer.map_err(|error| error.with_advice(advice));
        }
        let now = requests.now();
        let timeout = requests.environment().operation_timeout();
        self.took = now.since(sent);
        if let Some(permit) = &mut self.permit {
            permit.record(answer.is_ok().then_some(now));
        }
        if answer.as_ref().is_err_and(|error| !error.has_no_effect()) && self.took >= timeout / 2 {
            // A store may answer reads while its writes hang, and each of those reads looks like progress.
            requests.slots.turn_away(now, timeout);
        }
        let answer = answer?;
        let mut shortest = locked(&requests.shortest_request);
        *shortest = Some(shortest.map_or(self.took, |shortest| shortest.min(self.took)));
        Ok(answer)
    }

    pub(crate) async fn get(&mut self, key: &str) -> Result<Snapshot<S::Version>> {
        self.read(self.requests.store.get(key)).await
    }

    pub(crate) async fn peek(&mut self, key: &str) -> Result<Snapshot<S::Version>> {
        self.read(self.requests.store.peek(key)).await
    }

    async fn read(
        &mut self,
        request: impl Future<Output = Result<Snapshot<S::Version>>> + Send,
    ) -> Result<Snapshot<S::Version>> {
        let snapshot = self.send(request).await.map_err(|error| error.no_effect(true))?;
        self.requests.store_clock.note(snapshot.now, self.requests.now());
        Ok(snapshot)
    }

    pub(crate) async fn put(&mut self, key: &str, put: Put<'_, S::Version>) -> Result<PutOutcome<S::Version>> {
        let outcome = self.send(self.requests.store.put(key, put)).await?;
        *locked(&self.requests.last_write) = Some(self.took);
        if let PutOutcome::Written { time: Some(time), .. } = outcome {
            self.requests.store_clock.note(time, self.requests.now());
        }
        Ok(outcome)
    }
}
