//! `pilotman jobs`: shows each job's last run and last success, alerts on problems, and retires a job.

mod history;
mod problems;
mod prometheus;
mod text;

use std::time::{Instant, SystemTime};

use pilotman::blocking::Locks;
use pilotman::unstable::{JobExt, LastRunExt, LocksExt};
use pilotman::{ErrorKind, JobStatus, LastRun};
use serde_json::{Value, json};

use crate::args::{Jobs, Kind};
use crate::backend::Backend;
use crate::exit::{Ending, Failure};
use crate::output::records::add_job;
use crate::output::{print, print_json, say};
use crate::supervision::nested::OuterHolds;
use crate::text::printable;
use problems::{DEFAULT_GRACE, Rule};

/// The exit status of an alert.
const ALERT: Ending = Ending::Own(1);

/// A job, and what the alert says about it.
struct Checked {
    job: JobStatus,
    problem: Option<String>,
    /// Whether the verdict leaves the job out, because this call is a part of it. An alert makes that job fail, which
    /// would be the reason for the next alert.
    is_exempt: bool,
}

impl Checked {
    /// Returns the problem, if it counts for the verdict.
    fn alert(&self) -> Option<&str> {
        self.problem.as_deref().filter(|_| !self.is_exempt)
    }
}

pub(crate) fn jobs(args: &Jobs, backend: Option<String>) -> Result<Ending, Failure> {
    let backend = Backend::choose_and_warn(backend)?;
    let mut locks = backend.connect()?.with_name_mode(Kind { physical: args.physical, ..Kind::default() });
    if let Some(name) = &args.forget {
        return forget(&locks, name, args.quiet);
    }
    if let Some(name) = &args.history {
        return history::show(&locks, name, args.json);
    }

    let began = Instant::now();
    let statuses = read(&locks, &args.names)?;
    // A run that has started during the reads isn't in the future, and a due time that has passed then must not count.
    let now = SystemTime::now();
    let grace = args.grace.unwrap_or(DEFAULT_GRACE).saturating_add(began.elapsed());
    let rule = Rule::of(args, grace);
    let judges_all = rule.is_some() && args.names.is_empty();
    let outer = OuterHolds::from_env();
    let async_locks = pilotman::Locks::from(locks.as_async().clone());
    let mut jobs = Vec::new();
    for job in statuses {
        let problem = rule.and_then(|rule| rule.problem(&job, now));
        let is_exempt = judges_all && outer.has_job(&job.name, &async_locks, &backend)?;
        jobs.push(Checked { job, problem, is_exempt });
    }
    locks.report_warnings();

    if args.prometheus {
        print(&prometheus::render(&jobs, SystemTime::now()))?;
        if !args.check {
            return Ok(Ending::Success);
        }
    } else if args.json {
        let shown = jobs.iter().filter(|checked| !args.quiet || checked.alert().is_some());
        print_json(&shown.map(|checked| as_json(checked, rule.is_some())).collect())?;
    } else if !args.quiet && !jobs.is_empty() {
        let shown: Vec<_> = jobs.iter().map(|checked| &checked.job).collect();
        print(&text::render_jobs(&shown, grace, now))?;
    }

    let lacks_jobs = jobs.iter().all(|checked| checked.is_exempt);
    if lacks_jobs {
        let who = if jobs.is_empty() { "no job" } else { "no job but this check's own" };
        let what = "has run with --schedule, --once-per, --tick or --at-least, or all are retired";
        say(&format!("{who} {what}; this call read the URL {}", backend.shown()));
    }
    let mut is_alert = rule.is_some() && lacks_jobs;
    for checked in &jobs {
        if let Some(problem) = checked.alert() {
            say(&format!("'{}' {problem}", printable(&checked.job.name)));
            is_alert = true;
        }
    }
    Ok(if is_alert { ALERT } else { Ending::Success })
}

fn read(locks: &Locks, names: &[String]) -> pilotman::Result<Vec<JobStatus>> {
    if !names.is_empty() {
        return pollster::block_on(locks.as_async().named_jobs(names));
    }
    locks.jobs().map_err(|error| match error.kind() {
        ErrorKind::Unsupported if locks.capabilities().records => {
            error.with_advice("name the jobs: pilotman jobs NAME...")
        }
        _ => error,
    })
}

fn forget(locks: &Locks, name: &str, is_quiet: bool) -> Result<Ending, Failure> {
    let shown = printable(name);
    let job = locks.as_async().mutex(name).job();
    let has_record = pollster::block_on(job.retire()).map_err(|error| match error.kind() {
        ErrorKind::TimedOut => error.with_advice("the job may be running; retire it when its lock is free"),
        _ => error,
    })?;
    if !has_record {
        say(&format!("can't retire '{shown}': the job has no record on this backend; `pilotman jobs` lists the names"));
        return Ok(ALERT);
    }
    if !is_quiet {
        say(&format!("retired '{shown}'; its next run brings it back"));
    }
    Ok(Ending::Success)
}

fn state(job: &JobStatus) -> &'static str {
    if job.is_retired { "retired" } else { job.last_run.as_ref().map_or("never-ran", |last| last.state.as_str()) }
}

fn as_json(Checked { job, problem, .. }: &Checked, has_rule: bool) -> Value {
    let host = job.last_run.as_ref().and_then(LastRun::host);
    let is_overdue = has_rule.then_some(problem.is_some());
    let mut value = json!({ "name": job.name, "state": state(job), "host": host, "overdue": is_overdue });
    add_job(Some(job), &mut value);
    value["problem"] = problem.as_deref().into();
    value
}
