//! The files that a fleet leaves, and the runs in them. Each line is JSON, and all times are Unix seconds.

use std::fmt;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use pilotman::Schedule;
use pilotman::unstable::ScheduleExt;
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize};

use super::jobs::{JOBS, Job};
use super::plan::Harm;
use super::servers::Backend;

/// The logs of all instances. A line's time is that at which it was read, so it is a little late.
pub(super) const EVENTS: &str = "events";
/// What the jobs themselves wrote.
pub(super) const JOURNAL: &str = "journal";
pub(super) const FAULTS: &str = "faults";

/// How far apart two processes may see the same moment on a busy machine.
pub(super) const SLACK: f64 = 1.0;

/// An event of an instance, or a step of a job.
#[derive(Clone, Deserialize)]
pub(super) struct Entry {
    pub(super) at: f64,
    pub(super) instance: String,
    pub(super) event: String,
    #[serde(default)]
    pub(super) name: String,
    #[serde(default, deserialize_with = "due_time")]
    pub(super) tick: Option<u64>,
    #[serde(default, deserialize_with = "due_time")]
    pub(super) last_tick: Option<u64>,
    pub(super) count: Option<usize>,
    pub(super) code: Option<u32>,
    pub(super) state: Option<String>,
    #[serde(default)]
    pub(super) reason: String,
    #[serde(default)]
    message: String,
    token: Option<u64>,
    pub(super) held_ms: Option<f64>,
    pub(super) duration_ms: Option<f64>,
}

fn due_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    let Some(tick) = Option::<String>::deserialize(deserializer)? else { return Ok(None) };
    let due = Schedule::due_of(&tick).ok_or_else(|| Error::custom("a tick is no time"))?;
    Ok(Some(due.duration_since(UNIX_EPOCH).map_err(Error::custom)?.as_secs()))
}

#[derive(Serialize, Deserialize)]
pub(super) struct Fault {
    pub(super) harm: Harm,
    /// The instance that it was aimed at.
    pub(super) instance: String,
    pub(super) from: f64,
    pub(super) until: f64,
}

/// One run, as its instance and its job have seen it.
pub(super) struct Run {
    pub(super) job: &'static Job,
    pub(super) tick: u64,
    pub(super) instance: String,
    token: Option<u64>,
    /// The job's lines in the journal. [`History::runs`] has no run without any.
    pub(super) steps: Vec<Entry>,
    /// The first report of a loss.
    pub(super) lost: Option<Entry>,
    /// When the instance warned that it can't record the end.
    pub(super) unrecorded: Option<f64>,
    pub(super) ended: Option<Entry>,
}

impl Run {
    pub(super) fn began(&self) -> f64 {
        self.steps[0].at
    }

    pub(super) fn last_step(&self) -> &Entry {
        &self.steps[self.steps.len() - 1]
    }

    fn is_of(&self, entry: &Entry) -> bool {
        self.instance == entry.instance && self.job.name == entry.name
    }
}

impl fmt::Display for Run {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "'{}' of {} on {}", self.job.name, clock(self.tick as f64), self.instance)
    }
}

pub(super) struct History {
    pub(super) backend: Backend,
    pub(super) events: Vec<Entry>,
    pub(super) faults: Vec<Fault>,
    /// The runs whose work has begun, in that order.
    pub(super) runs: Vec<Run>,
}

impl History {
    pub(super) fn read(backend: Backend, directory: &Path) -> Result<Self> {
        let events = read_lines(&directory.join(EVENTS))?;
        let mut runs = logged_runs(&events)?;
        for step in read_lines::<Entry>(&directory.join(JOURNAL))? {
            let run =
                runs.iter_mut().rfind(|run| (Some(run.tick), run.token) == (step.tick, step.token) && run.is_of(&step));
            let run = run.with_context(|| format!("'{}' ran at {} without a `started`", step.name, clock(step.at)))?;
            run.steps.push(step);
        }
        runs.retain(|run| !run.steps.is_empty());
        runs.sort_by(|a, b| a.began().total_cmp(&b.began()));
        Ok(Self { backend, events, faults: read_lines(&directory.join(FAULTS))?, runs })
    }

    pub(super) fn runs_of(&self, job: &Job) -> impl Iterator<Item = &Run> {
        self.runs.iter().filter(move |run| run.job.name == job.name)
    }

    /// Returns when an instance began to stop.
    pub(super) fn stop_of(&self, instance: &str) -> Option<f64> {
        self.events.iter().find(|event| event.instance == instance && event.event == "stopping").map(|event| event.at)
    }

