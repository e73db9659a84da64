//! Takes one run of a job from its first attempt to its recorded start, which may need several holds.

use std::sync::Arc;
use std::time::Duration;

use super::history::History;
use super::retries::{END_TIMEOUTS, StartRetries, may_pass_after_start};
use super::run::{Start, State};
use super::status::read_history;
use super::{Decision, Job, JobNotice, JobRun, JobState, LastRun, MissCause, NoRun, Ticks};
use crate::backend::{BackendError, Effect, Record, RecordKind, RecordVersion};
use crate::clock::{Sleep, Time};
use crate::records::{Records, announce, newer_record_error};
use crate::{Error, ErrorKind, Guard, LossReason, Result, neighbours};

mod interval;
mod memory;
mod neighbour;
mod wait;

pub(super) use memory::TickMemory;

const FUTURE_RUN_WARNING: &str =
    "the job's last run is dated in the future and was ignored; check the clocks of this machine and its server";
/// How long a scheduler that had no time to wait gives the holder to record its start.
const LATE_START_GRACE: Duration = Duration::from_millis(500);

/// What one run of a job remembers between its attempts.
///
/// The library and the command acquire the lock in their own ways, and leave each decision to this type. A grant goes
/// to `start`, a refusal to `confirm_refusal` and then to `check_holder`, and any error to `pause_after`. A caller that
/// gives up calls `withdraw`. An attempt goes through `attempt`, and a wait after its refusal through `wait`. A job
/// with a tick has these states:
///
/// ```text
///            an error that may pass: pause_after
///        +-----------------------------------------+
///        v                                         |
///   attempting ------------granted----------> starting ---the start is on record---> running
///        |                                     ^   |
///     refused                           granted|   +-----the tick has run----------> skipped
///        v                                     |
///    watching ---the tick isn't running---> queued ------the wait has ended--------> missed
///        |    <--another has started it----    |
///        +-------------------------------------+---------the tick has run----------> skipped
/// ```
///
/// A claim that is *watching* only reads the record, and one that is *queued* also waits for the lock. An error in any
/// state leads back to *attempting*. If it is final, it ends the claim, whose start is then withdrawn. The tick is also
/// *missed* if the wait ends during a watch, or the start would be too late or out of order. From *running* on,
/// a [`JobRun`] takes over.
#[derive(Debug)]
pub struct JobClaim {
    job: Job,
    arrival: Time,
    /// Whether the caller limits the wait, in place of `skip_if_held`.
    has_own_limit: bool,
    /// Whether a scheduler has a gap to report, which must not wait for a slow winner.
    pub(super) is_brief: bool,
    /// Whether a job with an interval has made the read before its attempt.
    has_read_first: bool,
    /// The record whose run that read has found outside the interval.
    old_record: Option<Record>,
    /// Whether such a job was due, and has waited for a holder.
    has_waited_while_due: bool,
    /// The run for which the job is skipped without the lock.
    skipped_for: Option<LastRun>,
    retries: StartRetries,
    /// Why the last hold was lost.
    loss: Option<Error>,
    /// Whether a request was unsettled before the current attempt.
    had_unsettled: bool,
    /// The starts that may be on record, oldest first.
    pub(super) starts: Vec<JobRun>,
    warning: Option<String>,
    pub(super) memory: TickMemory,
    /// The runs of others, as the last read has shown them.
    pub(super) history: History,
    /// The last error after which the job has tried again.
    pub(super) last_error: Option<Error>,
    /// Whether a scheduler's time to wait was over before its wait began, as after an outage.
    is_late: bool,
}

/// What the record has shown to a job that doesn't hold the lock.
#[derive(Clone, Default)]
struct Reading {
    record: Option<Record>,
    /// Whether a run of any tick may hold the lock.
    has_run_in_progress: bool,
    in_the_way: Option<LastRun>,
    is_overtaken: bool,
}

impl Reading {
    fn version(&self) -> Option<RecordVersion> {
        self.record.as_ref().map(|record| record.version)
    }
}

