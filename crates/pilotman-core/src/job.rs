//! Scheduled jobs that run in one process at a time.
//!
//! With a tick, a schedule or `at_least`, the runs are kept in the mutex's *record*, a small entry at the backend.

use std::fmt;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use crate::backend::{Holder, RecordKind};
use crate::clock::{Sleep, Time};
use crate::metrics::JobMetrics;
use crate::records::Records;
use crate::select::{Either, either};
use crate::shutdown::Shutdown;
use crate::unstable::JobExt;
use crate::{Error, FencedGuard, Guard, Held, Mutex, Result};

mod attempts;
mod begin;
mod claim;
#[cfg(feature = "schedule")]
mod due;
mod end;
pub(crate) mod extension;
mod failure;
mod history;
mod listing;
mod no_run;
mod notice;
mod pages;
mod pruning;
mod retire;
mod retries;
mod run;
#[cfg(feature = "schedule")]
mod scheduler;
mod status;

pub use claim::JobClaim;
pub use end::{RunEnd, WorkEnd};
use history::{History, MAX_TICK_BYTES, RecordedSchedule, is_tick};
use no_run::Decision;
pub use no_run::{MissCause, NoRun, Ticks};
pub use notice::JobNotice;
pub(crate) use pages::is_page_name;
pub use pruning::is_job_record_needed;
pub use run::JobRun;
#[cfg(feature = "schedule")]
pub(crate) use scheduler::catch_panic;
#[cfg(feature = "schedule")]
pub use scheduler::{OverrunWarning, ScheduledRun, Scheduler, SchedulerStep};
pub use status::{JobState, JobStatus, LastRun};

/// An error returned by a job.
type JobError = Box<dyn std::error::Error + Send + Sync>;

/// A scheduled job that runs under a mutex. It can be skipped if it is already running or ran recently, and can have a
/// time limit.
///
/// ```
/// # use pilotman_core as pilotman;
/// use std::time::Duration;
///
/// use pilotman::JobOutcome;
///
/// async fn send_invoices() -> Result<u32, std::io::Error> {
///     Ok(42)
/// }
///
/// # async fn example() -> pilotman::Result<()> {
/// let locks = pilotman::Locks::memory();
/// let job = locks.mutex("invoices").job().tick("2026-03-29").skip_if_held().at_most(Duration::from_secs(3600));
/// match job.run(async |_held| send_invoices().await).await? {
///     JobOutcome::Ran(count) => println!("sent {count} invoices"),
///     skipped => println!("{skipped}"),
/// }
/// # assert!(matches!(job.run(async |_held| send_invoices().await).await?, JobOutcome::SkippedRecent(_)));
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug, Clone)]
pub struct Job {
    mutex: Mutex,
    skip_if_held: bool,
    tick: Option<String>,
    /// Whether `tick` is a period of the command's `--once-per`.
    is_period: bool,
    #[cfg(feature = "schedule")]
    schedule: Option<crate::Schedule>,
    start_within: Option<Duration>,
    /// Set together with `tick`, once a run of the schedule begins.
    due: Option<Due>,
    at_least: Option<Duration>,
    pub(crate) at_most: Option<Duration>,
    retry_failed: bool,
    max_attempts: Option<u32>,
    /// A scheduler repeats a failed run only after a pause, and keeps its runs in the order of their due times.
    in_scheduler: bool,
    force: bool,
    owner_pid: Option<u32>,
    shutdown: Option<Arc<Shutdown>>,
    /// Takes the place of `shutdown` for the record of a run's end.
    end_shutdown: Option<Arc<Shutdown>>,
    /// Gets each notice, with the name of the job.
    listener: Option<Sender<(String, JobNotice)>>,
}

/// What a schedule says about one run.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "schedule"), expect(dead_code, reason = "only schedules have due times"))]
struct Due {
    recorded: RecordedSchedule,
    /// The time for which the tick was chosen.
    time: std::time::SystemTime,
    start_by: Time,
    wait_end: Time,
}

