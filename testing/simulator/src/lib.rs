//! A seeded, deterministic simulator for the real engine, primitives, elections, jobs, session pool and store protocol.
//!
//! Several processes use one simulated server, on one thread and on simulated time. The seed chooses the server, the
//! workloads, the order of tasks, the drift of clocks, and the faults. The same seed gives the same [`history`], which
//! the checkers then compare with the documented guarantees.
//!
//! | module | contents |
//! |---|---|
//! | [`history`] | events and checkers. It uses no other module |
//! | `plan` | what a seed chooses before its run |
//! | `simulation` | one run: its steps and its faults |
//! | `world` | time, clocks and random choices |
//! | `process` | the tasks and threads of one process |
//! | `network` | lost, late and repeated messages, and resets |
//! | `services` | the simulated servers, and their backends |
//! | `workload` | the programs that use the locks |
//! | `schedules` | the program that runs a job's loop |
//! | `readers` | many readers in each process, which share holds |
//! | `crowd` | many processes on one lock of a store |
//! | `standbys` | processes that wait for many names on a database, and want busy locks |
//! | `defects` | deliberate defects, which test the checkers |
//!
//! The engine takes its clock, randomness and runtime as arguments, and a backend needs no socket. So the simulator
//! doesn't use turmoil, which simulates Tokio's timers and sockets, and advances all hosts in fixed ticks of one clock.

#![forbid(unsafe_code)]

mod crowd;
mod defects;
pub mod history;
mod late;
mod network;
mod plan;
mod process;
mod readers;
mod schedules;
mod services;
mod simulation;
mod standbys;
mod workload;
mod world;

use std::cell::RefCell;
use std::fmt;
use std::ops::Range;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Once;

pub use defects::Defect;
use history::{History, Violation};
use simulation::Simulation;
use world::World;

/// The tests run the seeds below this number.
pub const DEFAULT_SEEDS: u64 = STORE_SEEDS.end;
/// The default seeds that run the protocol of `pilotman-store`. So does every fourth thousand after them.
const STORE_SEEDS: Range<u64> = 1000..1300;

/// Returns whether this seed runs the protocol of `pilotman-store`.
pub fn is_store(seed: u64) -> bool {
    seed / 1000 % 4 == STORE_SEEDS.start / 1000
}

/// Returns whether this seed runs a crowd on a store. Few do, because one costs as much as a hundred other seeds.
pub fn is_crowd(seed: u64) -> bool {
    is_store(seed) && seed % 1000 >= 990
}

/// Returns whether this seed runs jobs with a long lease, under outages of any length up to that lease.
pub fn has_long_outages(seed: u64) -> bool {
    seed % 20 == 7
}

/// Returns whether each process of this seed makes more calls at once than the engine has slots. Such seeds cost about
/// as much as crowds.
pub fn is_burst(seed: u64) -> bool {
    seed % 100 == 86
}

/// Returns whether the processes of this seed stand by for many names on a database, and want busy locks too.
pub fn has_standbys(seed: u64) -> bool {
    !is_store(seed) && seed % 50 == 19
}

/// Returns whether this seed runs a job whose interval ends as its next run is due. Stores date their records too
/// coarsely for that.
pub fn has_tight_interval(seed: u64) -> bool {
    !is_store(seed) && seed % 100 == 42
}

/// Returns whether each process of this seed has so many readers that they share holds.
pub fn has_many_readers(seed: u64) -> bool {
    seed % 100 == 36
}

/// Returns whether the acquires of this seed are polled late. That includes a fifth of the bursts.
pub fn has_late_polls(seed: u64) -> bool {
    !is_crowd(seed) && (seed % 20 == 5 || seed % 500 == 286)
}

thread_local! {
    /// The last panic of this thread. The engine and Tokio catch panics, so only a hook sees them all.
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// What to simulate.
#[derive(Debug, Clone, Copy, Default)]
pub struct Run {
    /// Determines everything that happens.
    pub seed: u64,
    /// A defect to inject.
    pub defect: Option<Defect>,
    /// Whether the history also has a note for each request. The run is otherwise the same.
    pub is_traced: bool,
}

/// The result of a run. It displays as the failures, followed by the command that repeats them.
#[derive(Debug)]
pub struct Report {
    /// What was simulated.
    pub run: Run,
    /// What happened.
    pub history: History,
    /// What the checkers found.
    pub violations: Vec<Violation>,
    /// A panic, an endless loop, or a task that never finished.
    pub breakdown: Option<String>,
}

impl Run {
    /// Returns the run of this seed, without a defect or notes.
    pub fn new(seed: u64) -> Self {
        Self { seed, ..Self::default() }
    }

    /// Simulates the run on this thread, and checks its history.
    pub fn simulate(self) -> Report {
        watch_panics();
        let world = World::new(self.seed, self.is_traced);
        let mut simulation = Simulation::new(&world, self.seed, self.defect);
        let ended = panic::catch_unwind(AssertUnwindSafe(|| simulation.run()));
        let history = History { guarantees: simulation.guarantees(), entries: world.finish() };
        drop(simulation);
        let breakdown = PANIC.take().or_else(|| ended.unwrap_or_else(|_| Err("a task panicked".to_owned())).err());
        Report { run: self, violations: history.check(), history, breakdown }
    }
}

fn watch_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let previous = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            PANIC.set(Some(info.to_string()));
            previous(info);
        }));
    });
    PANIC.set(None);
}

impl Report {
    /// Returns whether the run kept all guarantees.
    pub fn is_clean(&self) -> bool {
        self.violations.is_empty() && self.breakdown.is_none()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Run { seed, defect, .. } = self.run;
        writeln!(f, "seed {seed} {}", if self.is_clean() { "passed" } else { "failed" })?;
        // Later violations are usually consequences of the first ones.
        self.violations.iter().take(3).try_for_each(|violation| writeln!(f, "  {violation}"))?;
        self.breakdown.iter().try_for_each(|breakdown| writeln!(f, "  {breakdown}"))?;
        write!(f, "  repeat it with: cargo xtask simulate --seed {seed}")?;
        defect.iter().try_for_each(|defect| write!(f, " --defect {defect:?}"))
    }
}
