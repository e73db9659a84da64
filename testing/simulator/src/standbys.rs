//! Standbys: processes that wait for many names on a database, and must still get their turns on busy locks.
//!
//! The first two processes are the *rivals*. They keep the busy locks busy, and the first one owns the other names.
//! They have enough sessions for that, and meet only the faults of the server. All later processes are standbys.
//!
//! A starved waiter is served as soon as the rivals stop. So they go on until each standby has had its turns.

use std::ops::Range;
use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use pilotman_core::Primitive;
use pilotman_core::backend::BoxFuture;
use pilotman_session::SessionOptions;
use tokio::sync::Semaphore;

use crate::history::Mode;
use crate::workload::{Program, share_tasks};
use crate::world::{World, lock, ms};

pub(crate) const RIVALS: usize = 2;
/// Faults begin before this time. It leaves waits the time to displace each other.
pub(crate) const FAULTS_END: Duration = ms(10_000);
/// The time that the rivals have to get their locks.
const HEAD_START: Duration = ms(300);
/// The owner gives up one shard in each such time.
const SHARD_INTERVAL: Duration = ms(400);
/// The random part of the pause between two turns of a standby.
const LONGEST_PAUSE: Duration = ms(2000);
const LONG_HOLD: Duration = ms(10_000);
/// During a brief shortage, a pool asks the server again after a second, at a waiter's next poll.
const LOGIN_RETRY: Duration = ms(1600);

#[derive(Debug)]
pub(crate) struct Standbys {
    pub(crate) processes: usize,
    /// The number of names that the owner keeps.
    standing: usize,
    /// The number of names that the owner gives up one by one. A standby wins each by waiting, and keeps it.
    shards: usize,
    /// The number of busy locks.
    busy: usize,
    /// The longest hold of a busy lock.
    hold: Duration,
    /// Whether the rivals read and the standbys write. Otherwise the busy locks are mutexes.
    has_readers: bool,
    pub(crate) max_waiting: usize,
    pub(crate) max_sessions: usize,
    pub(crate) shortage: Option<Shortage>,
}

/// A time in which the server has few connections for the standbys.
#[derive(Debug, Clone)]
pub(crate) struct Shortage {
    pub(crate) time: Range<Duration>,
    pub(crate) connections: usize,
}

impl Standbys {
    pub(crate) fn choose(world: &World) -> Self {
        let SessionOptions { max_waiting, max_sessions, .. } = SessionOptions::default();
        let defaults = (max_waiting, max_sessions);
        let small = world.pick(&[(1, max_sessions), (2, max_sessions), (3, max_sessions), (2, 4), (max_waiting, 4)]);
        let (max_waiting, max_sessions) = world.pick(&[defaults, small]);

        // The cost of a run grows with the length of the holds, and with the square of the number of waits.
        let (busy, hold, most_standing) = world.pick(&[
            (1, ms(50), 20),
            (1, ms(300), 40),
            (1, LONG_HOLD, 20),
            (12, ms(600), 8),
            (world.pick(&[3, 3, 12]), LONG_HOLD, max_waiting),
        ]);
        let shortage = world.chance(40).then(|| Shortage {
            time: world.any_up_to(FAULTS_END / 2)..FAULTS_END - world.up_to(FAULTS_END / 2),
            connections: world.pick(&[1, 2, 3, 5]),
        });
        Self {
            processes: RIVALS + world.pick(&[1, 1, 2]),
            standing: world.pick(&[0, max_waiting - 1, max_waiting, most_standing]),
            shards: world.pick(&[0, 0, 2 * max_waiting + 2]),
            busy,
            hold,
            has_readers: world.chance(20),
            max_waiting,
            max_sessions,
            shortage,
        }
    }

    fn names(&self) -> usize {
        self.standing + self.shards + self.busy
    }

    /// Returns the time in which each process has one turn on a busy lock.
    fn round(&self) -> Duration {
        self.hold * self.processes as u32
    }

    /// Returns how long later calls may overtake a waiter. A few requests take `cleanup`.
    pub(crate) fn overtaking(&self, cleanup: Duration) -> Duration {
        let time_to_queue = LOGIN_RETRY + cleanup;
        // One session stays free for attempts.
        let places = self.max_waiting.min(self.max_sessions - 1);
        if self.names() <= places {
            return time_to_queue;
        }

        // All waits may share one place. Stays that double until one lasts a round add up to less than four rounds.
        // A waiter may need two grants, because it can lose the first on the way to a shared session.
        let time_per_wait = (time_to_queue + self.round()) * 4;
        time_per_wait * self.names() as u32 * 2
    }

    /// Returns the time in which a standby begins a wait, and a call that is too late to overtake it gets the lock.
    pub(crate) fn time_to_show_starvation(&self, cleanup: Duration) -> Duration {
        HEAD_START + LONGEST_PAUSE + self.overtaking(cleanup) + self.round() * 2
    }
}

/// Decides when the processes stop.
pub(crate) struct Finish {
    /// The process of each task that has not yet had a turn after the faults.
    unserved: Mutex<Vec<usize>>,
    /// Closed at the finish. Unlike a `watch` channel, it wakes its tasks in a fixed order.
    signal: Semaphore,
}

