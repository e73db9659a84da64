//! What a seed chooses before its run begins.
//!
//! Each seed leaves out most workloads and some kinds of fault. A fault excuses the processes that it hits, so runs
//! with few faults are checked most strictly.

use std::time::Duration;

use crate::crowd::Crowd;
use crate::schedules::{LONGEST_WORK, PERIOD};
use crate::standbys::{self, RIVALS, Standbys};
use crate::world::{World, ms};

/// In most runs, pauses, crashes and outages begin before this time.
const FAULTS_END: Duration = ms(6000);
/// The workers stop making calls at this time, until their last round.
pub(crate) const WORK_END: Duration = ms(7000);
/// The default lease of the simulated servers.
pub(crate) const LEASE: Duration = ms(3000);
/// The callers of one process in a burst. The engine begins with 64 slots.
pub(crate) const BURST_SIZE: usize = 80;
/// The longest pause or outage, unless the lease is longer.
const MAX_FAULT_LENGTH: Duration = ms(4000);
/// The time between two ticks of a job. Even a start that faults delay leaves time for its interval to end.
const TICK_PERIOD: Duration = ms(24_000);
/// The usual interval of a job. It covers the spread of the start times, even after a pause.
const AT_LEAST: Duration = ms(6000);
/// The processes begin a tick within this time.
pub(crate) const TICK_SPREAD: Duration = ms(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Two mutexes, alone and together.
    Mutexes,
    /// A mutex that only one task uses, so that contention is never real.
    Private,
    /// Each process waits once for each of a few mutexes, so that no later holder makes up for an old refusal.
    SingleWaits,
    ReadersAndWriters,
    /// So many readers in each process that they share holds.
    ManyReaders,
    Permits,
    Election,
    Jobs,
    /// A job that names its ticks, and has no interval.
    NamedTicks,
    /// Each process runs the loop of each job. Every second job has `retry_failed`.
    Schedules,
    /// Each process asks for [`BURST_SIZE`] mutexes at once.
    Burst,
    Crowd,
    Standbys,
}

/// A fault that the simulator injects, or a clean exit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disruption {
    Pause,
    /// The program's tasks stop, while the engine keeps running.
    Block,
    Crash,
    /// The program drops its tasks, closes its locks, and exits.
    Exit,
    /// The network of one process is cut.
    Cut,
    /// A cut that a lease must survive.
    Blip,
    /// The server ends a hold or a session.
    Revoke,
    /// The server is down for a while, and may lose its data.
    Restart,
    /// The server hangs or refuses connections for a while, and keeps its data.
    Outage,
}

#[derive(Debug)]
pub(crate) struct Plan {
    /// Whether this is a *quiet* run: the worst case for one long hold. Its holder, process 0, is distant, has the
    /// slowest clock, and suffers all faults. Its rival is near, has the fastest clock, and outlives it. Mistakes in
    /// deadlines and renewals rarely show in other runs.
    pub(crate) is_quiet: bool,
    pub(crate) crowd: Option<Crowd>,
    pub(crate) standbys: Option<Standbys>,
    /// The lease of all calls, unless their workload chooses one.
    pub(crate) lease: Duration,
    pub(crate) processes: usize,
    pub(crate) workloads: Vec<Workload>,
    /// The tasks of each process that use the same lock.
    pub(crate) tasks: usize,
    /// The longest time that a message takes without a fault.
    pub(crate) latency: Duration,
    pub(crate) lost_percent: u64,
    pub(crate) late_percent: u64,
    pub(crate) repeated_percent: u64,
    /// The share of messages at which the client's end of the connection is reset, before the server's end.
    pub(crate) reset_percent: u64,
    /// Whether the server answers attempts, but rejects every wait.
    pub(crate) rejects_waits: bool,
    /// The share of acquires and releases whose futures are dropped.
    pub(crate) dropped_percent: u64,
    /// The share of acquires whose futures are polled late.
    pub(crate) unpolled_percent: u64,
    /// The share of holds that outlast a lease.
    pub(crate) long_percent: u64,
    /// The time of each job's first tick, and whether the job is skipped if it is held.
    pub(crate) jobs: Vec<(Duration, bool)>,
    /// The ticks of each job before the last round.
    pub(crate) ticks: u32,
    pub(crate) tick_period: Duration,
    /// The interval of a job that doesn't name its ticks.
    pub(crate) at_least: Duration,
    /// Whether some processes take the lock of such a job without starting it.
    pub(crate) has_plain_holders: bool,
    /// Pauses, crashes and outages begin before this time.
    pub(crate) faults_end: Duration,
    pub(crate) disruptions: Vec<(Duration, Disruption)>,
}

