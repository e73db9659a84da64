//! Runs a job at each due time of its schedule. The async loop, the blocking one and the command share every decision.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use super::attempts::backoff;
use super::begin::Decision;
use super::claim::TickMemory;
use super::history::History;
use super::status::read_history;
use super::{Job, JobClaim, JobError, JobNotice, JobOutcome, JobReturn, JobRun, LastRun, MissCause};
use crate::backend::{Holder, RecordKind};
use crate::clock::{Clock, Sleep, Time};
use crate::error::with_causes;
use crate::outage_log::OutageLog;
use crate::primitives::records::Records;
use crate::primitives::retries::LoopRetries;
use crate::primitives::shutdown::Shutdown;
use crate::select::{Either, either};
use crate::{Error, ErrorKind, Fence, Guard, Held, Result, Schedule};

mod startup;

/// Nothing reports a step of the wall clock, so a long wait looks at it this often.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// How many due times are remembered, so that they don't run again after the wall clock has stepped back.
const REMEMBERED_DUE_TIMES: usize = 4096;

/// What the work of [`Job::run_on_schedule`] knows about its run. Dereferences to [`Held`].
#[derive(Clone)]
pub struct ScheduledRun {
    held: Held,
    token: u64,
    due: SystemTime,
    shutdown: Arc<Shutdown>,
}

impl ScheduledRun {
    /// Returns the time at which this run was due. It may have started much later.
    pub fn due(&self) -> SystemTime {
        self.due
    }

    /// Returns the due time as the run's [tick](Job::tick), such as `2026-03-29T18:00:00Z`.
    pub fn tick(&self) -> String {
        Schedule::tick(self.due)
    }

    /// Returns the run's fencing token as a [`Fence`], to send to the protected resource with each write.
    pub fn fence(&self) -> Fence {
        self.held.fence_with_token(self.token)
    }

    /// Completes when the work should stop: the shutdown signal has arrived, or the lock is
    /// [lost or about to be](Held::stopping). Work that stops before it is done should return an error, so that the
    /// run doesn't count as a success.
    pub async fn stopping(&self) {
        either(pin!(self.shutdown.requested()), pin!(self.held.stopping())).await;
    }
}

impl Deref for ScheduledRun {
    type Target = Held;

    fn deref(&self) -> &Held {
        &self.held
    }
}

impl fmt::Debug for ScheduledRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScheduledRun").field("tick", &self.tick()).field("held", &self.held).finish_non_exhaustive()
    }
}