impl Finish {
    pub(crate) fn new() -> Self {
        Self { unserved: Mutex::default(), signal: Semaphore::new(0) }
    }

    pub(crate) fn is_served(&self, process: usize) -> bool {
        !lock(&self.unserved).contains(&process)
    }

    fn expect_turn(&self, process: usize) {
        lock(&self.unserved).push(process);
    }

    fn note_turn(&self, process: usize) {
        let mut unserved = lock(&self.unserved);
        let index = unserved.iter().position(|other| *other == process).expect("the turn was expected");
        unserved.remove(index);
    }

    pub(crate) fn announce(&self) {
        self.signal.close();
    }

    fn is_reached(&self) -> bool {
        self.signal.is_closed()
    }

    async fn reached(&self) {
        self.signal.acquire().await.expect_err("the signal has no permits");
    }
}

impl Program {
    fn standbys(&self) -> &Standbys {
        self.plan.standbys.as_ref().expect("only a plan with standbys has this workload")
    }

    pub(crate) fn standby_tasks(&self) -> Vec<BoxFuture<'static, ()>> {
        let Standbys { standing, shards, busy, .. } = *self.standbys();
        let mut tasks = Vec::new();
        if self.process < RIVALS {
            tasks.extend((0..busy).map(|index| self.for_task().keep_busy(index).boxed()));
        } else {
            tasks.extend((0..busy).map(|index| self.for_task().take_turns(index).boxed()));
            tasks.extend((0..shards).map(|index| self.for_task().inherit_shard(index).boxed()));
            tasks.extend(share_tasks(standing, |index| self.for_task().keep(format!("standing-{index}"), HEAD_START)));
        }
        if self.process == 0 {
            tasks.extend((0..shards).map(|index| self.for_task().give_up_shard(index).boxed()));
            tasks.extend(share_tasks(standing, |index| self.for_task().keep(format!("standing-{index}"), ms(0))));
        }
        tasks
    }

    /// Returns this program with the options of one task.
    fn for_task(&self) -> Self {
        let mut options = self.locks.default_options();
        options.token = self.world.chance(70);
        Self { locks: self.locks.with_options(options), ..self.clone() }
    }

    /// Waits for a mutex from `start` on, and keeps it until the finish. Waits again after an error or a loss.
    async fn keep(self, name: String, start: Duration) {
        let mutex = self.locks.mutex(name);
        self.sleep_until(start).await;
        while !self.finish.is_reached() {
            self.acquire_and_work(&mutex, Mode::Exclusive, None, || self.finish.reached()).await;
            self.sleep(HEAD_START / 2).await;
        }
    }

    async fn give_up_shard(self, index: usize) {
        let (name, wanted_at) = shard(index);
        let work = || self.sleep_until(wanted_at + SHARD_INTERVAL);
        self.acquire_and_work(&self.locks.mutex(name), Mode::Exclusive, None, work).await;
    }

    async fn inherit_shard(self, index: usize) {
        let (name, wanted_at) = shard(index);
        self.keep(name, wanted_at).await;
    }

    async fn keep_busy(self, index: usize) {
        while !self.finish.is_reached() {
            // The rival is back in the queue before the next hold ends.
            self.sleep(self.standbys().hold / 10).await;
            self.use_busy_lock(index, None).await;
        }
    }

    async fn take_turns(self, index: usize) {
        let take_turn = || async {
            self.sleep(HEAD_START + self.world.up_to(LONGEST_PAUSE)).await;
            self.use_busy_lock(index, self.choose_limit()).await;
        };

        self.finish.expect_turn(self.process);
        while self.world.now() < self.last_round {
            take_turn().await;
        }
        self.finish.note_turn(self.process);

        // New waits must not keep the older ones from their turns.
        while !self.finish.is_reached() {
            take_turn().await;
        }
    }

    async fn use_busy_lock(&self, index: usize, limit: Option<Duration>) {
        let Standbys { hold, has_readers, .. } = *self.standbys();
        let (primitive, mode) = match has_readers {
            true if self.process < RIVALS => (Primitive::Read, Mode::Read),
            true => (Primitive::Write, Mode::Exclusive),
            false => (Primitive::Mutex, Mode::Exclusive),
        };
        let work = || async {
            tokio::select! {
                biased;
                () = self.finish.reached() => {}
                () = self.sleep(hold - self.world.up_to(hold / 4)) => {}
            }
        };
        self.acquire_and_work(&self.locks.lock(format!("busy-{index}"), primitive), mode, limit, work).await;
    }
}

/// Returns whether a standby that wins this lock keeps it until the finish.
pub(crate) fn is_kept(name: &str) -> bool {
    name.starts_with("standing-") || name.starts_with("shard-")
}

/// Returns the name of a shard, and when the standbys begin to wait for it.
fn shard(index: usize) -> (String, Duration) {
    (format!("shard-{index}"), HEAD_START + SHARD_INTERVAL * index as u32)
}