/// The outcome of a [`Job`] that has succeeded or was skipped. Work that fails is an [error](Job::run).
#[derive(Debug)]
#[non_exhaustive]
pub enum JobOutcome<T> {
    /// The job ran and returned this.
    Ran(T),
    /// The job was skipped because it is already running. Contains the holder, if the backend reports it.
    SkippedHeld(Option<Holder>),
    /// The job was skipped because its [tick](Job::tick) has run, or because it ran less than
    /// [`at_least`](Job::at_least) ago.
    ///
    /// A run within the interval may have failed. So may the tick's run, but only in a scheduler or with
    /// [`skip_if_held`](Job::skip_if_held).
    SkippedRecent(LastRun),
}

impl<T> JobOutcome<T> {
    /// Returns whether the job was skipped.
    pub fn is_skipped(&self) -> bool {
        matches!(self, Self::SkippedHeld(_) | Self::SkippedRecent(_))
    }
}

impl<T> fmt::Display for JobOutcome<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ran(_) => f.write_str("the job ran"),
            Self::SkippedHeld(None) => f.write_str("skipped: the job is already running"),
            Self::SkippedHeld(Some(holder)) => {
                write!(f, "skipped: {} is running the job", crate::error::printable_name(&holder.owner))?;
                match holder.since.and_then(|since| since.elapsed().ok()) {
                    Some(age) => write!(f, " (started {} s ago)", age.as_secs()),
                    None => Ok(()),
                }
            }
            Self::SkippedRecent(last) => write!(f, "skipped: {last}"),
        }
    }
}

/// What the work of a [`Job`] can return: `()`, or a `Result` whose error fails the job as
/// [`Failed`](crate::ErrorKind::Failed).
pub trait JobReturn {
    /// The value of a successful run.
    type Value;

    /// Converts the work's return value into a `Result`.
    ///
    /// # Errors
    ///
    /// Returns the error that the work returned.
    fn into_result(self) -> Result<Self::Value, Box<dyn std::error::Error + Send + Sync>>;
}

impl JobReturn for () {
    type Value = ();

    fn into_result(self) -> Result<(), JobError> {
        Ok(())
    }
}

impl<T, E: Into<JobError>> JobReturn for std::result::Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, JobError> {
        self.map_err(Into::into)
    }
}

/// The result of [`Job::start`].
#[derive(Debug)]
pub enum JobStart {
    /// The start has been recorded, and the work may begin.
    Started(JobRun),
    /// The job ran less than [`at_least`](Job::at_least) ago, or its tick has run. It must be skipped.
    Recent(LastRun),
}

impl Mutex {
    /// Returns a [`Job`] that runs under this mutex, with an optional tick, minimum interval and time limit.
    pub fn job(&self) -> Job {
        Job {
            mutex: self.clone(),
            skip_if_held: false,
            tick: None,
            is_period: false,
            #[cfg(feature = "schedule")]
            schedule: None,
            start_within: None,
            due: None,
            at_least: None,
            at_most: None,
            retry_failed: false,
            max_attempts: None,
            in_scheduler: false,
            force: false,
            owner_pid: None,
            shutdown: None,
            end_shutdown: None,
            listener: None,
        }
    }
}

impl Job {
    /// Skips the job if it is already running. The default is to wait for that run to finish.
    ///
    /// With [`at_least`](Self::at_least), a job that is due waits for a holder that hasn't started it, because that
    /// holder may have died. It runs if the lock becomes free within one lease plus 5 s, and skips otherwise. On
    /// database sessions, 30 s take the place of that lease.
    ///
    /// On a quorum, the job still waits for the end of a [quarantine](Error::is_quarantine).
    #[must_use]
    pub fn skip_if_held(self) -> Self {
        Self { skip_if_held: true, ..self }
    }

