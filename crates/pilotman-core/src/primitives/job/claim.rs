//! Takes one run of a job from its first attempt to its recorded start, which may need several holds.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::history::History;
use super::retries::{END_TIMEOUTS, StartRetries};
use super::run::{Start, State};
use super::status::read_history;
use super::{Job, JobRun, JobStart, JobState, LastRun};
use crate::backend::{Record, RecordKind, SHORT_OUTAGE};
use crate::clock::{Sleep, Time};
use crate::primitives::election::newer_record_error;
use crate::primitives::records::Records;
use crate::select::{Either, either, within};
use crate::{Error, ErrorKind, Guard, LossReason, Result};

/// The first and the longest pause between a waiter's reads of the record. A winner normally starts at once.
const READ_INTERVALS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(4));

const FUTURE_RUN_WARNING: &str =
    "the job's last run is dated in the future and was ignored; check the clock of the server that stores it";

/// What one run of a job remembers between its attempts.
///
/// The library and the command acquire the lock in their own ways, and leave each decision to this type. A grant goes
/// to `start`, a refusal to `confirm_refusal`, and any error to `pause_after`. A caller that gives up calls `withdraw`.
/// A wait that follows a refused attempt goes through `wait`.
#[derive(Debug)]
pub struct JobClaim {
    job: Job,
    arrival: Time,
    /// Whether the caller limits the wait, in place of `skip_if_held`.
    has_own_limit: bool,
    /// The run for which the last wait was given up.
    skipped_for: Option<LastRun>,
    retries: StartRetries,
    /// Why the last hold was lost.
    loss: Option<Error>,
    /// Whether a request was unsettled before the current attempt.
    had_unsettled: bool,
    /// The starts that may be on record, oldest first.
    starts: Vec<JobRun>,
    warning: Option<String>,
}

impl JobClaim {
    /// Begins a run. Sends nothing.
    pub fn new(job: Job) -> Self {
        let (retries, arrival) = (StartRetries::new(job.mutex.engine()), job.mutex.engine().clock.now());
        Self {
            job,
            arrival,
            has_own_limit: false,
            skipped_for: None,
            retries,
            loss: None,
            had_unsettled: false,
            starts: Vec::new(),
            warning: None,
        }
    }

    /// Says whether the caller limits the wait for a tick.
    #[must_use]
    pub fn with_own_limit(self, has_own_limit: bool) -> Self {
        Self { has_own_limit, ..self }
    }

    /// Returns what the record has shown that an operator should know, whether or not the job has started.
    pub fn take_warning(&mut self) -> Option<String> {
        self.warning.take()
    }

    fn warn(&mut self, warning: String) {
        if self.warning.as_ref() != Some(&warning) {
            tracing::warn!(lock.name = self.job.mutex.name(), lock.backend = self.job.mutex.engine().kind, "{warning}");
            self.warning = Some(warning);
        }
    }

    /// Runs a wait for the lock. A job with a tick reads its record before and during the wait, and ends the wait with
    /// `None` once the record gives a reason to skip.
    #[allow(clippy::future_not_send, reason = "the command's wait is not Send")]
    pub async fn wait<T>(&mut self, wait: impl Future<Output = Result<Option<T>>>) -> Result<Option<T>> {
        if self.job.tick.is_none() {
            return wait.await;
        }
        let clock = self.job.mutex.engine().clock.clone();
        // A winner that has died before its start keeps the lock for one lease.
        let limit = match self.job.skip_if_held && !self.has_own_limit {
            true => self.job.mutex.lock_queue()?.spec.lease.unwrap_or_default().saturating_add(SHORT_OUTAGE),
            false => Duration::MAX,
        };
        if self.look_for_skip().await? {
            return Ok(None);
        }
        let due = self.job.due.as_ref().filter(|_| !self.has_own_limit);
        let limit = due.map_or(limit, |due| limit.min(due.wait_end.since(clock.now())));
        let watch = async {
            let (mut pause, longest) = READ_INTERVALS;
            loop {
                Sleep::new(clock.clone(), pause).await;
                if self.look_for_skip().await? {
                    return Ok(None);
                }
                pause = longest.min(pause * 2);
            }
        };
        match within(&clock, limit, either(pin!(wait), pin!(watch))).await {
            Some(Either::First(result) | Either::Second(result)) => result,
            None => Ok(None),
        }
    }

    async fn look_for_skip(&mut self) -> Result<bool> {
        match self.read_without_lock().await {
            Ok(run) => self.skipped_for = run.filter(|run| !self.waits_for(run)),
            // The wait has its own rules for outages, and a read follows it in any case.
            Err(error) if error.is_outage() => tracing::debug!(%error, "a waiting job can't read its record"),
            Err(error) => return Err(error),
        }
        Ok(self.is_skipped())
    }