impl JobClaim {
    /// Begins a run. Sends nothing.
    pub fn new(job: Job) -> Self {
        announce(&job.mutex);
        let retries = StartRetries::new(&job);
        let arrival = job.mutex.engine().clock.now();
        Self {
            job,
            arrival,
            has_own_limit: false,
            is_brief: false,
            has_read_first: false,
            old_record: None,
            has_waited_while_due: false,
            skipped_for: None,
            retries,
            loss: None,
            had_unsettled: false,
            starts: Vec::new(),
            warning: None,
            memory: TickMemory::default(),
            history: History::default(),
            last_error: None,
            is_late: false,
        }
    }

    /// Says whether the caller limits the wait for the holder to start the job.
    #[must_use]
    pub fn with_own_limit(self, has_own_limit: bool) -> Self {
        Self { has_own_limit, ..self }
    }

    fn warn(&mut self, warning: String) {
        if self.warning.as_ref() != Some(&warning) {
            self.job.notify(JobNotice::Mismatch(warning.clone()));
            self.warning = Some(warning);
        }
    }

    /// Returns whether the last attempt or wait was given up for a run on record.
    pub fn is_skipped(&self) -> bool {
        self.skipped_for.is_some()
    }

    fn waits_for(&self, run: &LastRun) -> bool {
        !self.job.skip_if_held && run.is_in_progress()
    }

    async fn read_without_lock(&mut self) -> Result<Reading> {
        let waited = self.waited();
        let (record, mut history) = read_history(&self.job.mutex).await?;

        let mut reading = Reading {
            record: record.clone(),
            has_run_in_progress: history.last.as_ref().is_some_and(LastRun::is_in_progress),
            ..Reading::default()
        };
        if record.as_ref().is_some_and(|record| self.own_start(record).is_some()) {
            return Ok(reading);
        }
        self.job.add_paged_run(&mut history, false).await?;
        match self.judge(record.as_ref(), &history, waited)? {
            Err(NoRun::Recent(run)) => reading.in_the_way = Some(run),
            verdict => reading.is_overtaken = matches!(verdict, Err(NoRun::Missed(_, MissCause::Overtaken, _))),
        }
        Ok(reading)
    }

    fn waited(&self) -> Duration {
        self.job.mutex.engine().clock.now().since(self.arrival)
    }

    fn is_within_interval(&self, ago: Duration, waited: Duration) -> bool {
        // Counting from the grant would repeat a job that takes longer than its interval, once for each waiter.
        self.job.at_least.is_some_and(|interval| ago < interval.saturating_add(waited))
    }

    /// Returns the tick under which `history` has this run, or would have it.
    #[cfg_attr(not(feature = "schedule"), expect(unused_variables, reason = "only schedules have zones"))]
    fn tick_on_record<'a>(&'a self, history: &'a History) -> Option<&'a str> {
        #[cfg(feature = "schedule")]
        if let Some(run) = self.job.run_in_other_zone(history) {
            return run.tick.as_deref();
        }
        self.job.tick.as_deref()
    }

    /// Returns whether `run` is that of this job's tick, and not only one within its interval.
    pub fn is_run_of_tick(&self, run: &LastRun) -> bool {
        run.tick.is_some() && run.tick.as_deref() == self.tick_on_record(&self.history)
    }

    /// Remembers and reports what the record shows. Returns the run of this job's tick, unless that is its own start.
    fn note_record(&mut self, record: Option<&Record>, history: &History) -> Option<LastRun> {
        self.history = history.clone();
        let clock = &self.job.mutex.engine().clock;
        let tick = self.tick_on_record(history).filter(|_| self.carried_start(history).is_none()).map(str::to_owned);
        let of_tick = tick.and_then(|tick| self.memory.run_of(&tick, record, history, clock.now()));
        if let Some(run) = of_tick.as_ref().or(history.last.as_ref()) {
            self.memory.log_crash(&self.job, run);
        }
        self.job.metrics().last_success(&**clock, history.last_success);
        of_tick
    }

