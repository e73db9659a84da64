//! Names a run by the time at which it was due, and compares that time with the record.

use std::time::{Duration, SystemTime};

use super::history::{History, RecordedSchedule};
use super::run::TICK_LIFETIME;
use super::{Job, JobState, JobStatus, LastRun};
use crate::backend::Record;
use crate::clock::Time;
use crate::error::printable_name;
use crate::schedule::{MAX_LEAD, ScheduleExt};
use crate::{Error, Result, Schedule};

impl Job {
    /// Names each run by the time at which `schedule` made it due, so that it happens once on all machines.
    ///
    /// [`run_on_schedule`](Self::run_on_schedule) waits for each due time. If something else starts your program, such
    /// as cron, call [`run`](Self::run). It takes as its [tick](Self::tick) the latest due time, such as
    /// `2026-03-29T18:00:00Z`, so a late start can't use up the next run. A start up to 5 s early counts for the due
    /// time ahead. A wait for the lock ends at the next due time.
    ///
    /// A run is also skipped if the same expression has run for the same wall-clock time in another zone.
    ///
    /// The job's record keeps the schedule, so `pilotman jobs --check` can tell when a run is overdue. This method and
    /// [`tick`](Self::tick) replace each other.
    #[must_use]
    pub fn schedule(self, schedule: Schedule) -> Self {
        Self { schedule: Some(schedule), tick: None, due: None, ..self }
    }

    /// Limits how long after its due time a run of the [`schedule`](Self::schedule) may start. A run that would start
    /// later is missed, and fails with `TimedOut`. By default, a run may start until the next one is due.
    #[must_use]
    pub fn start_within(self, limit: Duration) -> Self {
        Self { start_within: Some(limit), ..self }
    }

    /// Gives a job with a schedule the tick of a start at `time`.
    pub(crate) fn with_due_time(self, time: SystemTime) -> Result<Self> {
        let Some(schedule) = &self.schedule else { return Ok(self) };
        let (due, next) = schedule.due(time).map_err(|error| error.with_lock(self.mutex.name()))?;
        let clock = &self.mutex.engine().clock;
        // A step of the wall clock must not prolong a wait.
        let deadline = |time: SystemTime| clock.now().after(time.duration_since(clock.wall_time()).unwrap_or_default());
        let start_by = self.start_within.and_then(|limit| due.checked_add(limit)).map_or(Time::NEVER, deadline);
        let two_gaps = schedule.next_after(next).unwrap_or(next).duration_since(due).unwrap_or_default();
        let text = schedule.to_string();
        let tick = Schedule::tick(due);
        let recorded = RecordedSchedule { text, due: tick.clone(), keep: two_gaps + TICK_LIFETIME };
        let due = super::Due { recorded, time, start_by, wait_end: start_by.min(deadline(next)) };
        Ok(Self { tick: Some(tick), due: Some(due), ..self })
    }

