//! `pilotman cron`: runs the jobs of a crontab, each due time on one machine.
//!
//! One process, the [`daemon`], has the connections and holds all locks, so the number of jobs doesn't decide the
//! number of connections. It has a [`job_loop`] for each job, in which the library's scheduler makes the decisions.
//! When the [`file`](mod@file) is reloaded, the loops find their new lines in their [`slots`].
//!
//! For each run, the daemon starts a [`runner`]: the wrapper and the guardian of `pilotman run`, without a backend. The
//! daemon sends it the hold's deadline over a [`link`]. So a job ends in time even if the daemon is frozen, and at once
//! if the daemon is killed.

use std::ffi::OsString;

use self::crontab::{CronJob, Crontab};
use crate::args::{Cron, Run, Verbosity};
use crate::backend::VARIABLE;
use crate::exit::{Ending, Failure};
use crate::output::events::Reporter;
use crate::panics;
use crate::platform::Host;
use crate::supervision::main_loop::MainLoop;
use crate::text::printable;

mod check;
mod crontab;
mod daemon;
mod file;
mod job_loop;
mod link;
mod prepare;
mod probe;
pub(crate) mod runner;
mod slots;

/// Call it before starting any thread.
pub(crate) fn cron(args: &Cron, backend: Option<String>) -> Result<Ending, Failure> {
    let verbosity = Verbosity { quiet: args.quiet, verbose: args.verbose, json: args.json };
    // The reporter starts no thread before its first line.
    let reporter = Reporter::new(args.file.display().to_string(), verbosity, None);
    let reloads = args.reload_on_hup && !args.check && args.now.is_none();
    if reloads {
        Host::ignore_early_reloads()?;
    }
    let (file, crontab) = match file::LoadedFile::load(args, backend.is_some()) {
        Ok(loaded) => loaded,
        Err(failure) if args.json => return Ok(reporter.finish(Err(failure))),
        Err(failure) => return Err(failure),
    };
    if let Some(url) = &crontab.backend {
        set_variable(VARIABLE, url);
    }

    if args.check {
        return check::check(crontab, backend, args.offline);
    }
    if let Some(name) = &args.now {
        return run_now(&crontab, name, verbosity, backend);
    }

    let main_loop = MainLoop::new(if reloads { Host::with_reloads()? } else { Host::new()? });
    crontab::report_warnings(&crontab, &reporter);
    let result = panics::catch(|| main_loop.run(daemon::run(file, crontab, backend, &main_loop, &reporter)));
    Ok(reporter.finish(result.flatten()))
}

fn run_now(crontab: &Crontab, name: &str, verbosity: Verbosity, backend: Option<String>) -> Result<Ending, Failure> {
    let Some(job) = crontab.jobs.iter().find(|job| job.name == name) else {
        return Err(Failure::usage(format!("the crontab has no job '{}'; --check lists its jobs", printable(name))));
    };
    // The operator wants this run, however late it is and whoever runs the job now.
    let run = Run { force: true, start_within: None, skip_if_held: false, verbosity, ..as_run(job) };
    let run = Run { variables: crontab.variables_of(job).to_vec(), ..run };
    Ok(super::run::run(run, backend))
}

/// Returns the equivalent options of `run`.
fn as_run(job: &CronJob) -> Run {
    Run {
        name: Some(job.name.clone().into()),
        command: [&*job.shell, "-c", &job.command].map(OsString::from).to_vec(),
        schedule: Some(job.schedule.clone()),
        // A process that the job leaves behind must not keep the next due time from running.
        close: true,
        ..job.options.as_run()
    }
}

#[expect(unsafe_code, reason = "the variable must count as it does in the environment, also for the jobs")]
fn set_variable(name: &str, value: &str) {
    // SAFETY: this process has one thread.
    unsafe { std::env::set_var(name, value) }
}
