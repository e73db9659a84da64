//! Runs a job at each due time of its schedule. The async API, the blocking one and the command share every decision.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use super::attempts::backoff;
use super::claim::TickMemory;
use super::end::RecordState;
use super::run::{EndWrite, State};
use super::{Job, JobClaim, JobNotice, JobOutcome, JobRun, MissCause, NoRun, RunEnd, WorkEnd};
use crate::backend::{BackendError, RecordKind};
use crate::clock::{Clock, Time};
use crate::error::with_causes;
use crate::loop_retries::LoopRetries;
use crate::outage_log::OutageLog;
use crate::records::Records;
use crate::schedule::ScheduleExt;
use crate::select::{Either, either};
use crate::shutdown::Shutdown;
use crate::{Error, ErrorKind, Guard, Result, Schedule, logs};

mod change;
mod gaps;
mod overrun;
mod service;
mod startup;
mod wait;

use gaps::Gaps;
pub use overrun::OverrunWarning;
pub use service::ScheduledRun;
pub(crate) use service::catch_panic;
use startup::CatchUp;

/// How many due times are remembered, so that they don't run again after the wall clock has stepped back.
const REMEMBERED_DUE_TIMES: usize = 4096;

/// What the caller of a [`Scheduler`] does next.
#[derive(Debug)]
pub enum SchedulerStep {
    /// A start is on record. The caller does the work, ends the run, and calls [`Scheduler::conclude`].
    Run(Guard, JobRun, ScheduledRun),
    /// This due time has not run here. After an error, the scheduler will try it again.
    Report(SystemTime, Result<NoRun>),
    /// The scheduler has stopped, or was [interrupted](Scheduler::interrupt_at).
    Shutdown,
}

/// Decides when to try which due time, and accounts for each one that passes.
#[derive(Debug)]
pub struct Scheduler {
    job: Job,
    schedule: Schedule,
    clock: Arc<dyn Clock>,
    shutdown: Arc<Shutdown>,
    /// When the schedule came into force.
    began: Time,
    /// When the job was removed. Later due times don't count.
    removed: Option<SystemTime>,
    /// `None` until the record has been read.
    catch_up: Option<CatchUp>,
    /// The due times that need no further attempt.
    passed: VecDeque<SystemTime>,
    current: Attempts,
    gaps: Gaps,
    /// What the caller has yet to get. One attempt can reveal several gaps.
    steps: VecDeque<Result<SchedulerStep>>,
    /// The due time of the run that is going on here. After a slow start, it is older than the current one.
    running: Option<SystemTime>,
    has_last_run_failed: bool,
    /// An end or a withdrawal that the server may not have. Until it does, the run looks crashed.
    unfinished_write: Option<EndWrite>,
    retries: LoopRetries,
    /// Selects the errors that don't end the scheduler, although it has never reached its backend.
    outlasts: fn(&Error) -> bool,
    /// For errors of this job alone, such as a missing permission. All jobs share the engine's log for outages.
    refusal_log: OutageLog,
}

/// The attempts for one due time.
#[derive(Debug)]
struct Attempts {
    due: SystemTime,
    next: Time,
    /// How often the due time was skipped because it was running, or was withdrawn.
    skips: u32,
    /// `false` for a due time from before the scheduler's start, unless that catches up on it.
    is_expected: bool,
    has_started_here: bool,
    /// How the last attempt has failed. It is to blame for the due times that pass until the next one has ended.
    failure: Option<MissCause>,
    memory: TickMemory,
}

impl Attempts {
    fn new(due: SystemTime) -> Self {
        Self {
            due,
            next: Time::ZERO,
            skips: 0,
            is_expected: true,
            has_started_here: false,
            failure: None,
            memory: TickMemory::default(),
        }
    }

    fn take_cause_of_delay(&mut self) -> MissCause {
        self.failure.take().unwrap_or(MissCause::Delayed)
    }

    /// Returns whether the due time has started on any machine.
    fn has_run(&self) -> bool {
        self.has_started_here || self.memory.has_seen_run()
    }
}

