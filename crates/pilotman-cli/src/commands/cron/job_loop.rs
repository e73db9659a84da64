//! Carries out what the library's scheduler decides for one job of the crontab.

use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{Either, FutureExt, select};
use pilotman::clock::{Sleep, SystemClock, Time};
use pilotman::unstable::{JobExt, NoRun, RunEnd, Scheduler, SchedulerStep, WorkEnd};
use pilotman::{Error, Guard, JobRun, LossReason, Release, ScheduledRun};

use super::daemon::Daemon;
use super::link::{self, Assignment, HoldReport, ReportSender};
use super::prepare::PreparedJob;
use super::runner;
use super::slots::Change;
use crate::args::on_lost::OnLost;
use crate::exit::{Code, Failure};
use crate::output::events::{CronEvent, Event};
use crate::platform::{Runner, now};
use crate::supervision::hold::{CHECK_INTERVAL, Hold};
use crate::supervision::{record, variables};
use crate::text::printable;

/// The pause between two checks for something that takes only a moment, and that nothing announces.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A healthy log takes its line at once, and the job's start waits for that.
const LOG_INTERVAL: Duration = Duration::from_millis(1);
/// The runner must hear of a renewal before the grace period begins, which can be a sixth of the lease later.
const REPORTS_PER_LEASE: u32 = 20;

/// Returns when the daemon stops, or the job is removed. Fails only for a wrong configuration at the first request,
/// such as a wrong password, unless `outlasts` selects that error.
pub(super) async fn run(
    daemon: &Daemon<'_>,
    job: Rc<PreparedJob>,
    outlasts: fn(&Error) -> bool,
) -> Result<(), Failure> {
    let scheduled = job.scheduled.clone().with_listener(daemon.notices.clone());
    let scheduler =
        Scheduler::new(&scheduled, daemon.stopping())?.outlasting(outlasts).with_patient_ends(daemon.second_signal());
    let mut job_loop = JobLoop { daemon, job, scheduler };
    let result = job_loop.run().await;
    daemon.slots.borrow_mut().free(job_loop.name());
    result
}

struct JobLoop<'a> {
    daemon: &'a Daemon<'a>,
    /// Stays the same from the attempt to the end of a run.
    job: Rc<PreparedJob>,
    scheduler: Scheduler,
}

