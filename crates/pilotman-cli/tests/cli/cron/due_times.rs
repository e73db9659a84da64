//! Tests that the log accounts for the due times that an instance doesn't run.

use pilotman_testkit::wait::eventually;
use serde_json::{Value, json};

use super::{Instance, UNTIL_END, with_job, with_rare_job, written_pid};
use crate::common::*;

/// The command whose file [`expect_exact_gaps`] reads.
pub(super) const NOTE_TICK: &str = "echo $PILOTMAN_TICK >>ticks";

#[test]
fn all_due_times_that_a_long_run_outlasts_are_missed_in_one_event() {
    let scratch = with_job("", &format!("[ -e ticks ] || sleep 4; {NOTE_TICK}"));
    let mut instance = Instance::start(&scratch, &scratch.url());
    eventually("a second run ends", || instance.events("ended").len() >= 2);
    instance.stop();

    let gap = expect_exact_gaps(&instance, &scratch, 1);
    assert!(gap["count"].as_u64() >= Some(3), "{}", instance.log());
    assert!(says(&gap, "took too long"), "{gap}");
}

#[test]
fn hung_run_gets_one_plain_warning_before_its_end() {
    let scratch = with_job("", UNTIL_END);
    let mut instance = Instance::start(&scratch, &scratch.url());
    eventually("the warning", || instance.log().contains("still going"));
    std::thread::sleep(std::time::Duration::from_secs(2));
    let log = instance.log();
    scratch.write("end", "");
    eventually("the report at the end", || instance.log().contains("took too long"));
    instance.stop();

    let events = events(&log);
    assert!(kinds(&events).ends_with(&["started", "warning"]), "{log}");
    assert!(["tick", "last_tick", "count"].iter().all(|field| events.last().unwrap().get(field).is_none()), "{log}");
}

#[test]
fn due_time_that_runs_elsewhere_is_logged_as_skipped_with_skip_if_held() {
    let scratch = with_rare_job("--skip-if-held", UNTIL_END);
    let mut winner = Instance::start(&scratch, &scratch.url());
    written_pid(&scratch);
    let mut other = Instance::start(&scratch, &scratch.url());
    let skipped = other.wait_for("skipped");
    scratch.write("end", "");
    winner.stop();
    other.stop();

    let tick = winner.wait_for("started")["tick"].take();
    assert_eq!(json!([skipped["name"], skipped["state"], skipped["tick"]]), json!(["job", "running", tick]));
    assert!(skipped["owner"].is_string() && skipped["ago_ms"].is_number(), "{skipped}");
    for field in ["succeeded", "duration_ms", "exit_status"] {
        assert_eq!(skipped.get(field), Some(&Value::Null), "{skipped}");
    }
    assert_eq!(other.events("skipped").len(), 1, "{}", other.log());
}

/// Checks that each due time has either run or been reported as missed, and only once. They are `period` seconds apart.
/// Returns the event of the longest gap.
#[track_caller]
pub(super) fn expect_exact_gaps(instance: &Instance, scratch: &Scratch, period: usize) -> Value {
    let log = instance.log();
    let gaps = instance.events("missed");
    let mut known: Vec<_> = scratch.read("ticks").lines().map(second_of).collect();
    for gap in &gaps {
        let tick = |field: &str| gap[field].as_str().unwrap_or_else(|| panic!("no {field}: {log}"));
        let missed = (second_of(tick("tick"))..=second_of(tick("last_tick"))).step_by(period);
        assert_eq!(gap["count"], missed.clone().count(), "{gap}");
        known.extend(missed);
    }

    known.sort_unstable();
    let due: Vec<_> = (known[0]..=known[known.len() - 1]).step_by(period).collect();
    assert_eq!(known, due, "{log}");
    gaps.into_iter().max_by_key(|gap| gap["count"].as_u64()).unwrap_or_else(|| panic!("no gap: {log}"))
}

pub(super) fn says(event: &Value, words: &str) -> bool {
    event["message"].as_str().unwrap().contains(words)
}

pub(super) fn second_of(tick: &str) -> i64 {
    tick.parse::<jiff::Timestamp>().unwrap().as_second()
}