    /// Names this run, such as `2026-03-29` or a commit, so that it happens once on all machines. A tick has 1 to 64
    /// bytes and no white space. It is remembered for 100 days, however many other ticks follow.
    ///
    /// | the tick | by default | with [`skip_if_held`](Self::skip_if_held) |
    /// |---|---|---|
    /// | is running | waits for its end | `SkippedHeld` |
    /// | has succeeded | `SkippedRecent` | the same |
    /// | has failed or crashed | fails with `Failed` | `SkippedRecent` |
    /// | has failed or crashed, with [`retry_failed`](Self::retry_failed) | runs | the same |
    /// | hasn't started | waits for the lock | waits for one lease plus 5 s, then fails with `TimedOut` |
    ///
    /// On database sessions, 30 s take the place of that lease, unless another tick looks in progress.
    #[must_use]
    pub fn tick(self, tick: impl Into<String>) -> Self {
        Self {
            tick: Some(tick.into()),
            is_period: false,
            #[cfg(feature = "schedule")]
            schedule: None,
            due: None,
            ..self
        }
    }

    /// Returns whether the user has named the tick. Otherwise it comes from the clock, if there is one.
    fn has_named_tick(&self) -> bool {
        self.tick.is_some() && self.due.is_none() && !self.is_period
    }

    /// Fails if `tick` is invalid.
    pub(crate) fn validate_tick(tick: &str) -> Result<()> {
        is_tick(tick).then_some(()).ok_or_else(|| {
            Error::misconfigured(format!(
                "a tick needs 1 to {MAX_TICK_BYTES} bytes, and no spaces or control characters"
            ))
            .with_advice("use a text such as a date or a commit")
        })
    }

    /// Skips the job if it ran less than `interval` ago on any machine. Use this when several machines schedule the
    /// same job. The interval starts when the job gets the lock, and is measured by the server's clock, or on etcd by
    /// the clients'. All callers should use the same interval. A caller that has to wait counts it back from its
    /// arrival.
    ///
    /// The interval must cover the spread of start times across machines, and be shorter than the period of the
    /// schedule. A [`tick`](Self::tick) needs no such guess.
    ///
    /// A run starts the interval even if it fails, panics or is killed; see [`retry_failed`](Self::retry_failed).
    #[must_use]
    pub fn at_least(self, interval: Duration) -> Self {
        Self { at_least: Some(interval), ..self }
    }

    /// Limits how long the job may run. At the limit, async work is dropped and the lock is released. Blocking work is
    /// asked to stop, and keeps the lock until it returns. Either way, the run fails with
    /// [`Overran`](crate::ErrorKind::Overran).
    ///
    /// A database goes on with a statement whose future was dropped, so fence the job's writes.
    #[must_use]
    pub fn at_most(self, limit: Duration) -> Self {
        Self { at_most: Some(limit), ..self }
    }

    /// Lets the job run again for its [`tick`](Self::tick), or within the [`at_least`](Self::at_least) interval, if the
    /// last run did not succeed.
    #[must_use]
    pub fn retry_failed(self) -> Self {
        Self { retry_failed: true, ..self }
    }

    /// Like [`retry_failed`](Self::retry_failed), but gives up after `attempts` runs in all, including the first. The
    /// record counts them, so the limit covers all machines, and runs that have crashed.
    #[must_use]
    pub fn max_attempts(self, attempts: u32) -> Self {
        Self { max_attempts: Some(attempts), ..self.retry_failed() }
    }

    /// Sets the pid shown in [`LastRun::owner`], which defaults to the current process. Use this when holding the lock
    /// on behalf of another process on the same host.
    #[must_use]
    pub fn owner_pid(self, pid: u32) -> Self {
        Self { owner_pid: Some(pid), ..self }
    }

    /// Returns the last run that had a tick or an [`at_least`](Self::at_least) interval, on any machine. A run that is
    /// still in progress counts. Returns `None` if there is no record, or if the last start was
    /// [withdrawn](JobRun::withdraw). [`LastRun::ago`] is `Duration::MAX` if the run is dated in the future.
    ///
    /// # Errors
    ///
    /// `Unsupported` on a backend without records, or another error of the backend.
    ///
    /// # Cost
    ///
    /// One round trip. ZooKeeper adds a durable write, to read its clock.
    pub async fn last_run(&self) -> Result<Option<LastRun>> {
        let history = History::of(Records::new(&self.mutex, RecordKind::Job)?.read().await?.as_ref());
        Ok(history.last.filter(|_| !history.is_withdrawn))
    }

