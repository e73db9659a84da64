//! Simulated time, the seed's choices, and the history of one run.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::{Duration, SystemTime};

use pilotman_core::clock::{Alarm, Clock, Time};
use pilotman_core::random::{Random, SeededRandom};

use crate::history::{Claim, Entry, Event, Fault};

/// The time that one step of a process takes, in nanoseconds. No two steps see the same time.
const STEP: u64 = 1000;
/// A step that reads the clock this often is in an endless loop.
const MAX_CLOCK_READS: u64 = 100_000;
/// The most by which a wall clock is behind, in nanoseconds.
const MAX_WALL_LAG: u64 = 20_000_000;
const MILLION: u64 = 1_000_000;

pub(crate) type Action = Box<dyn FnOnce() + Send>;

/// Returns the date at which each run starts. It is a full hour.
pub(crate) fn wall_time_at_start() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Locks a mutex. The run is over after a panic, but its destructors still run.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Something that is due at a later time.
pub(crate) enum Timer {
    /// Happens outside the processes, so no pause delays it.
    Outside(Action),
    /// A message arrives at this process.
    Message(usize, Action),
    /// The clock of this process wakes a waker.
    Alarm(usize, Waker),
}

/// What all parts of one run share. Only one thread uses it, but a backend must be `Sync`.
pub(crate) struct World {
    /// The true time in nanoseconds, which is also the server's.
    now: AtomicU64,
    random: SeededRandom,
    timers: Mutex<BTreeMap<(u64, u64), Timer>>,
    /// No timer is due before this time.
    next_due: AtomicU64,
    last_id: AtomicU64,
    clock_reads: AtomicU64,
    entries: Mutex<Vec<Entry>>,
    /// What the history last said about each lock.
    claims: Mutex<BTreeMap<String, Vec<Claim>>>,
    is_traced: bool,
    is_over: AtomicBool,
}

impl World {
    pub(crate) fn new(seed: u64, is_traced: bool) -> Arc<Self> {
        Arc::new(Self {
            now: AtomicU64::new(0),
            random: SeededRandom::new(seed),
            timers: Mutex::default(),
            next_due: AtomicU64::new(u64::MAX),
            last_id: AtomicU64::new(0),
            clock_reads: AtomicU64::new(0),
            entries: Mutex::default(),
            claims: Mutex::default(),
            is_traced,
            is_over: AtomicBool::new(false),
        })
    }

    pub(crate) fn now(&self) -> Duration {
        Duration::from_nanos(self.now.load(Relaxed))
    }

    /// Returns a new number, from 1 up.
    pub(crate) fn new_id(&self) -> u64 {
        self.last_id.fetch_add(1, Relaxed) + 1
    }

    pub(crate) fn below(&self, bound: u64) -> u64 {
        self.random.next() % bound
    }

    pub(crate) fn chance(&self, percent: u64) -> bool {
        percent > 0 && self.below(100) < percent
    }

    pub(crate) fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    pub(crate) fn up_to(&self, longest: Duration) -> Duration {
        Duration::from_nanos(self.below(longest.as_nanos() as u64 + 1))
    }

    /// Returns a time of any order of magnitude, down to a thousandth of `longest`.
    pub(crate) fn any_up_to(&self, longest: Duration) -> Duration {
        self.up_to(longest / self.pick(&[1, 1, 10, 100, 1000]))
    }

    pub(crate) fn after(&self, delay: Duration, timer: Timer) {
        self.insert(self.now.load(Relaxed) + delay.as_nanos() as u64, timer);
    }

    fn insert(&self, at: u64, timer: Timer) -> u64 {
        let id = self.new_id();
        if !self.is_over.load(Relaxed) {
            lock(&self.timers).insert((at, id), timer);
            self.next_due.fetch_min(at, Relaxed);
        }
        id
    }

    pub(crate) fn take_due(&self) -> Option<Timer> {
        let now = self.now.load(Relaxed);
        if now < self.next_due.load(Relaxed) {
            return None;
        }
        let mut timers = lock(&self.timers);
        let due = timers.first_entry().filter(|first| first.key().0 <= now).map(|first| first.remove());
        self.next_due.store(timers.first_key_value().map_or(u64::MAX, |(key, _)| key.0), Relaxed);
        due
    }

    pub(crate) fn finish_step(&self) {
        self.now.fetch_add(STEP, Relaxed);
        self.clock_reads.store(0, Relaxed);
    }

    /// Moves the time to the next timer, but not beyond `limit`.
    pub(crate) fn skip_ahead(&self, limit: Duration) {
        self.now.fetch_max(self.next_due.load(Relaxed).min(limit.as_nanos() as u64), Relaxed);
    }

    pub(crate) fn record(&self, process: Option<usize>, event: Event) {
        lock(&self.entries).push(Entry { at: self.now(), process, event });
    }

