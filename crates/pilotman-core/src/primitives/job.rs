//! Scheduled jobs that run in one process at a time.
//!
//! With `at_least`, the last run is kept in the mutex's *record*, a small entry that the backend stores.

use std::fmt;
use std::future::{Future, pending};
use std::pin::pin;
use std::time::Duration;

use super::records::{Records, mutex_holders};
use super::{FencedGuard, Guard, Held, Mutex};
use crate::backend::{Holder, NewRecord, RecordKind, RecordVersion};
use crate::clock::Sleep;
use crate::engine::select::{Either, either};
use crate::{Error, Result};

mod claim;
mod retries;

pub use claim::JobClaim;

/// The pause between attempts while too many nodes of a quorum are quarantined.
const QUARANTINE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The least time for which the record of a run is kept, so that an operator can look it up.
const RECORD_LIFETIME: Duration = Duration::from_secs(30 * 24 * 60 * 60);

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
/// let job = locks.mutex("invoices").job().skip_if_held().at_least(Duration::from_secs(300)).at_most(Duration::from_secs(3600));
/// match job.run(async |_held| send_invoices().await).await? {
///     JobOutcome::Ran(count) => println!("sent {count} invoices"),
///     JobOutcome::Failed(error) => eprintln!("no invoices were sent: {error}"),
///     other => println!("{other}"),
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
    at_least: Option<Duration>,
    pub(crate) at_most: Option<Duration>,
    retry_failed: bool,
    owner_pid: Option<u32>,
}

/// The outcome of a [`Job`].
#[derive(Debug)]
#[non_exhaustive]
#[must_use = "the job may have failed"]
pub enum JobOutcome<T> {
    /// The job ran and returned this.
    Ran(T),
    /// The job was skipped because it is already running. Contains the holder, if the backend reports it.
    SkippedHeld(Option<Holder>),
    /// The job was skipped because it ran less than [`at_least`](Job::at_least) ago.
    SkippedRecent(LastRun),
    /// The job exceeded [`at_most`](Job::at_most). Async work is dropped and has no result. Blocking work is asked to
    /// stop and keeps the lock until it returns; this variant then contains its result.
    Overran(Option<T>),
    /// The job ran and failed.
    Failed(Box<dyn std::error::Error + Send + Sync>),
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
            Self::Overran(_) => f.write_str("the job took longer than allowed"),
            Self::Failed(error) => write!(f, "the job failed: {error}"),
        }
    }
}

/// The last run of a [`Job`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LastRun {
    /// The process that ran the job, such as `pid 4711 on web-1`.
    pub owner: String,
    /// The time since the job acquired the lock, by the server's clock.
    pub ago: Duration,
    /// Whether the job succeeded, or `None` if it was killed or could not record its outcome.
    pub succeeded: Option<bool>,
}

impl fmt::Display for LastRun {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let how = match self.succeeded {
            Some(true) => "ran",
            Some(false) => "failed",
            None => "started an unfinished run",
        };
        write!(f, "the job {how} {} s ago ({})", self.ago.as_secs(), crate::error::printable_name(&self.owner))
    }
}

/// What the work of a [`Job`] can return: `()`, or a `Result` whose error makes the job [`Failed`](JobOutcome::Failed).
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
    /// The job ran less than [`at_least`](Job::at_least) ago, and must be skipped.
    Recent(LastRun),
}

/// A run whose start has been recorded. It counts as failed unless [`finish`](Self::finish) records a success.
#[derive(Debug, Clone)]
pub struct JobRun {
    /// Where the run is recorded, and the `at_least` interval. `None` if the job has no such interval.
    record: Option<(Records, Duration)>,
    token: u64,
    pid: u32,
    warning: Option<&'static str>,
}

/// The result of `Job::begin`.
pub(crate) enum BeginOutcome<T> {
    Skipped(JobOutcome<T>),
    Running(Guard, JobRun),
}

impl Job {
    pub(crate) fn new(mutex: &Mutex) -> Self {
        Self {
            mutex: mutex.clone(),
            skip_if_held: false,
            at_least: None,
            at_most: None,
            retry_failed: false,
            owner_pid: None,
        }
    }