impl Scheduler {
    /// Checks the job. Sends nothing.
    pub fn new(job: &Job, shutdown: impl Future<Output = ()> + Send + 'static) -> Result<Self> {
        job.check()?;
        let schedule = job.schedule.clone().ok_or_else(|| {
            Error::misconfigured("the job has no schedule")
                .with_advice("call Job::schedule")
                .with_lock(job.mutex.name())
        })?;

        let clock = job.mutex.engine().clock.clone();
        clock.check().map_err(|error| error.with_lock(job.mutex.name()))?;
        let shutdown = Arc::new(Shutdown::new(shutdown));
        let (due, _) = schedule.around(clock.wall_time())?;

        Ok(Self {
            job: Job { in_scheduler: true, shutdown: Some(shutdown.clone()), ..job.clone() },
            schedule,
            shutdown,
            began: clock.now(),
            removed: None,
            catch_up: None,
            passed: VecDeque::new(),
            current: Attempts { is_expected: false, ..Attempts::new(due) },
            gaps: Gaps::default(),
            steps: VecDeque::new(),
            running: None,
            has_last_run_failed: false,
            unfinished_write: None,
            retries: LoopRetries::default(),
            outlasts: |_| false,
            refusal_log: OutageLog::default(),
            clock,
        })
    }

    /// Gives the record of a run's end its full time during the shutdown too, until `signal` completes.
    #[must_use]
    pub fn with_patient_ends(mut self, signal: impl Future<Output = ()> + Send + 'static) -> Self {
        self.job.end_shutdown = Some(Arc::new(Shutdown::new(signal)));
        self
    }

    /// Lets the scheduler wait out these errors at its start too, where they would show a wrong configuration.
    #[must_use]
    pub fn outlasting(self, outlasts: fn(&Error) -> bool) -> Self {
        Self { outlasts, ..self }
    }

    /// Waits for a due time, and tries to start its run. Fails if the scheduler must end.
    pub async fn next(&mut self) -> Result<SchedulerStep> {
        loop {
            if let Some(report) = self.gaps.early_report.take() {
                Box::pin(self.make_early_report(report)).await;
            }
            if let Some(step) = self.steps.pop_front() {
                return step;
            }

            let job = self.job.clone();
            let turn = match either(pin!(job.interrupted()), pin!(self.wait_for_turn())).await {
                Either::First(error) => Err(error),
                Either::Second(turn) => turn?,
            };
            let attempted = match turn {
                // Boxed, so that a job needs little memory between its due times.
                Ok(job) => Box::pin(self.attempt(job)).await,
                Err(error) => Err(error),
            };

            let Err(error) = attempted else { continue };
            if matches!(error.kind(), ErrorKind::Cancelled | ErrorKind::Closed) {
                Box::pin(self.stop(error)).await;
                continue;
            }
            let pause = self.pause_after_error(JobNotice::StartFails, &error)?;
            self.try_again_after(self.current.due, Some(pause));
            return Ok(SchedulerStep::Report(self.current.due, Err(error)));
        }
    }

    /// Tries the current due time, and queues the steps that follow from that.
    async fn attempt(&mut self, mut job: Job) -> Result<()> {
        // The report of a gap must not wait for the end of another machine's run. A full attempt follows if necessary.
        let is_brief = !self.gaps.is_empty() && !job.skip_if_held;
        job.skip_if_held |= is_brief;
        let mut claim = JobClaim::new(job.clone());
        claim.is_brief = is_brief;
        claim.memory = self.current.memory.clone();
        let decided = job.decide(&mut claim).await;
        self.learn_from(&claim, matches!(decided, Err(_) | Ok(Err(NoRun::Missed(..)))));
        let decision = decided?;
        self.note_recovery();

        let due = self.current.due;
        let delay = self.current.take_cause_of_delay();
        let step = match decision {
            Ok((guard, run)) => Some(self.start(guard, run)),
            Err(NoRun::Held(..)) if is_brief => None,
            Err(NoRun::Missed(_, MissCause::LockHeld, _)) if is_brief && !job.is_past_its_turn() => None,
            Err(NoRun::Missed(_, cause, _)) => {
                self.miss(cause, &delay);
                None
            }
            Err(reason) => Some(self.skip(reason)),
        };

        // Further due times may have passed during the attempt. Unless the lock is held here, another machine that was
        // just as slow may be about to start one of those. A report now could call that one missed, so they wait for
        // the next attempt.
        self.advance_to(self.clock.wall_time(), delay);
        let has_started = matches!(step, Some(SchedulerStep::Run(..)));
        let is_up_to_date = self.current.due == due || has_started;
        self.report_gaps(&claim.history, (!is_up_to_date).then_some(due));
        self.steps.extend(step.map(Ok));
        Ok(())
    }

