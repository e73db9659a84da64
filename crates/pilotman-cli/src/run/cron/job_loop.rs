//! Carries out what the library's scheduler decides for one job of the crontab.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};
use pilotman::clock::{Sleep, SystemClock, Time};
use pilotman::unstable::{NoRun, RunEnd, Scheduler, SchedulerStep, WorkEnd};
use pilotman::{Guard, JobRun, LossReason, Primitive, Release};

use super::daemon::Daemon;
use super::link::{Assignment, HoldReport, ReportSender};
use super::{as_run, runner};
use crate::crontab::CronJob;
use crate::events::{CronEvent, Event, printable};
use crate::exit::{Code, Failure};
use crate::on_lost::OnLost;
use crate::platform::{Runner, Runners, now};
use crate::run::hold::{CHECK_INTERVAL, Hold};
use crate::run::limits::Limits;
use crate::run::nested::OuterHolds;
use crate::run::plan::Plan;
use crate::run::{program, record, variables};

/// The pause between two checks for something that takes only a moment, and that nothing announces.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The runner must hear of a renewal before the grace period begins, which can be a sixth of the lease later.
const REPORTS_PER_LEASE: u32 = 20;

pub(super) struct JobLoop<'a> {
    daemon: &'a Daemon<'a>,
    job: &'a CronJob,
    scheduler: Scheduler,
    limits: Limits,
    /// The runner can't search for the shell, because it has the job's `PATH`.
    shell: PathBuf,
    /// Tells a nested call of `pilotman` which lock its job holds.
    held_variable: String,
}

impl<'a> JobLoop<'a> {
    /// Checks the job's options. Sends nothing.
    pub(super) fn new(daemon: &'a Daemon<'a>, job: &'a CronJob) -> Result<Self, Failure> {
        let client = &daemon.client;
        let plan = Plan::new(as_run(job), None, false)?;
        let shell = program::resolve((*job.shell).as_ref())?;
        client.locks.physical_name(&job.name, Primitive::Mutex)?;
        let limits = Limits::new(&plan, client)?;
        let scheduled = record::job_without_tick(&plan, &client.locks).schedule(job.schedule.clone());
        let scheduler = Scheduler::new(&scheduled, daemon.stopping())?
            .with_patient_ends(daemon.second_signal())
            .with_listener(daemon.notices.clone());
        let held_variable = OuterHolds::from_env().variable_for_job(&plan.request, &client.locks, &client.backend)?;
        Ok(Self { daemon, job, scheduler, limits, shell, held_variable })
    }

    /// Returns when the daemon stops. Fails only for a wrong configuration, such as a wrong password.
    pub(super) async fn run(mut self) -> Result<(), Failure> {
        loop {
            match self.scheduler.next().await? {
                SchedulerStep::Shutdown => return Ok(()),
                // Boxed, so that an idle job needs little memory.
                SchedulerStep::Run(guard, run, due) => Box::pin(self.work(guard, run, &due.tick())).await,
                SchedulerStep::Report(_, NoRun::Recent(run) | NoRun::Held(_, Some(run))) => {
                    self.report(&Event::Cron(CronEvent::Skipped(&run)));
                }
                SchedulerStep::Report(_, NoRun::Missed(ticks, error)) => {
                    self.report(&Event::Cron(CronEvent::Missed { ticks: &ticks, error: &error }));
                }
                // An outage gets one notice for all jobs.
                SchedulerStep::Report(_, NoRun::Held(_, None) | NoRun::Failed(_)) => {}
            }
        }
    }

    /// Runs the command of a run whose start is on record, records its end, and releases the lock. A command that
    /// can't start, as at a limit on processes, doesn't use up the tick.
    async fn work(&mut self, guard: Guard, run: JobRun, tick: &str) {
        let acquired = now();
        let mut hold = Hold::One(guard);
        self.await_full_lease(&hold).await;
        self.report(&Event::Cron(CronEvent::Started { tick, token: hold.token() }));
        self.daemon.client.reporter.flush_briefly();
        let (runner, reports) = match self.start_runner(&hold, tick, acquired) {
            Ok(started) => started,
            Err(failure) => {
                let message = format!("'{}' will try again: {}", printable(&self.job.name), failure.message);
                self.report(&Event::Failed(&Failure { message, ..failure }));
                let withdrawn = self.scheduler.withdraw(run).await;
                self.warn_unless_recorded(withdrawn);
                return;
            }
        };

        let status = self.accompany(runner, reports, &mut hold, acquired).await;
        let duration = now().since(acquired);
        let status = self.record_end_and_release(run, hold, status, duration).await;
        self.report(&Event::Cron(CronEvent::Ended { tick, status, duration }));
    }

    async fn await_full_lease(&self, hold: &Hold) {
        let Some(needed) = self.limits.lease_needed_to_start() else { return };
        while hold.needs_first_renewal(needed, needed) && hold.loss().is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }

    fn start_runner(&self, hold: &Hold, tick: &str, acquired: Time) -> Result<(Runner, ReportSender), Failure> {
        let Daemon { client, crontab, runners, .. } = self.daemon;
        if let Some(reason) = hold.loss() {
            return Err(Failure::new(Code::Lost, format!("the command was not started: {reason}")));
        }
        let assignment = Assignment {
            name: self.job.name.clone(),
            verbosity: client.reporter.verbosity(),
            on_lost: self.job.options.on_lost,
            limits: self.limits,
            acquired,
        };
        let failed = |error| Failure::system("can't start the command", error);
        let (reports, runners_end) = ReportSender::open(&assignment, &HoldReport::of(hold, client)).map_err(failed)?;
        let mut command = Runners::own_program().map_err(failed)?;
        command.arg(runner::ARGUMENT).arg(&self.shell).args(["-c", &self.job.command]).stdin(runners_end);
        command.envs(crontab.variables_of(self.job).iter().cloned());
        for (name, value) in variables::for_job(client, hold, Some(tick.to_owned()), self.held_variable.clone()) {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let runner = runners.start(command, hold.guards().first().and_then(Guard::descriptor)).map_err(failed)?;
        Ok((runner, reports))
    }

    /// Tells the runner about the hold until the job has ended. Returns the exit status, which is that of `run`.
    async fn accompany(&self, runner: Runner, reports: ReportSender, hold: &mut Hold, acquired: Time) -> u32 {
        let ended = async {
            let status = runner.status().await;
            // If the wrapper was killed, the guardian is still killing the job.
            while !reports.is_closed() {
                sleep(POLL_INTERVAL).await;
            }
            status
        };
        match select(pin!(ended), pin!(self.report_hold(&reports, hold, acquired))).await {
            Either::Left((status, _)) => status,
            Either::Right(((), ended)) => ended.await,
        }
    }

    /// Returns once it has released the lock of a job that may outlast its time limit. Otherwise it never returns.
    async fn report_hold(&self, reports: &ReportSender, hold: &mut Hold, acquired: Time) {
        let interval = self.limits.lease.map_or(CHECK_INTERVAL, |lease| CHECK_INTERVAL.min(lease / REPORTS_PER_LEASE));
        let release_after = self.limits.at_most.filter(|_| self.job.options.on_lost != OnLost::Kill);
        while release_after.is_none_or(|limit| now() < acquired.after(limit)) {
            let report = HoldReport::of(hold, &self.daemon.client);
            reports.send(&report);
            match (hold.guards().first(), report.lost) {
                (Some(guard), None) => drop(select(pin!(guard.lost()), pin!(sleep(interval))).await),
                _ => sleep(interval).await,
            }
        }
        *hold = Hold::Nothing;
    }

    /// Returns the final status. As in `run`, a lost lock outweighs the command's own.
    async fn record_end_and_release(&mut self, run: JobRun, hold: Hold, runner_status: u32, held: Duration) -> u32 {
        const LOST: u32 = Code::Lost as u32;
        // The runner knows whether the job has ended before its deadline, but may not have heard of another loss yet.
        let (work, mut status) = match (hold.loss(), runner_status) {
            (Some(reason), _) if !matches!(reason, LossReason::Expired | LossReason::HoldLimit) => {
                (WorkEnd::Lost, LOST)
            }
            (_, LOST) => (WorkEnd::Lost, LOST),
            (_, 0) => (WorkEnd::Succeeded, 0),
            (_, other) => (WorkEnd::Failed, other),
        };
        let mut end = RunEnd::new(run, hold.guards().first(), work, Some(status));
        self.warn_unless_recorded(end.record().await);

        let reported = self.release(hold, held).await;
        if let Some(reason) = end.fatal_loss(reported.as_ref()) {
            // The runner reports the losses that it has heard of.
            if runner_status != LOST {
                self.report(&Event::Lost { reason: &reason, held });
            }
            self.warn_unless_recorded(end.record_loss(Some(LOST)).await);
            status = LOST;
        } else if let Some(reason) = &reported {
            self.report(&Event::Warning(&record::describe_harmless_loss(&self.job.name, reason)));
        }

        self.scheduler.conclude(end);
        status
    }

    /// Returns why the lock was already lost, if it was.
    async fn release(&self, hold: Hold, held: Duration) -> Option<LossReason> {
        match hold.release().await {
            Ok(Release::Released) => None,
            Ok(Release::AlreadyLost(reason)) => Some(reason),
            Err(error) => {
                self.report(&Event::Unreleased { held, reason: &error.to_string() });
                None
            }
        }
    }

    fn warn_unless_recorded(&self, written: pilotman::Result<()>) {
        if let Err(error) = written {
            let name = printable(&self.job.name);
            self.report(&Event::Notice(&format!("can't record how the run of '{name}' has ended: {error}")));
        }
    }

    fn report(&self, event: &Event<'_>) {
        self.daemon.client.reporter.report_for(&self.job.name, event);
    }
}

/// The main loop's own timer won't do, because a job's loop is polled only when it is woken.
fn sleep(duration: Duration) -> Sleep {
    Sleep::new(Arc::new(SystemClock::new()), duration)
}