    /// Decides what the record means for this run. If it may start, returns how many attempts the record then counts.
    fn judge(&mut self, record: Option<&Record>, history: &History, waited: Duration) -> Result<Decision<u32>> {
        let of_tick = self.note_record(record, history);

        #[cfg(feature = "schedule")]
        {
            if self.job.is_overtaken(history) && of_tick.as_ref().is_none_or(|run| self.job.may_repeat(run)) {
                return Ok(Err(self.missed(MissCause::Overtaken)));
            }
            if let Some(warning) = self.job.schedule_warning(history) {
                self.warn(warning);
            }
            if let Some(later) = self.job.later_due_run(history).filter(|_| !self.job.force) {
                neighbours::check_skip_for_run(&self.job.mutex, later)?;
                if self.warning.is_none() {
                    let tick = self.job.tick.as_deref().unwrap_or_default();
                    self.warn(format!("the due time {tick} is skipped, because all runs on record were due later"));
                }
                return Ok(Err(NoRun::Recent(later.clone())));
            }
        }

        let is_old = record.is_some_and(|record| self.is_known_as_old(record));
        let recent = history.last.as_ref().filter(|last| !is_old && self.is_within_interval(last.ago, waited));
        // Without its wait, the job would have skipped for that run's hold. Waiting must not add a second run.
        let has_waited_for = |run: &LastRun| self.has_waited_while_due && run.ago < waited;
        let may_repeat = |run: &LastRun| self.job.may_repeat(run) && !has_waited_for(run);
        let Some(run) = of_tick.iter().chain(recent).find(|run| !may_repeat(run)) else {
            #[cfg(feature = "schedule")]
            self.job.check_clock(record, history)?;
            let repeated = if self.job.tick.is_some() { of_tick.as_ref() } else { recent };
            let carried_attempts = self.carried_start(history).map(|own| own.attempts);
            let attempts = repeated.map(|run| run.attempts.saturating_add(1)).or(carried_attempts);
            return Ok(Ok(attempts.unwrap_or(1)));
        };

        // Without its token, a crash that a later holder has recorded may still be this claim's own start. Running
        // could repeat another machine's work, and skipping could hide that the work never began.
        let may_be_own = run.succeeded.is_none() && (history.is_withdrawn || history.earlier.contains(run));
        // A former holder's start may yet be replaced by this claim's late one. Each would then skip for the other.
        let may_be_replaced = run.state == JobState::Crashed
            && record.zip(self.starts.last()).is_some_and(|(record, own)| record.version.token < own.token);
        if !self.starts.is_empty() && may_be_own || may_be_replaced || self.is_of_next_interval(run.ago) {
            self.give_up();
            let gone = || Error::lost(LossReason::Gone).with_lock(self.job.mutex.name());
            return Err(self.loss.clone().unwrap_or_else(gone));
        }
        neighbours::check_skip_for_run(&self.job.mutex, run)?;
        Ok(Err(NoRun::Recent(run.clone())))
    }

    /// Returns the start of this claim that the record lists as a crashed tick. That happens if the claim loses its
    /// hold before it learns that its start is stored, and another tick gets the lock first. The work never began.
    fn carried_start(&self, history: &History) -> Option<&Start> {
        let tick = self.job.tick.as_ref()?;
        let is_carried = history.earlier.iter().any(|run| run.tick.as_ref() == Some(tick));
        self.starts.iter().find(|own| is_carried && history.is_started_with(tick, own.token))?.start.as_deref()
    }

    /// Returns whether a run that began this long `ago` is a whole interval later than what the others have skipped
    /// for. The work of that interval never began, so this claim must not skip in silence too.
    fn is_of_next_interval(&self, ago: Duration) -> bool {
        let Some(interval) = self.job.at_least.filter(|_| self.job.tick.is_none()) else { return false };
        let first_start = self.starts.first().and_then(|own| own.start.as_ref()).map(|own| own.time);
        let relied_on_since = if self.job.skip_if_held { self.retries.first_hold } else { first_start };
        let now = self.job.mutex.engine().clock.now();
        // Without an error, this is the first hold, and any run on record is older.
        self.last_error.is_some()
            && relied_on_since.is_some_and(|since| now.since(since) >= ago.saturating_add(interval))
    }

    /// Makes the next error final.
    pub(super) fn give_up(&mut self) {
        self.retries.give_up();
    }