impl Job {
    /// Runs `work` at each due time of the job's [`schedule`](Self::schedule), until `shutdown` completes. Call it in
    /// every replica of a service: each due time runs on one of them.
    ///
    /// ```
    /// # use pilotman_core as pilotman;
    /// # async fn write_report(_: String, _: pilotman::Fence) -> std::io::Result<()> { Ok(()) }
    /// # async fn example() -> pilotman::Result<()> {
    /// # let (locks, shutdown) = (pilotman::Locks::memory(), async {});
    /// let job = locks.mutex("report").job().schedule("0 3 * * * Europe/Berlin".parse()?);
    /// job.run_on_schedule(
    ///     shutdown,
    ///     async |run| write_report(run.tick(), run.fence()).await,
    ///     |_due, outcome| println!("report: {outcome:?}"),
    /// )
    /// .await?;
    /// # Ok(())
    /// # }
    /// # pollster::block_on(example()).unwrap();
    /// ```
    ///
    /// `report` gets the due time and the result of each attempt, as [`run`](Self::run) would return it. A failed run,
    /// a missed tick and an outage are also logged, and don't end the loop. A panic in the work counts as a failed run.
    ///
    /// If due times have passed while all replicas were down or the backend was away, the latest one is made up for.
    /// [`start_within`](Self::start_within) limits how late that may be. A job that has never run waits for its first
    /// due time. A change of the schedule causes no extra run.
    ///
    /// A failed run is repeated only with [`retry_failed`](Self::retry_failed), until the next due time. The pause
    /// before that doubles from one second to five minutes. [`max_attempts`](Self::max_attempts) sets a limit.
    ///
    /// After the shutdown signal, the loop no longer waits for a due time or for the lock. A run that already has the
    /// lock goes on, because the other replicas skip for it. Its work sees the signal through
    /// [`ScheduledRun::stopping`], and this method returns once that work has.
    /// [`Locks::close`](crate::Locks::close) ends the loop too, and also lets running work finish.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the job has no schedule, `Closed`, or an error that shows a wrong configuration at the start,
    /// such as a wrong password. Once the loop has read the job's record, no answer of a server ends it.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases the lock in the background. That run counts as crashed.
    ///
    /// # Cost
    ///
    /// A read and a write at the start, and one [`run`](Self::run) for each due time. Nothing is sent in between.
    #[allow(clippy::manual_async_fn, reason = "callers can't prove an async fn Send if the work's error is boxed")]
    pub fn run_on_schedule<F, Fut>(
        &self,
        shutdown: impl Future<Output = ()> + Send + 'static,
        mut work: F,
        mut report: impl FnMut(SystemTime, Result<JobOutcome<<Fut::Output as JobReturn>::Value>>) + Send,
    ) -> impl Future<Output = Result<()>> + Send
    where
        F: FnMut(ScheduledRun) -> Fut + Send,
        Fut: Future + Send,
        Fut::Output: JobReturn<Value: Send> + Send,
    {
        async move {
            let mut scheduler = Scheduler::new(self, shutdown)?;
            loop {
                match Box::pin(scheduler.next()).await? {
                    SchedulerStep::Shutdown => return Ok(()),
                    SchedulerStep::Run(guard, run, handle) => {
                        let work = async |_| {
                            let mut running = pin!(async { work(handle).await.into_result() });
                            let poll = poll_fn(|cx| {
                                catch_panic(|| running.as_mut().poll(cx))
                                    .unwrap_or_else(|error| Poll::Ready(Err(error)))
                            });
                            poll.await
                        };
                        let result = self.do_work(guard, run, work).await;
                        report(scheduler.conclude(&result), result);
                    }
                    SchedulerStep::Report(due, no_run) => report(due, no_run.into_result()),
                }
            }
        }
    }
}

/// Turns a panic of the work into a failed run. Without that, one bad input would end the loop of each replica in turn,
/// while the service goes on.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, JobError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("the work panicked: {}", message.unwrap_or("no message")).into()
    })
}

/// What the loop does next.
#[derive(Debug)]
pub enum SchedulerStep {
    /// A start is on record. The loop does the work, records the end, and releases the lock.
    Run(Guard, JobRun, ScheduledRun),
    /// An attempt has ended without a run.
    Report(SystemTime, NoRun),
    /// The loop ends.
    Shutdown,
}

/// Why an attempt has ended without a run.
#[derive(Debug)]
pub enum NoRun {
    /// The job is skipped for this run, which has ended.
    Recent(LastRun),
    /// The tick is running elsewhere.
    Held(Option<Holder>),
    /// The tick has not run, and no longer will.
    Missed(Error),
    /// The scheduler will try again.
    Failed(Error),
}

impl NoRun {
    /// Returns what [`Job::run`] would.
    pub(crate) fn into_result<T>(self) -> Result<JobOutcome<T>> {
        match self {
            Self::Recent(last) => Ok(JobOutcome::SkippedRecent(last)),
            Self::Held(holder) => Ok(JobOutcome::SkippedHeld(holder)),
            Self::Missed(error) | Self::Failed(error) => Err(error),
        }
    }
}

/// Decides when to try which due time. The loop passes the result of each run to [`Self::conclude`].
#[derive(Debug)]
pub struct Scheduler {
    job: Job,
    schedule: Schedule,
    clock: Arc<dyn Clock>,
    shutdown: Arc<Shutdown>,
    began: Time,
    /// `None` until the record has been read.
    catch_up: Option<CatchUp>,
    /// The due times that need no further attempt.
    passed: VecDeque<SystemTime>,
    current: Attempts,
    retries: LoopRetries,
    /// For errors of this job alone, such as a missing permission. All jobs share the engine's log for outages.
    refusal_log: OutageLog,
    /// The first due time that the last run has outlasted. Nobody else may be there to report it as missed.
    outlasted: Option<SystemTime>,
    /// The claim of the last attempt, if that has failed. Its start may be on record, and would look like a crash.
    failed_claim: Option<JobClaim>,
}

