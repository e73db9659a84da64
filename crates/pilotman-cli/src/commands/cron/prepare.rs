//! Finds all that keeps a crontab from running, as far as that needs no server.

use std::future::pending;
use std::path::PathBuf;
use std::rc::Rc;

use pilotman::unstable::Scheduler;
use pilotman::{Labels, Primitive};

use super::as_run;
use super::crontab::{CronJob, Crontab};
use crate::args::slips::name_warnings;
use crate::args::{Kind, WaitOptions};
use crate::backend::{Backend, Purpose};
use crate::exit::{Code, Failure};
use crate::output::events::{Event, Reporter};
use crate::platform::now;
use crate::supervision::client::{Client, Stop};
use crate::supervision::limits::Limits;
use crate::supervision::main_loop::MainLoop;
use crate::supervision::nested::OuterHolds;
use crate::supervision::plan::{Plan, WaitPlan};
use crate::supervision::{program, record};

/// Opens the backend, which doesn't connect yet. `backend` is that of the command line.
pub(super) async fn open_backend<'a>(
    crontab: &Crontab,
    backend: Option<String>,
    main_loop: &'a MainLoop,
    reporter: &'a Reporter,
) -> Result<Client<'a>, Stop> {
    let backend = choose_backend(crontab, backend, reporter)?;
    open_chosen(backend, main_loop, reporter).await
}

/// Chooses the backend, and reports its warnings. `backend` is that of the command line.
pub(super) fn choose_backend(
    crontab: &Crontab,
    backend: Option<String>,
    reporter: &Reporter,
) -> Result<Backend, Failure> {
    let backend = Backend::choose_for_job(backend, Purpose::Replicas, "pilotman cron".as_ref(), Labels::new())?;
    let slips = name_warnings(crontab.jobs.iter().map(|job| job.name.as_str()));
    for warning in backend.warning().iter().chain(&slips) {
        reporter.warn(warning);
    }
    if let Some(warning) = backend.default_warning() {
        reporter.report(&Event::Notice(&format!("warning: {warning}")));
    }
    Ok(backend)
}

pub(super) async fn open_chosen<'a>(
    backend: Backend,
    main_loop: &'a MainLoop,
    reporter: &'a Reporter,
) -> Result<Client<'a>, Stop> {
    // This plan only limits the time for opening the backend. The scheduler does the waiting.
    let no_wait = WaitPlan::new(WaitOptions { no_wait: true, ..WaitOptions::default() }, false, now());
    let client = Client::open(main_loop, reporter, backend, Kind::default(), no_wait).await?;
    client.check_records()?;
    client.warn_if_process_local();
    Ok(client)
}

/// Fails with one message that lists each job that no backend could run.
pub(super) fn check_without_backend(crontab: &Crontab) -> Result<(), Failure> {
    each_job(crontab, |_| true, |index| plan_and_shell(&crontab.jobs[index]).map(drop)).map(drop)
}

/// The part of a job's preparation that needs no backend.
fn plan_and_shell(job: &CronJob) -> Result<(Plan, PathBuf), Failure> {
    let plan = Plan::new(as_run(job), None, false)?;
    plan.grace(plan.args.lease, plan.args.hold_at_most)?;
    Ok((plan, program::resolve((*job.shell).as_ref())?))
}

/// Calls `prepare` with the index of each job that `filter` selects, and puts all failures into one.
fn each_job<T>(
    crontab: &Crontab,
    filter: impl Fn(&CronJob) -> bool,
    prepare: impl Fn(usize) -> Result<T, Failure>,
) -> Result<Vec<T>, Failure> {
    let mut prepared = Vec::new();
    let mut problems = String::new();
    for (index, job) in crontab.jobs.iter().enumerate().filter(|(_, job)| filter(job)) {
        match prepare(index) {
            Ok(job) => prepared.push(job),
            Err(failure) => problems += &format!("\n  line {}: {}", job.line, failure.message),
        }
    }
    if !problems.is_empty() {
        return Err(Failure::new(Code::Misconfigured, format!("these jobs can't run:{problems}")));
    }
    Ok(prepared)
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
        each_job(crontab, filter, |index| Self::new(crontab, index, client))
    }

    fn new(crontab: &Rc<Crontab>, index: usize, client: &Client<'_>) -> Result<Self, Failure> {
        let job = &crontab.jobs[index];
        let (plan, shell) = plan_and_shell(job)?;
        client.locks.physical_name(&job.name, Primitive::Mutex)?;
        let limits = Limits::new(&plan, client)?;
        if let Some(obstacle) = limits.obstacle(client) {
            return Err(Failure::new(Code::Misconfigured, obstacle));
        }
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