    /// Records the start, unless the job must be skipped. Repeats its requests only while `guard` is held.
    pub async fn start(&mut self, guard: &Guard) -> Result<Decision<JobRun>> {
        self.retries.note_grant(self.job.mutex.engine().clock.now());
        loop {
            let error = match self.try_start(guard).await {
                Err(error) if self.may_pass(&error) => error,
                result => return result,
            };
            guard.ensure_held()?;
            let pause = self.pause_after(error).await?;
            Sleep::new(self.job.mutex.engine().clock.clone(), pause).await;
        }
    }

    fn may_pass(&self, error: &Error) -> bool {
        if self.starts.is_empty() {
            error.is_outage() || self.job.mutex.should_retry(error)
        } else {
            may_pass_after_start(error)
        }
    }

    async fn try_start(&mut self, guard: &Guard) -> Result<Decision<JobRun>> {
        let token = guard.token().unwrap_or_default();
        let run = JobRun { start: None, token, warning: None, exit_status: None, ended: None };
        if !self.job.has_record() {
            return guard.ensure_held().map(|()| Ok(run));
        }

        let records = Records::new(&self.job.mutex, RecordKind::Job)?.of_holder();
        let waited = self.waited();
        let record = records.read().await?;
        let is_in_future = record.as_ref().is_some_and(|record| record.age == Duration::MAX);
        if is_in_future && (self.job.at_least.is_some() || self.job.due.is_some()) {
            self.warn(FUTURE_RUN_WARNING.into());
        }

        let (history, time, attempts) = match record.as_ref().and_then(|record| Some((record, self.own_start(record)?)))
        {
            // A second write with the same token keeps the record's age.
            Some((record, own)) if record.version.token == token => (own.history.clone(), own.time, own.attempts),
            Some((record, own)) => (own.history.after(record.age), records.engine.clock.now(), own.attempts),
            None => {
                let mut history = History::of(record.as_ref()).with_unfinished_as(JobState::Crashed);
                self.job.add_paged_run(&mut history, true).await?;
                let attempts = match self.judge(record.as_ref(), &history, waited)? {
                    Ok(attempts) => attempts,
                    Err(no_run) => return Ok(Err(no_run)),
                };
                if let Some(cause) = self.too_late() {
                    return Ok(Err(self.missed(cause)));
                }
                (history, records.engine.clock.now(), attempts)
            }
        };

        guard.ensure_held()?;
        let start = Some(Arc::new(Start { job: self.job.clone(), records, history, time, attempts }));
        let run = JobRun { start, warning: self.warning.clone(), ..run };
        // The pages go first. In the other order, a crash between the writes would forget a tick.
        let paged = run.write_pages().await?;
        guard.ensure_held()?;
        if let Err(page) = paged {
            self.retries.give_up();
            return Err(newer_record_error(token).with_lock(page.as_str()));
        }

        // Remember the start before writing it. If the caller drops this future, the server may still store the start.
        // Unless `withdraw` knows of it, the others then skip for work that never began.
        self.starts.push(run.clone());
        let written = run.write(State::Running).await;
        if written.as_ref().map_or_else(Error::has_no_effect, |is_written| !is_written) {
            self.starts.pop();
        }

        let is_written = written?;
        // The hold may have ended during the write, and the work would then begin beside the next holder.
        guard.ensure_held()?;
        if !is_written {
            self.retries.give_up();
            return Err(newer_record_error(token).with_lock(guard.name()));
        }
        Ok(Ok(run))
    }

    fn too_late(&self) -> Option<MissCause> {
        let limit = self.job.start_within?;
        (self.job.mutex.engine().clock.now() >= self.job.due.as_ref()?.start_by).then_some(MissCause::TooLate(limit))
    }

    /// Returns the start of this claim that the record shows.
    fn own_start(&self, record: &Record) -> Option<&Start> {
        // A server that has lost its data may issue a token twice, so compare the owner too.
        let is_shown = |run: &&JobRun| {
            run.to_record(State::Running).is_some_and(|own| own.version == record.version && own.value == record.value)
        };
        self.starts.iter().find(is_shown)?.start.as_deref()
    }

