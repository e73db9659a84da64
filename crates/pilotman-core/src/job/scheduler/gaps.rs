//! Accounts for the due times that a scheduler has not served.
//!
//! Another replica may have run them, or may still start one. So a gap stays open until the scheduler's next attempt
//! has shown it the record. A later due time has normally started by then, and no scheduler goes back behind that.

use std::iter::successors;
use std::mem::discriminant;
use std::ops::Range;
use std::pin::pin;
use std::time::{Duration, SystemTime};

use super::{NoRun, Scheduler, SchedulerStep};
use crate::clock::Sleep;
use crate::error::with_causes;
use crate::job::history::History;
use crate::job::{JobNotice, MissCause, Ticks};
use crate::schedule::ScheduleExt;
use crate::select::{Either, either};
use crate::{Schedule, logs};

/// A step of the clock can skip millions of due times. Beyond this many, their number is extrapolated.
const MOST_COUNTED: usize = 2000;
/// How long a read for open gaps may delay a shutdown.
const LAST_READ_TIMEOUT: Duration = Duration::from_millis(250);

/// The gaps that have not been reported yet.
#[derive(Debug, Default)]
pub(super) struct Gaps {
    open: Vec<Gap>,
    /// The tokens of this scheduler's starts whose work never began. The record may show those as crashed runs.
    pub(super) unused_starts: Vec<u64>,
    /// A due time that has been on record. A record that doesn't go back to it has been lost since.
    known_run: Option<SystemTime>,
    pub(super) early_report: Option<EarlyReport>,
}

/// A report that doesn't wait for the next attempt.
#[derive(Debug)]
pub(super) struct EarlyReport {
    /// When the last of its gaps begins.
    latest: SystemTime,
    /// Whether a run has kept the others out for all that time.
    had_lock: bool,
}

#[derive(Debug)]
struct Gap {
    /// The job may have another one by now.
    schedule: Schedule,
    /// From the first due time of the gap to the one that follows the gap.
    times: Range<SystemTime>,
    cause: MissCause,
}

impl Gaps {
    pub(super) fn is_empty(&self) -> bool {
        self.open.is_empty()
    }

    pub(super) fn add(&mut self, schedule: &Schedule, mut times: Range<SystemTime>, cause: MissCause) {
        if times.is_empty() {
            return;
        }
        let goes_on = |last: &mut Gap| {
            last.times.end == times.start
                && last.schedule == *schedule
                && discriminant(&last.cause) == discriminant(&cause)
                && was_out_of_touch(&last.cause) == was_out_of_touch(&cause)
        };
        if let Some(last) = self.open.pop_if(goes_on) {
            times.start = last.times.start;
        }
        self.open.push(Gap { schedule: schedule.clone(), times, cause });
    }

    /// Notes that the work for `due` has ended. Its start has closed all gaps, so an open one is its doing.
    pub(super) fn note_run(&mut self, due: SystemTime, had_lock: bool) {
        self.known_run = Some(due);
        self.report_early(had_lock);
    }

    /// Asks for a report of the gaps that are open now.
    pub(super) fn report_early(&mut self, had_lock: bool) {
        self.early_report = self.open.last().map(|gap| EarlyReport { latest: gap.times.start, had_lock });
    }

    /// Returns the time in `gap` from which `history` would show each run.
    fn sure_from(&self, gap: &Gap, history: &History) -> SystemTime {
        let Range { start, end } = gap.times;
        let oldest = due_times_on_record(history).min().unwrap_or(end);
        let is_record_new = self.known_run.is_some_and(|known| known < oldest);
        let limit = match history.oldest_sure_due_time().and_then(Schedule::due_of) {
            Some(limit) => limit,
            None if is_record_new && was_out_of_touch(&gap.cause) => oldest,
            None => start,
        };
        limit.clamp(start, end)
    }
}

impl Scheduler {
    /// Compares the open gaps with `history`, and reports them. Those that begin after `latest` stay open.
    pub(super) fn report_gaps(&mut self, history: &History, latest: Option<SystemTime>) {
        let is_decided = |gap: &mut Gap| latest.is_none_or(|latest| gap.times.start <= latest);
        let gaps: Vec<_> = self.gaps.open.extract_if(.., is_decided).collect();
        for gap in gaps {
            let mut start = self.gaps.sure_from(&gap, history);
            let Gap { schedule, times, cause } = gap;
            if let Some((_, ticks)) = ticks_in(&schedule, times.start..start) {
                self.job.notify(JobNotice::Forgotten(ticks));
            }

            for due in self.due_times_that_ran(history, start..times.end) {
                self.report_missed(&schedule, start..due, &cause);
                start = due + Duration::from_secs(1);
            }
            self.report_missed(&schedule, start..times.end, &cause);
        }
        if self.gaps.is_empty() {
            self.gaps.unused_starts.clear();
            self.gaps.known_run = due_times_on_record(history).max();
        }
    }

    pub(super) async fn make_early_report(&mut self, report: EarlyReport) {
        let history = self.try_read().await.or_else(|| report.had_lock.then(History::default));
        if let Some(history) = history {
            self.report_gaps(&history, Some(report.latest));
        }
    }

