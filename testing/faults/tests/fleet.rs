//! Tests a fleet's checkers with small histories. Times are seconds since 1970.

#![cfg(unix)]

use std::fs;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use pilotman::Schedule;
use pilotman::unstable::ScheduleExt;
use serde_json::{Value, json};

/// Each line belongs to the instance, job and tick that were named last.
#[derive(Clone, Default)]
struct History {
    events: String,
    journal: String,
    faults: String,
    subject: Value,
}

fn tick(due: u64) -> String {
    Schedule::tick(UNIX_EPOCH + Duration::from_secs(due))
}

impl History {
    fn on(mut self, instance: &str, job: &str, due: u64) -> Self {
        self.subject = json!({ "instance": instance, "name": job, "tick": tick(due), "token": self.events.len() });
        self
    }

    fn line(&self, at: f64, event: &str, mut fields: Value) -> String {
        fields.as_object_mut().unwrap().extend(self.subject.as_object().unwrap().clone());
        fields["at"] = json!(at);
        fields["event"] = json!(event);
        format!("{fields}\n")
    }

    fn log(mut self, at: f64, event: &str, fields: Value) -> Self {
        self.events += &self.line(at, event, fields);
        self
    }

    fn step(mut self, at: f64, step: &str) -> Self {
        self.journal += &self.line(at, step, json!({}));
        self
    }

    fn fault(mut self, harm: &str, instance: &str, from: f64, until: f64) -> Self {
        self.faults += &format!("{}\n", json!({ "harm": harm, "instance": instance, "from": from, "until": until }));
        self
    }

    fn start(self, at: f64) -> Self {
        self.log(at, "started", json!({})).step(at, "start")
    }

    fn end(self, at: f64, code: u32) -> Self {
        self.log(at, "ended", json!({ "code": code, "duration_ms": 2000 }))
    }

    fn succeed(self, at: f64) -> Self {
        self.start(at).step(at + 0.5, "done").end(at + 0.6, 0)
    }

    fn lose_in_work(self, at: f64, reason: &str) -> Self {
        self.log(at, "lost", json!({ "reason": reason, "held_ms": 1000 }))
    }

    fn lose_at_release(self, at: f64, reason: &str) -> Self {
        self.log(at, "lost", json!({ "reason": reason, "held_ms": 2000 })).end(at, 76)
    }

    fn fail_to_record(self, at: f64) -> Self {
        self.log(at, "warning", json!({ "message": "can't record how the run of 'retry' has ended: timeout" }))
    }

    fn gap(self, at: f64, event: &str, first: u64, last: u64, count: u64) -> Self {
        self.on("a", "quick", first).log(at, event, json!({ "last_tick": tick(last), "count": count }))
    }

    fn violations(&self, backend: &str) -> String {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join(backend);
        fs::create_dir(&directory).unwrap();
        for (name, text) in [("events", &self.events), ("journal", &self.journal), ("faults", &self.faults)] {
            fs::write(directory.join(name), text).unwrap();
        }

        let arguments = ["--fleet", "--backend", backend, "--judge"];
        let output = Command::new(env!("CARGO_BIN_EXE_faults")).args(arguments).arg(root.path()).output().unwrap();
        let violations = fs::read_to_string(directory.join("violations")).unwrap_or_else(|_| panic!("{output:?}"));
        assert_eq!(output.status.success(), violations.is_empty(), "{output:?}");
        violations
    }

    /// Ignores that a small history is incomplete.
    #[track_caller]
    fn breaks(&self, backend: &str, expected: &[&str]) {
        let violations = self.violations(backend);
        let rules = violations.lines().map(|line| line.split_once(':').unwrap().0);
        assert_eq!(rules.filter(|rule| *rule != "Incomplete").collect::<Vec<_>>(), expected, "{violations}");
    }
}

fn running(job: &str) -> History {
    History::default().on("a", job, 60).start(60.0)
}

fn finished_in(harm: &str) -> History {
    running("retry").fault(harm, "a", 61.9, 80.0).step(62.0, "done")
}

fn overrunning() -> History {
    running("overrun").lose_in_work(65.0, "hold_limit").step(65.0, "term")
}

/// This instance owes only the due times 63 and 66 of `quick`.
fn scheduling() -> History {
    History::default().on("a", "crontab", 0).log(61.0, "scheduling", json!({})).log(70.5, "stopping", json!({}))
}

#[test]
fn history_with_nothing_to_check_fails() {
    let violations = running("quick").violations("etcd");
    for lack in ["no `ended`", "'retry' never ran", "no SuccessesInFaults", "no GracePeriods", "no DueTimesWithoutRun"]
    {
        assert!(violations.contains(lack), "{violations}");
    }
}

#[test]
fn lease_that_ends_after_the_work_undoes_no_success() {
    finished_in("Outage").end(76.0, 0).breaks("etcd", &[]);
    finished_in("Outage").lose_at_release(76.0, "expired").breaks("etcd", &["SuccessUndone"]);
    finished_in("Outage").lose_at_release(70.0, "gone").breaks("etcd", &[]);
    finished_in("Outage").lose_at_release(80.0, "gone").breaks("etcd", &["SuccessUndone"]);
}

#[test]
fn broken_session_leaves_a_success_only_with_a_record() {
    finished_in("LostUnlock").lose_at_release(62.1, "gone").breaks("postgres", &["SuccessUndone"]);
    finished_in("Restart").fail_to_record(92.0).lose_at_release(92.0, "session_ended").breaks("postgres", &[]);
    finished_in("Restart").fail_to_record(92.0).end(92.0, 0).breaks("postgres", &["FalseSuccess"]);
}

