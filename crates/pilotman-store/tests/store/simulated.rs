//! Processes that share a lock table, on simulated time.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::clock::{Clock, ManualClock, Sleep, Time};
use pilotman_core::random::{Random, SeededRandom};
use pilotman_core::{Error, Locks, Name, Result};
use pilotman_store::{Family, KeyPage, Put, PutOutcome, Settings, Snapshot, Store, StoreBackend, TextFilter};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Notify;

use crate::HOUR;
use crate::memory::{Memory, Server};

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// A table, and a runtime whose clock moves only while all its tasks wait.
pub(crate) struct Simulation {
    pub(crate) clock: Arc<ManualClock>,
    pub(crate) runtime: Runtime,
    pub(crate) memory: Memory,
    seeds: SeededRandom,
    idle: Arc<Notify>,
}

impl Simulation {
    pub(crate) fn new(seed: u64) -> Self {
        let idle = Arc::new(Notify::new());
        let on_idle = idle.clone();
        let runtime = Builder::new_current_thread().on_thread_park(move || on_idle.notify_one()).build().unwrap();
        Self { clock: ManualClock::new(), runtime, memory: Memory::default(), seeds: SeededRandom::new(seed), idle }
    }

    pub(crate) fn random(&self) -> SeededRandom {
        SeededRandom::new(self.seeds.next())
    }

    /// Returns the client of a new process, whose requests spend `round_trip` on the network.
    pub(crate) fn process(&self, round_trip: Duration) -> Locks {
        let table = Table { memory: self.memory.clone(), clock: self.clock.clone(), random: self.random(), round_trip };
        Locks::builder(StoreBackend::new(table))
            .clock(self.clock.clone())
            .random(Arc::new(self.random()))
            .runtime(self.runtime.handle().clone())
            .build()
    }

    /// Runs the tasks until `work` has ended.
    pub(crate) fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        let (clock, task) = (&self.clock, self.runtime.spawn(work));
        let end = clock.now().after(24 * HOUR);
        self.runtime.block_on(async {
            self.idle.notified().await;
            while !task.is_finished() {
                assert!(clock.now() < end, "the work hangs");
                clock.advance(clock.next_alarm().expect("a task sleeps").since(clock.now()));
                self.idle.notified().await;
            }
            task.await.unwrap();
        });
    }

    /// Runs the tasks until the clock has moved on by `time`.
    pub(crate) fn run_for(&self, time: Duration) {
        let clock = &self.clock;
        let end = clock.now().after(time);
        self.runtime.block_on(async {
            while clock.now() < end {
                self.idle.notified().await;
                clock.advance(clock.next_alarm().expect("a task sleeps").since(clock.now()));
            }
        });
    }
}

/// Has the timing of a lock table in a database.
#[derive(Debug)]
struct Table {
    memory: Memory,
    clock: Arc<ManualClock>,
    random: SeededRandom,
    round_trip: Duration,
}

impl Table {
    async fn request<T>(&self, mean_time: Duration, run: impl FnOnce(&mut Server) -> T) -> T {
        let time = self.round_trip + mean_time * (1 + self.random.next() % 15) as u32 / 8;
        Sleep::new(self.clock.clone(), time / 2).await;
        self.memory.server().time = self.clock.now().since(Time::ZERO);
        let reply = run(&mut self.memory.server());
        Sleep::new(self.clock.clone(), time / 2).await;
        reply
    }
}

impl Store for Table {
    type Version = u64;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("test");
        settings.clock_resolution = ms(1);
        settings.has_one_clock = true;
        settings.poll = Some((ms(10), ms(500)));
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.memory.key(name, family)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        Ok(self.request(ms(1), |server| Snapshot { object: server.objects.get(key).cloned(), now: server.now() }).await)
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        let outcome = self.request(ms(3), |server| {
            if server.objects.get(key).map(|object| &object.version) != put.expected {
                return Ok(PutOutcome::Conflict);
            }
            let version = server.write(key, put.body, None);
            if std::mem::take(&mut server.loses_next_reply) {
                return Err(Error::unavailable("the connection was reset"));
            }
            Ok(PutOutcome::Written { version, time: Some(server.now()) })
        });
        outcome.await
    }

    async fn list(&self, cursor: Option<String>, filter: Option<TextFilter>) -> Result<KeyPage<u64>> {
        self.memory.list(cursor, filter).await
    }
}