impl Plan {
    pub(crate) fn choose(world: &World, seed: u64) -> Self {
        match seed % 20 {
            _ if crate::is_crowd(seed) => Self::crowd(world),
            _ if crate::has_late_polls(seed) => Self::late_polls(world, crate::is_burst(seed)),
            _ if crate::is_burst(seed) => Self::burst(world),
            _ if crate::has_standbys(seed) => Self::standbys(world),
            _ if crate::has_long_outages(seed) => Self::long_outages(world, 4),
            _ if crate::has_tight_interval(seed) => Self::tight_interval(world),
            _ if crate::has_many_readers(seed) => Self::many_readers(world),
            1..=4 | 6 | 8 => Self::quiet(world),
            11..=12 => Self::restarts(world),
            13..=14 => Self::many_ticks(world),
            15 => Self::single_waits(world),
            17 => Self { workloads: vec![Workload::NamedTicks], ..Self::many_ticks(world) },
            _ => Self::mixed(world),
        }
    }

    fn quiet(world: &World) -> Self {
        Self {
            is_quiet: true,
            crowd: None,
            standbys: None,
            lease: LEASE,
            processes: 2,
            workloads: vec![Workload::Mutexes],
            tasks: 1,
            // Below and above the margin for drift.
            latency: world.pick(&[ms(16), ms(16), ms(16), ms(70)]),
            lost_percent: 0,
            late_percent: 0,
            repeated_percent: 0,
            reset_percent: 0,
            rejects_waits: false,
            dropped_percent: 0,
            unpolled_percent: 0,
            long_percent: 0,
            jobs: Vec::new(),
            ticks: 0,
            tick_period: TICK_PERIOD,
            at_least: AT_LEAST,
            has_plain_holders: false,
            faults_end: FAULTS_END,
            // The effects of each fault have time to show before the next one begins.
            disruptions: vec![
                (ms(1500) + world.up_to(ms(500)), Disruption::Blip),
                (ms(2600) + world.up_to(ms(300)), world.pick(&[Disruption::Cut, Disruption::Revoke])),
                (FAULTS_END - ms(10), Disruption::Crash),
            ],
        }
    }

    /// Processes may die or leave, which excuses none of the others.
    fn crowd(world: &World) -> Self {
        let crowd = Crowd::choose(world);
        let departure = |_| (world.up_to(crowd.lease), world.pick(&[Disruption::Crash, Disruption::Exit]));
        Self {
            is_quiet: false,
            processes: crowd.processes,
            workloads: vec![Workload::Crowd],
            latency: crowd.far / 2,
            faults_end: crowd.lease,
            disruptions: (0..world.pick(&[0, 0, 4])).map(departure).collect(),
            crowd: Some(crowd),
            ..Self::quiet(world)
        }
    }

    /// The server is often down for all processes at once, so that no other process makes up for a wrong answer.
    fn restarts(world: &World) -> Self {
        Self {
            workloads: vec![Workload::Jobs, Workload::Private],
            disruptions: (0..4).map(|_| (world.up_to(FAULTS_END), Disruption::Restart)).collect(),
            ..Self::mixed(world)
        }
    }

    /// One job has many ticks in a row. Most of them meet at most one fault, which must cost neither them nor the next.
    fn many_ticks(world: &World) -> Self {
        const TICKS: u32 = 10;
        let (mixed, first_tick) = (Self::mixed(world), ms(100));
        let during_a_tick =
            || first_tick + TICK_PERIOD * world.below(TICKS.into()) as u32 + world.any_up_to(TICK_SPREAD);
        let percent = || world.pick(&[0, 2, 5]);
        Self {
            processes: world.pick(&[1, 2, 2, 3]),
            workloads: vec![Workload::Jobs],
            lost_percent: percent(),
            late_percent: percent(),
            reset_percent: percent(),
            jobs: vec![(first_tick, world.chance(85))],
            ticks: TICKS,
            faults_end: TICK_PERIOD * TICKS,
            disruptions: mixed.disruptions.iter().map(|(_, kind)| (during_a_tick(), *kind)).collect(),
            ..mixed
        }
    }

