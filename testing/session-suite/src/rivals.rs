//! The other processes of a case: rivals that keep locks busy, and a leader for whom a client stands by.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::{Guard, Lock, Locks};
use pilotman_testkit::wait::{until, until_async, until_within, with_timeout};
use tokio::task::{JoinHandle, JoinSet};

use crate::Fixture;
use crate::helpers::{SECOND, acquire, client, granted, ms, release, spawn_acquire};

/// How long a busy lock is usually held.
pub(crate) const HOLD: Duration = ms(20);

/// Clients that take one lock over and over, until this is dropped.
pub(crate) struct Turns {
    hold: Duration,
    counts: Vec<Arc<AtomicUsize>>,
    is_stopping: Arc<AtomicBool>,
    tasks: JoinSet<()>,
}

impl Turns {
    /// Returns once each client has had a turn.
    pub(crate) async fn start(locks: impl IntoIterator<Item = Lock>, hold: Duration) -> Self {
        let mut turns = Self { hold, counts: Vec::new(), is_stopping: Arc::default(), tasks: JoinSet::new() };
        for lock in locks {
            turns.join(lock);
        }
        turns.until_each_has_had(1).await;
        turns
    }

    pub(crate) fn join(&mut self, lock: Lock) {
        let count = Arc::new(AtomicUsize::new(0));
        self.counts.push(count.clone());
        let hold = self.hold;
        let is_stopping = self.is_stopping.clone();
        self.tasks.spawn(async move {
            while !is_stopping.load(Ordering::Relaxed) {
                let guard = lock.acquire().await.unwrap();
                count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(hold).await;
                release(guard).await;
            }
        });
    }

    fn counts(&self) -> Vec<usize> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }

    pub(crate) async fn until_each_has_had(&self, turns: usize) {
        until("each client has its turns", || self.counts().iter().all(|count| *count >= turns)).await;
    }

    /// Waits for `total` more turns, and returns how many of them each client has had.
    pub(crate) async fn count_next(&self, total: usize) -> Vec<usize> {
        for count in &self.counts {
            count.store(0, Ordering::Relaxed);
        }
        until_within("the turns are over", 120 * SECOND, || self.counts().iter().sum::<usize>() >= total).await;
        self.counts()
    }

    /// Checks that each client gets a quarter of the next `total` turns, and stops them.
    pub(crate) async fn assert_fair(self, total: usize) {
        let counts = self.count_next(total).await;
        assert!(counts.iter().all(|count| count * 4 >= total), "turns of each client: {counts:?}");
        self.stop().await;
    }

    /// Lets each client finish its turn, and checks that none has failed.
    pub(crate) async fn stop(self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        with_timeout("the clients stop", self.tasks.join_all()).await;
    }
}

/// Returns two clients that queue for all the locks that they want.
pub(crate) fn rivals(server: &impl Fixture) -> [Locks; 2] {
    [(); 2].map(|()| client(server).sessions(|options| options.max_waiting = 16).locks())
}

/// Starts two rivals that take turns on the mutex `busy`.
pub(crate) async fn busy_mutex(server: &impl Fixture, hold: Duration) -> Turns {
    Turns::start(rivals(server).map(|rival| Lock::clone(&rival.mutex("busy"))), hold).await
}

/// Lets `replica` take over mutexes one by one, each after a wait on the server.
pub(crate) async fn win_shards(server: &impl Fixture, replica: &Locks, count: usize) -> Vec<Guard> {
    let owner = client(server).locks();
    let mut shards = Vec::new();
    for name in (0..count).map(|nth| format!("shard-{nth}")) {
        let guard = acquire(&owner.mutex(&name)).await;
        let wait = spawn_acquire(&replica.mutex(&name));
        let is_queued = async || server.requests().await.iter().any(|request| !request.is_granted);
        until_async("the replica queues", is_queued).await;
        release(guard).await;
        shards.push(granted(wait).await);
    }
    shards
}

/// Mutexes that another client keeps, and the waits for them. That is what an election is to the pool.
pub(crate) struct Standbys(Vec<(Guard, Vec<JoinHandle<Guard>>)>);

impl Standbys {
    pub(crate) async fn start(server: &impl Fixture, replicas: &[&Locks], count: usize) -> Self {
        let leader = client(server).locks();
        let mut standbys = Vec::new();
        for name in (0..count).map(|nth| format!("standby-{nth}")) {
            let guard = acquire(&leader.mutex(&name)).await;
            standbys.push((guard, replicas.iter().map(|replica| spawn_acquire(&replica.mutex(&name))).collect()));
        }
        // Long enough for the waits to take all the sessions that they can get.
        tokio::time::sleep(SECOND).await;
        Self(standbys)
    }

    /// Frees the mutexes one by one, and returns the guards of the only replica.
    pub(crate) async fn inherit(self) -> Vec<Guard> {
        let mut guards = Vec::new();
        for (guard, mut waits) in self.0 {
            release(guard).await;
            guards.push(granted(waits.remove(0)).await);
        }
        guards
    }

    /// Frees the mutexes, and checks that each wait has lasted until now and gets its lock.
    pub(crate) async fn finish(self) {
        let mut all_waits = Vec::new();
        for (guard, waits) in self.0 {
            assert!(!waits.iter().any(JoinHandle::is_finished), "a wait for {} has ended", guard.name());
            release(guard).await;
            all_waits.extend(waits);
        }
        join_all(all_waits.into_iter().map(async |wait| release(granted(wait).await).await)).await;
    }
}