    /// Skips the job if it is already running. The default is to wait for that run to finish.
    ///
    /// On a quorum, the job still waits for the end of a [quarantine](Error::is_quarantine).
    #[must_use]
    pub fn skip_if_held(self) -> Self {
        Self { skip_if_held: true, ..self }
    }

    /// Skips the job if it ran less than `interval` ago on any machine. Use this when several machines schedule the
    /// same job. The interval starts when the job gets the lock, and is measured by the server's clock. All callers
    /// should use the same interval.
    ///
    /// The interval must cover the spread of start times across machines, and be shorter than the period of the
    /// schedule. A few minutes are enough for a nightly job.
    ///
    /// A run starts the interval even if it fails, panics or is killed; see [`retry_failed`](Self::retry_failed).
    #[must_use]
    pub fn at_least(self, interval: Duration) -> Self {
        Self { at_least: Some(interval), ..self }
    }

    /// Limits how long the job may run. At the limit, async work is dropped and the lock is released. Blocking work is
    /// asked to stop, and keeps the lock until it returns.
    #[must_use]
    pub fn at_most(self, limit: Duration) -> Self {
        Self { at_most: Some(limit), ..self }
    }

    /// Lets the job run again within the [`at_least`](Self::at_least) interval if the last run did not succeed.
    #[must_use]
    pub fn retry_failed(self) -> Self {
        Self { retry_failed: true, ..self }
    }

    /// Sets the pid shown in [`LastRun::owner`], which defaults to the current process. Use this when holding the lock
    /// on behalf of another process on the same host.
    #[must_use]
    pub fn owner_pid(self, pid: u32) -> Self {
        Self { owner_pid: Some(pid), ..self }
    }

