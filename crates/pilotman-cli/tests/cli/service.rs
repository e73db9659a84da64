//! Tests jobs under a service manager, and the recipes in `docs/deployment.md` and `docs/kubernetes.md`.

use std::collections::HashMap;
use std::process::{Command, Stdio};

use crate::common::*;
use nix::sys::signal::Signal;

const GUIDE: &str = include_str!("../../../../docs/deployment.md");
const KUBERNETES: &str = include_str!("../../../../docs/kubernetes.md");

/// Returns the settings of the guide's unit.
fn unit() -> HashMap<&'static str, &'static str> {
    let (_, unit) = GUIDE.split_once("```ini,tested\n").expect("the guide has a unit");
    let (unit, _) = unit.split_once("```").unwrap();
    unit.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.split_once('=')).collect()
}

/// Imitates `systemctl stop`. With `KillMode=mixed`, systemd sends `TERM` only to the main process. `SuccessExitStatus`
/// lists the exit statuses that count as clean.
#[test]
fn job_gets_one_signal_and_exit_is_clean_when_unit_is_stopped() {
    let unit = unit();
    assert_eq!(unit["KillMode"], "mixed", "with the default KillMode, the job would get each signal twice");
    let scratch = Scratch::new();
    let script = "trap 'echo term >>signals; exec sleep 0.2' TERM; echo ready; while :; do sleep 0.01; done";
    let trapping_job = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", script]), "ready");
    signal(trapping_job.wrapper_pid(), Signal::SIGTERM);
    trapping_job.finish();
    assert_eq!(scratch.read("signals"), "term\n");

    let stopped = scratch.hold("x", &[]);
    signal(stopped.wrapper_pid(), Signal::SIGTERM);
    let status = stopped.finish().0.code().unwrap().to_string();
    assert!(unit["SuccessExitStatus"].split(' ').any(|allowed| allowed == status), "{status} is not a clean exit");
}

/// The unit needs `NotifyAccess=all`, because the job is not the process that systemd started.
#[test]
fn wrapper_pid_in_systemd_variables_is_replaced_by_job_pid() {
    assert_eq!(unit()["NotifyAccess"], "all");
    let scratch = Scratch::new();
    let show = "echo $LISTEN_PID $WATCHDOG_PID $OTHER_PID $$ ${LISTEN_PIDFDID-none}";
    let script = format!(
        "LISTEN_PID=$$ LISTEN_PIDFDID=9 WATCHDOG_PID=7 OTHER_PID=$$ exec {} run x -- sh -c '{show}'",
        env!("CARGO_BIN_EXE_pilotman")
    );
    let mut service = Command::new("sh");
    service.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).stdin(Stdio::null()).stdout(Stdio::piped());
    let service = service.spawn().unwrap();
    let wrapper_pid = service.id().to_string();
    let output = service.wait_with_output().unwrap();
    let text = out(&output);
    let [listen, watchdog, other, job, pidfd_id] = text.split_whitespace().collect::<Vec<_>>()[..] else {
        panic!("{output:?}")
    };
    assert_eq!((listen, watchdog, other), (job, "7", &*wrapper_pid));
    assert_ne!(job, wrapper_pid);
    assert_eq!(pidfd_id, "none", "LISTEN_PIDFDID identifies the wrapper, so the job must not get it");
}

/// systemd's watchdog sends `SIGABRT` only to the wrapper. The signal must reach the job, because the job's core dump
/// is the useful one.
#[test]
fn watchdog_sigabrt_reaches_job() {
    let scratch = Scratch::new();
    let script = "trap 'echo aborted; exit 9' ABRT; echo ready; while :; do sleep 0.01; done";
    let mut job = Running::start(scratch.pilotman(&["run", "x", "--", "sh", "-c", script]), "ready");
    signal(job.wrapper_pid(), Signal::SIGABRT);
    assert_eq!(job.next_line().as_deref(), Some("aborted"));
    assert_eq!(job.finish().0.code(), Some(9));
}

#[test]
fn systemd_accepts_the_unit() {
    let scratch = Scratch::new();
    let (_, text) = GUIDE.split_once("```ini,tested\n").unwrap();
    let text = text.split_once("```").unwrap().0.replace("/usr/local/bin/pilotman", env!("CARGO_BIN_EXE_pilotman"));
    let unit = scratch.write("nightly.service", &text.replace("/usr/local/bin/backup.sh", "/bin/true"));
    let Ok(output) = Command::new("systemd-analyze").arg("verify").arg(&unit).output() else {
        return pilotman_testkit::harness::skip("needs systemd-analyze");
    };
    assert!(!err(&output).contains("nightly.service:"), "{output:?}");
}

/// Runs the pods of one of the guide's CronJobs, whose job exits with these statuses. Returns the pods' statuses.
fn run_cron_job(retries: u32, statuses: &[i32]) -> Vec<i32> {
    let (_, recipe) = KUBERNETES.split_once(&format!("backoffLimit: {retries}\n")).expect("the guide has the recipe");
    let (_, command) = recipe.split_once("command: [pilotman, ").unwrap();
    let arguments = command.split_once(", backup.sh]").unwrap().0.split(", ");
    // The test runs at any time of the day.
    let arguments = arguments.map(|word| if word.starts_with("--start-within=") { "--start-within=26h" } else { word });
    let arguments: Vec<&str> = arguments.map(|word| word.trim_matches('"')).collect();
    let scratch = Scratch::new();
    let pod = |status| code(&scratch.run(&[&arguments[..], &["sh", "-c", &format!("exit {status}")]].concat()));
    statuses.iter().map(pod).collect()
}

#[test]
fn cron_job_without_retries_fails_with_its_job_and_skips_a_duplicate() {
    assert_eq!(run_cron_job(0, &[3, 4]), [3, 0]);
}

#[test]
fn cron_job_with_retries_repeats_its_job_until_it_succeeds() {
    assert_eq!(run_cron_job(3, &[3, 4, 0, 5]), [3, 4, 0, 0]);
}
