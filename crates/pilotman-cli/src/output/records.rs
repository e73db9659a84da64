//! Reads and formats what a mutex's holders have recorded: the leader of an election, and the last run of a job.

use std::time::{Duration, SystemTime};

use pilotman::backend::Inspection;
use pilotman::blocking::Locks;
use pilotman::unstable::ScheduleExt;
use pilotman::{Error, JobState, JobStatus, LastRun, Leader, Schedule};
use serde_json::{Value, json};

use crate::text::{format_duration, millis, printable};

/// The records of one lock.
#[derive(Debug, Default)]
pub(crate) struct Records {
    pub(crate) leader: Option<Leader>,
    pub(crate) job: Option<JobStatus>,
    /// Why the records are unknown. That is no failure of the command: an account may see locks, but no records.
    pub(crate) error: Option<Error>,
}

impl Records {
    /// Reads the records of the mutex `name`, whose state is `inspection`.
    pub(crate) fn read(locks: &Locks, name: &str, inspection: &Inspection) -> Self {
        let read = || {
            let leader = if inspection.holders.is_empty() { None } else { locks.election(name).leader()? };
            Ok(Self { leader, job: Some(locks.mutex(name).job().status()?), error: None })
        };
        if locks.capabilities().records {
            read().unwrap_or_else(|error: Error| Self { error: Some(error), ..Self::default() })
        } else {
            Self::default()
        }
    }

    /// Returns a line for each record.
    pub(crate) fn lines(&self) -> Vec<String> {
        let leader = self.leader.as_ref().map(|leader| format!("leader: {}", printable(leader.value())));
        let last = self.job.as_ref().and_then(|job| job.last_run.as_ref());
        let last_run = last.map(|last| {
            let details = [
                last.tick.as_ref().map(|tick| format!(", tick {}", printable(tick))),
                last.duration.map(|duration| format!(", took {}", format_duration(duration))),
                last.exit_status.map(|status| format!(", exit status {status}")),
            ];
            let state = last.state.as_str();
            let details = String::from_iter(details.into_iter().flatten());
            format!("last run: {state}, started {} by {}{details}", describe_ago(last.ago), printable(&last.owner))
        });
        let success =
            last.filter(|last| last.state != JobState::Succeeded).and_then(|_| self.job.as_ref()?.last_success);
        let success = success.map(|ago| format!("last success: {}", describe_ago(ago)));
        let schedule = self.job.as_ref().and_then(|job| {
            let next = next_due(job, SystemTime::now()).map(|due| format!("; next due {}", Schedule::tick(due)));
            Some(format!("schedule: {}{}", printable(job.schedule.as_deref()?), next.unwrap_or_default()))
        });
        let retired = self.job.as_ref().filter(|job| job.is_retired).map(|_| "the job is retired".to_owned());
        let error = self.error.as_ref().map(|error| format!("leader and last run unknown: {error}"));
        [leader, last_run, success, schedule, retired, error].into_iter().flatten().collect()
    }

    /// Adds the records to the JSON of their lock.
    pub(crate) fn add_to(&self, lock: &mut Value) {
        let leader = |leader: &Leader| json!({ "value": leader.value(), "token": leader.token() });
        lock["leader"] = self.leader.as_ref().map(leader).into();
        add_job(self.job.as_ref(), lock);
        if let Some(error) = &self.error {
            lock["records_error"] = error.to_string().into();
        }
    }
}

/// Adds the last run, the last success and the schedule to a JSON object.
pub(crate) fn add_job(job: Option<&JobStatus>, object: &mut Value) {
    object["last_run"] = job.and_then(|job| job.last_run.as_ref()).map(run_json).into();
    object["last_success_ago_ms"] = job.and_then(|job| known(job.last_success?)).map(millis).into();
    object["schedule"] = job.and_then(|job| job.schedule.as_deref()).into();
    object["next_due"] = job.and_then(|job| next_due(job, SystemTime::now())).map(Schedule::tick).into();
}

/// Returns `None` if the job is retired, or has no schedule that can be parsed here. `jobs --check` reports the latter.
pub(crate) fn next_due(job: &JobStatus, now: SystemTime) -> Option<SystemTime> {
    job.schedule.as_deref().filter(|_| !job.is_retired)?.parse::<Schedule>().ok()?.next_after(now)
}

pub(crate) fn run_json(run: &LastRun) -> Value {
    json!({
        "owner": run.owner,
        "ago_ms": known(run.ago).map(millis),
        "succeeded": run.succeeded,
        "state": run.state.as_str(),
        "tick": run.tick,
        "duration_ms": run.duration.map(millis),
        "exit_status": run.exit_status,
    })
}

/// Returns `None` if the run is dated in the future.
pub(crate) fn known(ago: Duration) -> Option<Duration> {
    Some(ago).filter(|ago| *ago != Duration::MAX)
}

pub(crate) fn describe_ago(ago: Duration) -> String {
    known(ago).map_or("in the future".into(), |ago| format!("{} ago", format_duration(ago)))
}
