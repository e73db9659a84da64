//! Schedules, `--force`, the alerts of `jobs`, and the renewal of a lease.

use std::time::SystemTime;

use serde_json::json;

use crate::command::{Ended, Scratch, until};
use crate::schema::{assert_type, document};

pub fn run(scratch: &Scratch, line: &str) -> Ended {
    scratch.run(&Vec::from_iter(line.split_whitespace()))
}

/// Returns the hour in UTC that is half a day away, so that no test crosses a due time.
pub fn distant_hour() -> u64 {
    (SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() / 3600 + 12) % 24
}

#[test]
fn job_runs_once_for_a_due_time_unless_it_is_forced() {
    let scratch = Scratch::new();
    let hour = distant_hour();
    let schedule = format!("0 {hour} * * * UTC");
    let job = |options: &[&str]| {
        scratch
            .run(&[&["run", "--schedule", &schedule], options, &["x", "printenv", "PILOTMAN_TICK"]].concat())
            .expect(0)
    };
    let tick = job(&[]);
    assert_eq!(tick["2026-03-29".len()..], format!("T{hour:02}:00:00Z\n"));
    assert_eq!(job(&[]), "");
    assert_eq!(job(&["--force"]), tick);

    let listed = document("array of job", &run(&scratch, "jobs --json --check").expect(0))[0].take();
    let lock = document("lock with a job", &run(&scratch, "status --json x").stdout);
    for shown in [listed, lock] {
        assert_type("schedule", &shown);
        assert_eq!(shown["schedule"], schedule);
        assert!(shown["next_due"].as_str().unwrap() > tick.trim(), "{shown}");
    }
    run(&scratch, "run --schedule sometimes x true").expect(64);
}

#[test]
fn tick_is_in_utc_whatever_the_zone() {
    let ended =
        Scratch::new().run(&["run", "--schedule=@daily Asia/Tokyo", "-w", "1m", "x", "printenv", "PILOTMAN_TICK"]);
    assert!(ended.expect(0).ends_with("T15:00:00Z\n"));
}

#[test]
fn check_alerts_for_a_missed_due_time_after_the_grace() {
    let scratch = Scratch::new();
    // With `-w`, the run may start after the next due time.
    scratch.run(&["run", "--schedule", "* * * * * * UTC", "-w", "1m", "x", "true"]).expect(0);
    until("the alert", || run(&scratch, "jobs --check --grace 1s").status == 1);
    assert_eq!(run(&scratch, "jobs --check --grace=1h --quiet").expect(0), "");
}

#[test]
fn check_alerts_for_a_failed_job_until_it_is_forgotten() {
    let scratch = Scratch::new();
    run(&scratch, "jobs --check").expect(1);
    run(&scratch, "run --tick a good true").expect(0);
    run(&scratch, "jobs --check never-ran").expect(1);
    run(&scratch, "run --tick a bad false").expect(1);
    run(&scratch, "jobs --check -q").expect(1);

    let holder = scratch.hold(&["bad"]);
    run(&scratch, "jobs --forget bad").expect(75);
    holder.release().expect(0);
    assert_eq!(run(&scratch, "jobs -q --forget bad").expect(0), "");
    let jobs = document("array of schedule", &run(&scratch, "jobs --check --json").expect(0));
    assert_eq!(json!([jobs[0]["name"], jobs[1]]), json!(["good", null]));
    assert_eq!(document("array of job", &run(&scratch, "jobs --json bad").expect(0))[0]["state"], "retired");
}

#[test]
fn metrics_of_jobs_keep_their_names() {
    let scratch = Scratch::new();
    scratch.run(&["run", "--schedule", &format!("0 {} * * * UTC", distant_hour()), "x", "true"]).expect(0);
    let page = run(&scratch, "jobs --prometheus --grace 1m").expect(0);
    for sample in [
        "pilotman_jobs 1",
        r#"pilotman_job_overdue{name="x"} 0"#,
        r#"pilotman_job_running{name="x"} 0"#,
        r#"pilotman_job_last_duration_seconds{name="x"} "#,
        r#"pilotman_job_last_success_timestamp_seconds{name="x"} "#,
        r#"pilotman_job_next_due_timestamp_seconds{name="x"} "#,
    ] {
        assert!(page.lines().any(|line| line.starts_with(sample)), "{sample} is not in {page}");
    }
}

/// Files have no leases, so a valid call exits with 78. The step `binaries` renews real ones.
#[test]
fn acquire_takes_a_lease_id() {
    run(&Scratch::new(), "acquire --for 30m --lease-id pm1-0123456789abcdef0123456789abcdef x").expect(78);
}

#[test]
fn elect_takes_retry_unreachable() {
    assert_eq!(run(&Scratch::new(), "elect --retry-unreachable x -- echo leads").expect(0), "leads\n");
}