    pub(crate) fn fault(&self, process: Option<usize>, fault: Fault, length: Duration) {
        self.record(process, Event::Fault(fault, length));
    }

    /// Records the server's claims on a lock, if they have changed.
    pub(crate) fn record_claims(&self, name: &str, claims: Vec<Claim>) {
        if lock(&self.claims).insert(name.to_owned(), claims.clone()).as_ref() != Some(&claims) {
            self.record(None, Event::Claims(name.to_owned(), claims));
        }
    }

    /// Adds a note to the history of a traced run. It must not change the run.
    pub(crate) fn note(&self, process: Option<usize>, note: fmt::Arguments<'_>) {
        if self.is_traced {
            // A job's record names the real process, which must stay out of the history.
            let note = note.to_string().replace(&format!(" pid {}", std::process::id()), "");
            self.record(process, Event::Note(note));
        }
    }

    /// Returns the history, and drops the timers, which refer to the world.
    pub(crate) fn finish(&self) -> Vec<Entry> {
        self.is_over.store(true, Relaxed);
        let (entries, timers) = (std::mem::take(&mut *lock(&self.entries)), std::mem::take(&mut *lock(&self.timers)));
        drop(timers);
        entries
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("now", &self.now()).finish_non_exhaustive()
    }
}

/// The clock of one process.
#[derive(Debug)]
pub(crate) struct ProcessClock {
    world: Arc<World>,
    process: usize,
    /// What the clock shows at the start of the run.
    offset: u64,
    /// How far the clock advances in a million nanoseconds.
    rate: u64,
}

impl ProcessClock {
    /// Returns a clock that shows the true time.
    pub(crate) fn exact(world: &Arc<World>, process: usize) -> Arc<dyn Clock> {
        Arc::new(Self { world: world.clone(), process, offset: 0, rate: MILLION })
    }

    /// Returns a clock that drifts by up to 0.9 %, just within what the guarantees allow. With `is_extreme`, the
    /// clock of process 0 is the slowest possible, and all others are the fastest.
    pub(crate) fn drifting(world: &Arc<World>, process: usize, is_extreme: bool) -> Arc<dyn Clock> {
        let above_slowest = match (is_extreme, process) {
            (true, 0) => 0,
            (true, _) => 18_000,
            (false, _) => world.pick(&[0, 0, 18_000, world.below(18_000)]),
        };
        let rate = MILLION - 9000 + above_slowest;
        let offset = world.up_to(Duration::from_secs(1000)).as_nanos() as u64;
        world.note(Some(process), format_args!("starts, with a clock rate of {rate} in a million"));
        Arc::new(Self { world: world.clone(), process, offset, rate })
    }

    fn true_time(&self, at: Time) -> u64 {
        let elapsed = u128::from(at.as_nanos().saturating_sub(self.offset));
        u64::try_from((elapsed * u128::from(MILLION)).div_ceil(self.rate.into())).unwrap_or(u64::MAX)
    }
}

impl Clock for ProcessClock {
    fn now(&self) -> Time {
        let reads = self.world.clock_reads.fetch_add(1, Relaxed);
        assert!(reads != MAX_CLOCK_READS, "a task of p{} loops without waiting", self.process);
        Time::from_nanos(self.offset + self.world.now.load(Relaxed) * self.rate / MILLION)
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        Alarm { at, id: self.world.insert(self.true_time(at), Timer::Alarm(self.process, waker)) }
    }

    fn disarm(&self, alarm: Alarm) {
        let timer = lock(&self.world.timers).remove(&(self.true_time(alarm.at), alarm.id));
        drop(timer);
    }

    /// A time service keeps the wall clock from drifting, but not exact.
    fn wall_time(&self) -> SystemTime {
        let lag = Duration::from_nanos(self.offset % MAX_WALL_LAG);
        wall_time_at_start() + self.world.now().saturating_sub(lag)
    }
}

/// Passes a value to one task. Unlike a channel, it doesn't tell the task that a message was lost.
pub(crate) struct Mailbox<T>(Mutex<(Option<T>, Option<Waker>)>);

impl<T: Send> Mailbox<T> {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self(Mutex::new((None, None))))
    }

    /// Stores the value, unless an earlier one is still there.
    pub(crate) fn put(&self, value: T) {
        let mut state = lock(&self.0);
        state.0.get_or_insert(value);
        let waker = state.1.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    pub(crate) fn clear(&self) {
        lock(&self.0).0 = None;
    }

    pub(crate) fn take(&self) -> impl Future<Output = T> + Send {
        poll_fn(move |cx| {
            let mut state = lock(&self.0);
            state.1 = state.0.is_none().then(|| cx.waker().clone());
            state.0.take().map_or(Poll::Pending, Poll::Ready)
        })
    }
}