    /// Some processes arrive just within the last run's interval, and must not keep the later ones from running.
    fn tight_interval(world: &World) -> Self {
        let Self { latency, ticks, faults_end, .. } = Self::many_ticks(world);
        Self {
            is_quiet: false,
            processes: world.pick(&[2, 3, 4]),
            workloads: vec![Workload::Jobs],
            latency,
            jobs: vec![(ms(100), true)],
            ticks,
            // A run starts a few messages after it is due.
            at_least: TICK_PERIOD - world.up_to(latency * 4),
            has_plain_holders: true,
            faults_end,
            disruptions: Vec::new(),
            ..Self::quiet(world)
        }
    }

    /// Jobs with a lease of a realistic length. Each due time meets one fault, around the start or the end of its work.
    fn long_outages(world: &World, ticks: u32) -> Self {
        use Disruption::{Block, Crash, Cut, Exit, Outage, Pause, Restart, Revoke};
        use Workload::{NamedTicks, Schedules};
        let disruption = |tick| {
            let at = PERIOD * tick + world.any_up_to(LONGEST_WORK);
            let other = world.pick(&[Pause, Block, Crash, Crash, Exit, Revoke, Restart, Restart]);
            (at, world.pick(&[Outage, Cut, other]))
        };
        let percent = || world.pick(&[0, 0, 0, 2]);
        Self {
            lease: world.pick(&[ms(15_000), ms(30_000)]),
            processes: world.pick(&[1, 2, 3, 3]),
            workloads: vec![world.pick(&[Schedules, Schedules, Schedules, NamedTicks])],
            lost_percent: percent(),
            late_percent: percent(),
            repeated_percent: percent(),
            reset_percent: percent(),
            jobs: (0..2).map(|_| (PERIOD, world.chance(30))).collect(),
            ticks,
            tick_period: PERIOD,
            faults_end: PERIOD * (ticks + 1),
            disruptions: (1..=ticks).map(disruption).collect(),
            ..Self::mixed(world)
        }
    }

    /// More callers than the engine has slots: plain acquires, or jobs that are due together.
    fn burst(world: &World) -> Self {
        let outages = Self { processes: 2, ..Self::long_outages(world, 1) };
        if world.chance(50) {
            return Self { workloads: vec![Workload::Burst], ..outages };
        }
        let jobs = (0..BURST_SIZE).map(|_| (PERIOD, world.chance(30))).collect();
        Self { workloads: vec![Workload::Schedules], jobs, ..outages }
    }

    /// A third of these runs have no faults, apart from a full server.
    fn standbys(world: &World) -> Self {
        let standbys = Standbys::choose(world);
        let faults =
            if world.chance(33) { Self { disruptions: Vec::new(), ..Self::quiet(world) } } else { Self::mixed(world) };
        Self {
            is_quiet: false,
            processes: standbys.processes,
            standbys: Some(standbys),
            workloads: vec![Workload::Standbys],
            // The longer a cancel travels, the more often a grant crosses it.
            latency: world.pick(&[ms(1), ms(5), ms(20)]),
            rejects_waits: false,
            faults_end: standbys::FAULTS_END,
            disruptions: faults
                .disruptions
                .iter()
                .map(|(_, kind)| (world.up_to(standbys::FAULTS_END), *kind))
                .collect(),
            ..faults
        }
    }

    /// A late poll is no fault, and excuses no error. Half of these runs have no faults that would.
    fn late_polls(world: &World, is_burst: bool) -> Self {
        use Workload::{Burst, Mutexes, Permits, Private, ReadersAndWriters};
        let shared = world.pick(&[Mutexes, Mutexes, ReadersAndWriters, Permits]);
        let plan = Self {
            workloads: if is_burst { vec![Burst] } else { vec![Private, shared] },
            unpolled_percent: world.pick(&[30, 100]),
            ..if is_burst { Self::burst(world) } else { Self::mixed(world) }
        };
        if world.chance(50) {
            return plan;
        }
        Self {
            lost_percent: 0,
            late_percent: 0,
            repeated_percent: 0,
            reset_percent: 0,
            disruptions: Vec::new(),
            ..plan
        }
    }

