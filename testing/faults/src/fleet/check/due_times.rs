//! A scheduler accounts for every due time that passes while it runs.

use std::collections::BTreeSet;

use super::{Case, Excuse, Rule, Verdict};
use crate::fleet::history::{Entry, History, Run, SLACK, clock};
use crate::fleet::jobs::{JOBS, Job};

/// How many ticks a record remembers.
const REMEMBERED: u64 = 16;
/// The usual delay of an event's time, with room to spare.
const LOG_DELAY: f64 = 0.25;

pub(super) fn check(history: &History, verdict: &mut Verdict) {
    for start in history.events.iter().filter(|event| event.event == "scheduling") {
        let instance = &start.instance;
        let Some(stop) = history.stop_of(instance) else {
            verdict.fail(Rule::Incomplete, format!("{instance} has no `stopping`"));
            continue;
        };
        for job in JOBS {
            let scheduler = Scheduler { history, job, instance, start: start.at, stop };
            let named = scheduler.check_log(verdict);
            scheduler.check_silence(&named, verdict);
        }
    }
}

/// One job on one instance.
struct Scheduler<'a> {
    history: &'a History,
    job: &'a Job,
    instance: &'a str,
    start: f64,
    stop: f64,
}

impl Scheduler<'_> {
    /// Returns the due times that the log names.
    fn check_log(&self, verdict: &mut Verdict) -> BTreeSet<u64> {
        let mut served = BTreeSet::new();
        let mut reported = BTreeSet::new();
        for event in self.events_of_all().filter(|event| event.instance == self.instance) {
            let Some(first) = event.tick else { continue };
            if matches!(&*event.event, "started" | "skipped") {
                served.insert(first);
            }
            if !matches!(&*event.event, "missed" | "info" | "warning") {
                continue;
            }
            for due in self.check_gap(event, first, verdict) {
                if !reported.insert(due) {
                    verdict.fail(Rule::ReportedTwice, self.describe(due, "is in two reports"));
                }
                if event.event == "missed" {
                    self.check_miss(event, due, verdict);
                }
            }
        }
        &served | &reported
    }

    /// Returns the due times of a report.
    fn check_gap(&self, report: &Entry, first: u64, verdict: &mut Verdict) -> Vec<u64> {
        let Self { history, job, instance, .. } = *self;
        let last = report.last_tick.unwrap_or(first);
        let gap: Vec<_> = (first..=last.min(report.at as u64)).filter(|time| time.is_multiple_of(job.period)).collect();
        if (gap.first(), gap.last(), gap.len()) != (Some(&first), Some(&last), report.count.unwrap_or(1)) {
            verdict.fail(Rule::BadReport, self.describe(first, "begins a report whose range or count is wrong"));
        }

        if report.event == "info" && report.at < (last + REMEMBERED * job.period) as f64 {
            let excuses = [(Excuse::LostData, history.is_older_than_record(first as f64, report.at))];
            verdict.fail_unless(&excuses, Rule::BadReport, self.describe(last, "is too recent to be forgotten"));
        }
        if report.event == "warning" && (report.at < self.stop || !history.is_disturbed(instance, self.stop, report.at))
        {
            verdict.fail(Rule::BadReport, self.describe(first, "is left open, but not by a stop during a fault"));
        }

        // The first later run may have begun before the scheduler could know of the gap.
        let is_chance = |run: &&Run| {
            let end = run.last_step().at;
            run.instance == instance
                && run.tick > last
                && end < report.at
                && !history.is_disturbed(instance, run.began(), end)
        };
        if history.runs_of(job).filter(is_chance).count() > 1 {
            verdict.fail(Rule::LateReport, self.describe(first, "is reported only after several later runs"));
        }
        gap
    }

    fn check_miss(&self, report: &Entry, due: u64, verdict: &mut Verdict) {
        let Some(run) = self.run_of(due) else { return };
        let is_elsewhere = run.instance != self.instance;
        let excuses = [(Excuse::RanAfterReport, is_elsewhere && run.began() > report.at - LOG_DELAY)];
        let problem = format!("is reported as missed at {}, but ran on {}", clock(report.at), run.instance);
        verdict.fail_unless(&excuses, Rule::FalseMiss, self.describe(due, &problem));
    }

    fn check_silence(&self, named: &BTreeSet<u64>, verdict: &mut Verdict) {
        let period = self.job.period;
        // The due time that is current at the stop needs no line.
        let end = ((self.stop - SLACK) as u64).saturating_sub(period);
        for due in (self.start.ceil() as u64..=end).filter(|time| time.is_multiple_of(period)) {
            verdict.count(Case::DueTimes);
            if self.run_of(due).is_some() {
                continue;
            }
            verdict.count(Case::DueTimesWithoutRun);
            if named.contains(&due) {
                continue;
            }
            // For a reader of the record, a start is a run.
            let shows_start = |event: &Entry| event.event == "ended" || event.state.as_deref() == Some("crashed");
            let is_on_record = self.events_of_all().any(|event| event.tick == Some(due) && shows_start(event));
            let details = self.describe(due, "ran nowhere, and no line names it");
            verdict.fail_unless(&[(Excuse::StartWithoutWork, is_on_record)], Rule::Vanished, details);
        }
    }

    fn events_of_all(&self) -> impl Iterator<Item = &Entry> {
        self.history.events.iter().filter(|event| event.name == self.job.name)
    }

    fn run_of(&self, due: u64) -> Option<&Run> {
        self.history.runs_of(self.job).find(|run| run.tick == due)
    }

    fn describe(&self, due: u64, problem: &str) -> String {
        format!("{}: '{}' of {} {problem}", self.instance, self.job.name, clock(due as f64))
    }
}
