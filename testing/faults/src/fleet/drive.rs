//! Starts a fleet, injects its faults one after the other, and stops it.

use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use pilotman::postgres::PostgresKey;
use pilotman_testkit::proxy::{Cut, Flow};

use super::history::{EVENTS, Entry, FAULTS, Fault, JOURNAL, Tail, append, clock, now};
use super::instance::Instance;
use super::jobs::{self, JOBS};
use super::plan::{Aim, Harm, Plan};
use super::servers::{Backend, Servers};

const INSTANCES: usize = 3;
/// The least time between two faults.
const REST: Duration = Duration::from_secs(10);
/// How long a restarted node of a quorum doesn't vote.
const QUARANTINE: Duration = Duration::from_secs(60);
/// A job that doesn't run for this long without a fault is stuck.
const PATIENCE: Duration = Duration::from_secs(150);
const JOURNAL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) fn run(backend: Backend, command: &Path, directory: &Path, length: Duration, seed: u64) -> Result<()> {
    fs::create_dir(directory)?;
    jobs::install(directory)?;
    for file in [EVENTS, FAULTS, JOURNAL] {
        fs::write(directory.join(file), "")?;
    }
    let servers = Servers::start(backend)?;
    let plan = Plan::new(backend, seed);
    let mut fleet = Fleet { instances: Vec::new(), started: 0, servers, plan, command, directory };
    fleet.fill_up()?;

    let end = Instant::now() + length;
    while Instant::now() + REST < end {
        sleep(REST);
        let (harm, seconds, aim) = fleet.plan.next_step();
        let victim = fleet.await_aim(aim)?;
        let (from, instance) = (now(), fleet.instances[victim].name.clone());
        let injected = fleet.inject(harm, Duration::from_secs(seconds), victim);
        println!("{} {}: {harm:?}, {seconds} s, {aim:?}, {instance}", clock(from), backend.name());
        append(&directory.join(FAULTS), &Fault { harm, instance, from, until: now() })?;
        injected?;

        // This can outlast the outage, and must not excuse anything.
        if harm == Harm::StopThenOutage {
            fleet.instances.remove(victim).await_exit()?;
        }
        fleet.fill_up()?;
    }

    fleet.await_recovery()?;
    fleet.instances.iter_mut().try_for_each(Instance::ask_to_stop)?;
    fleet.instances.drain(..).try_for_each(Instance::await_exit)
}

struct Fleet<'a> {
    instances: Vec<Instance>,
    /// How many instances there have been. Each gets a new name.
    started: usize,
    servers: Servers,
    plan: Plan,
    command: &'a Path,
    directory: &'a Path,
}

impl Fleet<'_> {
    fn fill_up(&mut self) -> Result<()> {
        while self.instances.len() < INSTANCES {
            self.started += 1;
            let name = format!("cron{}", self.started);
            self.instances.push(Instance::start(name, self.command, &self.servers, self.directory)?);
        }
        Ok(())
    }

    /// Waits for the moment of a fault, and returns the instance to hit.
    fn await_aim(&mut self, aim: Aim) -> Result<usize> {
        let (job, delay_ms) = match aim {
            Aim::Start => {
                let until_due = Duration::from_secs_f64(10.0 - now() % 10.0);
                sleep(until_due + Duration::from_millis(self.plan.below(20) as u64));
                return Ok(self.plan.below(INSTANCES));
            }
            Aim::BeforeEnd(job) => (job, 0),
            Aim::AroundEnd(job) => (job, 270 + self.plan.below(70)),
        };
        let step = self.await_step(|step| step.name == job && step.event == "closing");
        let step = step.with_context(|| format!("'{job}' gets to no end"))?;
        sleep(Duration::from_millis(delay_ms as u64));
        self.instances.iter().position(|instance| instance.name == step.instance).context("a job outlives its instance")
    }

    fn await_recovery(&self) -> Result<()> {
        let mut idle: Vec<_> = JOBS.iter().map(|job| job.name).collect();
        let last = self.await_step(|step| {
            idle.retain(|job| step.name != *job || step.event != "start");
            idle.is_empty()
        });
        last.map(drop).with_context(|| format!("{idle:?} don't run after the last fault"))
    }

    /// Waits for a new line of the journal.
    fn await_step(&self, mut is_wanted: impl FnMut(&Entry) -> bool) -> Result<Entry> {
        let mut journal = Tail::open(&self.directory.join(JOURNAL))?;
        journal.new_lines()?;
        let began = Instant::now();
        while began.elapsed() < PATIENCE {
            sleep(JOURNAL_INTERVAL);
            for line in journal.new_lines()? {
                let step = serde_json::from_str(&line).with_context(|| format!("can't read {line}"))?;
                if is_wanted(&step) {
                    return Ok(step);
                }
            }
        }
        bail!("waited for {PATIENCE:?}")
    }

    /// Returns when the fault is over.
    fn inject(&mut self, harm: Harm, length: Duration, victim: usize) -> Result<()> {
        let instance = &mut self.instances[victim];
        match harm {
            Harm::Restart => self.servers.restart(1, length)?,
            Harm::RestartTwo => {
                self.servers.restart(2, length)?;
                sleep(QUARANTINE);
            }
            Harm::Outage => hold_traffic(&self.instances, length),
            Harm::Cut => hold_traffic(&self.instances[victim..=victim], length),
            Harm::LostReplies => {
                instance.set_flow(Flow::Pass, Flow::Drop);
                sleep(length);
                for proxy in &instance.proxies {
                    proxy.cut(Cut::Reset);
                    proxy.pass()?;
                }
            }
            Harm::LostUnlock => {
                let proxy = &instance.proxies[0];
                let count = proxy.lost_replies() + 1;
                proxy.lose_reply_to_either(forms_of_key("retry")?);
                ensure!(proxy.wait_lost_replies(count, PATIENCE), "{} sends no unlock", instance.name);
            }
            Harm::StopThenOutage => {
                instance.ask_to_stop()?;
                hold_traffic(&self.instances, length);
            }
            Harm::StopInCut => {
                instance.set_flow(Flow::Hold, Flow::Hold);
                sleep(length);
                instance.ask_to_stop()?;
                self.instances.remove(victim).await_exit()?;
            }
        }
        Ok(())
    }
}

/// Returns how a job's key shows in its unlock: as the parameter of a prepared statement, or as digits.
fn forms_of_key(job: &str) -> Result<[[u8; 8]; 2]> {
    let PostgresKey::Pair(key, _) = PostgresKey::of_name(job) else { bail!("the name {job} is too long") };
    // A parameter follows its length.
    let [a, b, c, d] = key.to_be_bytes();
    let parameter = [0, 0, 0, 4, a, b, c, d];
    let text = *key.to_string().as_bytes().last_chunk().context("the key is too short")?;
    Ok([parameter, text])
}

fn hold_traffic(instances: &[Instance], length: Duration) {
    for instance in instances {
        instance.set_flow(Flow::Hold, Flow::Hold);
    }
    sleep(length);
    for instance in instances {
        instance.set_flow(Flow::Pass, Flow::Pass);
    }
}
