//! Runs a job at each due time of its schedule. The async and the blocking loop share every decision.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime};

use super::history::History;
use super::{BeginOutcome, Job, JobClaim, JobError, JobOutcome, JobReturn, JobRun};
use crate::backend::RecordKind;
use crate::clock::{Clock, Sleep, Time};
use crate::primitives::records::Records;
use crate::primitives::retries::LoopRetries;
use crate::primitives::shutdown::Shutdown;
use crate::schedule::MAX_LEAD;
use crate::select::{Either, either};
use crate::{Error, ErrorKind, Fence, Guard, Held, Result, Schedule};

/// Nothing reports a step of the wall clock, so a long wait looks at it this often.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// The first and the longest pause before a failed run is repeated.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(5 * 60));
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
    /// due time. If it last ran on another schedule or without one, only a due time after that run is made up for.
    ///
    /// A failed run is repeated only with [`retry_failed`](Self::retry_failed), until the next due time. The pause
    /// before that doubles from one second to five minutes.
    ///
    /// After the shutdown signal, no further run begins. Running work sees the signal through
    /// [`ScheduledRun::stopping`], and this method returns once that work has.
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
    /// One read at the start, and one [`run`](Self::run) for each due time. Nothing is sent in between.
    pub async fn run_on_schedule<F, Fut>(
        &self,
        shutdown: impl Future<Output = ()> + Send + 'static,
        mut work: F,
        mut report: impl FnMut(SystemTime, Result<JobOutcome<<Fut::Output as JobReturn>::Value>>) + Send,
    ) -> Result<()>
    where
        F: FnMut(ScheduledRun) -> Fut + Send,
        Fut: Future + Send,
        Fut::Output: JobReturn<Value: Send> + Send,
    {
        let mut scheduler = Scheduler::new(self, shutdown)?;
        loop {
            let result = match Box::pin(scheduler.next()).await? {
                Step::Shutdown => return Ok(()),
                Step::Run(guard, run, handle) => {
                    let work = async |_| {
                        let mut running = pin!(async { work(handle).await.into_result() });
                        let poll = poll_fn(|cx| {
                            catch_panic(|| running.as_mut().poll(cx)).unwrap_or_else(|error| Poll::Ready(Err(error)))
                        });
                        poll.await
                    };
                    self.do_work(guard, run, work).await
                }
                Step::Report(result) => result,
            };
            report(scheduler.conclude(&result)?, result);
        }
    }
}

/// Otherwise one bad input would end the loop of each replica in turn, while the service goes on.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, JobError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        format!("the work panicked: {}", message.unwrap_or("no message")).into()
    })
}

/// What the loop does next.
pub(crate) enum Step<T> {
    Run(Guard, JobRun, ScheduledRun),
    /// An attempt has ended without a run.
    Report(Result<JobOutcome<T>>),
    Shutdown,
}

/// Decides when to try which due time. The loop passes the result of each [`Step`] to [`Self::conclude`].
pub(crate) struct Scheduler {
    job: Job,
    schedule: Schedule,
    clock: Arc<dyn Clock>,
    shutdown: Arc<Shutdown>,
    began: Time,
    /// At this time, due times below this age counted. `None` until the record has been read. Wall times would be
    /// wrong after a step of the clock.
    horizon: Option<(Time, Duration)>,
    /// The due times that need no further attempt.
    passed: VecDeque<SystemTime>,
    current: Attempts,
    retries: LoopRetries,
    /// The first due time that the last run has outlasted. Nobody else could run it, or may be there to report it.
    outlasted: Option<SystemTime>,
    /// The claim of the last attempt, if that has failed. Its start may be on record, and would look like a crash.
    failed_claim: Option<JobClaim>,
}

/// The attempts for one due time.
struct Attempts {
    due: SystemTime,
    next: Time,
    backoff: Duration,
    /// Whether the work has begun in the latest one.
    has_worked: bool,
}

impl Attempts {
    fn new(due: SystemTime) -> Self {
        Self { due, next: Time::ZERO, backoff: BACKOFF.0, has_worked: false }
    }
}

impl Scheduler {
    pub(crate) fn new(job: &Job, shutdown: impl Future<Output = ()> + Send + 'static) -> Result<Self> {
        job.check()?;
        let schedule = job.schedule.clone().ok_or_else(|| {
            Error::misconfigured("the job has no schedule")
                .with_advice("call Job::schedule")
                .with_lock(job.mutex.name())
        })?;
        let clock = job.mutex.engine().clock.clone();
        clock.check().map_err(|error| error.with_lock(job.mutex.name()))?;
        Ok(Self {
            job: job.clone(),
            schedule,
            shutdown: Arc::new(Shutdown::new(shutdown)),
            began: clock.now(),
            horizon: None,
            passed: VecDeque::new(),
            current: Attempts::new(clock.wall_time()),
            retries: LoopRetries::default(),
            outlasted: None,
            failed_claim: None,
            clock,
        })
    }