    /// Keeps what outlasts a claim.
    fn learn_from(&mut self, claim: &JobClaim, has_given_up: bool) {
        self.current.is_expected = true;
        self.current.memory = claim.memory.clone();
        if let Some(error) = &claim.last_error {
            self.current.failure = Some(MissCause::Backend(error.clone()));
        }
        if has_given_up {
            self.gaps.unused_starts.extend(claim.starts.iter().map(|run| run.token));
            self.unfinished_write = claim.starts.last().map(|run| EndWrite::new(run.clone(), State::Withdrawn));
        }
    }

    fn start(&mut self, guard: Guard, run: JobRun) -> SchedulerStep {
        let due = self.current.due;
        self.running = Some(due);
        self.current.has_started_here = true;
        let handle = ScheduledRun { held: guard.held(), token: run.token, due, shutdown: self.shutdown.clone() };
        SchedulerStep::Run(guard, run, handle)
    }

    fn skip(&mut self, reason: NoRun) -> SchedulerStep {
        let pause = if let NoRun::Recent(last) = &reason {
            let needs_retry = last.succeeded != Some(true) && self.job.retries_after(last.attempts);
            let pause = backoff(last.attempts);
            // The run may be that of another tick, and long ago. That must not make the scheduler spin.
            let rest = pause.saturating_sub(last.since_end()).max(pause / 2);
            needs_retry.then_some(rest)
        } else {
            // The tick is running, and may yet fail.
            self.current.skips += 1;
            self.job.retry_failed.then(|| backoff(self.current.skips))
        };
        self.job.metrics().count("skipped");
        self.try_again_after(self.current.due, pause);
        SchedulerStep::Report(self.current.due, Ok(reason))
    }

    /// Gives the current due time up. It joins the gaps, unless only a repeat of its run has come too late.
    fn miss(&mut self, cause: MissCause, delay: &MissCause) {
        let cause = match (cause, delay) {
            // These only say that the attempt was late, and the error says why.
            (MissCause::Overtaken | MissCause::Delayed, MissCause::Backend(_)) => delay.clone(),
            (cause, _) => cause,
        };
        if !self.current.has_run() {
            self.add_gap(self.current.due, cause);
        }
        self.pass(self.current.due);
    }

    fn add_gap(&mut self, due: SystemTime, cause: MissCause) {
        if let Some(next) = self.schedule.next_after(due) {
            self.gaps.add(&self.schedule, due..next, cause);
        }
    }

    /// Queues the last steps. `reason` is `Cancelled` after the shutdown signal.
    async fn stop(&mut self, reason: Error) {
        let is_final = reason.kind() == ErrorKind::Closed || self.shutdown.is_requested() || self.removed.is_some();
        if is_final {
            let cause = self.current.take_cause_of_delay();
            self.advance_to(self.clock.wall_time(), cause);
            self.report_last_gaps().await;
        }
        let last = if reason.kind() == ErrorKind::Cancelled { Ok(SchedulerStep::Shutdown) } else { Err(reason) };
        self.steps.push_back(last);
    }