/// How far back the loop makes up for due times. It counts in ages, because a step of the clock would falsify a date.
#[derive(Debug, Clone, Copy)]
struct CatchUp {
    decided: Time,
    /// The age of the oldest due time that counted then.
    max_age: Duration,
}

impl CatchUp {
    /// Returns whether a due time counts that has this `age` at `now`.
    fn includes(self, age: Duration, now: Time) -> bool {
        age < self.max_age.saturating_add(now.since(self.decided))
    }
}

/// The attempts for one due time.
#[derive(Debug)]
struct Attempts {
    due: SystemTime,
    next: Time,
    /// How often the due time was skipped because it was running, or was withdrawn.
    skips: u32,
    /// The number of the latest attempt, if its work has begun here.
    worked: Option<u32>,
    memory: TickMemory,
}

impl Attempts {
    fn new(due: SystemTime) -> Self {
        Self { due, next: Time::ZERO, skips: 0, worked: None, memory: TickMemory::default() }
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
        Ok(Self {
            job: Job { backs_off: true, shutdown: Some(shutdown.clone()), ..job.clone() },
            schedule,
            shutdown,
            began: clock.now(),
            catch_up: None,
            passed: VecDeque::new(),
            current: Attempts::new(clock.wall_time()),
            retries: LoopRetries::default(),
            refusal_log: OutageLog::default(),
            outlasted: None,
            failed_claim: None,
            clock,
        })
    }

    /// Also sends each notice to `listener`, with the name of the job.
    #[must_use]
    pub fn with_listener(mut self, listener: Sender<(String, JobNotice)>) -> Self {
        self.job.listener = Some(listener);
        self
    }

    /// Waits for a due time, and tries to start its run.
    pub async fn next(&mut self) -> Result<SchedulerStep> {
        if let Some(due) = self.outlasted.take()
            && !self.has_run_elsewhere(due).await
        {
            self.current = Attempts::new(due);
            return self.report_miss(&MissCause::LongRun);
        }
        let job = self.job.clone();
        let job = match either(pin!(job.interrupted()), pin!(self.wait_for_turn())).await {
            Either::First(error) => Err(error),
            Either::Second(job) => job?,
        };
        let begun = match job {
            // Boxed, so that a job needs little memory between its due times.
            Ok(job) => Box::pin(self.attempt(job)).await,
            Err(error) => Err(error),
        };
        match begun {
            Ok(Decision::Start(guard, run)) => {
                self.current.worked = run.start.as_ref().map(|start| start.attempts);
                let due = self.current.due;
                let shutdown = self.shutdown.clone();
                let handle = ScheduledRun { held: guard.held(), token: run.token, due, shutdown };
                Ok(SchedulerStep::Run(guard, run, handle))
            }
            Ok(Decision::SkipRecent(last)) => self.report(NoRun::Recent(last)),
            Ok(Decision::SkipHeld(holder)) => self.report(NoRun::Held(holder)),
            Ok(Decision::Miss(cause)) => self.report_miss(&cause),
            Err(error) if error.kind() == ErrorKind::Cancelled => Ok(SchedulerStep::Shutdown),
            Err(error) => self.report(NoRun::Failed(error)),
        }
    }

    fn report_miss(&mut self, cause: &MissCause) -> Result<SchedulerStep> {
        self.report(NoRun::Missed(self.job.missed(&Schedule::tick(self.current.due), cause)))
    }

