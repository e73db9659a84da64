//! Finds all that keeps a crontab from running, as far as that needs no server.

use std::future::pending;
use std::path::PathBuf;
use std::rc::Rc;

use pilotman::unstable::Scheduler;
use pilotman::{Labels, Primitive};

use super::as_run;
use crate::args::{Kind, WaitOptions};
use crate::backend::Backend;
use crate::crontab::{CronJob, Crontab};
use crate::events::{Event, Reporter};
use crate::exit::{Code, Failure};
use crate::platform::now;
use crate::run::client::{Client, Stop};
use crate::run::limits::Limits;
use crate::run::main_loop::MainLoop;
use crate::run::nested::OuterHolds;
use crate::run::plan::{Plan, WaitPlan};
use crate::run::{program, record};

/// Opens the backend, which doesn't connect yet. `backend` is that of the command line.
pub(super) async fn open_backend<'a>(
    crontab: &Crontab,
    backend: Option<String>,
    main_loop: &'a MainLoop,
    reporter: &'a Reporter,
) -> Result<Client<'a>, Stop> {
    let backend = Backend::choose_for_job(backend, "pilotman cron".as_ref(), Labels::new())?;
    let slips = backend.slips(crontab.jobs.iter().map(|job| job.name.as_str()));
    for warning in backend.warning().iter().chain(&slips) {
        reporter.warn(warning);
    }
    if let Some(warning) = backend.container_warning() {
        reporter.report(&Event::Notice(&format!("warning: {warning}")));
    }
    // This plan only limits the time for opening the backend. The scheduler does the waiting.
    let no_wait = WaitPlan::new(WaitOptions { no_wait: true, ..WaitOptions::default() }, false, now());
    let client = Client::open(main_loop, reporter, backend, Kind::default(), no_wait).await?;
    client.check_records()?;
    client.warn_if_process_local();
    Ok(client)
}

/// A job of a crontab, whose options the backend can serve.
pub(super) struct PreparedJob {
    crontab: Rc<Crontab>,
    index: usize,
    pub(super) scheduled: pilotman::Job,
    pub(super) limits: Limits,
    /// The runner can't search for the shell, because it has the job's `PATH`.
    pub(super) shell: PathBuf,
    /// Tells a nested call of `pilotman` which lock its job holds.
    pub(super) held_variable: String,
}

impl PreparedJob {
    /// Prepares the jobs that `filter` selects. Fails with one message that lists each that can't run.
    pub(super) fn all(
        crontab: &Rc<Crontab>,
        client: &Client<'_>,
        filter: impl Fn(&CronJob) -> bool,
    ) -> Result<Vec<Self>, Failure> {
        let mut prepared = Vec::new();
        let mut problems = String::new();
        for (index, job) in crontab.jobs.iter().enumerate().filter(|(_, job)| filter(job)) {
            match Self::new(crontab, index, client) {
                Ok(job) => prepared.push(job),
                Err(failure) => problems += &format!("\n  line {}: {}", job.line, failure.message),
            }
        }
        if !problems.is_empty() {
            return Err(Failure::new(Code::Misconfigured, format!("these jobs can't run:{problems}")));
        }
        Ok(prepared)
    }

    fn new(crontab: &Rc<Crontab>, index: usize, client: &Client<'_>) -> Result<Self, Failure> {
        let job = &crontab.jobs[index];
        let plan = Plan::new(as_run(job), None, false)?;
        let shell = program::resolve((*job.shell).as_ref())?;
        client.locks.physical_name(&job.name, Primitive::Mutex)?;
        let limits = Limits::new(&plan, client)?;
        let scheduled = record::job_without_tick(&plan, &client.locks).schedule(job.schedule.clone());
        // The library has checks of its own.
        Scheduler::new(&scheduled, pending())?;
        let held_variable = OuterHolds::from_env().variable_for_job(&plan.request, &client.locks, &client.backend)?;
        Ok(Self { crontab: crontab.clone(), index, scheduled, limits, shell, held_variable })
    }

    pub(super) fn line(&self) -> &CronJob {
        &self.crontab.jobs[self.index]
    }

    pub(super) fn variables(&self) -> &[(String, String)] {
        self.crontab.variables_of(self.line())
    }

    /// Returns whether the job `other` of `crontab` runs the same command, in the same way and at the same times.
    pub(super) fn is_same_as(&self, other: &CronJob, crontab: &Crontab) -> bool {
        let CronJob { options, schedule, shell, command, .. } = self.line();
        (options, schedule, shell, command) == (&other.options, &other.schedule, &other.shell, &other.command)
            && self.variables() == crontab.variables_of(other)
    }
}
