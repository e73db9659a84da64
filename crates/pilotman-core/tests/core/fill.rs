//! Tests `get_or_fill` on simulated time, with processes that share a server at a distance.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use pilotman_core::blocking::{self, CancelToken};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, Locks, Mutex, Result};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::common::distant::{ROUND_TRIP, Server};
use crate::sharing::open;

const CALLERS: usize = 50;
const FILL_TIME: Duration = Duration::from_millis(500);
const LIMIT: Duration = Duration::from_secs(60);

/// Neither the value nor the error can be cloned.
#[derive(Debug, PartialEq)]
struct Value;
#[derive(Debug, PartialEq)]
struct OwnError;

type Answer = Result<Result<Value, OwnError>>;

#[derive(Clone, Copy, PartialEq)]
enum Fill {
    Stores,
    StoresNothing,
    Fails,
    Panics,
}

/// A cache that is one round trip away.
#[derive(Default)]
struct Cache {
    has_value: std::sync::atomic::AtomicBool,
    look_ups: AtomicUsize,
    finished_look_ups: AtomicUsize,
    fills: AtomicUsize,
    filling: tokio::sync::Mutex<()>,
}

impl Cache {
    async fn look_up(&self) -> Result<Option<Value>, OwnError> {
        self.look_ups.fetch_add(1, SeqCst);
        sleep(ROUND_TRIP / 2).await;
        let found = self.has_value.load(SeqCst).then_some(Value);
        sleep(ROUND_TRIP / 2).await;
        self.finished_look_ups.fetch_add(1, SeqCst);
        Ok(found)
    }

    async fn fill(&self, fill: Fill) -> Result<Value, OwnError> {
        let _alone = self.filling.try_lock().expect("two fills ran at once");
        self.fills.fetch_add(1, SeqCst);
        sleep(FILL_TIME).await;
        match fill {
            Fill::Stores => self.has_value.store(true, SeqCst),
            Fill::StoresNothing => {}
            Fill::Fails => return Err(OwnError),
            Fill::Panics => std::panic::resume_unwind(Box::new(())),
        }
        Ok(Value)
    }

    fn call(self: &Arc<Self>, mutex: Mutex, limit: Duration, fill: Fill) -> JoinHandle<Answer> {
        let cache = self.clone();
        tokio::spawn(async move { mutex.get_or_fill(limit, || cache.look_up(), |_| cache.fill(fill)).await })
    }

    fn crowd(self: &Arc<Self>, locks: &Locks, limit: Duration, fill: Fill) -> Vec<JoinHandle<Answer>> {
        (0..CALLERS).map(|_| self.call(locks.mutex("a"), limit, fill)).collect()
    }

    /// Starts one caller, and returns when it has begun its fill.
    async fn filler(self: &Arc<Self>, mutex: Mutex, limit: Duration, fill: Fill) -> JoinHandle<Answer> {
        let filler = self.call(mutex, limit, fill);
        sleep(ROUND_TRIP * 4).await;
        assert_eq!(self.fills.load(SeqCst), 1);
        filler
    }
}

/// Opens one more process on the server of this name.
fn process(server: &str) -> (Locks, Arc<Server>) {
    open(Server { inner: MemoryBackend::shared(server), ..Server::default() })
}

async fn assert_values(callers: Vec<JoinHandle<Answer>>) {
    for caller in callers {
        assert_eq!(caller.await.unwrap().unwrap(), Ok(Value));
    }
}

