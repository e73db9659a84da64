//! A job's attempts, late starts, history and metrics.

use serde_json::json;

use crate::command::{Scratch, until};
use crate::schema::document;
use crate::schedules::{distant_hour, run};

fn daily() -> String {
    format!("0 {} * * * UTC", distant_hour())
}

#[test]
fn tick_is_given_up_after_its_attempts() {
    let scratch = Scratch::new();
    for status in [1, 1, 75] {
        run(&scratch, "run --tick a --max-attempts 2 x false").expect(status);
    }
    assert_eq!(run(&scratch, "run --tick a --max-attempts=3 x echo ran").expect(0), "ran\n");
    run(&scratch, "run --tick a --max-attempts 0 x true").expect(64);
}

#[test]
fn late_run_starts_only_within_its_limit() {
    let scratch = Scratch::new();
    let job = |limit| scratch.run(&["run", "--schedule", &daily(), "--start-within", limit, "x", "echo", "ran"]);
    assert_eq!(job("1h").expect(75), "");
    assert_eq!(job("20h").expect(0), "ran\n");
}

#[test]
fn schedule_may_begin_with_its_zone() {
    for prefix in ["CRON_TZ", "TZ"] {
        let schedule = format!("--schedule={prefix}=Asia/Tokyo 0 9 1 January *");
        let tick = Scratch::new().run(&["run", &schedule, "-w", "1m", "x", "printenv", "PILOTMAN_TICK"]).expect(0);
        assert!(tick.ends_with("-01-01T00:00:00Z\n"), "{tick}");
    }
}

#[test]
fn history_lists_the_newest_tick_first() {
    let scratch = Scratch::new();
    run(&scratch, "jobs --history x").expect(1);
    run(&scratch, "run --tick older x false").expect(1);
    run(&scratch, "run --tick newer x true").expect(0);

    let runs = document("array of run", &run(&scratch, "jobs --history x --json").expect(0));
    let found: Vec<_> = runs.as_array().unwrap().iter().map(|run| [&run["tick"], &run["state"]]).collect();
    assert_eq!(json!(found), json!([["newer", "succeeded"], ["older", "failed"]]));
    assert!(run(&scratch, "jobs --history=x").expect(0).contains("older"));
}

#[test]
fn check_names_the_problem() {
    let scratch = Scratch::new();
    run(&scratch, "run --tick a x false").expect(1);
    let jobs = |line, status| document("array of problem", &run(&scratch, line).expect(status));
    assert!(jobs("jobs --json", 0)[0]["problem"].is_null());
    assert!(jobs("jobs --json --check", 1)[0]["problem"].is_string());
}

#[test]
fn metrics_show_the_start_only_while_the_job_runs() {
    const SAMPLE: &str = r#"pilotman_job_running_since_timestamp_seconds{name="x"} "#;
    let scratch = Scratch::new();
    let has_sample = || run(&scratch, "jobs --prometheus").expect(0).lines().any(|line| line.starts_with(SAMPLE));
    let holder = scratch.hold(&["--tick", "a", "x"]);
    assert!(has_sample());
    holder.release().expect(0);
    assert!(!has_sample());
}

#[test]
fn prune_keeps_a_scheduled_job_until_it_is_forgotten() {
    let scratch = Scratch::new();
    let survives = |name| {
        run(&scratch, "prune --older-than 0s --yes").expect(0);
        scratch.run(&["jobs", "--history", name]).status == 0
    };
    scratch.run(&["run", "--schedule", &daily(), "scheduled", "true"]).expect(0);
    run(&scratch, "run --at-least 1ms newer true").expect(0);
    until("the removal of the newer job", || !survives("newer"));
    assert!(survives("scheduled"));

    run(&scratch, "jobs --forget scheduled").expect(0);
    until("the removal of the retired job", || !survives("scheduled"));
}