    /// Returns whether the last wait was given up for a run on record.
    pub(crate) fn is_skipped(&self) -> bool {
        self.skipped_for.is_some()
    }

    fn waits_for(&self, run: &LastRun) -> bool {
        !self.job.skip_if_held && matches!(run.state, JobState::Running | JobState::Unfinished)
    }

    async fn read_without_lock(&mut self) -> Result<Option<LastRun>> {
        let waited = self.waited();
        let (record, history) = read_history(&self.job.mutex).await?;
        match record {
            Some(record) if self.own_start(&record).is_none() => self.run_in_the_way(&history, waited),
            _ => Ok(None),
        }
    }

    fn waited(&self) -> Duration {
        self.job.mutex.engine().clock.now().since(self.arrival)
    }

    /// Returns the run that keeps this one from starting: that of its tick, or one within the interval.
    fn run_in_the_way(&mut self, history: &History, waited: Duration) -> Result<Option<LastRun>> {
        #[cfg(feature = "schedule")]
        {
            self.job.schedule_warning(history).into_iter().for_each(|warning| self.warn(warning));
            if let Some(later) = self.job.later_due_run(history).filter(|_| !self.job.force) {
                if self.warning.is_none() {
                    let tick = self.job.tick.as_deref().unwrap_or_default();
                    self.warn(format!("the due time {tick} is skipped, because all runs on record were due later"));
                }
                return Ok(Some(later.clone()));
            }
        }
        let Job { tick, at_least, retry_failed, retry_pause, force, .. } = &self.job;
        let of_tick = history.runs_with_ticks().map(|(_, run)| run).find(|run| run.tick == *tick);
        // Counting from the grant would repeat a job that takes longer than its interval, once for each waiter.
        let is_recent = |run: &&LastRun| at_least.is_some_and(|interval| run.ago < interval.saturating_add(waited));
        let recent = history.last.as_ref().filter(is_recent);
        let is_retried = |run: &LastRun| match run.state {
            JobState::Running | JobState::Unfinished => false,
            JobState::Succeeded => *force,
            JobState::Failed | JobState::Crashed => {
                *force || *retry_failed && run.ago.saturating_sub(run.duration.unwrap_or_default()) >= *retry_pause
            }
        };
        let run = of_tick.into_iter().chain(recent).find(|run| !is_retried(run));
        // A later holder has carried a crash forward. It may be this claim's own start, whose work never began.
        if !self.starts.is_empty()
            && run.is_some_and(|run| run.succeeded.is_none() && (history.is_withdrawn || history.earlier.contains(run)))
        {
            self.retries.give_up();
            return Err(self
                .loss
                .clone()
                .unwrap_or_else(|| Error::lost(LossReason::Gone).with_lock(self.job.mutex.name())));
        }
        Ok(run.cloned())
    }

    /// Records the start, unless the job must be skipped. Repeats its requests only while `guard` is held.
    pub async fn start(&mut self, guard: &Guard) -> Result<JobStart> {
        self.retries.note_grant();
        loop {
            let error = match self.try_start(guard).await {
                Err(error) if error.is_outage() => error,
                result => return result,
            };
            guard.ensure_held()?;
            let pause = self.pause_after(error)?;
            Sleep::new(self.job.mutex.engine().clock.clone(), pause).await;
        }
    }

    async fn try_start(&mut self, guard: &Guard) -> Result<JobStart> {
        let token = guard.token().unwrap_or_default();
        let run = JobRun { start: None, token, warning: None, exit_status: None, outcome: None };
        if !self.job.has_record() {
            return guard.ensure_held().map(|()| JobStart::Started(run));
        }
        let (records, waited) = (Records::new(&self.job.mutex, RecordKind::Job)?.of_holder(), self.waited());
        let record = records.read().await?;
        let is_in_future = record.as_ref().is_some_and(|record| record.age == Duration::MAX);
        if is_in_future && self.job.at_least.is_some() {
            self.warn(FUTURE_RUN_WARNING.into());
        }
        let (history, time) = match record.as_ref().and_then(|record| Some((record, self.own_start(record)?))) {
            // A second write with the same token keeps the record's age.
            Some((record, own)) if record.version.token == token => (own.history.clone(), own.time),
            Some((record, own)) => (own.history.after(record.age), records.engine.clock.now()),
            None => {
                let history = History::of(record.as_ref()).with_unfinished_as(JobState::Crashed);
                if let Some(last) = self.run_in_the_way(&history, waited)? {
                    return Ok(JobStart::Recent(last));
                }
                if self.job.due.as_ref().is_some_and(|due| records.engine.clock.now() >= due.start_by) {
                    return Err(self.missed("it could not start within the limit of start_within"));
                }
                (history, records.engine.clock.now())
            }
        };
        guard.ensure_held()?;
        let start = Some(Arc::new(Start { job: self.job.clone(), records, history, time }));
        let run = JobRun { start, warning: self.warning.clone(), ..run };
        // Remember the start first, because the caller may drop this future.
        self.starts.push(run.clone());
        let written = run.write(State::Running).await;
        if written.as_ref().map_or_else(Error::has_no_effect, |is_written| !is_written) {
            self.starts.pop();
        }
        let is_written = written?;
        guard.ensure_held()?;
        if !is_written {
            self.retries.give_up();
            return Err(newer_record_error(token).with_lock(guard.name()));
        }
        Ok(JobStart::Started(run))
    }