    /// A third of these runs have no faults. A long hold keeps the writers out, so there are few.
    fn many_readers(world: &World) -> Self {
        let faults =
            if world.chance(33) { Self { disruptions: Vec::new(), ..Self::quiet(world) } } else { Self::mixed(world) };
        Self {
            is_quiet: false,
            processes: world.pick(&[1, 2, 2, 3]),
            workloads: vec![Workload::ManyReaders],
            dropped_percent: world.pick(&[0, 10, 40]),
            unpolled_percent: world.pick(&[0, 0, 0, 10]),
            long_percent: world.pick(&[0, 0, 2]),
            ..faults
        }
    }

    fn single_waits(world: &World) -> Self {
        Self {
            processes: 2,
            workloads: vec![Workload::SingleWaits],
            rejects_waits: world.chance(50),
            long_percent: 20,
            ..Self::mixed(world)
        }
    }

    fn mixed(world: &World) -> Self {
        use Disruption::{Block, Crash, Cut, Exit, Pause, Restart, Revoke};
        use Workload::{Election, Jobs, Mutexes, Permits, Private, ReadersAndWriters};
        let workload = || world.pick(&[Mutexes, Mutexes, Private, ReadersAndWriters, Permits, Election, Jobs]);
        let mut workloads = vec![workload(), workload()];
        workloads.dedup();
        let disruption = || world.pick(&[Pause, Pause, Block, Crash, Exit, Cut, Cut, Cut, Revoke, Revoke, Restart]);
        let kinds = [disruption(), disruption(), disruption()];
        let percent = || world.pick(&[0, 0, 0, 0, 2, 10]);
        Self {
            is_quiet: false,
            crowd: None,
            standbys: None,
            lease: LEASE,
            processes: world.pick(&[2, 2, 3, 4]),
            workloads,
            tasks: world.pick(&[1, 1, 2, 3]),
            latency: world.pick(&[ms(1), ms(5), ms(70)]),
            lost_percent: percent(),
            late_percent: percent(),
            repeated_percent: percent(),
            reset_percent: percent(),
            rejects_waits: world.chance(15),
            dropped_percent: world.pick(&[0, 10, 40]),
            unpolled_percent: 0,
            long_percent: world.pick(&[0, 20, 70]),
            jobs: (0..4).map(|_| (world.up_to(FAULTS_END), world.chance(75))).collect(),
            ticks: 1,
            tick_period: TICK_PERIOD,
            at_least: AT_LEAST,
            has_plain_holders: false,
            faults_end: FAULTS_END,
            disruptions: (0..world.below(6)).map(|_| (world.up_to(FAULTS_END), world.pick(&kinds))).collect(),
        }
    }

    /// Returns whether this process is a rival of standbys, which has no faults of its own.
    pub(crate) fn is_rival(&self, process: usize) -> bool {
        self.standbys.is_some() && process < RIVALS
    }

    /// Returns the length of the longest pause or outage.
    pub(crate) fn longest_fault(&self) -> Duration {
        self.lease.max(MAX_FAULT_LENGTH)
    }

    /// Returns whether messages are spared at this time, so that the loop of a job can catch up. Otherwise each attempt
    /// could lose its lock, until the pause between attempts reaches beyond the next due time.
    pub(crate) fn is_calm(&self, time: Duration) -> bool {
        let seconds_since_due = time.as_secs() % PERIOD.as_secs();
        self.workloads.contains(&Workload::Schedules) && seconds_since_due >= PERIOD.as_secs() / 4
    }

    /// Returns the time by which all faults have ended.
    pub(crate) fn healed(&self) -> Duration {
        self.faults_end + self.longest_fault()
    }

    /// Returns how long a few requests in a row take without a fault.
    pub(crate) fn cleanup(&self) -> Duration {
        self.latency * 16 + ms(20)
    }
}