    /// Decides after a run whether its due time gets another attempt, and accounts for those that it has outlasted.
    pub fn conclude(&mut self, end: RunEnd) {
        let run = &end.write.run;
        let (Some(due), Some(start), Some(ended)) = (self.running.take(), &run.start, run.ended) else { return };
        self.has_last_run_failed = end.work != WorkEnd::Succeeded;
        let needs_retry = self.has_last_run_failed && self.job.retries_after(start.attempts);
        self.try_again_after(due, needs_retry.then(|| backoff(start.attempts)));

        self.advance_to(self.wall_time_at(ended), MissCause::LongRun);
        // The holder of a lease hears of its end in time. A session may have been over long before.
        let had_lock = end.work != WorkEnd::Lost || self.job.lease().is_some();
        self.gaps.note_run(due, had_lock);

        let cause = end.write.last_error.clone().map_or(MissCause::LongRun, MissCause::Backend);
        self.advance_to(self.clock.wall_time(), cause);
        if end.record == RecordState::Unconfirmed {
            self.unfinished_write = Some(end.write);
        }
    }

    /// Like [`Self::conclude`], but also logs a failure.
    pub(crate) fn conclude_and_log<T>(&mut self, result: &Result<JobOutcome<T>>, end: RunEnd) {
        if let Err(error) = result {
            let name = self.job.mutex.name();
            let tick = self.running.map(Schedule::tick).unwrap_or_default();
            logs::warn!(lock.name = name, error = %with_causes(error), "the run of {tick} has not succeeded");
        }
        self.conclude(end);
    }

    /// Takes the place of [`Self::conclude`] if the work could not begin. The scheduler withdraws the start, so that
    /// its due time is still open. Call it before the release.
    pub async fn withdraw(&mut self, run: JobRun) -> Result<()> {
        self.gaps.unused_starts.push(run.token);
        let mut write = EndWrite::new(run, State::Withdrawn);
        let written = write.send_with_retries().await;
        self.current.failure = Some(write.last_error.clone().map_or(MissCause::Withdrawn, MissCause::Backend));
        self.unfinished_write = written.is_err().then_some(write);

        self.has_last_run_failed = true;
        let due = self.running.take().unwrap_or(self.current.due);
        if due == self.current.due {
            self.current.has_started_here = false;
            self.current.skips += 1;
            self.try_again_after(due, Some(backoff(self.current.skips)));
        } else {
            self.add_gap(due, MissCause::Withdrawn);
        }
        written.map(drop)
    }

    /// Returns the pause before the next request, or the error if it ends the scheduler.
    fn pause_after_error(&mut self, notice: fn(Error) -> JobNotice, error: &Error) -> Result<Duration> {
        if (self.outlasts)(error) {
            self.retries.outlast_refusals();
        }
        let Some(pause) = self.retries.pause_after(error) else {
            // A service may look at the scheduler's result only when it shuts down.
            logs::error!(lock.name = self.job.mutex.name(), error = %with_causes(error), "a job's scheduler ends");
            return Err(error.clone());
        };
        let concerns_all_jobs = error.is_outage() || error.is_read_only();
        let log = if concerns_all_jobs { self.job.outage_log() } else { &self.refusal_log };
        self.job.notify_of_retry(log, notice, error);
        self.current.failure = Some(MissCause::Backend(error.clone()));
        Ok(pause)
    }

    /// Without a `pause`, `due` gets no further attempt. Nor does it once a later one is due.
    fn try_again_after(&mut self, due: SystemTime, pause: Option<Duration>) {
        match pause {
            Some(pause) if due == self.current.due => self.current.next = self.clock.now().after(pause),
            _ => self.pass(due),
        }
    }

    fn pass(&mut self, due: SystemTime) {
        self.passed.truncate(REMEMBERED_DUE_TIMES - 1);
        self.passed.push_front(due);
    }

    fn note_recovery(&self) {
        for log in [self.job.outage_log(), &self.refusal_log] {
            self.job.notify_of_recovery(log);
        }
    }

    fn records(&self) -> Result<Records> {
        Records::new(&self.job.mutex, RecordKind::Job)
    }
}