    /// Reports the gaps that are still open when the scheduler stops.
    pub(super) async fn report_last_gaps(&mut self) {
        if self.gaps.is_empty() {
            return;
        }
        if let Some(history) = self.try_read().await {
            self.report_gaps(&history, None);
        }
        for Gap { schedule, times, cause } in self.gaps.open.drain(..) {
            if let Some((_, ticks)) = ticks_in(&schedule, times) {
                self.job.notify(JobNotice::Unchecked(ticks, cause));
            }
        }
    }

    /// Returns `None` if the backend doesn't answer. The attempts report such an outage.
    async fn try_read(&self) -> Option<History> {
        let read = async { self.records()?.read().await };
        let shutdown = async {
            let reason = self.job.interrupted().await;
            Sleep::new(self.clock.clone(), LAST_READ_TIMEOUT).await;
            reason
        };
        match either(pin!(read), pin!(shutdown)).await {
            Either::First(Ok(record)) => Some(History::of(record.as_ref())),
            Either::First(Err(error)) | Either::Second(error) => {
                logs::debug!(%error, "a scheduler can't compare its gaps with the record");
                None
            }
        }
    }

    /// Returns them in order.
    fn due_times_that_ran(&self, history: &History, times: Range<SystemTime>) -> Vec<SystemTime> {
        let is_unused = |tick: &str| self.gaps.unused_starts.iter().any(|token| history.is_started_with(tick, *token));
        let ticks = history.runs_with_ticks().map(|(tick, _)| tick).filter(|tick| !is_unused(tick));
        let mut found: Vec<_> = ticks.filter_map(Schedule::due_of).filter(|due| times.contains(due)).collect();
        found.sort_unstable();
        found
    }

    fn report_missed(&mut self, schedule: &Schedule, times: Range<SystemTime>, cause: &MissCause) {
        let Some((first, ticks)) = ticks_in(schedule, times) else { return };
        let error = self.job.missed(&ticks, cause);
        self.job.metrics().count_many("missed", ticks.count);
        logs::warn!(
            lock.name = self.job.mutex.name(),
            error = %with_causes(&error),
            "the run of {} has not succeeded",
            ticks.first
        );
        self.steps.push_back(Ok(SchedulerStep::Report(first, Ok(NoRun::Missed(ticks, cause.clone(), error)))));
    }
}

/// Returns whether others may have run a gap's due times unseen, before the server lost the record.
fn was_out_of_touch(cause: &MissCause) -> bool {
    match cause {
        // A quarantine begins after the loss, so any run during it would be on the new record.
        MissCause::Backend(error) => !error.is_quarantine(),
        MissCause::Delayed => true,
        _ => false,
    }
}

fn due_times_on_record(history: &History) -> impl Iterator<Item = SystemTime> {
    history.runs_with_ticks().filter_map(|(tick, _)| Schedule::due_of(tick))
}

/// Returns the first due time within `times`, and the ticks of all. Returns `None` if there is none.
fn ticks_in(schedule: &Schedule, times: Range<SystemTime>) -> Option<(SystemTime, Ticks)> {
    // Due times are whole seconds.
    let second = Duration::from_secs(1);
    let first = schedule.next_after(times.start - second).filter(|first| times.contains(first))?;
    let last = schedule.latest_at(times.end - second)?;

    let due_times = successors(Some(first), |due| schedule.next_after(*due)).take_while(|due| *due <= last);
    let (steps, reached) = (0_u64..).zip(due_times).take(MOST_COUNTED).last()?;
    let seconds_to = |time: SystemTime| time.duration_since(first).unwrap_or_default().as_secs();
    let count = 1 + (steps * seconds_to(last)).checked_div(seconds_to(reached)).unwrap_or(0);
    Some((first, Ticks { first: Schedule::tick(first), last: Schedule::tick(last), count }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::BackendError;
    use crate::{Error, ErrorKind, Vote, Votes};

    #[test]
    fn lost_record_leaves_an_outage_in_doubt_but_not_the_quarantine_after_it() {
        let schedule = "* * * * *".parse().unwrap();
        let minute = |minutes: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(minutes * 60);
        let outage = Error::new(ErrorKind::NoQuorum, "too few nodes can vote");
        let quarantine = outage.clone().with_votes(Votes::new(1, [("node".into(), Vote::SetAside)]));

        let mut gaps = Gaps::default();
        gaps.note_run(minute(0), true);
        gaps.add(&schedule, minute(1)..minute(3), MissCause::Backend(outage));
        gaps.add(&schedule, minute(3)..minute(5), MissCause::Backend(quarantine));

        let missed = gaps.open.iter().map(|gap| gaps.sure_from(gap, &History::default())..gap.times.end);
        assert_eq!(Vec::from_iter(missed), [minute(3)..minute(3), minute(3)..minute(5)]);
    }

    #[test]
    fn few_ticks_are_counted_and_billions_are_extrapolated() {
        let start = Schedule::due_of("2026-01-01T00:00:00Z").unwrap();
        let count = |schedule: &str, days: u64| {
            let times = start..start + Duration::from_secs(days * 86_400);
            ticks_in(&schedule.parse().unwrap(), times).map(|(_, ticks)| ticks.count)
        };
        assert_eq!([0, 1, 3, 14].map(|days| count("0 0 * * mon-fri", days)), [None, Some(1), Some(2), Some(10)]);
        assert_eq!(count("* * * * * *", 36_500), Some(36_500 * 86_400));
    }
}