    /// Returns the last run that had an [`at_least`](Self::at_least) interval, on any machine. A run that is still in
    /// progress counts. Returns `None` if there is no record, or if the last start was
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
        let record = Records::new(&self.mutex, RecordKind::Job)?.read().await?;
        let record = record.filter(|record| !record.value.starts_with(State::Withdrawn.as_str()));
        Ok(record.map(|record| LastRun::parse(&record.value, record.age)))
    }

    fn check(&self) -> Result<()> {
        let refuse = |why: &'static str, advice: &'static str| {
            Err(Error::misconfigured(why).with_advice(advice).with_lock(self.mutex.name()))
        };
        match (self.at_least, self.at_most) {
            (Some(Duration::ZERO), _) => refuse("at_least is zero, so it would skip nothing", "leave it out"),
            (_, Some(Duration::ZERO)) => {
                refuse("at_most is zero, so the job could never run", "leave it out for no limit")
            }
            _ => Ok(()),
        }
    }

    /// Fails if the job has a time limit, but the clock can't set an alarm for it.
    pub(crate) fn check_timer(&self) -> Result<()> {
        let engine = self.mutex.engine();
        let checked = self.at_most.map_or(Ok(()), |_| engine.clock.check());
        checked.map_err(|error| error.with_lock(self.mutex.name()).with_backend(engine.kind))
    }

    /// Acquires the lock. Returns `None` if the job must be skipped because it is already running.
    async fn acquire(&self) -> Result<Option<Guard>> {
        self.check()?;
        let lock = match self.at_least {
            // Fail before acquiring the lock if the backend can't store records.
            Some(_) => &Records::new(&self.mutex, RecordKind::Job).and_then(|_| self.mutex.fenced())?.0,
            None => &*self.mutex,
        };
        if !self.skip_if_held {
            return lock.acquire().await.map(Some);
        }
        loop {
            match lock.try_acquire().await {
                Err(error) if error.is_quarantine() => {}
                result => return result,
            }
            Sleep::new(self.mutex.engine().clock.clone(), QUARANTINE_POLL_INTERVAL).await;
        }
    }

    /// Acquires the lock and records the start, or returns the reason for skipping the job. `cancelled` ends only the
    /// wait for the lock: a job that holds it goes on, because the other machines skip for it.
    pub(crate) async fn begin<T>(&self, cancelled: impl Future<Output = Error> + Send) -> Result<BeginOutcome<T>> {
        let (mut claim, mut cancelled) = (JobClaim::new(self.clone()), pin!(cancelled));
        let (result, guard) = loop {
            let acquired = match either(cancelled.as_mut(), pin!(self.acquire())).await {
                Either::First(error) => break (Err(error), None),
                Either::Second(acquired) => acquired,
            };
            let (error, guard) = match acquired {
                Ok(Some(guard)) => match claim.start(&guard).await {
                    Ok(JobStart::Started(run)) => return Ok(BeginOutcome::Running(guard, run)),
                    Ok(JobStart::Recent(last)) => break (Ok(last), Some(guard)),
                    Err(error) => (error, Some(guard)),
                },
                Ok(None) => match claim.confirm_refusal().await {
                    Ok(()) => {
                        let holder = mutex_holders(&self.mutex).await.ok().and_then(|all| all.into_iter().next());
                        return Ok(BeginOutcome::Skipped(JobOutcome::SkippedHeld(holder)));
                    }
                    Err(error) => (error, None),
                },
                Err(error) => (error, None),
            };
            let pause = match claim.pause_after(error) {
                Ok(pause) => pause,
                Err(error) => break (Err(error), guard),
            };
            drop(guard);
            Sleep::new(self.mutex.engine().clock.clone(), pause).await;
        };
        if result.is_err() {
            claim.withdraw_or_log().await;
        }
        if let Some(guard) = guard {
            // No work ran, so a loss doesn't matter.
            let _ = guard.release_after_work().await;
        }
        result.map(|last| BeginOutcome::Skipped(JobOutcome::SkippedRecent(last)))
    }

    /// Starts a run with an existing guard of this job's mutex. Records the start, unless the job ran less than
    /// [`at_least`](Self::at_least) ago. Use this instead of [`run`](Self::run) for work that isn't a future, such as a
    /// child process. The caller releases the guard. Use a new guard for each run.
    ///
    /// # Errors
    ///
    /// Any error of [`run`](Self::run), `Misconfigured` if `guard` belongs to another lock, and `Lost` if the mutex is
    /// no longer held. Don't begin the work after an error, or the job might run twice.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the start may or may not be recorded.
    ///
    /// # Cost
    ///
    /// A read and a durable write; nothing without `at_least`.
    pub async fn start(&self, guard: &FencedGuard) -> Result<JobStart> {
        self.check()?;
        self.mutex.check_guard(guard)?;
        let mut claim = JobClaim::new(self.clone());
        let started = claim.start(guard).await;
        if started.is_err() {
            claim.withdraw_or_log().await;
        }
        started
    }

    /// Runs `work` under the lock, unless [`skip_if_held`](Self::skip_if_held) or [`at_least`](Self::at_least) skips
    /// the run.
    ///
    /// A job that may have won the lock tries to start for 5 s from its first error, because other machines may have
    /// skipped for it. If it loses the lock before the work begins, it acquires the lock again.
    ///
    /// # Errors
    ///
    /// Any error of [`Lock::acquire`](crate::Lock::acquire). `Lost` if the lock is lost, in which case the work is
    /// dropped. `Misconfigured` for a zero duration. `Unsupported` for [`at_least`](Self::at_least) on
    /// a backend without records. An outage is an error, never a reason to skip.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the work and releases the lock in the background. The run counts as failed.
    ///
    /// # Cost
    ///
    /// One [`Lock::acquire`](crate::Lock::acquire) and one [`Guard::release`]. [`at_least`](Self::at_least) adds a
    /// fencing token, a read and two durable writes.
    pub async fn run<F, Fut>(&self, work: F) -> Result<JobOutcome<<Fut::Output as JobReturn>::Value>>
    where
        F: FnOnce(Held) -> Fut + Send,
        Fut: Future + Send,
        Fut::Output: JobReturn<Value: Send> + Send,
    {
        let (guard, run) = match Box::pin(self.begin(pending())).await? {
            BeginOutcome::Skipped(outcome) => return Ok(outcome),
            BeginOutcome::Running(guard, run) => (guard, run),
        };
        let limit = self.at_most.unwrap_or(Duration::MAX);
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
        let outcome = match ended {
            Either::First(reason) => {
                return Err(Error::lost(reason).with_lock(guard.name()).with_backend(guard.backend_kind()));
            }
            Either::Second(Some(Ok(done))) => JobOutcome::Ran(done),
            Either::Second(Some(Err(error))) => JobOutcome::Failed(error),
            Either::Second(None) => JobOutcome::Overran(None),
        };
        run.end(guard, outcome).await
    }
}

