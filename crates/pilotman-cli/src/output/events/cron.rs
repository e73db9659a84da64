//! The events that only `pilotman cron` has.

use std::time::Duration;

use pilotman::unstable::{JobNotice, Ticks};
use pilotman::{Error, LastRun};
use serde_json::{Value, json};

use crate::args::Verbosity;
use crate::output::records::run_json;
use crate::text::{escape, format_duration, millis, printable};

#[derive(Debug)]
pub(crate) enum CronEvent<'a> {
    /// The crontab is accepted, and its jobs wait for their due times.
    Scheduling {
        jobs: usize,
        /// Its URL without secrets.
        backend: &'a str,
    },
    /// The file has been read again. The lists have the names of jobs.
    Reloaded {
        added: &'a [String],
        changed: &'a [String],
        removed: &'a [String],
    },
    Started {
        tick: &'a str,
        token: Option<u64>,
    },
    /// A run has ended, with the status that `run` would have.
    Ended {
        tick: &'a str,
        status: u32,
        duration: Duration,
    },
    /// The due time already has this run.
    Skipped(&'a LastRun),
    /// These due times have run nowhere so far.
    Missed {
        ticks: &'a Ticks,
        error: &'a Error,
    },
    /// What the library has to say about a job, such as the beginning or the end of an outage.
    Notice {
        job: &'a str,
        notice: &'a JobNotice,
    },
    /// No further run starts.
    Stopping {
        running: usize,
    },
}

impl CronEvent<'_> {
    /// Returns the event's name and its fields.
    pub(super) fn json(&self) -> (&'static str, Value) {
        match self {
            Self::Scheduling { jobs, backend } => ("scheduling", json!({ "jobs": jobs, "backend_url": backend })),
            Self::Reloaded { added, changed, removed } => {
                ("reloaded", json!({ "added": added, "changed": changed, "removed": removed }))
            }
            Self::Started { tick, token } => ("started", json!({ "tick": tick, "token": token })),
            Self::Ended { tick, status, duration } => {
                ("ended", json!({ "tick": tick, "code": status, "duration_ms": millis(*duration) }))
            }
            Self::Skipped(run) => ("skipped", run_json(run)),
            Self::Missed { ticks, error } => ("missed", ticks_json(ticks, &error.to_string())),
            Self::Notice { job, notice } => {
                let event = if notice.is_warning() { "warning" } else { "info" };
                let message = describe_notice(job, notice);
                match notice.unknown_ticks() {
                    Some(ticks) => (event, ticks_json(ticks, &message)),
                    None => (event, json!({ "message": message })),
                }
            }
            Self::Stopping { running } => ("stopping", json!({ "running": running })),
        }
    }

    pub(super) fn message(&self, name: &str, verbosity: Verbosity) -> Option<String> {
        let is_shown = match self {
            Self::Ended { status: 1.., .. } | Self::Missed { .. } => true,
            Self::Notice { notice, .. } if notice.is_warning() => true,
            Self::Skipped(_) => verbosity.verbose,
            _ => !verbosity.quiet,
        };
        is_shown.then(|| self.text(name))
    }

    fn text(&self, name: &str) -> String {
        match self {
            Self::Scheduling { jobs, backend } => {
                format!("scheduling {} from {name} on {}", count_jobs(*jobs), escape(backend))
            }
            Self::Reloaded { added: [], changed: [], removed: [] } => format!("reloaded {name}: no job has changed"),
            Self::Reloaded { added, changed, removed } => {
                let lists = [("added", added), ("changed", changed), ("removed", removed)];
                let lists = lists.into_iter().filter(|(_, names)| !names.is_empty());
                let parts: Vec<_> = lists.map(|(verb, names)| format!("{verb} '{}'", names.join("', '"))).collect();
                format!("reloaded {name}: {}", escape(&parts.join("; ")))
            }
            Self::Started { tick, .. } => format!("'{name}' started for {tick}"),
            Self::Ended { tick, status, duration } => {
                let result = if *status == 0 { "succeeded" } else { "failed" };
                format!("'{name}' {result} for {tick} with status {status} after {}", format_duration(*duration))
            }
            Self::Skipped(run) => format!("skipped '{name}': {}", printable(&run.to_string())),
            Self::Missed { error, .. } => escape(&error.to_string()),
            Self::Notice { job, notice } => describe_notice(job, notice),
            Self::Stopping { running: 0 } => "stopping".to_owned(),
            Self::Stopping { running } => {
                format!("stopping; waiting for {} to finish (a second signal is passed on)", count_jobs(*running))
            }
        }
    }
}

fn ticks_json(ticks: &Ticks, message: &str) -> Value {
    json!({ "tick": ticks.first, "message": message, "last_tick": ticks.last, "count": ticks.count })
}

fn describe_notice(job: &str, notice: &JobNotice) -> String {
    let error = notice.error().map(|error| format!(": {error}")).unwrap_or_default();
    escape(&format!("'{}': {notice}{error}", printable(job)))
}

fn count_jobs(count: usize) -> String {
    if count == 1 { "1 job".to_owned() } else { format!("{count} jobs") }
}
