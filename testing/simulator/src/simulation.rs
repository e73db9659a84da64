//! One run: starts the processes, chooses each step, and injects the faults.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::random::SeededRandom;
use pilotman_core::{Labels, LockOptions, Locks};

use crate::defects::{self, Defect};
use crate::history::{Event, Fault, Guarantees};
use crate::network::Network;
use crate::plan::{Disruption, LEASE, Plan};
use crate::process::Process;
use crate::services::{self, Service};
use crate::standbys::Finish;
use crate::workload::{Program, Resource, fenced_resource};
use crate::world::{ProcessClock, Timer, World, ms};

const INSPECTIONS_PER_LEASE: u32 = 6;
const BLIP_LENGTH: Duration = ms(370);
/// The time that the holder of a quiet run has to get the lock.
const HEAD_START: Duration = ms(500);
/// How long the tasks have for their last round. All their holds together take a fraction of it.
const LAST_ROUND_LIMIT: Duration = ms(60_000);
/// An ordinary run takes a few thousand steps.
const MAX_STEPS: u32 = 500_000;

/// What the simulator itself has to do at a later time.
enum Chore {
    Start,
    Disrupt(Disruption),
    /// A pause ends, so the time must not skip this moment.
    Resume,
    Inspect,
}

struct Member {
    process: Process,
    program: Program,
    /// A disruption that hits after this many more steps, so that it can fall between any two of them.
    trap: Option<(u64, Disruption)>,
    is_exiting: bool,
    /// A process that has ended is kept until the end of the run, because a crash runs no destructors.
    has_ended: bool,
}

pub(crate) struct Simulation {
    world: Arc<World>,
    plan: Arc<Plan>,
    defect: Option<Defect>,
    members: Vec<Member>,
    service: Box<dyn Service>,
    network: Arc<Network>,
    resource: Resource,
    chores: BTreeMap<(Duration, u64), Chore>,
    last_round: Duration,
    finish: Arc<Finish>,
    /// When an inspection first found all tasks finished.
    finished_at: Option<Duration>,
}

impl Simulation {
    pub(crate) fn new(world: &Arc<World>, seed: u64, defect: Option<Defect>) -> Self {
        let plan = Arc::new(Plan::choose(world, seed));
        world.note(None, format_args!("{plan:?}"));
        let service = services::choose(world, &plan, seed, defect);
        let mut simulation = Self {
            world: world.clone(),
            network: Network::new(world, &plan),
            plan: plan.clone(),
            defect,
            members: Vec::new(),
            last_round: plan.healed() + service.guarantees().recovery,
            service,
            resource: fenced_resource(defect == Some(Defect::FenceForgets)),
            chores: BTreeMap::new(),
            finish: Arc::new(Finish::new()),
            finished_at: None,
        };
        let stagger = if plan.is_quiet { HEAD_START } else { Duration::ZERO };
        (0..plan.processes as u32).for_each(|index| simulation.after(stagger * index, Chore::Start));
        plan.disruptions.iter().for_each(|(at, disruption)| simulation.after(*at, Chore::Disrupt(*disruption)));
        simulation.after(plan.lease / INSPECTIONS_PER_LEASE, Chore::Inspect);
        simulation
    }

    pub(crate) fn guarantees(&self) -> Guarantees {
        self.service.guarantees()
    }

    fn after(&mut self, delay: Duration, chore: Chore) {
        self.chores.insert((self.world.now() + delay, self.world.new_id()), chore);
    }

