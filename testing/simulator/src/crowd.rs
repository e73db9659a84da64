//! Crowds: many processes at different distances from a store, which share one lock.

use std::time::Duration;

use pilotman_core::Primitive;

use crate::history::Mode;
use crate::workload::Program;
use crate::world::{World, ms};

/// The capacity of a lock, as `docs/backends.md` states it: its lease has this many round trips for each process.
pub(crate) const ROUND_TRIPS_PER_PROCESS: u32 = 8;
pub(crate) const LONGEST_ROUND_TRIP: Duration = ms(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Mutex,
    Permits(u32),
    /// With this share of writes, in percent.
    Readers(u64),
}

#[derive(Debug)]
pub(crate) struct Crowd {
    pub(crate) processes: usize,
    pub(crate) lease: Duration,
    kind: Kind,
    /// The round trip of every fourth process.
    pub(crate) far: Duration,
    /// The shortest round trip of the others.
    near: Duration,
    /// The first processes hold the lock for longer than a lease.
    long_holders: usize,
    /// The longest hold of the others.
    hold: Duration,
}

impl Crowd {
    /// Most crowds use all of the lock's capacity. Some are three times too large.
    pub(crate) fn choose(world: &World) -> Self {
        let (size, lease) = world.pick(&[(3, 6), (6, 6), (6, 30), (12, 6), (12, 15), (25, 15), (25, 30), (50, 30)]);
        let lease = Duration::from_secs(lease);
        let far =
            (lease / ROUND_TRIPS_PER_PROCESS / size).min(LONGEST_ROUND_TRIP) * if world.chance(10) { 3 } else { 1 };
        let kind = world.pick(&[
            Kind::Mutex,
            Kind::Permits(size / 3 + 1),
            Kind::Permits(size * 2),
            Kind::Readers(0),
            Kind::Readers(10),
        ]);
        let room = match kind {
            Kind::Permits(permits) => permits.min(size),
            Kind::Readers(0) => size,
            Kind::Mutex | Kind::Readers(_) => 0,
        };
        Self {
            processes: size as usize,
            lease,
            kind,
            far,
            // The number of requests, and so the cost of a run, grows with this ratio and with the square of the size.
            near: far / world.pick(&[1, 3, 150 / size.max(5)]),
            long_holders: world.pick(&[room.div_ceil(8), room / 2, room * 7 / 8]) as usize,
            hold: world.pick(&[ms(10), ms(200), ms(600)]),
        }
    }

    pub(crate) fn work_end(&self) -> Duration {
        self.lease * 3 / 2
    }

    pub(crate) fn round_trip(&self, process: usize) -> Duration {
        [self.far, self.near, self.near, (self.near + self.far) / 2][process % 4]
    }

    pub(crate) fn hold_time(&self, world: &World, process: usize) -> Duration {
        let rest = self.work_end().saturating_sub(world.now());
        if process < self.long_holders { rest } else { world.up_to(self.hold) }
    }
}

impl Program {
    pub(crate) async fn join_crowd(mut self) {
        let (plan, world) = (self.plan.clone(), self.world.clone());
        let crowd = plan.crowd.as_ref().expect("only a crowd has this workload");
        let mut options = self.locks.default_options();
        options.lease = Some(crowd.lease);
        self.locks = self.locks.with_options(options);
        while world.now() < crowd.work_end() {
            let (lock, mode) = match crowd.kind {
                Kind::Mutex => (self.locks.lock("crowd", Primitive::Mutex), Mode::Exclusive),
                Kind::Permits(permits) => ((*self.locks.semaphore("crowd", permits)).clone(), Mode::Permit(permits)),
                Kind::Readers(writes) if world.chance(writes) => {
                    (self.locks.lock("crowd", Primitive::Write), Mode::Exclusive)
                }
                Kind::Readers(_) => (self.locks.lock("crowd", Primitive::Read), Mode::Read),
            };
            self.sleep(world.up_to(crowd.near)).await;
            self.acquire_and_hold(&lock, mode, world.pick(&[None, Some(Duration::ZERO), Some(crowd.lease)])).await;
        }
    }
}