async fn assert_errors(callers: Vec<JoinHandle<Answer>>, kind: ErrorKind) {
    for caller in callers {
        let error = caller.await.unwrap().unwrap_err();
        assert_eq!((error.kind(), error.lock()), (kind, Some("a")), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn hit_sends_no_request() {
    let (locks, server) = open(Server::default());
    let cache = Arc::new(Cache { has_value: true.into(), ..Cache::default() });
    let start = Instant::now();
    assert_values(cache.crowd(&locks, LIMIT, Fill::Stores)).await;
    assert_eq!(start.elapsed(), ROUND_TRIP);
    assert_eq!((cache.look_ups.load(SeqCst), cache.fills.load(SeqCst)), (CALLERS, 0));
    assert!(server.attempts.lock().unwrap().is_empty());

    let error = cache.call(locks.mutex(""), LIMIT, Fill::Stores).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName);
}

#[tokio::test(start_paused = true)]
async fn twelve_processes_fill_once_and_read_together() {
    let processes: Vec<_> = (0..12).map(|_| process("fill together")).collect();
    let cache = Arc::<Cache>::default();
    let start = Instant::now();
    assert_values(processes.iter().flat_map(|(locks, _)| cache.crowd(locks, LIMIT, Fill::Stores)).collect()).await;

    assert_eq!(cache.fills.load(SeqCst), 1);
    assert!(start.elapsed() < FILL_TIME * 3 / 2, "{:?}", start.elapsed());
    // Each caller looks twice, and one in each process repeats that at most every 50 ms.
    assert!(cache.look_ups.load(SeqCst) <= 12 * (2 * CALLERS + 12), "{:?}", cache.look_ups);
    assert_eq!(cache.finished_look_ups.load(SeqCst), cache.look_ups.load(SeqCst));
    sleep(ROUND_TRIP * 30).await;
    for (_, server) in &processes {
        assert!(server.attempts.lock().unwrap().len() <= 3);
        assert_eq!(server.holders().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn others_do_not_wait_for_the_release_of_the_filler() {
    let (locks, server) = open(Server::default());
    let cache = Arc::<Cache>::default();
    let filler = cache.filler(locks.mutex("a"), LIMIT, Fill::Stores).await;
    let others = cache.crowd(&locks, LIMIT, Fill::Stores);
    server.is_silent.store(true, SeqCst);
    assert_values(others).await;
    assert!(!filler.is_finished());
    assert_values(vec![filler]).await;
}

#[tokio::test(start_paused = true)]
async fn value_is_found_although_its_filler_keeps_the_lock() {
    let (locks, _) = process("fill kept");
    let _rival = process("fill kept").0.mutex("a").acquire().await.unwrap();
    for (waited, longest_pause) in [(200, 50), (4_000, 500), (40_000, 1_000)] {
        let cache = Arc::<Cache>::default();
        let callers = cache.crowd(&locks, LIMIT, Fill::Stores);
        sleep(Duration::from_millis(waited)).await;
        cache.has_value.store(true, SeqCst);
        let stored = Instant::now();
        assert_values(callers).await;
        assert!(stored.elapsed() <= Duration::from_millis(longest_pause) + ROUND_TRIP * 3, "{:?}", stored.elapsed());
        // The pauses grow, or 40 s would take 570 look-ups.
        assert!(cache.look_ups.load(SeqCst) <= 2 * CALLERS + 70, "{:?}", cache.look_ups);
    }
}

#[tokio::test(start_paused = true)]
async fn next_caller_takes_over_from_a_filler_that_fails_panics_is_cancelled_or_loses_the_lock() {
    for end in ["fails", "panics", "is cancelled", "loses the lock"] {
        let (locks, _) = open(Server::default());
        let cache = Arc::<Cache>::default();
        let (mutex, fill) = match end {
            "fails" => (locks.mutex("a"), Fill::Fails),
            "panics" => (locks.mutex("a"), Fill::Panics),
            "is cancelled" => (locks.mutex("a"), Fill::Stores),
            _ => (locks.mutex("a").hold_at_most(FILL_TIME / 2), Fill::Stores),
        };
        let start = Instant::now();
        let filler = cache.filler(mutex, LIMIT, fill).await;
        let others = cache.crowd(&locks, LIMIT, Fill::Stores);
        sleep(FILL_TIME / 4).await;
        match end {
            "fails" => assert_eq!(filler.await.unwrap().unwrap(), Err(OwnError)),
            "panics" => assert!(filler.await.unwrap_err().is_panic()),
            "is cancelled" => filler.abort(),
            _ => assert_errors(vec![filler], ErrorKind::Lost).await,
        }
        assert_values(others).await;
        assert_eq!(cache.fills.load(SeqCst), 2, "the filler {end}");
        assert!(start.elapsed() < FILL_TIME * 5 / 2, "the filler {end}: {:?}", start.elapsed());
    }
}

#[tokio::test(start_paused = true)]
async fn next_caller_repeats_the_look_up_if_the_first_one_leaves() {
    let (locks, _) = process("fill turn");
    let _rival = process("fill turn").0.mutex("a").acquire().await.unwrap();
    let cache = Arc::<Cache>::default();
    let impatient = cache.call(locks.mutex("a"), FILL_TIME, Fill::Stores);
    sleep(ROUND_TRIP).await;
    let others = cache.crowd(&locks, LIMIT, Fill::Stores);
    assert_errors(vec![impatient], ErrorKind::TimedOut).await;
    cache.has_value.store(true, SeqCst);
    assert_values(others).await;
}

#[tokio::test(start_paused = true)]
async fn failed_look_up_affects_only_its_caller() {
    let (locks, _) = open(Server::default());
    // The first look-up, the one under the lock, and one that is repeated behind a rival.
    for (failing, has_rival) in [(0, false), (1, false), (1, true)] {
        let rival = if has_rival { Some(locks.mutex("a").acquire().await.unwrap()) } else { None };
        let cache = Arc::<Cache>::default();
        let others = cache.crowd(&locks, LIMIT, Fill::Stores);
        let mut count = 0..;
        let look_up = || std::future::ready(if count.next() == Some(failing) { Err(OwnError) } else { Ok(None) });
        let answer = locks.mutex("a").get_or_fill(LIMIT, look_up, |_| cache.fill(Fill::Stores)).await;
        assert_eq!(answer.unwrap(), Err(OwnError));
        drop(rival);
        assert_values(others).await;
        assert_eq!(cache.fills.load(SeqCst), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn each_caller_fills_in_turn_if_no_fill_leaves_a_value() {
    for (fill, expected) in [(Fill::Fails, Err(OwnError)), (Fill::StoresNothing, Ok(Value))] {
        let (locks, _) = open(Server::default());
        let cache = Arc::<Cache>::default();
        for caller in cache.crowd(&locks, LIMIT, fill) {
            assert_eq!(caller.await.unwrap().unwrap(), expected);
        }
        assert_eq!(cache.fills.load(SeqCst), CALLERS);
        assert!(cache.look_ups.load(SeqCst) <= 4 * CALLERS, "{:?}", cache.look_ups);
    }
}

#[tokio::test(start_paused = true)]
async fn limit_ends_the_waiting_but_not_the_fill() {
    let (locks, _) = open(Server::default());
    let cache = Arc::<Cache>::default();
    let limit = FILL_TIME / 2;
    let filler = cache.filler(locks.mutex("a"), limit, Fill::Stores).await;
    let start = Instant::now();
    assert_errors(cache.crowd(&locks, limit, Fill::Stores), ErrorKind::TimedOut).await;
    assert!((limit..limit + ROUND_TRIP * 4).contains(&start.elapsed()), "{:?}", start.elapsed());
    assert_values(vec![filler]).await;
}

#[tokio::test(start_paused = true)]
async fn limit_also_covers_the_wait_after_a_second_miss() {
    let (locks, _) = open(Server::default());
    let cache = Arc::<Cache>::default();
    let limit = FILL_TIME * 3 / 2;
    let start = Instant::now();
    let mut callers = cache.crowd(&locks, limit, Fill::StoresNothing);
    assert_errors(callers.split_off(2), ErrorKind::TimedOut).await;
    assert!(start.elapsed() < limit + ROUND_TRIP * 4, "{:?}", start.elapsed());
    assert_values(callers).await;
}

#[tokio::test(start_paused = true)]
async fn outage_reaches_all_waiters_together() {
    let (locks, _) = open(Server { is_down: true, ..Server::default() });
    let start = Instant::now();
    assert_errors(Arc::<Cache>::default().crowd(&locks, LIMIT, Fill::Stores), ErrorKind::Unavailable).await;
    assert!(start.elapsed() < ROUND_TRIP * 5, "{:?}", start.elapsed());
}

#[tokio::test(start_paused = true)]
async fn silent_server_is_no_rival_for_any_waiter() {
    let (locks, _) = open(Server { is_silent: true.into(), ..Server::default() });
    let cache = Arc::<Cache>::default();
    // The first caller is still waiting for the server when the others' limit ends.
    let _patient = cache.call(locks.mutex("a"), LIMIT, Fill::Stores);
    assert_errors(cache.crowd(&locks, FILL_TIME, Fill::Stores), ErrorKind::Unavailable).await;
}

#[tokio::test(start_paused = true)]
async fn test_locks_play_a_rival_and_an_outage() {
    let test = TestLocks::with_tokio_time();
    let cache = Arc::<Cache>::default();
    test.fail("a", Error::unavailable("the server is down"));
    assert_errors(cache.crowd(&test.locks(), LIMIT, Fill::Stores), ErrorKind::Unavailable).await;
    test.restore("a");

    let rival = test.hold("a");
    assert_errors(cache.crowd(&test.locks(), LIMIT, Fill::Stores), ErrorKind::TimedOut).await;
    let callers = cache.crowd(&test.locks(), LIMIT, Fill::Stores);
    sleep(LIMIT / 2).await;
    drop(rival);
    assert_values(callers).await;
    assert_eq!(cache.fills.load(SeqCst), 1);
}

#[test]
fn blocking_fill_reports_a_loss_and_only_its_wait_can_be_cancelled() {
    let test = TestLocks::new();
    let cancel = CancelToken::new();
    let mutex = blocking::Locks::from(test.locks()).mutex("a").with_cancel(&cancel);
    let miss = || Ok::<_, OwnError>(None);
    let lost = mutex.get_or_fill(LIMIT, miss, |_| {
        test.lose("a");
        Ok(())
    });
    assert_eq!(lost.unwrap_err().kind(), ErrorKind::Lost);

    let filled = mutex.get_or_fill(LIMIT, miss, |_| {
        cancel.cancel();
        Ok(())
    });
    assert_eq!(filled.unwrap(), Ok(()));
    assert_eq!(mutex.get_or_fill(LIMIT, || Ok(Some(())), |_| Err(OwnError)).unwrap(), Ok(()));
    assert_eq!(mutex.get_or_fill(LIMIT, miss, |_| Ok(())).unwrap_err().kind(), ErrorKind::Cancelled);
}