    /// Runs until the last inspection. Fails if the processes never come to rest.
    pub(crate) fn run(&mut self) -> Result<(), String> {
        let (mut ready, mut steps) = (Vec::new(), 0);
        let max_steps = self.max_steps();
        while let Some((&(next_chore, _), _)) = self.chores.first_key_value() {
            self.fire_timers();
            let now = self.world.now();
            if next_chore <= now {
                self.chores.pop_first().into_iter().for_each(|(_, chore)| self.perform(chore));
                continue;
            }
            ready.clear();
            for (index, member) in self.members.iter().enumerate() {
                let parts = if member.has_ended { 0 } else { member.process.ready(now) };
                if parts != 0 {
                    ready.push((index, parts));
                }
            }
            if ready.is_empty() {
                self.world.skip_ahead(next_chore);
                continue;
            }
            let (index, parts) = self.world.pick(&ready);
            self.step(index, parts);
            steps += 1;
            if steps == max_steps {
                return Err(format!("the processes are still busy after {steps} steps"));
            }
        }
        self.world.record(None, Event::Note(format!("the run ends after {steps} steps")));
        self.finished_at.map(drop).ok_or_else(|| "a task never finished".to_owned())
    }

    fn max_steps(&self) -> u32 {
        if self.plan.standbys.is_some() {
            // They may have to poll for hours before the history shows whether one starves.
            return MAX_STEPS * 40;
        }
        if self.plan.crowd.is_some() { MAX_STEPS * 10 } else { MAX_STEPS }
    }

    fn fire_timers(&mut self) {
        while let Some(timer) = self.world.take_due() {
            match timer {
                Timer::Outside(action) => action(),
                Timer::Message(process, action) => self.members[process].process.messages.push_back(action),
                Timer::Alarm(process, waker) => self.members[process].process.alarms.push_back(waker),
            }
        }
    }

    fn step(&mut self, index: usize, parts: u64) {
        let member = &mut self.members[index];
        member.process.step(parts, &self.world);
        self.world.finish_step();
        if member.is_exiting && !member.process.has_tasks() {
            return self.end(index, false);
        }
        match member.trap.take() {
            Some((0, disruption)) if self.world.now() < self.plan.faults_end => self.disrupt(index, disruption),
            Some((steps @ 1.., disruption)) => member.trap = Some((steps - 1, disruption)),
            _ => {}
        }
    }

    fn perform(&mut self, chore: Chore) {
        match chore {
            Chore::Start => self.start(),
            Chore::Disrupt(disruption) if self.plan.is_quiet => self.disrupt(0, disruption),
            Chore::Disrupt(disruption) => {
                let Some(victim) = self.choose_victim() else { return };
                if self.world.chance(50) {
                    self.members[victim].trap = Some((self.world.below(16), disruption));
                } else {
                    self.disrupt(victim, disruption)
                }
            }
            Chore::Resume => {}
            Chore::Inspect => self.inspect(),
        }
    }

    fn start(&mut self) {
        let (world, index) = (&self.world, self.members.len());
        let mut process = Process::new(world);
        let clock = ProcessClock::drifting(world, index, self.plan.is_quiet);
        let backend = self.service.backend(self.network.link(index, clock.clone()));
        let (backend, clock) = match self.defect {
            Some(defect) if !defect.is_in_store_protocol() => defects::inject(defect, backend, clock),
            _ => (backend, clock),
        };
        let random = Arc::new(SeededRandom::new(world.below(u64::MAX)));
        let mut builder = Locks::builder_shared(backend).clock(clock).random(random).runtime(process.handle());
        if self.plan.crowd.is_some() {
            // A store counts processes by their descriptions, and all of these have the same process id.
            builder = builder.labels(Labels::of([("p", index.to_string())]).expect("the label is valid"));
        }
        if self.plan.lease != LEASE {
            let mut options = LockOptions::default();
            options.lease = self.guarantees().lease;
            builder = builder.options(options);
        }
        let program = Program {
            world: world.clone(),
            plan: self.plan.clone(),
            process: index,
            locks: builder.build(),
            clock: ProcessClock::exact(world, index),
            last_round: self.last_round,
            resource: self.resource.clone(),
            finish: self.finish.clone(),
        };
        program.tasks().into_iter().for_each(|task| process.spawn(task));
        self.members.push(Member { process, program, trap: None, is_exiting: false, has_ended: false });
    }