    /// Returns the faults that an instance has felt between two times.
    pub(super) fn faults_of(&self, instance: &str, from: f64, until: f64) -> impl Iterator<Item = &Fault> {
        self.faults_between(from, until).filter(move |fault| {
            let hits_all = matches!(fault.harm, Harm::Restart | Harm::RestartTwo | Harm::Outage | Harm::StopThenOutage);
            hits_all || fault.instance == instance
        })
    }

    pub(super) fn is_disturbed(&self, instance: &str, from: f64, until: f64) -> bool {
        self.faults_of(instance, from, until).next().is_some()
    }

    /// Returns whether the backend forgot its locks and records between two times.
    pub(super) fn has_lost_data(&self, from: f64, until: f64) -> bool {
        self.data_losses().any(|fault| (from - SLACK..=until).contains(&fault.from))
    }

    /// Returns whether the record that the server has at `time` is younger than `due`, because it came back empty.
    pub(super) fn is_older_than_record(&self, due: f64, time: f64) -> bool {
        self.data_losses().any(|fault| fault.from <= time && due <= fault.until)
    }

    fn data_losses(&self) -> impl Iterator<Item = &Fault> {
        let forgets = |harm| matches!((self.backend, harm), (Backend::Redis, Harm::Restart) | (_, Harm::RestartTwo));
        self.faults.iter().filter(move |fault| forgets(fault.harm))
    }

    /// Returns whether a fault can have ended the session of a run by then.
    pub(super) fn may_have_lost_session(&self, run: &Run, until: f64) -> bool {
        self.backend.lease().is_none() && self.is_disturbed(&run.instance, run.began(), until)
    }

    fn faults_between(&self, from: f64, until: f64) -> impl Iterator<Item = &Fault> {
        self.faults.iter().filter(move |fault| fault.from <= until && from <= fault.until + SLACK)
    }
}

fn logged_runs(events: &[Entry]) -> Result<Vec<Run>> {
    let mut runs = Vec::new();
    for event in events {
        ensure!(event.event != "dropped", "{} has dropped events", event.instance);
        if event.event == "started" {
            runs.push(Run {
                job: JOBS.iter().find(|job| job.name == event.name).context("an unknown job has started")?,
                tick: event.tick.context("a run has no tick")?,
                instance: event.instance.clone(),
                token: event.token,
                steps: Vec::new(),
                lost: None,
                unrecorded: None,
                ended: None,
            });
        }
        let Some(run) = runs.iter_mut().rfind(|run| run.is_of(event)).filter(|run| run.ended.is_none()) else {
            continue;
        };
        match event.event.as_str() {
            "lost" if run.lost.is_none() => run.lost = Some(event.clone()),
            "warning" if event.message.contains("can't record how") => run.unrecorded = Some(event.at),
            "ended" => run.ended = Some(event.clone()),
            _ => {}
        }
    }
    Ok(runs)
}

fn read_lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    let text = fs::read_to_string(path).with_context(|| format!("can't read {}", path.display()))?;
    text.lines().map(|line| serde_json::from_str(line).with_context(|| format!("can't read {line}"))).collect()
}

/// Adds a line with one write, so that several threads can share the file.
pub(super) fn append(path: &Path, value: &impl Serialize) -> Result<()> {
    let line = serde_json::to_string(value)? + "\n";
    Ok(File::options().append(true).open(path)?.write_all(line.as_bytes())?)
}

/// Follows a growing file.
pub(super) struct Tail {
    file: File,
    unread: Vec<u8>,
}

impl Tail {
    pub(super) fn open(path: &Path) -> io::Result<Self> {
        Ok(Self { file: File::open(path)?, unread: Vec::new() })
    }

    pub(super) fn new_lines(&mut self) -> io::Result<Vec<String>> {
        self.file.read_to_end(&mut self.unread)?;
        let complete = self.unread.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1);
        let text: Vec<_> = self.unread.drain(..complete).collect();
        Ok(String::from_utf8_lossy(&text).lines().map(String::from).collect())
    }
}

pub(super) fn now() -> f64 {
    UNIX_EPOCH.elapsed().expect("it is after 1970").as_secs_f64()
}

/// Formats a time like a tick.
pub(super) fn clock(time: f64) -> String {
    Schedule::tick(UNIX_EPOCH + Duration::from_secs(time as u64))
}