    /// Finds out what a refusal means. Fails if the holder may be this job itself, or may be skipping for it.
    ///
    /// A winner records its start after its grant. A caller that hasn't waited gives it until `deadline` for that.
    pub async fn confirm_refusal(&mut self, deadline: Time) -> Result<NoRun> {
        if let Some(run) = self.skipped_for.take() {
            return Ok(NoRun::Recent(run));
        }
        if self.job.tick.is_some() {
            return self.confirm_refusal_of_tick(deadline).await;
        }

        // While this job's start may be on record, the holder may be a machine that skips for it. If this job skipped
        // for that holder in turn, neither would run. So only the record of a later run counts.
        let Some((loss, own)) = self.loss.as_ref().zip(self.starts.last()) else {
            // The server may have granted a request after this process gave up on it. That grant looks like another
            // machine's, but no work runs under it. Only the record shows that the job has run.
            let is_in_doubt = self.job.has_record() && (self.had_unsettled || self.has_unsettled());
            let may_be_next_run = self.is_of_next_interval(Duration::ZERO);
            if (is_in_doubt || may_be_next_run) && self.read_without_lock().await?.in_the_way.is_none() {
                return Err(Error::unsettled().with_lock(self.job.mutex.name()));
            }
            return Ok(NoRun::Held(None, None));
        };

        let is_run = |record: &Record| {
            let History { last, is_withdrawn, .. } = History::of(Some(record));
            !is_withdrawn
                && self.own_start(record).is_none()
                && !last.is_some_and(|run| self.is_of_next_interval(run.ago))
        };

        match Records::new(&self.job.mutex, RecordKind::Job)?.read().await? {
            Some(record) if record.version.token > own.token && is_run(&record) => Ok(NoRun::Held(None, None)),
            _ => Err(loss.clone()),
        }
    }

    async fn confirm_refusal_of_tick(&mut self, deadline: Time) -> Result<NoRun> {
        let clock = self.job.mutex.engine().clock.clone();
        let deadline = if self.is_late { clock.now().after(LATE_START_GRACE) } else { deadline };
        let cause = loop {
            let reading = self.read_without_lock().await?;
            if let Some(run) = reading.in_the_way {
                return Ok(if self.waits_for(&run) { NoRun::Held(None, None) } else { NoRun::Recent(run) });
            }
            if reading.is_overtaken {
                break MissCause::Overtaken;
            }
            if clock.now() >= deadline {
                break self.too_late().unwrap_or(MissCause::Delayed);
            }
            Sleep::until(clock.clone(), deadline.min(clock.now().after(wait::FIRST_PAUSE))).await;
        };

        // The holder is to blame only if the job has had time to wait for it.
        Ok(self.missed(if self.is_late { cause } else { MissCause::LockHeld }))
    }

    fn missed(&self, cause: MissCause) -> NoRun {
        let ticks = Ticks::one(self.job.tick.as_deref().unwrap_or_default());
        let error = self.job.missed(&ticks, &cause).with_effect(Effect::none_if(self.starts.is_empty()));
        NoRun::Missed(ticks, cause, error)
    }

    fn has_unsettled(&self) -> bool {
        self.job.mutex.lock_queue().is_ok_and(|queue| queue.contention().has_unsettled(self.arrival))
    }

    /// Returns the pause before the next attempt, or the error if it is final.
    pub async fn pause_after(&mut self, error: Error) -> Result<Duration> {
        if error.kind() == ErrorKind::Lost {
            self.loss = Some(error.clone());
        }
        self.had_unsettled = self.has_unsettled();
        let may_pass = self.may_pass(&error);
        match self.retries.pause_after(&self.job, &error, may_pass).await {
            Some(pause) => {
                self.note_retry(error);
                Ok(pause)
            }
            None if self.starts.is_empty() => Err(error),
            None => Err(error.with_effect(Effect::Unknown)),
        }
    }

    pub(super) fn note_retry(&mut self, error: Error) {
        self.job.notify_of_retry(self.job.outage_log(), JobNotice::StartFails, &error);
        self.last_error = Some(error);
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
            self.job.notify(JobNotice::NotWithdrawn(error));
        }
    }

    /// Returns how long to wait for a silent server to confirm the release. `None` if the job has no record or no
    /// server.
    pub fn end_timeout(&self) -> Option<Duration> {
        let mutex = &self.job.mutex;
        (self.job.has_record() && mutex.engine().adapter.has_outages).then(|| mutex.record_timeout() * END_TIMEOUTS)
    }
}