    /// Chooses a running process. Prefers holders, because they have something to lose.
    fn choose_victim(&self) -> Option<usize> {
        let holders = self.service.holders().into_iter().flat_map(|(_, process)| [process; 4]);
        let candidates = holders.chain(0..self.members.len()).filter(|index| !self.plan.is_rival(*index));
        let running: Vec<_> = candidates.filter(|index| !self.members[*index].has_ended).collect();
        (!running.is_empty()).then(|| self.world.pick(&running))
    }

    fn disrupt(&mut self, index: usize, disruption: Disruption) {
        let (world, member) = (self.world.clone(), &mut self.members[index]);
        let longest = self.plan.longest_fault();
        let shorter = if self.plan.is_quiet { longest } else { world.up_to(longest) };
        let length = world.pick(&[longest, shorter]);
        world.note(Some(index), format_args!("{disruption:?}"));
        match disruption {
            Disruption::Pause | Disruption::Block => {
                let Process { paused_until, blocked_until, .. } = &mut member.process;
                let until = if disruption == Disruption::Pause { paused_until } else { blocked_until };
                *until = (world.now() + length).max(*until);
                world.fault(Some(index), Fault::Paused, length);
                self.after(length, Chore::Resume);
            }
            Disruption::Crash => {
                world.fault(Some(index), Fault::Crashed, Duration::ZERO);
                self.end(index, world.chance(50));
            }
            Disruption::Exit if !member.is_exiting => {
                member.is_exiting = true;
                member.process.drop_tasks();
                member.process.spawn(Box::pin(member.program.clone().close()));
            }
            Disruption::Exit => {}
            Disruption::Cut => self.network.cut(Some(index), length, world.chance(30)),
            Disruption::Blip => self.network.cut(Some(index), BLIP_LENGTH, world.chance(30)),
            Disruption::Outage => self.network.cut(None, shorter, world.chance(50)),
            Disruption::Revoke => self.service.revoke(index),
            Disruption::Restart => {
                self.service.restart();
                self.network.cut(None, world.any_up_to(longest), true);
            }
        }
    }

    /// Ends a process. Except in a quiet run, a new one starts a little later.
    fn end(&mut self, index: usize, is_silent: bool) {
        self.members[index].has_ended = true;
        self.service.disconnect(index, is_silent);
        if !self.plan.is_quiet {
            self.after(self.world.up_to(ms(1000)), Chore::Start);
        }
    }

    /// Returns when the rivals of standbys stop at the latest. By then, the history shows a waiter that starves.
    fn latest_finish(&self) -> Duration {
        let Some(standbys) = &self.plan.standbys else { return self.last_round };
        self.last_round + standbys.time_to_show_starvation(self.plan.cleanup())
    }

    /// Records the server's holders. Repeats that until the tasks have finished and their releases have had time.
    fn inspect(&mut self) {
        let now = self.world.now();
        for (lock, process) in self.service.holders() {
            self.world.record(Some(process), Event::Found(lock));
        }
        for process in 0..self.members.len() {
            if !self.plan.is_rival(process) && self.service.has_no_session_to_spare(process) {
                self.world.record(Some(process), Event::NoSessionToSpare);
            }
        }

        let latest_finish = self.latest_finish();
        let is_served = |member: &Member| member.has_ended || self.finish.is_served(member.program.process);
        if now > latest_finish || (now > self.last_round && self.members.iter().all(is_served)) {
            self.finish.announce();
        }

        if now > self.last_round && self.members.iter().all(|member| member.has_ended || !member.process.has_tasks()) {
            self.finished_at.get_or_insert(now);
        }
        let end = self.finished_at.map_or(latest_finish + LAST_ROUND_LIMIT, |at| at + self.guarantees().cleanup);
        if now <= end {
            self.after(self.plan.lease / INSPECTIONS_PER_LEASE, Chore::Inspect);
        }
    }
}