    /// Returns the run that a machine in another zone has made for the same wall-clock time, unless this job's own tick
    /// has run since. The job can't adopt that zone instead, because a system's cron starts it in its own.
    pub(super) fn run_in_other_zone<'a>(&self, history: &'a History) -> Option<&'a LastRun> {
        let schedule = self.schedule.as_ref()?;
        let own = &self.due.as_ref()?.recorded;
        let recorded = history.schedule.as_ref().filter(|recorded| recorded.text != own.text)?;
        let tick = Schedule::tick(schedule.counterpart_in(&recorded.text.parse().ok()?, Schedule::due_of(&own.due)?)?);
        // A frequent job would otherwise pause for all the hours between the zones, once the other machine is gone.
        if schedule.follows_clock() && tick != recorded.due {
            return None;
        }
        let (latest, run) = history.runs_with_ticks().find(|(known, _)| *known == tick || *known == own.due)?;
        (latest == tick).then_some(run)
    }

    /// Returns the oldest remembered due time, if this run's is older still. The record may have forgotten that one.
    pub(super) fn later_due_run<'a>(&self, history: &'a History) -> Option<&'a LastRun> {
        let own = &self.due.as_ref()?.recorded.due;
        let now = Schedule::tick(self.mutex.engine().clock.wall_time() + MAX_LEAD);
        history.due_runs(&now).min_by_key(|run| &run.tick).filter(|oldest| oldest.tick.as_ref() > Some(own))
    }

    /// Fails if this machine's clock is behind. The record may have forgotten that its due time has run.
    ///
    /// That takes two witnesses: a due time has run that is still ahead here, and the server's clock has passed it. The
    /// record alone may come from a clock that was ahead, and the server's clock alone may be wrong too. The age of the
    /// due time shows nothing, because a yearly job's is far back in any case.
    pub(super) fn check_clock(&self, record: Option<&Record>, history: &History) -> Result<()> {
        let server_time = record.and_then(|record| record.server_time).filter(|_| self.due.is_some() && !self.force);
        let Some(server_time) = server_time else { return Ok(()) };
        let own_time = self.mutex.engine().clock.wall_time();
        let latest_here = Some(Schedule::tick(own_time + MAX_LEAD));
        if !history.due_runs(&Schedule::tick(server_time)).any(|run| run.tick > latest_here) {
            return Ok(());
        }
        let message = format!(
            "this machine's clock shows {}, but the server's shows {}, and a later due time has run; the job could \
             repeat an old run, so it has not started",
            Schedule::tick(own_time),
            Schedule::tick(server_time)
        );
        Err(Error::misconfigured(message).with_advice("correct the clock").with_lock(self.mutex.name()))
    }

    /// Returns whether this is a scheduler's attempt, and a later due time has started. One in the future doesn't
    /// count.
    pub(super) fn is_overtaken(&self, history: &History) -> bool {
        let Some(schedule) = self.schedule.as_ref().filter(|_| self.in_scheduler) else { return false };
        let Ok((latest, _)) = schedule.due(self.mutex.engine().clock.wall_time()) else { return false };
        history.due_runs(&Schedule::tick(latest)).any(|run| run.tick > self.tick)
    }

    /// Returns a warning if the recorded schedule would give this run another tick.
    pub(super) fn schedule_warning(&self, history: &History) -> Option<String> {
        let due = self.due.as_ref()?;
        let recorded = &history.schedule.as_ref()?.text;
        let RecordedSchedule { text, due: own, .. } = &due.recorded;
        let other = Some(recorded).filter(|recorded| *recorded != text)?.parse::<Schedule>().ok()?;
        let other = Some(Schedule::tick(other.due(due.time).ok()?.0)).filter(|other| other != own)?;
        Some(format!(
            "the job last ran on the schedule '{}', which is due at {other}, but '{text}' is due at {own}; unless you \
             have just changed it, give all machines the same schedule and time zone",
            printable_name(recorded)
        ))
    }
}

impl JobStatus {
    /// See [`JobStatusExt::overdue`](super::extension::JobStatusExt::overdue).
    pub(crate) fn find_overdue(&self, grace: Duration, now: SystemTime) -> Result<Option<SystemTime>> {
        let Some(text) = self.schedule.as_ref().filter(|_| !self.is_retired) else { return Ok(None) };
        let schedule: Schedule = text.parse()?;
        let Some(due) = now.checked_sub(grace).and_then(|time| schedule.latest_at(time)) else { return Ok(None) };
        if self.history.first_due.as_ref().is_some_and(|first_due| Schedule::tick(due) < first_due.tick) {
            return Ok(None);
        }
        let tick = Some(Schedule::tick(due));
        let now = Schedule::tick(now + MAX_LEAD);
        let is_in_order = self.history.due_runs(&now).filter(|run| run.tick >= tick).any(|run| match run.state {
            JobState::Succeeded => true,
            JobState::Running | JobState::Unfinished => !self.history.follows_failure,
            JobState::Failed | JobState::Crashed => false,
        });
        Ok((!is_in_order).then_some(due))
    }
}
