//! Tests what `cron` and `jobs` do about the first due time of a new job.

use pilotman_testkit::wait::eventually;

use super::{Instance, LEAP_DAY, with_crontab, with_job};
use crate::common::*;

/// Runs the daemon until it has reported that the job waits for its first due time.
fn start_and_stop(scratch: &Scratch) {
    let mut instance = Instance::start(scratch, &scratch.url());
    instance.wait_for("info");
    instance.stop();
}

fn with_leap_day_job() -> Scratch {
    with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job\n{LEAP_DAY} touch ran\n"))
}

#[test]
fn first_due_time_that_passes_without_a_daemon_is_an_alert() {
    // The holder keeps the job from running, however slowly the daemon stops.
    let scratch = with_job("", "true");
    let _holder = scratch.hold("job", &[]);
    let mut instance = Instance::start(&scratch, &scratch.url());
    eventually("the job is listed", || out(&scratch.run(&["jobs"])).contains("never-ran"));
    instance.stop();

    assert_eq!(code(&scratch.run(&["run", "--tick", "a", "other", "true"])), 0);
    let check = || scratch.run(&["jobs", "--check", "--grace", "1s"]);
    eventually("the alert", || code(&check()) == 1);
    let alert = err(&check());
    assert!(alert.contains("'job' is overdue") && alert.contains("it never started"), "{alert}");
}

#[test]
fn new_job_is_no_alert_before_its_first_due_time() {
    let scratch = with_leap_day_job();
    assert_eq!(code(&scratch.run(&["run", "--tick", "a", "other", "true"])), 0);
    for _ in 0..2 {
        start_and_stop(&scratch);
    }
    assert!(!scratch.path("ran").exists());
    for alert in ["--check", "--max-age=1h"] {
        let output = scratch.run(&["jobs", "--json", alert]);
        assert_eq!(code(&output), 0, "{output:?}");
        let jobs: serde_json::Value = out(&output).parse().unwrap();
        assert!(jobs[0]["name"] == "job" && jobs[0]["state"] == "never-ran", "{alert} has not seen the job: {jobs}");
    }
}

#[test]
fn prune_keeps_a_new_job_until_it_is_retired() {
    let scratch = with_leap_day_job();
    start_and_stop(&scratch);
    assert_eq!(code(&scratch.run(&["prune", "--yes", "--older-than", "0s"])), 0);
    let jobs: serde_json::Value = out(&scratch.run(&["jobs", "--json"])).parse().unwrap();
    assert!(jobs[0]["name"] == "job" && jobs[0]["schedule"] == format!("{LEAP_DAY} UTC"), "{jobs}");
    assert_eq!(code(&scratch.run(&["jobs", "--check", "job"])), 0);

    assert_eq!(code(&scratch.run(&["jobs", "--forget", "job"])), 0);
    assert_eq!(out(&scratch.run(&["jobs"])), "");
}
