//! Tells the loop of each job what the latest crontab says about it.
//!
//! A name has one slot and one loop, however often it is changed, removed and added again during a run. So its runs
//! can't overlap, and its scheduler keeps its memory of due times.

use std::collections::{BTreeMap, HashSet};
use std::rc::Rc;

use pilotman::clock::Time;
use tokio::sync::oneshot;

use super::crontab::Crontab;
use super::prepare::PreparedJob;
use crate::platform::now;

#[derive(Default)]
pub(super) struct Slots {
    by_name: BTreeMap<String, Slot>,
    /// The jobs that have no loop yet.
    pub(super) new: Vec<Rc<PreparedJob>>,
}

struct Slot {
    /// `None` once the job has been removed.
    job: Option<Rc<PreparedJob>>,
    /// When the job got its schedule, or was removed.
    since: Time,
    /// Dropping this interrupts the job's loop.
    interruption: Option<oneshot::Sender<()>>,
}

/// What reloads have done to a job since its loop last asked.
pub(super) enum Change {
    Replaced {
        job: Rc<PreparedJob>,
        since: Time,
        /// Completes at the next change.
        next: oneshot::Receiver<()>,
    },
    Removed {
        since: Time,
    },
}

impl Slots {
    pub(super) fn get(&self, name: &str) -> Option<&PreparedJob> {
        self.by_name.get(name)?.job.as_deref()
    }

    /// Adds a job, or replaces that of the same name.
    pub(super) fn insert(&mut self, job: PreparedJob) {
        let job = Rc::new(job);
        let line = job.line();
        let keeps_schedule = self.get(&line.name).is_some_and(|old| old.line().schedule == line.schedule);
        let old = self.by_name.remove(&line.name);
        if old.is_none() {
            self.new.push(job.clone());
        }
        let since = old.filter(|_| keeps_schedule).map_or_else(now, |old| old.since);
        self.by_name.insert(line.name.clone(), Slot { job: Some(job), since, interruption: None });
    }

    /// Removes the jobs that `crontab` lacks, and returns their names.
    pub(super) fn retain(&mut self, crontab: &Crontab) -> Vec<String> {
        let kept: HashSet<_> = crontab.jobs.iter().map(|job| &job.name).collect();
        let mut removed = Vec::new();
        for (name, slot) in &mut self.by_name {
            if slot.job.is_some() && !kept.contains(name) {
                *slot = Slot { job: None, since: now(), interruption: None };
                removed.push(name.clone());
            }
        }
        removed
    }

    /// Returns what has become of a job, unless its loop is up to date.
    pub(super) fn take_change(&mut self, name: &str) -> Option<Change> {
        let slot = self.by_name.get_mut(name).filter(|slot| slot.interruption.is_none())?;
        let (sender, next) = oneshot::channel();
        slot.interruption = Some(sender);
        Some(match slot.job.clone() {
            Some(job) => Change::Replaced { job, since: slot.since, next },
            None => Change::Removed { since: slot.since },
        })
    }

    /// Forgets a job whose loop has ended.
    pub(super) fn free(&mut self, name: &str) {
        self.by_name.remove(name);
    }
}