    fn report(&mut self, no_run: NoRun) -> Result<SchedulerStep> {
        match no_run {
            NoRun::Recent(_) | NoRun::Held(_) => self.job.metrics().count("skipped"),
            NoRun::Missed(_) => self.job.metrics().count("missed"),
            NoRun::Failed(_) => {}
        }
        let pause = self.pause_without_work(&no_run)?;
        self.try_again_after(pause);
        Ok(SchedulerStep::Report(self.current.due, no_run))
    }

    async fn attempt(&mut self, job: Job) -> Result<Decision> {
        let mut claim = JobClaim::new(job.clone());
        claim.memory = self.current.memory.clone();
        let begun = job.decide(&mut claim).await;
        self.current.memory = claim.memory.clone();
        match &begun {
            Err(_) | Ok(Decision::Miss(_)) => self.failed_claim = Some(claim),
            Ok(_) => self.note_recovery(),
        }
        begun
    }

    /// Returns whether another replica has run `due`, as it can if this process was paused and lost its lock. If that
    /// can't be found out, a false report of a miss is better than a silent one.
    async fn has_run_elsewhere(&self, due: SystemTime) -> bool {
        let read = async {
            let history = History::of(self.records()?.read().await?.as_ref());
            let is_forgotten = self.job.clone().due_at(due)?.later_due_run(&history).is_some();
            Ok(is_forgotten || history.run_of(&Schedule::tick(due)).is_some())
        };
        match either(pin!(self.job.interrupted()), pin!(read)).await {
            Either::Second(Ok(has_run)) => has_run,
            Either::First(error) | Either::Second(Err(error)) => {
                tracing::debug!(%error, "can't tell whether another replica has run a due time");
                false
            }
        }
    }

    fn records(&self) -> Result<Records> {
        Records::new(&self.job.mutex, RecordKind::Job)
    }

    /// Returns the job of the next attempt, or the error of a request that must precede it.
    async fn wait_for_turn(&mut self) -> Result<Result<Job>> {
        loop {
            let (due, next) = self.schedule.around(self.clock.wall_time())?;
            if due != self.current.due {
                self.current = Attempts::new(due);
            }
            let start = if self.passed.contains(&due) { Time::NEVER } else { self.current.next };
            if self.clock.now() < start {
                self.sleep_between(due, next, start).await;
                continue;
            }
            if let Some(claim) = &self.failed_claim {
                if let Err(error) = claim.withdraw().await {
                    return Ok(Err(error));
                }
                self.failed_claim = None;
                continue;
            }
            let Some(catch_up) = self.catch_up else {
                if let Err(error) = self.start_up().await {
                    return Ok(Err(error));
                }
                continue;
            };
            let lateness = self.clock.wall_time().duration_since(due).unwrap_or_default();
            if catch_up.includes(lateness, self.clock.now()) {
                return Ok(self.job.clone().due_at(due));
            }
            self.job.notify(JobNotice::PassedOver {
                tick: Schedule::tick(due),
                schedule: self.schedule.to_string(),
                next_tick: Schedule::tick(next),
            });
            self.pass();
        }
    }

    /// Sleeps until `end`, or until the wall clock is no longer between `due` and `next`.
    async fn sleep_between(&self, due: SystemTime, next: SystemTime, end: Time) {
        loop {
            let wall_time = self.clock.wall_time();
            if !(due..next).contains(&wall_time) || self.clock.now() >= end {
                return;
            }
            // Counting back from the due time lets the jobs of a process wake together, instead of one by one.
            let left = next.duration_since(wall_time).unwrap_or_default();
            let odd_part = Duration::new(left.as_secs() % WALL_CLOCK_INTERVAL.as_secs(), left.subsec_nanos());
            let pause = if odd_part.is_zero() { WALL_CLOCK_INTERVAL } else { odd_part };
            Sleep::until(self.clock.clone(), end.min(self.clock.now().after(pause))).await;
        }
    }