    /// Waits for a due time, and tries to start its run.
    pub(crate) async fn next<T>(&mut self) -> Result<Step<T>> {
        if let Some(due) = self.outlasted.take() {
            self.current = Attempts::new(due);
            return Ok(Step::Report(Err(self.job.missed(&Schedule::tick(due), "the run before it took too long"))));
        }
        let shutdown = self.shutdown.clone();
        let job = match either(pin!(shutdown.requested()), pin!(self.wait_for_turn())).await {
            Either::First(()) => return Ok(Step::Shutdown),
            Either::Second(job) => job?,
        };
        let cancelled = async {
            shutdown.requested().await;
            Error::new(ErrorKind::Cancelled, "the program is shutting down")
        };
        let begun = match job {
            Ok(job) => {
                let mut claim = JobClaim::new(job.clone());
                let begun = job.begin_with(&mut claim, cancelled).await;
                self.failed_claim = begun.is_err().then_some(claim);
                begun
            }
            Err(error) => Err(error),
        };
        self.current.has_worked = matches!(begun, Ok(BeginOutcome::Running(..)));
        Ok(match begun {
            Ok(BeginOutcome::Running(guard, run)) => {
                let (due, shutdown) = (self.current.due, self.shutdown.clone());
                let handle = ScheduledRun { held: guard.held(), token: run.token, due, shutdown };
                Step::Run(guard, run, handle)
            }
            Ok(BeginOutcome::Skipped(outcome)) => Step::Report(Ok(outcome)),
            Err(error) if error.kind() == ErrorKind::Cancelled => Step::Shutdown,
            Err(error) => Step::Report(Err(error)),
        })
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
            let Some((time, age)) = self.horizon else {
                match self.read_horizon().await {
                    Ok(age) => self.horizon = Some((self.clock.now(), age)),
                    Err(error) => return Ok(Err(error)),
                }
                self.retries.note_success();
                continue;
            };
            let lateness = self.clock.wall_time().duration_since(due).unwrap_or_default();
            if lateness < age.saturating_add(self.clock.now().since(time)) {
                // The replicas back off together, so they repeat a failed run once for each pause, not once each.
                return Ok(Job { retry_pause: self.current.backoff / 2, ..self.job.clone() }.due_at(due));
            }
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
            let pause = next.duration_since(wall_time).unwrap_or_default().min(WALL_CLOCK_INTERVAL);
            Sleep::until(self.clock.clone(), end.min(self.clock.now().after(pause))).await;
        }
    }

    /// Returns how old a due time may be to be made up for.
    async fn read_horizon(&self) -> Result<Duration> {
        self.job.mutex.fenced()?;
        let history = History::of(Records::new(&self.job.mutex, RecordKind::Job)?.read().await?.as_ref());
        Ok(match (history.schedule, history.last) {
            (Some(recorded), _) if recorded.text == self.schedule.to_string() => Duration::MAX,
            // That run may have started early.
            (_, Some(last)) if last.ago != Duration::MAX => last.ago.saturating_sub(MAX_LEAD),
            _ => self.clock.now().since(self.began),
        })
    }

    /// Decides whether the current due time gets another attempt, and returns that time. Fails if the loop must end.
    pub(crate) fn conclude<T>(&mut self, result: &Result<JobOutcome<T>>) -> Result<SystemTime> {
        let (name, tick) = (self.job.mutex.name(), Schedule::tick(self.current.due));
        let has_worked = std::mem::take(&mut self.current.has_worked);
        if has_worked {
            let latest = self.schedule.latest_at(self.clock.wall_time());
            self.outlasted = self.schedule.next_after(self.current.due).filter(|next| Some(*next) < latest);
        }
        let needs_retry = match result {
            Ok(JobOutcome::Ran(_)) => false,
            Ok(JobOutcome::SkippedRecent(last)) => last.succeeded != Some(true),
            // That run may yet fail.
            Ok(JobOutcome::SkippedHeld(_)) => true,
            Ok(outcome @ (JobOutcome::Failed(_) | JobOutcome::Overran(_))) => {
                tracing::warn!(lock.name = name, "the run of {tick} has not succeeded: {outcome}");
                true
            }
            Err(error) if has_worked || error.kind() == ErrorKind::TimedOut => {
                tracing::warn!(lock.name = name, %error, "the run of {tick} has not succeeded");
                has_worked
            }
            Err(error) => {
                let pause = self.retries.pause_after(error).ok_or_else(|| error.clone())?;
                tracing::warn!(lock.name = name, %error, "a scheduled job can't start, and will try again");
                self.current.next = self.clock.now().after(pause);
                return Ok(self.current.due);
            }
        };
        if needs_retry && self.job.retry_failed {
            self.current.next = self.clock.now().after(self.current.backoff);
            self.current.backoff = BACKOFF.1.min(self.current.backoff * 2);
        } else {
            self.pass();
        }
        Ok(self.current.due)
    }

    fn pass(&mut self) {
        self.passed.truncate(REMEMBERED_DUE_TIMES - 1);
        self.passed.push_front(self.current.due);
    }
}
