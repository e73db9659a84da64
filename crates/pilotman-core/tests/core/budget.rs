//! Tests of the operation timeout, batches and closing, on a slow backend and on simulated time.

mod all;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Budget, Environment, Extensions, Holding, Outcome, Prepared, Released, Renewal, Tuning,
};
use pilotman_core::clock::{Alarm, Clock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, ErrorKind, HoldState, LockOptions, Locks, Result, Target, Waiting};
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);

/// Follows the paused time of the test's runtime.
#[derive(Debug)]
pub(crate) struct PausedClock(pub(crate) Instant);

impl Clock for PausedClock {
    fn wall_time(&self) -> std::time::SystemTime {
        std::time::UNIX_EPOCH + self.0.elapsed()
    }

    fn now(&self) -> Time {
        Time::ZERO.after(self.0.elapsed())
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        let due = self.0 + at.since(Time::ZERO);
        tokio::spawn(async move {
            tokio::time::sleep_until(due).await;
            waker.wake();
        });
        Alarm { at, id: 1 }
    }

    fn disarm(&self, _: Alarm) {}
}

#[derive(Debug, Default)]
struct Server {
    round_trip: Duration,
    /// The requests that an attempt sends before the one that acquires the lock.
    preliminaries: u32,
    /// Whether the backend uses its [`Budget`].
    reports: bool,
    batch_size: Option<usize>,
    pipelines_attempts: bool,
    bounds_attempts: bool,
    prepared: AtomicUsize,
    /// If present, attempts take turns on this connection.
    connection: Option<tokio::sync::Mutex<()>>,
    min_poll_interval: Option<Duration>,
    yield_pause: Option<Duration>,
    hangs: AtomicBool,
    /// A name whose release is never answered.
    stuck: Option<&'static str>,
    attempts: Mutex<Vec<Instant>>,
    batches: Mutex<Vec<usize>>,
    environment: Mutex<Option<Environment>>,
}

impl Server {
    async fn exchange(&self, is_stuck: bool) -> Result<()> {
        let reply = async {
            if is_stuck || self.hangs.load(Ordering::SeqCst) {
                std::future::pending::<()>().await;
            }
            sleep(self.round_trip).await;
            Ok(())
        };
        if self.reports { Budget::current().request(reply).await } else { reply.await }
    }
}

#[derive(Debug)]
struct Slow(MemoryBackend, Arc<Server>);

impl Backend for Slow {
    fn kind(&self) -> &'static str {
        "slow"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.0.capabilities();
        capabilities.waiting = Waiting::Poll;
        capabilities
    }

    fn extensions(&self) -> Extensions<'_> {
        let mut extensions = Extensions::default();
        extensions.inspect = self.0.extensions().inspect;
        extensions
    }

    fn tuning(&self) -> Tuning {
        let mut tuning = Tuning::default();
        tuning.batch_size = self.1.batch_size;
        tuning.pipelines_attempts = self.1.pipelines_attempts;
        tuning.bounds_attempts = self.1.bounds_attempts;
        tuning.min_poll_interval = self.1.min_poll_interval;
        tuning.yield_pause = self.1.yield_pause;
        tuning
    }

    fn start(&self, environment: Environment) {
        *self.1.environment.lock().unwrap() = Some(environment.clone());
        self.0.start(environment);
    }

    fn prepare(&self, target: &Target, options: &LockOptions) -> Result<Prepared> {
        self.1.prepared.fetch_add(1, Ordering::SeqCst);
        self.0.prepare(target, options)
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        self.0.physical_name(target)
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.1.exchange(false))
    }

    fn try_acquire<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(async move {
            self.1.attempts.lock().unwrap().push(Instant::now());
            let _turn = match &self.1.connection {
                Some(connection) => Some(connection.lock().await),
                None => None,
            };
            for _ in 0..=self.1.preliminaries {
                self.1.exchange(false).await?;
            }
            Backend::try_acquire(&self.0, attempt).await
        })
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        self.0.abandon(attempts)
    }

    fn renew<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Renewal>>> {
        Box::pin(async move {
            match self.1.exchange(false).await {
                Ok(()) => self.0.renew(holds).await,
                Err(error) => vec![Err(error); holds.len()],
            }
        })
    }

    fn mint<'a>(&'a self, hold: &'a Holding) -> BoxFuture<'a, Result<u64>> {
        Backend::mint(&self.0, hold)
    }

    /// Sends one request for each hold, in sequence.
    fn release<'a>(&'a self, holds: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        Box::pin(async move {
            self.1.batches.lock().unwrap().push(holds.len());
            let mut answers = Vec::new();
            for hold in holds {
                match self.1.exchange(self.1.stuck == Some(hold.attempt.spec.target.name.as_str())).await {
                    Ok(()) => {
                        Backend::release(&self.0, std::slice::from_ref(hold)).await;
                        answers.push(Ok(Released::Free { others_wait: true }));
                    }
                    Err(error) => answers.push(Err(error)),
                }
            }
            answers
        })
    }
}