    /// Reads the record for the first time, and decides how far to catch up.
    async fn start_up(&mut self) -> Result<()> {
        self.job.mutex.fenced()?;
        let records = self.records()?;
        let (record, history) = read_history(&self.job.mutex).await?;
        let now = self.clock.now();
        let limit = self.job.catch_up_limit(&self.schedule, &history, self.clock.wall_time());
        // Due times after the loop's start always count.
        self.catch_up = Some(CatchUp { decided: now, max_age: limit.max(now.since(self.began)) });
        self.retries.note_success();
        self.note_recovery();
        self.job.metrics().last_success(&*self.clock, history.last_success);
        self.job.check_write_access(&records, record, &history).await;
        Ok(())
    }

    /// Decides after a run whether its due time gets another attempt, and returns that time.
    pub fn conclude<T>(&mut self, result: &Result<JobOutcome<T>>) -> SystemTime {
        let attempts = self.current.worked.take().unwrap_or(1);
        let pause = self.pause_after_work(result, attempts);
        self.try_again_after(pause);
        self.current.due
    }

    fn try_again_after(&mut self, pause: Option<Duration>) {
        match pause {
            Some(pause) => self.current.next = self.clock.now().after(pause),
            None => self.pass(),
        }
    }

    /// Takes the place of [`Self::conclude`] after a start that the caller has withdrawn. The due time is still open.
    pub fn try_again_later(&mut self) {
        self.current.worked = None;
        self.current.skips += 1;
        self.current.next = self.clock.now().after(backoff(self.current.skips));
    }

    /// Returns the pause before the next attempt, or `None` if the due time needs none.
    fn pause_after_work<T>(&mut self, result: &Result<JobOutcome<T>>, attempts: u32) -> Option<Duration> {
        let latest = self.schedule.latest_at(self.clock.wall_time());
        self.outlasted = self.schedule.next_after(self.current.due).filter(|next| Some(*next) < latest);
        match result {
            Ok(JobOutcome::Ran(_)) => return None,
            Ok(outcome) => {
                let tick = Schedule::tick(self.current.due);
                tracing::warn!(lock.name = self.job.mutex.name(), "the run of {tick} has not succeeded: {outcome}");
            }
            Err(error) => self.log_failure(error),
        }
        self.job.retries_after(attempts).then(|| backoff(attempts))
    }

    /// Like [`Self::pause_after_work`], after a skip or an error.
    fn pause_without_work(&mut self, no_run: &NoRun) -> Result<Option<Duration>> {
        match no_run {
            NoRun::Recent(last) => {
                let needs_retry = last.succeeded != Some(true) && self.job.retries_after(last.attempts);
                let pause = backoff(last.attempts);
                // The run may be that of another tick, and long ago. That must not make the loop spin.
                let rest = pause.saturating_sub(last.since_end()).max(pause / 2);
                Ok(needs_retry.then_some(rest))
            }
            // The tick is running, and may yet fail.
            NoRun::Held(_) => {
                self.current.skips += 1;
                Ok(self.job.retry_failed.then(|| backoff(self.current.skips)))
            }
            NoRun::Failed(error) if error.kind() == ErrorKind::Closed => Err(error.clone()),
            NoRun::Missed(error) => {
                self.log_failure(error);
                Ok(None)
            }
            NoRun::Failed(error) => {
                let Some(pause) = self.retries.pause_after(error) else {
                    // A service may look at the loop's result only when it shuts down.
                    tracing::error!(lock.name = self.job.mutex.name(), error = %with_causes(error), "a job's loop ends");
                    return Err(error.clone());
                };
                let log = if error.is_outage() { self.job.outage_log() } else { &self.refusal_log };
                self.job.notify_of_retry(log, JobNotice::StartFails, error);
                Ok(Some(pause))
            }
        }
    }

    fn log_failure(&self, error: &Error) {
        let tick = Schedule::tick(self.current.due);
        let error = with_causes(error);
        tracing::warn!(lock.name = self.job.mutex.name(), %error, "the run of {tick} has not succeeded");
    }

    fn note_recovery(&self) {
        for log in [self.job.outage_log(), &self.refusal_log] {
            self.job.notify_of_recovery(log);
        }
    }

    fn pass(&mut self) {
        self.passed.truncate(REMEMBERED_DUE_TIMES - 1);
        self.passed.push_front(self.current.due);
    }
}
