//! Tests the effect of each option of a job.

use nix::sys::signal::Signal;
use pilotman_testkit::wait::eventually;
use serde_json::json;

use super::{Instance, LEAP_DAY, cron, last_run, with_crontab, with_job, written_pid};
use crate::common::*;

/// Starts an instance whose jobs always fail, and have already failed once for their latest due time. That was long
/// ago, and the next is far off.
fn start_after_a_failure(headings: &[&str]) -> (Scratch, Instance) {
    let jobs: Vec<_> = headings.iter().map(|heading| format!("# pilotman: {heading}\n{LEAP_DAY} false\n")).collect();
    let scratch = with_crontab(&format!("CRON_TZ=UTC\n{}", jobs.concat()));
    for heading in headings {
        let name = heading.split(' ').next().unwrap();
        assert_eq!(code(&scratch.run(&["run", "--schedule", &format!("{LEAP_DAY} UTC"), name, "false"])), 1);
    }
    let instance = Instance::start(&scratch, &scratch.url());
    (scratch, instance)
}

fn count_runs(instance: &Instance, name: &str) -> usize {
    instance.events("started").iter().filter(|event| event["name"] == name).count()
}

#[test]
fn retry_failed_repeats_a_due_time() {
    let (_scratch, mut instance) = start_after_a_failure(&["plain", "repeated --retry-failed"]);
    eventually("two more runs", || count_runs(&instance, "repeated") >= 2);
    instance.stop();
    assert_eq!(count_runs(&instance, "plain"), 0, "{}", instance.log());
}

#[test]
fn max_attempts_repeats_a_due_time_and_then_gives_up() {
    let (_scratch, mut instance) = start_after_a_failure(&["limited --max-attempts 2", "endless --retry-failed"]);
    eventually("three more runs without a limit", || count_runs(&instance, "endless") >= 3);
    instance.stop();
    assert_eq!(count_runs(&instance, "limited"), 1, "{}", instance.log());
}

#[test]
fn start_within_forbids_a_late_run() {
    let (_scratch, mut instance) =
        start_after_a_failure(&["punctual --retry-failed --start-within 1s", "late --retry-failed"]);
    eventually("two late runs", || count_runs(&instance, "late") >= 2);
    instance.stop();
    assert_eq!(count_runs(&instance, "punctual"), 0, "{}", instance.log());
}

#[test]
fn at_most_fails_a_run_even_if_its_command_answers_with_success() {
    let scratch = with_job("--at-most 2s", "trap 'exit 0' TERM; echo $$ >>pid; sleep 100 & wait");
    let mut instance = Instance::start(&scratch, &scratch.url());
    written_pid(&scratch);
    instance.stop();
    let run = last_run(&scratch);
    assert_eq!(json!([run["state"], run["exit_status"]]), json!(["failed", 76]), "{}", instance.log());
}

#[test]
fn grace_is_the_time_for_a_cleanup_before_the_limit() {
    let command = "trap 'sleep 1; touch cleaned; exit' TERM; sleep 100 & wait";
    let scratch = with_job("--at-most 600s --grace 598s", command);
    let _instance = Instance::start(&scratch, &scratch.url());
    eventually("the cleanup", || scratch.path("cleaned").exists());
}

/// Returns a directory whose job removes its own lock file, and notes the signal that follows.
fn with_job_that_loses_its_lock(options: &str) -> Scratch {
    let traps = "trap 'echo USR1 >>signals' USR1; trap 'echo TERM >>signals' TERM";
    let wait = "for _ in $(seq 300); do [ -e signals ] || sleep 0.1; done";
    let scratch = with_job(options, &format!(r#"[ -e signals ] && exit; {traps}; rm "$(cat path)"; {wait}"#));
    scratch.write("path", &out(&scratch.run(&["name", "job"])));
    scratch
}

#[test]
fn on_lost_chooses_the_signal_for_a_lost_lock() {
    let scratch = with_job_that_loses_its_lock("--on-lost signal:USR1");
    let mut instance = Instance::start(&scratch, &scratch.url());
    assert_eq!(instance.wait_for("ended")["code"], 76);
    instance.stop();
    assert_eq!(scratch.read("signals"), "USR1\n");
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn lease_is_how_long_the_server_keeps_the_lock() {
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let scratch = with_job("--lease 10m", super::UNTIL_END);
    let _instance = Instance::start(&scratch, &server.url());
    written_pid(&scratch);
    let seconds = server.cli(&["TTL", "job"]).unwrap().integer().unwrap();
    assert!((400..=600).contains(&seconds), "{seconds}");
}

#[test]
fn skip_if_held_does_not_wait_for_a_run_elsewhere() {
    let scratch = with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job --skip-if-held\n{LEAP_DAY} true\n"));
    let _holder = scratch.hold("job", &["--schedule", &format!("{LEAP_DAY} UTC")]);
    let mut instance = Instance::start(&scratch, &scratch.url());
    assert_eq!(instance.wait_for("skipped")["state"], "running");
    instance.stop();
}

#[test]
fn now_obeys_on_lost() {
    let scratch = with_job_that_loses_its_lock("--on-lost signal:USR1");
    let output = cron(&scratch, &["--now", "job"]).output().unwrap();
    assert_eq!((code(&output), scratch.read("signals").as_str()), (76, "USR1\n"), "{output:?}");
}

#[test]
fn now_waits_for_a_holder_despite_skip_if_held() {
    let scratch = with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job --skip-if-held\n{LEAP_DAY} touch ran\n"));
    let holder = scratch.hold("job", &["--schedule", &format!("{LEAP_DAY} UTC")]);
    let command = cron(&scratch, &["--json", "--now", "job"]);
    let mut now = Instance(pilotman_testkit::Process::spawn("pilotman", command, &scratch.path("log")).unwrap());
    now.wait_for("waiting");
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    now.expect_exit(0);
    assert!(scratch.path("ran").exists(), "{}", now.log());
}