impl JobLoop<'_> {
    async fn run(&mut self) -> Result<(), Failure> {
        self.follow_change()?;
        loop {
            match self.scheduler.next().await? {
                SchedulerStep::Shutdown => {
                    if !self.follow_change()? {
                        return Ok(());
                    }
                }
                // Boxed, so that an idle job needs little memory.
                SchedulerStep::Run(guard, run, due) => Box::pin(self.work(guard, run, &due)).await?,
                SchedulerStep::Report(_, Ok(NoRun::Recent(run) | NoRun::Held(_, Some(run)))) => {
                    self.report(&Event::Cron(CronEvent::Skipped(&run)));
                }
                SchedulerStep::Report(_, Ok(NoRun::Missed(ticks, _, error))) => {
                    self.report(&Event::Cron(CronEvent::Missed { ticks: &ticks, error: &error }));
                }
                // An outage gets one notice for all jobs.
                SchedulerStep::Report(_, Ok(NoRun::Held(_, None)) | Err(_)) => {}
            }
        }
    }

    /// Passes on what reloads have done to the job. Returns whether there was anything.
    fn follow_change(&mut self) -> Result<bool, Failure> {
        let Some(change) = self.daemon.slots.borrow_mut().take_change(self.name()) else { return Ok(false) };
        match change {
            Change::Replaced { job, since, next } => {
                self.scheduler.replace_job(&job.scheduled, since)?;
                self.scheduler.interrupt_at(next.map(drop));
                self.job = job;
            }
            Change::Removed { since } => {
                self.scheduler.remove_job(since);
                self.scheduler.interrupt_at(async {});
            }
        }
        Ok(true)
    }

    /// Runs the command of a run whose start is on record, records its end, and releases the lock. A command that
    /// can't start, as at a limit on processes, doesn't use up the tick.
    async fn work(&mut self, guard: Guard, run: JobRun, due: &ScheduledRun) -> Result<(), Failure> {
        let tick = &due.tick();
        let acquired = now();
        let mut hold = Hold::One(guard);
        self.await_full_lease(&hold).await;
        self.report(&Event::Cron(CronEvent::Started { tick, token: hold.token() }));
        self.await_turn_to_start().await;
        let status = match self.run_command(&mut hold, due, acquired).await {
            Ok(status) => status,
            Err(failure) => {
                let message = format!("'{}' will try again: {}", printable(self.name()), failure.message);
                self.report(&Event::Failed(&Failure { message, ..failure }));
                let withdrawn = self.scheduler.withdraw(run).await;
                self.warn_unless_recorded(withdrawn);
                return Ok(());
            }
        };

        let duration = now().since(acquired);
        let (status, end) = self.record_end_and_release(run, hold, status, duration).await;
        self.report(&Event::Cron(CronEvent::Ended { tick, status, duration }));

        // A reload during the run decides which of the due times that it has outlasted still count. If `conclude` came
        // first, it would count those of a replaced or removed schedule as missed.
        self.follow_change()?;
        self.scheduler.conclude(end);
        Ok(())
    }

    /// Returns the exit status, which is that of `run`. Fails only if the command has not started.
    async fn run_command(&self, hold: &mut Hold, due: &ScheduledRun, acquired: Time) -> Result<u32, Failure> {
        let (runner, reports) = self.start_runner(hold, &due.tick(), acquired)?;
        let ended = pin!(self.accompany(runner, reports, hold, acquired));
        let overrun = pin!(self.scheduler.overrun_warning(due).watch(|| self.has_same_schedule()));
        let Either::Left((status, _)) = select(ended, overrun).await;
        status
    }

    /// Returns `false` if a reload during the run has removed or rescheduled the job.
    fn has_same_schedule(&self) -> bool {
        let times = |job: &PreparedJob| (job.line().schedule.clone(), job.line().options.start_within);
        self.daemon.slots.borrow().get(self.name()).map(times) == Some(times(&self.job))
    }

    async fn await_full_lease(&self, hold: &Hold) {
        let Some(needed) = self.job.limits.lease_needed_to_start() else { return };
        while hold.needs_first_renewal(needed, needed) && hold.loss().is_none() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Nothing here may block, because that would keep the renewals from all running jobs.
    async fn await_turn_to_start(&self) {
        let Daemon { client, starting, start_turn, .. } = self.daemon;
        let start = Instant::now();
        starting.update(|count| count + 1);
        // The log's lines precede the job's output.
        while client.reporter.is_flushing(start) {
            sleep(LOG_INTERVAL).await;
        }
        // Each start blocks until its process exists. Between two of them, the running jobs get their reports.
        let _turn = start_turn.lock().await;
        tokio::task::yield_now().await;
        starting.update(|count| count - 1);
    }

    fn start_runner(&self, hold: &Hold, tick: &str, acquired: Time) -> Result<(Runner, ReportSender), Failure> {
        let Daemon { client, runners, .. } = self.daemon;
        if let Some(reason) = hold.loss() {
            return Err(Failure::new(Code::Lost, format!("the command was not started: {reason}")));
        }
        // That signal was for all jobs, and this one would never get it.
        if self.daemon.second_signal().now_or_never().is_some() {
            return Err(Failure::new(Code::Unavailable, "the command was not started: the scheduler is stopping"));
        }

        let assignment = Assignment {
            name: self.name().to_owned(),
            verbosity: client.reporter.verbosity(),
            on_lost: self.job.line().options.on_lost,
            limits: self.job.limits,
            acquired,
            resets_hangup: client.main_loop.host.reloads_on_hangup(),
        };

        let failed = |error| Failure::system("can't start the command", error);
        let (reports, runners_end) = ReportSender::open(&assignment, &HoldReport::of(hold, client)).map_err(failed)?;
        let mut command = runner::command(&self.job.shell, &self.job.line().command).map_err(failed)?;
        command.stdin(runners_end);
        command.envs(self.job.variables().iter().cloned());
        for (name, value) in variables::for_job(client, hold, Some(tick.to_owned()), self.job.held_variable.clone()) {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }

        let runner = runners.start(command, hold.guards().first().and_then(Guard::descriptor)).map_err(failed)?;
        Ok((runner, reports))
    }

    /// Tells the runner about the hold until the job has ended, or has failed to start.
    async fn accompany(
        &self,
        runner: Runner,
        reports: ReportSender,
        hold: &mut Hold,
        acquired: Time,
    ) -> Result<u32, Failure> {
        let ended = async {
            let status = runner.status().await;
            // If the wrapper was killed, the guardian is still killing the job. A release now would let the next run
            // start beside it.
            let mut answer = Vec::new();
            while !reports.read_until_closed(&mut answer) {
                sleep(POLL_INTERVAL).await;
            }
            link::parse_start_failure(&answer).map_or(Ok(status), Err)
        };
        match select(pin!(ended), pin!(self.report_hold(&reports, hold, acquired))).await {
            Either::Left((status, _)) => status,
            Either::Right(((), ended)) => ended.await,
        }
    }

    /// Returns once it has released the lock of a job that may outlast its time limit. Otherwise it never returns.
    async fn report_hold(&self, reports: &ReportSender, hold: &mut Hold, acquired: Time) {
        let interval =
            self.job.limits.lease.map_or(CHECK_INTERVAL, |lease| CHECK_INTERVAL.min(lease / REPORTS_PER_LEASE));
        let release_after = self.job.limits.at_most.filter(|_| self.job.line().options.on_lost != OnLost::Kill);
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
    async fn record_end_and_release(
        &self,
        run: JobRun,
        hold: Hold,
        runner_status: u32,
        held: Duration,
    ) -> (u32, RunEnd) {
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
            self.report(&Event::Warning(&record::describe_harmless_loss(self.name(), reason)));
        }
        (status, end)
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
            let name = printable(self.name());
            self.report(&Event::Notice(&format!("can't record how the run of '{name}' has ended: {error}")));
        }
    }

    fn name(&self) -> &str {
        &self.job.line().name
    }

    fn report(&self, event: &Event<'_>) {
        self.daemon.client.reporter.report_for(self.name(), event);
    }
}

/// The main loop's own timer won't do, because a job's loop is polled only when it is woken.
fn sleep(duration: Duration) -> Sleep {
    Sleep::new(Arc::new(SystemClock::new()), duration)
}
