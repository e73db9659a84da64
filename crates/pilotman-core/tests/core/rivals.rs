//! Tests that real contention stays contention beside an unfinished call of the same process, on simulated time.
//!
//! The engine can't tell these cases from those in which that call is the only cause of a refusal.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Extensions, Grant, Holding, Outcome, Prepared, Released, Renewal,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, LockOptions, Locks, Result, Target, Waiting};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::budget::PausedClock;
use crate::common::poll_once;

/// A server whose refusals don't name the holder.
#[derive(Debug)]
struct Server {
    inner: MemoryBackend,
    round_trip: Duration,
    /// How long a waiter takes to leave. A database may need a new connection for that.
    cancel_time: Duration,
}

impl Server {
    fn connect(space: &str, round_trip: Duration, cancel_time: Duration) -> Locks {
        let server = Self { inner: MemoryBackend::shared(space), round_trip, cancel_time };
        Locks::builder(server).clock(Arc::new(PausedClock(Instant::now()))).runtime(Handle::current()).build()
    }
}

impl Backend for Server {
    fn kind(&self) -> &'static str {
        "server"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.inner.capabilities();
        capabilities.waiting = Waiting::Queue;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = self.inner.extensions().inspect;
        extensions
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

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        self.inner.check()
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            sleep(self.round_trip).await;
            self.inner.try_acquire(attempt).await
        })
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        Box::pin(async move {
            sleep(self.round_trip).await;
            self.inner.enqueue(attempt).await
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(async move {
            sleep(self.cancel_time).await;
            self.inner.abandon(attempts).await
        })
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        self.inner.renew(holds)
    }

    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        self.inner.release(holds)
    }
}

#[tokio::test(start_paused = true)]
async fn short_wait_sees_a_rival_while_the_previous_wait_is_leaving() {
    const SPACE: &str = "previous wait";
    let rival = Server::connect(SPACE, Duration::ZERO, Duration::ZERO);
    let _guard = rival.mutex("a").acquire().await.unwrap();

    for times in [[100, 100, 150], [2, 40, 20]] {
        let [round_trip, cancel_time, limit] = times.map(Duration::from_millis);
        let mutex = Server::connect(SPACE, round_trip, cancel_time).mutex("a");
        for wait in 0..10 {
            let answer = mutex.try_acquire_for(limit).await;
            assert!(matches!(answer, Ok(None)), "wait {wait} with {times:?} ms: {answer:?}");
            // Let the cancel go out. Otherwise the next caller would take over the wait at the server.
            sleep(Duration::from_millis(1)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn grant_is_a_rival_before_its_caller_has_taken_it() {
    let round_trip = Duration::from_millis(2);
    let mutex = Server::connect("untaken grant", round_trip, round_trip).mutex("a");
    let mut first = pin!(mutex.acquire());
    assert!(poll_once(first.as_mut()).is_pending());
    sleep(10 * round_trip).await;

    assert!(mutex.try_acquire().await.unwrap().is_none());
    assert!(mutex.try_acquire_for(10 * round_trip).await.unwrap().is_none());
    first.await.unwrap().release().await.unwrap();
}