    /// Returns the start of this claim that the record shows.
    fn own_start(&self, record: &Record) -> Option<&Start> {
        // A server that has lost its data may issue a token twice, so compare the owner too.
        let is_shown = |run: &&JobRun| {
            run.to_record(State::Running).is_some_and(|own| own.version == record.version && own.value == record.value)
        };
        self.starts.iter().find(is_shown)?.start.as_deref()
    }

    /// Fails if a refusal is no reason to skip the job, and with `TimedOut` if that misses its tick. Returns the run
    /// for which a job with a tick is skipped, or `None` if all there is to say is that others hold the lock.
    ///
    /// A winner records its start after its grant. A caller that hasn't waited gives it until `deadline` for that.
    pub async fn confirm_refusal(&mut self, deadline: Time) -> Result<Option<LastRun>> {
        if let Some(run) = self.skipped_for.take() {
            return Ok(Some(run));
        }
        let clock = self.job.mutex.engine().clock.clone();
        while self.job.tick.is_some() {
            if let Some(run) = self.read_without_lock().await? {
                return Ok(Some(run).filter(|run| !self.waits_for(run)));
            }
            if clock.now() >= deadline {
                return Err(self.missed("others kept the lock").with_advice("check whether an earlier run hangs"));
            }
            Sleep::until(clock.clone(), deadline.min(clock.now().after(READ_INTERVALS.0))).await;
        }
        // While this job's start may be on record, the holder may be a machine that skips for it. Then only the record
        // of a later run counts.
        let Some((loss, own)) = self.loss.as_ref().zip(self.starts.last()) else {
            // A request that arrived late keeps the lock beyond its lapse. Only the record shows that the job has run.
            let is_in_doubt = self.job.has_record() && (self.had_unsettled || self.has_unsettled());
            if is_in_doubt && self.read_without_lock().await?.is_none() {
                return Err(Error::unsettled().with_lock(self.job.mutex.name()));
            }
            return Ok(None);
        };
        let is_run = |record: &Record| !History::of(Some(record)).is_withdrawn && self.own_start(record).is_none();
        match Records::new(&self.job.mutex, RecordKind::Job)?.read().await? {
            Some(record) if record.version.token > own.token && is_run(&record) => Ok(None),
            _ => Err(loss.clone()),
        }
    }

    fn missed(&self, why: &str) -> Error {
        self.job.missed(self.job.tick.as_deref().unwrap_or_default(), why)
    }

    fn has_unsettled(&self) -> bool {
        self.job.mutex.lock_queue().is_ok_and(|queue| queue.has_unsettled(self.arrival))
    }

    /// Returns the pause before the next attempt, or the error if it is final.
    pub fn pause_after(&mut self, error: Error) -> Result<Duration> {
        if error.kind() == ErrorKind::Lost {
            self.loss = Some(error.clone());
        }
        self.had_unsettled = self.has_unsettled();
        match self.retries.pause_after(&error) {
            Some(pause) => {
                tracing::debug!(%error, "the job can't start yet; trying again");
                Ok(pause)
            }
            None if self.starts.is_empty() => Err(error),
            None => Err(error.may_have_taken_effect()),
        }
    }

    /// Withdraws a start that may be on record, so that the next run isn't skipped. That also works if the start
    /// reaches the server later.
    pub async fn withdraw(&self) -> Result<()> {
        match self.starts.last() {
            Some(run) => run.clone().withdraw().await,
            None => Ok(()),
        }
    }

    pub(super) async fn withdraw_or_log(&self) {
        if let Err(error) = self.withdraw().await {
            tracing::warn!(%error, "the job did not start, but may count as an unfinished run");
        }
    }

    /// Returns how long to wait for a silent server after the run. `None` if the job has no record or no server.
    pub fn end_timeout(&self) -> Option<Duration> {
        let mutex = &self.job.mutex;
        (self.job.has_record() && mutex.engine().adapter.has_outages).then(|| mutex.record_timeout() * END_TIMEOUTS)
    }
}
