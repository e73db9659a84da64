//! Tests how one instance runs, logs and stops its jobs.

use std::process::Stdio;

use nix::sys::signal::Signal;
use pilotman_testkit::wait::eventually;
use serde_json::json;

use super::{Instance, cron, is_running, last_run, with_job, written_pid};
use crate::common::*;

#[test]
fn job_keeps_the_outputs_and_its_failure_is_logged_and_recorded() {
    let scratch = with_job("", r#"cat; echo complaint >&2; echo "$PILOTMAN_NAME $CRON_TZ $PILOTMAN_TICK"; exit 3"#);
    let mut command = cron(&scratch, &[]);
    command.stdin(Stdio::piped()).stderr(std::fs::File::create(scratch.path("log")).unwrap());
    let mut instance = Running::start(command, "job UTC ");
    let tick = instance.ready_text.clone();
    assert!(instance.next_line().unwrap() > format!("job UTC {tick}"), "the next due time runs after a failure");
    signal(instance.wrapper_pid(), Signal::SIGTERM);
    assert!(instance.finish().0.success());

    let log = scratch.read("log");
    let run = format!("'job' started for {tick}\ncomplaint\npilotman: 'job' failed for {tick} with status 3 after ");
    assert!(log.contains(&run), "{log}");
    assert_eq!(last_run(&scratch)["exit_status"], 3);
    assert_eq!(code(&scratch.run(&["run", "--tick", &tick, "job", "true"])), 75);
}

#[test]
fn first_signal_lets_the_job_finish_even_if_it_is_for_the_whole_group() {
    let scratch = with_job("", "echo $$ >>pid; until [ -e end ]; do sleep 0.1; done; sleep 1");
    let mut instance = Instance::start(&scratch, &scratch.url());
    written_pid(&scratch);
    signal(-instance.0.id().cast_signed(), Signal::SIGTERM);
    assert_eq!(instance.wait_for("stopping")["running"], 1);
    scratch.write("end", "");
    instance.expect_exit(0);

    assert_eq!(scratch.read("pid").lines().count(), 1, "a run has started after the signal");
    let ended = instance.wait_for("ended");
    assert_eq!(json!([ended["name"], ended["code"], ended["tick"]]), json!(["job", 0, last_run(&scratch)["tick"]]));
    assert!(ended["duration_ms"].as_f64().unwrap() >= 1000.0, "{ended}");
    assert_eq!(last_run(&scratch)["state"], "succeeded");
}

#[test]
fn only_a_request_to_stop_exits_with_0() {
    let scratch = super::with_crontab("");
    for (sent, status) in [
        (Signal::SIGTERM, 0),
        (Signal::SIGINT, 0),
        (Signal::SIGQUIT, 0),
        (Signal::SIGHUP, 129),
        (Signal::SIGUSR1, 128 + Signal::SIGUSR1 as i32),
    ] {
        let mut instance = Instance::start(&scratch, &scratch.url());
        instance.signal(sent);
        instance.expect_exit(status);
    }
}

#[test]
fn second_signal_is_passed_on() {
    let scratch = with_job("", "echo $$ >>pid; exec sleep 100");
    let mut instance = Instance::start(&scratch, &scratch.url());
    written_pid(&scratch);
    instance.signal(Signal::SIGTERM);
    instance.wait_for("stopping");
    instance.stop();
    assert_eq!(last_run(&scratch)["exit_status"], 143);
}

#[test]
fn time_limit_ends_all_processes_of_the_job_and_the_missed_due_time_is_logged() {
    let scratch = with_job("--at-most 3s", "[ -e pid ] && exit; trap '' TERM; sleep 100 & echo $! >>pid; wait");
    let mut instance = Instance::start(&scratch, &scratch.url());
    let pid = written_pid(&scratch);
    assert_eq!(instance.wait_for("ended")["code"], 76);
    eventually("the job's child has ended", || !is_running(&pid));
    assert_eq!(instance.wait_for("lost")["reason"], "hold_limit");
    instance.wait_for("missed");
    instance.stop();
}

#[test]
fn job_that_ignores_its_time_limit_goes_on_without_the_lock() {
    let scratch = with_job("--at-most 3s --on-lost ignore", "echo $$ >>pid; until [ -e end ]; do sleep 0.1; done");
    let mut instance = Instance::start(&scratch, &scratch.url());
    let pid = written_pid(&scratch);
    assert_eq!(code(&scratch.run(&["run", "-w", "30", "job", "kill", "-0", &pid])), 0);
    instance.wait_for("lost");
    scratch.write("end", "");
    assert_eq!(instance.wait_for("ended")["code"], 76);
    instance.stop();
}

#[test]
fn job_dies_with_its_instance() {
    let scratch = with_job("--grace 90s", "trap '' TERM; sleep 100 & echo $! >>pid; wait");
    let instance = Instance::start(&scratch, &scratch.url());
    let pid = written_pid(&scratch);
    assert!(is_running(&pid));
    instance.signal(Signal::SIGKILL);
    assert_eq!(code(&scratch.run(&["run", "-w", "30", "job", "true"])), 0);
    assert!(!is_running(&pid), "the lock was free before the job had died");
    eventually("the run counts as crashed", || last_run(&scratch)["state"] == "crashed");
}

#[test]
fn process_that_a_job_leaves_behind_keeps_no_lock() {
    let scratch = with_job("", "[ -e pid ] && exit; sleep 100 & echo $! >>pid");
    let mut instance = Instance::start(&scratch, &scratch.url());
    let pid = written_pid(&scratch);
    instance.stop();
    let next = scratch.run(&["run", "-n", "job", "kill", &pid]);
    assert_eq!(code(&next), 0, "{next:?}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn due_time_stays_open_if_its_command_cannot_start() {
    // Linux refuses an argument this long.
    let command = format!("true {}", "x".repeat(200_000));
    let scratch = super::with_crontab(&format!("CRON_TZ=UTC\n# pilotman: job\n*/6 * * * * * * {command}"));
    let mut instance = Instance::start(&scratch, &scratch.url());
    eventually("a tick gets a second try", || {
        instance.events("started").windows(2).any(|pair| pair[0]["tick"] == pair[1]["tick"])
    });
    instance.stop();
    assert_eq!(last_run(&scratch), json!(null));
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn process_1_reaps_orphans_and_stops_on_term() {
    // `kill -0` succeeds for a zombie.
    let script = r#"cat >crontab <<'END'
CRON_TZ=UTC
# pilotman: job
* * * * * * * if [ ! -e pid ]; then sleep 0.5 & echo $! >pid; elif ! kill -0 $(cat pid); then kill 1; fi
END
        timeout -s KILL 60 unshare --pid --kill-child $PILOTMAN cron crontab 2>&1"#;
    let Some(log) = crate::home::run_in_namespace(script) else { return };
    assert!(log.contains("pilotman: stopping"), "{log}");
}