impl JobRun {
    /// Returns what an operator should know about this start, such as a last run that was ignored because it is dated
    /// in the future. The warning is also logged.
    pub fn warning(&self) -> Option<&str> {
        self.warning
    }

    /// Records how the run ended. Call it before the guard is released.
    ///
    /// The release may then report that the lock was lost. For that case, keep a clone of this `JobRun` and call
    /// `finish(false)` on the clone: a recorded failure overrides a recorded success.
    ///
    /// # Errors
    ///
    /// If the backend can't write the record within two operation timeouts. The run then counts as failed.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the end may or may not be recorded.
    ///
    /// # Cost
    ///
    /// A durable write, and for a failure also a read; nothing without [`at_least`](Job::at_least).
    pub async fn finish(self, succeeded: bool) -> Result<()> {
        self.record_end(if succeeded { State::Succeeded } else { State::Failed }).await
    }

    /// Records that the work never began, so that this run doesn't start the [`at_least`](Job::at_least) interval. Call
    /// it instead of [`finish`](Self::finish), which has the same errors, cancel safety and cost.
    pub async fn withdraw(self) -> Result<()> {
        self.record_end(State::Withdrawn).await
    }

    /// Records the outcome and releases the lock. Fails if the lock was lost.
    pub(crate) async fn end<T>(self, guard: Guard, outcome: JobOutcome<T>) -> Result<JobOutcome<T>> {
        guard.ensure_held()?;
        let succeeded = matches!(outcome, JobOutcome::Ran(_));
        if let Err(error) = self.clone().finish(succeeded).await {
            tracing::warn!(%error, "the end of a job could not be recorded, so the run counts as failed");
        }
        let released = guard.release_after_work().await;
        if succeeded
            && released.is_err()
            && let Err(error) = self.finish(false).await
        {
            tracing::warn!(%error, "the job lost its lock, but may still count as a successful run");
        }
        released.map(|()| outcome)
    }

    async fn record_end(&self, state: State) -> Result<()> {
        let Some((records, _)) = &self.record else { return Ok(()) };
        retries::record_end(records, || self.try_record_end(records, state)).await
    }

    async fn try_record_end(&self, records: &Records, state: State) -> Result<()> {
        // A run may have failed because the server lost its lock and its record. A new record would start the interval
        // again, and so could skip the next run.
        if matches!(state, State::Failed) {
            match records.read().await {
                Ok(stored) if stored.as_ref().is_none_or(|stored| stored.version.token != self.token) => return Ok(()),
                Err(error) if error.is_outage() => return Err(error),
                // The write replaces an unreadable record, or reports why it can't.
                _ => {}
            }
        }
        // A rejected write is not an error: it means that a later holder has replaced the record.
        self.write(state).await.map(drop)
    }

    /// Returns `false` if a later holder has already written the record.
    async fn write(&self, state: State) -> Result<bool> {
        match self.record.as_ref().zip(self.to_record(state)) {
            Some(((records, _), record)) => records.write(record).await,
            None => Ok(true),
        }
    }

    fn to_record(&self, state: State) -> Option<NewRecord> {
        let (records, at_least) = self.record.as_ref()?;
        let version = RecordVersion { token: self.token, revision: state as u32 };
        let owner = crate::labels::describe_pid(self.pid, records.engine.labels.as_str());
        let value = format!("{} {owner}", state.as_str());
        Some(NewRecord { version, value, keep: Some(RECORD_LIFETIME.max(*at_least)) })
    }
}

/// The recorded state of a run. The discriminant is the record's revision, so a later variant overrides an earlier one.
#[derive(Clone, Copy)]
enum State {
    Running,
    Succeeded,
    Failed,
    /// The start may have been recorded, but the work never began.
    Withdrawn,
}

impl State {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Failed => "failed",
            Self::Succeeded => "succeeded",
            Self::Withdrawn => "withdrawn",
        }
    }
}

impl LastRun {
    fn parse(record: &str, ago: Duration) -> Self {
        let (state, owner) = record.split_once(' ').unwrap_or((record, "another process"));
        let succeeded = match state {
            "succeeded" => Some(true),
            "failed" => Some(false),
            _ => None,
        };
        Self { owner: owner.to_owned(), ago, succeeded }
    }
}