fn open(server: Server, options: LockOptions) -> (Locks, Arc<Server>) {
    let server = Arc::new(server);
    let builder = Locks::builder(Slow(MemoryBackend::new(), server.clone())).options(options);
    (builder.clock(Arc::new(PausedClock(Instant::now()))).runtime(tokio::runtime::Handle::current()).build(), server)
}

fn timeout(timeout: Duration) -> LockOptions {
    LockOptions::default().operation_timeout(timeout)
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("n{number:03}")).collect()
}

#[tokio::test(start_paused = true)]
async fn option_raises_the_timeout() {
    let slow = || Server { round_trip: 3 * SECOND, ..Server::default() };
    let (locks, _) = open(slow(), LockOptions::default());
    let error = locks.mutex("a").try_acquire().await.unwrap_err();
    assert!(error.to_string().contains("within 2s") && error.to_string().contains("operation-timeout"), "{error}");
    let patient = locks.with_options(timeout(4 * SECOND));
    patient.mutex("a").try_acquire().await.unwrap().unwrap().release().await.unwrap();

    let (locks, server) = open(slow(), timeout(4 * SECOND));
    assert_eq!(server.environment.lock().unwrap().as_ref().unwrap().operation_timeout, 4 * SECOND);
    let guard = locks.with_options(LockOptions::default()).mutex("a").try_acquire().await.unwrap().unwrap();
    guard.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn lock_is_prepared_once_its_caller_is_admitted() {
    const SLOTS: usize = 64;
    let server = Server { round_trip: SECOND / 10, bounds_attempts: true, ..Server::default() };
    let (locks, server) = open(server, LockOptions::default());
    let mut crowd = tokio::task::JoinSet::new();
    for name in names(300) {
        let mutex = locks.mutex(name);
        crowd.spawn(async move { mutex.acquire().await.unwrap() });
    }
    sleep(SECOND / 20).await;
    // The first caller without a slot has found no line yet.
    assert_eq!(server.prepared.load(Ordering::SeqCst), SLOTS + 1);

    let start = Instant::now();
    let error = locks.with_options(timeout(Duration::ZERO)).mutex("bad").acquire().await.unwrap_err();
    assert_eq!((error.kind(), start.elapsed()), (ErrorKind::Misconfigured, Duration::ZERO));

    crowd.join_all().await;
    assert_eq!(server.prepared.load(Ordering::SeqCst), 300);
}

#[tokio::test(start_paused = true)]
async fn extreme_timeouts_are_refused_or_cut() {
    let (locks, server) = open(Server::default(), timeout(Duration::ZERO));
    assert_eq!(locks.mutex("a").try_acquire().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert!(server.attempts.lock().unwrap().is_empty());
    let (locks, _) = open(Server::default(), timeout(Duration::MAX));
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    assert!(locks.close_and_report(Duration::MAX).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn long_timeout_does_not_move_the_deadline() {
    let (locks, server) = open(Server::default(), timeout(600 * SECOND));
    let guard = locks.mutex("a").lease(6 * SECOND).acquire().await.unwrap();
    server.hangs.store(true, Ordering::SeqCst);
    sleep(SECOND * 11 / 2).await;
    assert_eq!(guard.state(), HoldState::AtRisk);
    sleep(SECOND / 2).await;
    assert_eq!(guard.state(), HoldState::Lost);
}

#[tokio::test(start_paused = true)]
async fn timeout_applies_to_each_request_of_a_chain() {
    let chain = |preliminaries| Server { round_trip: SECOND, preliminaries, reports: true, ..Server::default() };
    let (locks, server) = open(chain(9), LockOptions::default());
    assert_eq!(locks.round_trip(), Duration::ZERO);
    let _guard = locks.mutex("a").try_acquire().await.unwrap().unwrap();
    assert_eq!(locks.round_trip(), SECOND);

    server.hangs.store(true, Ordering::SeqCst);
    let start = Instant::now();
    assert_eq!(locks.mutex("b").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(locks.check().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(start.elapsed(), 4 * SECOND);

    let (endless, _) = open(chain(u32::MAX), LockOptions::default());
    assert_eq!(endless.mutex("a").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(start_paused = true)]
async fn many_releases_go_out_in_batches_with_their_own_timeouts() {
    let server = Server { round_trip: SECOND / 10, batch_size: Some(15), ..Server::default() };
    let (locks, server) = open(server, LockOptions::default());
    locks.acquire_all(names(50)).await.unwrap().release().await.unwrap();
    assert_eq!(*server.batches.lock().unwrap(), [15, 15, 15, 5]);
}

#[tokio::test(start_paused = true)]
async fn closing_continues_while_the_backend_answers() {
    let (locks, _) =
        open(Server { round_trip: SECOND / 5, reports: true, ..Server::default() }, LockOptions::default());
    drop(locks.acquire_all(names(100)).await.unwrap());
    // Even this patience is less than a round trip.
    assert_eq!(locks.close_and_report(SECOND / 10).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn answers_that_arrived_count() {
    let (locks, server) =
        open(Server { reports: true, stuck: Some("n000"), ..Server::default() }, LockOptions::default());
    assert!(locks.acquire_all(names(20)).await.unwrap().release().await.is_err());
    assert_eq!(locks.close_and_report(SECOND).await, ["n000"]);
    assert_eq!(server.batches.lock().unwrap()[..2], [20, 1]);
}

#[tokio::test(start_paused = true)]
async fn hung_server_costs_one_timeout_for_all_batches() {
    let (locks, server) = open(Server { batch_size: Some(2), ..Server::default() }, LockOptions::default());
    let all = locks.acquire_all(names(20)).await.unwrap();
    server.hangs.store(true, Ordering::SeqCst);
    let start = Instant::now();
    assert_eq!(all.release().await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(locks.close_and_report(SECOND).await, names(20));
    assert_eq!(start.elapsed(), 3 * SECOND);
}

#[tokio::test(start_paused = true)]
async fn waiter_keeps_the_shortest_poll_interval() {
    let (locks, server) = open(Server { min_poll_interval: Some(SECOND), ..Server::default() }, LockOptions::default());
    let _guard = locks.mutex("a").acquire().await.unwrap();
    server.attempts.lock().unwrap().clear();
    assert!(locks.mutex("a").retry(SECOND / 100).try_acquire_for(5 * SECOND).await.unwrap().is_none());
    let attempts = server.attempts.lock().unwrap();
    assert!(attempts.len() > 1 && attempts.windows(2).all(|pair| pair[1] - pair[0] >= SECOND), "{attempts:?}");
}

#[tokio::test(start_paused = true)]
async fn backend_sets_the_pause_for_other_processes() {
    let (locks, _) = open(Server { yield_pause: Some(60 * SECOND), ..Server::default() }, LockOptions::default());
    let (mutex, start) = (locks.mutex("a"), Instant::now());
    let mut tasks = tokio::task::JoinSet::new();
    // More tasks than may get the lock by local hand-offs in a row.
    for _ in 0..20 {
        let mutex = mutex.clone();
        tasks.spawn(async move {
            let _guard = mutex.acquire().await.unwrap();
            sleep(SECOND / 100).await;
        });
    }
    tasks.join_all().await;
    assert_eq!(start.elapsed().as_secs(), 60);
}
