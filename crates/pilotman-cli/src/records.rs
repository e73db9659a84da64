//! Reads and formats what a mutex's holders have recorded: the leader of an election, and the last run of a job.

use std::time::Duration;

use pilotman::backend::Inspection;
use pilotman::blocking::Locks;
use pilotman::{Error, LastRun, Leader};
use serde_json::{Value, json};

use crate::duration::format_duration;
use crate::events::{millis, printable};

/// The records of one lock.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) leader: Option<Leader>,
    pub(crate) last_run: Option<LastRun>,
    /// Why the records are unknown. That is no failure of the command: an account may see locks, but no records.
    pub(crate) error: Option<Error>,
}

impl Records {
    /// Reads the records of the mutex `name`, whose state is `inspection`.
    pub(crate) fn read(locks: &Locks, name: &str, inspection: &Inspection) -> Self {
        let read = || {
            let leader = if inspection.holders.is_empty() { None } else { locks.election(name).leader()? };
            Ok(Self { leader, last_run: locks.mutex(name).job().last_run()?, error: None })
        };
        match locks.capabilities().records {
            true => read().unwrap_or_else(|error: Error| Self { error: Some(error), ..Self::default() }),
            false => Self::default(),
        }
    }

    /// Returns a line for each record.
    pub(crate) fn lines(&self) -> Vec<String> {
        let leader = self.leader.as_ref().map(|leader| format!("leader: {}", printable(leader.value())));
        let last_run = self.last_run.as_ref().map(|last| {
            let outcome = match last.succeeded {
                Some(true) => "succeeded",
                Some(false) => "failed",
                None => "unfinished",
            };
            let start = ago(last).map_or("in the future".into(), |ago| format!("{} ago", format_duration(ago)));
            format!("last run: {outcome}, started {start} by {}", printable(&last.owner))
        });
        let error = self.error.as_ref().map(|error| format!("leader and last run unknown: {error}"));
        [leader, last_run, error].into_iter().flatten().collect()
    }

    /// Adds the records to the JSON of their lock.
    pub(crate) fn add_to(&self, lock: &mut Value) {
        let leader = |leader: &Leader| json!({ "value": leader.value(), "token": leader.token() });
        let last_run = |last: &LastRun| json!({ "owner": last.owner, "ago_ms": ago(last).map(millis), "succeeded": last.succeeded });
        lock["leader"] = self.leader.as_ref().map(leader).into();
        lock["last_run"] = self.last_run.as_ref().map(last_run).into();
        if let Some(error) = &self.error {
            lock["records_error"] = error.to_string().into();
        }
    }
}

/// Returns `None` if the run is dated in the future.
fn ago(last: &LastRun) -> Option<Duration> {
    Some(last.ago).filter(|ago| *ago != Duration::MAX)
}
