//! What all requests to the store share: its setup, its line, and what they have shown about its speed.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use futures_util::future::OptionFuture;
use pilotman_core::backend::{BackendError, Budget, Effect, Environment, Purpose};
use pilotman_core::clock::Time;
use pilotman_core::unstable::retry::repeat;
use pilotman_core::{Error, Result};

use crate::batch::Invitation;
use crate::clock::StoreClock;
use crate::line::Line;
use crate::lock_record::Stamp;
use crate::retries::Retries;
use crate::sender::Sender;
use crate::{Settings, Snapshot, Store, locked};

pub(crate) struct Requests<S: Store> {
    pub(crate) store: S,
    pub(crate) settings: Settings,
    environment: OnceLock<Environment>,
    is_ready: AtomicBool,
    /// Locked during a setup. Contains the last one that failed.
    setup: tokio::sync::Mutex<Option<(Time, Error)>>,
    pub(crate) line: Line<Invitation<S::Version>>,
    shortest_request: Mutex<Option<Duration>>,
    last_write: Mutex<Option<Duration>>,
    pub(crate) store_clock: StoreClock,
}

/// Starts the call's timeout again. That is meant for the few requests of an ordinary call. This one needs more, although
/// the store answers, and that must not look like an outage.
pub(crate) fn allow_another_timeout() {
    Budget::current().allow_pause(Duration::ZERO);
}

impl<S: Store> Requests<S> {
    pub(crate) fn new(store: S) -> Self {
        let settings = store.settings();
        Self {
            line: Line::new(settings.max_requests.max(1)),
            settings,
            store,
            environment: OnceLock::new(),
            is_ready: AtomicBool::new(false),
            setup: tokio::sync::Mutex::default(),
            shortest_request: Mutex::default(),
            last_write: Mutex::default(),
            store_clock: StoreClock::new(&settings),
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

    /// Notes how long an answer has taken.
    pub(crate) fn note_answer(&self, took: Duration) {
        let mut shortest = locked(&self.shortest_request);
        *shortest = Some(shortest.map_or(took, |shortest| shortest.min(took)));
    }

    pub(crate) fn note_write(&self, took: Duration) {
        *locked(&self.last_write) = Some(took);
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
                let outcome = self.set_up(Purpose::Read).await;
                // The request that needs the setup must not repeat it once more.
                outcome.inspect_err(|error| *failure = Some((self.now(), error.clone())))?;
                self.is_ready.store(true, Ordering::Release);
            }
        }
        Budget::current().restart();
        Ok(())
    }

    /// Does the store's setup, which changes no lock.
    pub(crate) async fn set_up(&self, purpose: Purpose) -> Result<()> {
        let setup = || async { OptionFuture::from(self.store.ready(purpose)).await.unwrap_or(Ok(())) };
        repeat(self.environment(), setup).await.map_err(|error| error.with_effect(Effect::None).with_retry_after(None))
    }

    pub(crate) fn sender(self: &Arc<Self>) -> Sender<'_, S> {
        Sender::new(self)
    }

    /// Reads a key for a caller that won't write it. So the read can't lose a race, and may always be part of a batch.
    /// Repeats the request after a transient error.
    pub(crate) async fn get(self: &Arc<Self>, key: &str) -> Result<Snapshot<S::Version>> {
        let may_share = self.store.batches().reads.is_some();
        repeat(self.environment(), || async { self.sender().get(key, &mut Retries::new(Time::NEVER, may_share)).await })
            .await
    }

    /// Deletes a key if it is unchanged. Repeats the request after a transient error.
    pub(crate) async fn delete(self: &Arc<Self>, key: &str, expected: &S::Version) -> Result<bool> {
        repeat(self.environment(), || async { self.sender().send(self.store.delete(key, expected)).await }).await
    }

    /// Returns a time that the store's clock has reached, if it was read recently.
    pub(crate) fn store_time(&self) -> Option<Stamp> {
        self.store_clock.time(self.now())
    }
}