#[test]
fn unfinished_or_unlocked_work_is_no_success() {
    running("quick").end(61.0, 0).breaks("etcd", &["FalseSuccess"]);
    finished_in("Cut").lose_in_work(61.9, "gone").end(63.0, 0).breaks("etcd", &["FalseSuccess"]);
    finished_in("Cut").lose_in_work(61.9, "gone").end(63.0, 76).breaks("etcd", &[]);
}

#[test]
fn only_another_instance_repeats_a_success_and_only_without_its_record() {
    let unrecorded = || finished_in("Cut").fail_to_record(77.0).end(77.0, 0);
    unrecorded().on("b", "retry", 60).succeed(85.0).breaks("etcd", &[]);
    unrecorded().on("a", "retry", 60).succeed(85.0).breaks("etcd", &["Repeated"]);
    finished_in("Cut").end(63.0, 0).on("b", "retry", 60).succeed(85.0).breaks("etcd", &["Repeated"]);
}

#[test]
fn record_is_not_given_up_early() {
    finished_in("StopThenOutage").fail_to_record(66.0).end(66.0, 0).breaks("etcd", &["GaveUp"]);
    finished_in("StopThenOutage").fail_to_record(66.0).end(66.0, 0).breaks("postgres", &["GaveUp"]);
    running("retry").step(62.0, "done").fail_to_record(90.0).end(90.0, 0).breaks("etcd", &["GaveUp"]);
}

#[test]
fn job_gets_its_grace_period_unless_the_lock_is_gone() {
    overrunning().step(65.7, "cleaned").end(65.8, 76).breaks("etcd", &[]);
    overrunning().end(65.1, 76).breaks("etcd", &["NoGrace"]);
    overrunning().step(67.0, "alive").end(67.1, 76).breaks("etcd", &["NoGrace"]);
    running("long").lose_in_work(72.0, "expired").end(75.0, 76).breaks("etcd", &["NoGrace"]);
    running("long").lose_in_work(72.0, "gone").end(75.0, 76).breaks("etcd", &[]);
}

#[test]
fn job_is_killed_in_time_and_then_the_lock_is_released() {
    overrunning().step(69.6, "alive").end(69.8, 76).breaks("etcd", &[]);
    overrunning().step(70.2, "alive").end(70.3, 76).breaks("etcd", &["LateKill"]);
    overrunning().end(65.1, 76).step(65.7, "cleaned").breaks("etcd", &["BadRelease"]);
    overrunning().step(65.7, "cleaned").end(69.8, 76).breaks("etcd", &["BadRelease"]);
}

#[test]
fn each_instance_names_every_due_time_that_ran_nowhere() {
    let one_named = || scheduling().gap(69.0, "missed", 63, 63, 1);
    one_named().breaks("etcd", &["Vanished"]);
    one_named().on("b", "quick", 66).log(69.0, "missed", json!({})).breaks("etcd", &["Vanished"]);
    one_named().on("b", "quick", 66).succeed(66.0).breaks("etcd", &[]);
}

#[test]
fn miss_is_true_and_reported_once() {
    let missed = || scheduling().gap(69.0, "missed", 63, 66, 2);
    missed().breaks("etcd", &[]);
    missed().gap(70.0, "missed", 66, 66, 1).breaks("etcd", &["ReportedTwice"]);
    scheduling().gap(69.0, "missed", 63, 66, 3).breaks("etcd", &["BadReport"]);

    let restarted = missed().on("b", "quick", 63).succeed(63.0).fault("Restart", "a", 65.0, 68.0);
    restarted.breaks("etcd", &["FalseMiss"]);
    restarted.breaks("redis", &["FalseMiss"]);
}

#[test]
fn miss_is_reported_soon() {
    let recovered = scheduling().on("a", "quick", 69).succeed(69.0).on("a", "quick", 72).succeed(72.0);
    recovered.gap(75.0, "missed", 63, 66, 2).breaks("etcd", &["LateReport"]);
}

#[test]
fn instance_that_cannot_tell_has_a_reason() {
    scheduling().gap(120.0, "info", 63, 66, 2).breaks("etcd", &[]);
    scheduling().gap(100.0, "info", 63, 66, 2).breaks("etcd", &["BadReport"]);
    scheduling().gap(70.0, "info", 63, 66, 2).fault("Restart", "a", 55.0, 69.0).breaks("redis", &[]);
    scheduling().gap(70.0, "info", 63, 66, 2).fault("Restart", "a", 55.0, 62.0).breaks("redis", &["BadReport"]);
    scheduling().gap(72.0, "warning", 63, 66, 2).fault("StopInCut", "a", 62.0, 73.0).breaks("etcd", &[]);
    scheduling().gap(72.0, "warning", 63, 66, 2).fault("StopInCut", "b", 62.0, 73.0).breaks("etcd", &["BadReport"]);
}

#[test]
fn runs_neither_overlap_nor_go_back() {
    let first = || running("long").step(77.0, "done").end(77.0, 0);
    first().on("b", "long", 55).succeed(78.0).breaks("etcd", &["OutOfOrder"]);

    let overlapping = || first().on("b", "long", 70).succeed(70.0);
    overlapping().breaks("redis", &["Overlap"]);
    overlapping().fault("Restart", "a", 65.0, 66.0).breaks("redis", &[]);
    overlapping().fault("RestartTwo", "a", 65.0, 66.0).breaks("quorum", &["Overlap"]);
}
