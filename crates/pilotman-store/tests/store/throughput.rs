//! How busy a contended lock stays, on simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::clock::{Clock, ManualClock, Sleep, Time};
use pilotman_core::random::{Random, SeededRandom};
use pilotman_core::{Locks, Name, Result};
use pilotman_store::{Family, Put, PutOutcome, Snapshot, Store, StoreBackend};
use tokio::sync::Notify;

use crate::memory::{Memory, Server};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

/// Has the timing of a lock table in a near database.
#[derive(Debug)]
struct Table(Memory, Arc<ManualClock>, SeededRandom);

impl Table {
    async fn request<T>(&self, time: Duration, run: impl FnOnce(&mut Server) -> T) -> T {
        let time = time * (1 + self.2.next() % 15) as u32 / 8;
        Sleep::new(self.1.clone(), time / 2).await;
        self.0.server().time = self.1.now().since(Time::ZERO);
        let reply = run(&mut self.0.server());
        Sleep::new(self.1.clone(), time / 2).await;
        reply
    }
}

impl Store for Table {
    type Version = u64;
    const KIND: &'static str = "test";
    const CLOCK_RESOLUTION: Duration = ms(1);
    const HAS_ONE_CLOCK: bool = true;
    const POLL: Option<(Duration, Duration)> = Some((ms(10), ms(500)));

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        self.0.key(name, family)
    }

    async fn get(&self, key: &str) -> Result<Snapshot<u64>> {
        Ok(self.request(ms(1), |server| Snapshot { object: server.objects.get(key).cloned(), now: server.now() }).await)
    }

    async fn put(&self, key: &str, put: Put<'_, u64>) -> Result<PutOutcome<u64>> {
        let outcome = self.request(ms(3), |server| {
            if server.objects.get(key).map(|object| &object.version) != put.expected {
                return PutOutcome::Conflict;
            }
            PutOutcome::Written { version: server.write(key, put.body, None), time: Some(server.now()) }
        });
        Ok(outcome.await)
    }

    async fn list(&self) -> Result<Vec<(String, Snapshot<u64>)>> {
        self.0.list().await
    }
}

/// Mixes single attempts, timed waits and cancelled waits on three names, and counts its holds.
async fn work(locks: Locks, lease: Duration, clock: Arc<ManualClock>, random: SeededRandom, holds: Arc<AtomicU32>) {
    let up_to = |millis: u64| Duration::from_micros(1000 + random.next() % (millis * 1000));
    loop {
        let mutex = locks.mutex((random.next() % 3).to_string()).lease(lease);
        let guard = match random.next() % 4 {
            0 => mutex.try_acquire().await,
            1 => tokio::select! {
                biased;
                guard = mutex.acquire() => guard.map(Some),
                () = Sleep::new(clock.clone(), up_to(100)) => Ok(None),
            },
            _ => mutex.try_acquire_for(up_to(3000)).await,
        };
        // A short wait can end as crowded, without a rival.
        if let Ok(Some(guard)) = guard {
            holds.fetch_add(1, Ordering::Relaxed);
            Sleep::new(clock.clone(), up_to(30)).await;
            guard.finish().await.unwrap();
        }
    }
}

/// Returns how many holds four processes with four workers each get in 20 s.
fn count_holds(seed: u64, lease: Duration) -> u32 {
    let (store, clock, holds) = (Memory::default(), ManualClock::new(), Arc::new(AtomicU32::new(0)));
    let idle = Arc::new(Notify::new());
    let on_idle = idle.clone();
    let runtime =
        tokio::runtime::Builder::new_current_thread().on_thread_park(move || on_idle.notify_one()).build().unwrap();
    let seeds = SeededRandom::new(seed);
    for _ in 0..4 {
        let locks =
            Locks::builder(StoreBackend::new(Table(store.clone(), clock.clone(), SeededRandom::new(seeds.next()))));
        let random = Arc::new(SeededRandom::new(seeds.next()));
        let locks = locks.clock(clock.clone()).random(random).runtime(runtime.handle().clone()).build();
        for _ in 0..4 {
            runtime.spawn(work(locks.clone(), lease, clock.clone(), SeededRandom::new(seeds.next()), holds.clone()));
        }
    }
    runtime.block_on(async {
        while clock.now() < Time::ZERO.after(ms(20_000)) {
            idle.notified().await;
            clock.advance(clock.next_alarm().expect("a worker sleeps").since(clock.now()));
        }
    });
    holds.load(Ordering::Relaxed)
}

#[test]
fn locks_stay_busy_while_waiters_come_and_go() {
    // The protocol of 0.1.2, which has no rounds, gets about 2140 with either lease.
    let holds = [count_holds(0, ms(3000)), count_holds(1, ms(30_000))];
    assert!(holds.iter().sum::<u32>() / 2 >= 2100, "{holds:?}");
}