    fn has_record(&self) -> bool {
        #[cfg(feature = "schedule")]
        if self.schedule.is_some() {
            return true;
        }
        self.tick.is_some() || self.at_least.is_some()
    }

    /// Returns the length of the lock's lease, or `None` if its holds don't expire.
    fn lease(&self) -> Option<Duration> {
        self.mutex.lock_queue().ok()?.spec.lease
    }

    fn metrics(&self) -> JobMetrics<'_> {
        // Jobs without a record may have a name for each invoice, which would be too many series.
        let name = if self.has_record() { self.mutex.name() } else { "" };
        JobMetrics::new(self.mutex.engine().kind, name)
    }

    fn check(&self) -> Result<()> {
        self.tick.as_deref().map_or(Ok(()), Self::check_tick).map_err(|error| error.with_lock(self.mutex.name()))?;
        let refuse = |why: &'static str, advice: &'static str| {
            Err(Error::misconfigured(why).with_advice(advice).with_lock(self.mutex.name()))
        };
        if self.max_attempts == Some(0) {
            return refuse("max_attempts is zero, so the job could never run", "count the first run too");
        }
        match (self.at_least, self.at_most, self.start_within) {
            (Some(Duration::ZERO), ..) => refuse("at_least is zero, so it would skip nothing", "leave it out"),
            (_, Some(Duration::ZERO), _) => {
                refuse("at_most is zero, so the job could never run", "leave it out for no limit")
            }
            (.., Some(Duration::ZERO)) => {
                refuse("start_within is zero, so the job could never run", "leave it out for no limit")
            }
            _ => Ok(()),
        }
    }

    /// Returns the job of a run that begins now. A schedule gives it its tick.
    fn for_run(&self) -> Result<Self> {
        self.check()?;
        #[cfg(feature = "schedule")]
        if self.schedule.is_some() && self.due.is_none() {
            return self.clone().with_due_time(self.mutex.engine().clock.wall_time());
        }
        Ok(self.clone())
    }

    /// Fails if the job has a time limit, but the clock can't set an alarm for it.
    pub(crate) fn check_timer(&self) -> Result<()> {
        let engine = self.mutex.engine();
        let checked = self.at_most.map_or(Ok(()), |_| engine.clock.check());
        checked.map_err(|error| error.with_lock(self.mutex.name()).with_backend(engine.kind))
    }

    /// Starts a run with an existing guard of this job's mutex. Records the start, unless [`tick`](Self::tick) or
    /// [`at_least`](Self::at_least) skips it. Use this instead of [`run`](Self::run) for work that isn't a future, such
    /// as a child process. The caller releases the guard. Use a new guard for each run.
    ///
    /// # Errors
    ///
    /// Any error of [`run`](Self::run), `Misconfigured` if `guard` belongs to another lock, and `Lost` if the mutex is
    /// no longer held. That includes `Failed` for a tick that has failed or crashed earlier. Don't begin the work after
    /// an error, or the job might run twice.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the start may or may not be recorded.
    ///
    /// # Cost
    ///
    /// A read and a durable write; nothing without a tick or `at_least`. Many ticks add [more](Self::run).
    pub async fn start(&self, guard: &FencedGuard) -> Result<JobStart> {
        let mut claim = JobClaim::new(self.for_run()?);
        self.mutex.check_guard(guard)?;
        let started = claim.start(guard).await.and_then(|decision| match decision {
            Ok(run) => Ok(JobStart::Started(run)),
            Err(no_run) => no_run.into_recent_run().map(JobStart::Recent),
        });
        if started.is_err() {
            claim.withdraw_or_log().await;
        }
        if let Ok(JobStart::Recent(run)) = &started {
            self.check_skip_for(&claim, run)?;
        }
        started
    }

    /// Runs `work` under the lock, unless [`skip_if_held`](Self::skip_if_held), [`tick`](Self::tick) or
    /// [`at_least`](Self::at_least) skips the run.
    ///
    /// A job that may have won the lock tries to start for one lease from its first error, because other machines may
    /// have skipped for it. If it loses the lock before the work begins, it acquires the lock again. After the work, it
    /// tries for one lease to record the end. If that fails, the run counts as crashed, but this method still returns
    /// the work's result. On a backend without leases, that time is 30 s.
    ///
    /// A run with a tick or an interval is judged when its work ends. A lease that runs out afterwards doesn't fail it,
    /// and neither does a session that breaks, if the server has accepted the record of the end.
    ///
    /// # Errors
    ///
    /// - `Failed` if the work returns an error. That error is the [`source`](std::error::Error::source), which you can
    ///   downcast. If it shows a credential, a [masked copy](Error::with_source) of its text takes its place.
    /// - `Failed` without a source if the [tick](Self::tick) has failed or crashed earlier, and is not repeated.
    /// - `Overran` if the work reaches [`at_most`](Self::at_most).
    /// - `Lost` if the lock is lost, in which case running work is dropped.
    /// - `TimedOut` for a missed tick.
    /// - `Misconfigured` for a zero duration or an invalid tick.
    /// - `Unsupported` for a tick or an interval on a backend without records.
    /// - Any error of [`Lock::acquire`](crate::Lock::acquire). An outage is an error, never a reason to skip.
    ///
    /// `Failed` and `Overran` are never [retryable](Error::is_retryable), because part of the work may have been done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases the lock in the background. The run counts as crashed.
    ///
    /// # Cost
    ///
    /// One [`Lock::acquire`](crate::Lock::acquire) and one [`Guard::release`]. A tick or an interval adds a
    /// fencing token, a read and two durable writes. An interval with `skip_if_held` adds a read before the acquire.
    /// A skip near the interval's end costs only that read, and an earlier one also takes the lock.
    ///
    /// Once a job has 16 ticks, a new named one adds a durable write and at least two reads; about six after 10 000.
    #[allow(clippy::manual_async_fn, reason = "callers can't prove an async fn Send if the work's error is boxed")]
    pub fn run<F, Fut>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<JobOutcome<<Fut::Output as JobReturn>::Value>>> + Send
    where
        F: FnOnce(Held) -> Fut + Send,
        Fut: Future + Send,
        Fut::Output: JobReturn<Value: Send> + Send,
    {
        async move {
            match Box::pin(self.begin()).await? {
                Err(no_run) => no_run.into_outcome(),
                Ok((guard, run)) => self.do_work(guard, run, work).await.0,
            }
        }
    }

    /// Does the work of a run that has begun, records its end, and releases the lock.
    async fn do_work<F, Fut, T>(&self, guard: Guard, run: JobRun, work: F) -> (Result<JobOutcome<T>>, RunEnd)
    where
        F: FnOnce(Held) -> Fut + Send,
        Fut: Future<Output: JobReturn<Value = T> + Send> + Send,
        T: Send,
    {
        let limit = self.at_most.unwrap_or(Duration::MAX);
        let began = self.mutex.engine().clock.now();
        let ended = {
            let clock = self.mutex.engine().clock.clone();
            let limited = async {
                match either(pin!(work(guard.held())), pin!(Sleep::new(clock, limit))).await {
                    Either::First(done) => Some(done.into_result()),
                    Either::Second(()) => None,
                }
            };
            either(pin!(guard.lost()), pin!(limited)).await
        };

        let worked = match ended {
            Either::First(reason) => Err(self.add_context(Error::lost(reason))),
            Either::Second(Some(done)) => done.map_err(|cause| self.failed(cause)),
            Either::Second(None) => Err(self.overran()),
        };
        self.end(run, guard, worked, began).await
    }
}
