//! Tests `--reload-on-hup`, and the warning about an edit that was not loaded.

use std::process::Command;
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman::unstable::ScheduleExt;
use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Process, unique};
use serde_json::{Value, json};

use super::due_times::{NOTE_TICK, expect_exact_gaps, says};
use super::{EVERY_SECOND, Instance, LEAP_DAY, UNTIL_END, cron, is_running, parent_of, written_pid};
use crate::common::*;

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
mod fleet;

/// Writes a crontab with these headings, schedules and commands.
fn write_jobs(scratch: &Scratch, jobs: &[(&str, &str, &str)]) {
    let lines: Vec<_> =
        jobs.iter().map(|(name, times, command)| format!("# pilotman: {name}\n{times} {command}\n")).collect();
    scratch.write("crontab", &format!("CRON_TZ=UTC\n{}", lines.concat()));
}

fn spawn(scratch: &Scratch, mut command: Command, url: &str) -> Instance {
    command.env("PILOTMAN_BACKEND", url);
    let instance = Instance(Process::spawn("pilotman", command, &scratch.path(&unique())).unwrap());
    instance.wait_for("scheduling");
    instance
}

fn start_on(scratch: &Scratch, url: &str) -> Instance {
    spawn(scratch, cron(scratch, &["--json", "--reload-on-hup"]), url)
}

fn start(jobs: &[(&str, &str, &str)]) -> (Scratch, Instance) {
    let scratch = Scratch::new();
    write_jobs(&scratch, jobs);
    let instance = start_on(&scratch, &scratch.url());
    (scratch, instance)
}

/// Sends HUP, and returns the event of this kind that answers it.
fn hang_up(instance: &Instance, kind: &str) -> Value {
    let before = instance.events(kind).len();
    instance.signal(Signal::SIGHUP);
    eventually(kind, || instance.events(kind).len() > before);
    instance.events(kind).remove(before)
}

fn await_further_run(instance: &Instance) {
    let before = instance.events("ended").len();
    eventually("a further run", || instance.events("ended").len() > before + 1);
}

#[test]
fn reload_names_what_was_added_changed_and_removed() {
    let idle = |heading| (heading, LEAP_DAY, "true");
    let (scratch, mut instance) = start(&["old", "same", "command", "option", "times"].map(idle));
    let new = ("new", EVERY_SECOND, "echo $COLOR >color");
    let times = ("times", "1 0 29 2 *", "true");
    write_jobs(&scratch, &[idle("same"), ("command", LEAP_DAY, "false"), idle("option --retry-failed"), times, new]);
    let event = hang_up(&instance, "reloaded");
    let expected = json!([["new"], ["command", "option", "times"], ["old"]]);
    assert_eq!(json!([event["added"], event["changed"], event["removed"]]), expected);

    scratch.write("crontab", &scratch.read("crontab").replace("# pilotman: new", "COLOR=blue\n# pilotman: new"));
    assert_eq!(hang_up(&instance, "reloaded")["changed"], json!(["new"]));
    eventually("the job has its variable", || scratch.read("color") == "blue\n");
    instance.stop();
    assert!(instance.events("started").iter().all(|event| event["name"] == "new"), "{}", instance.log());
}

#[test]
fn running_job_finishes_under_its_old_line_and_keeps_its_due_times() {
    let old = format!("{NOTE_TICK}; {UNTIL_END}; echo old >>order");
    let (scratch, mut instance) = start(&[("job", EVERY_SECOND, &old)]);
    written_pid(&scratch);
    write_jobs(&scratch, &[]);
    hang_up(&instance, "reloaded");
    write_jobs(&scratch, &[("job", EVERY_SECOND, &format!("{NOTE_TICK}; echo new >>order"))]);
    hang_up(&instance, "reloaded");
    sleep(Duration::from_secs(2));
    scratch.write("end", "");
    eventually("the new line runs", || scratch.read("order").contains("new"));
    instance.stop();

    assert!(scratch.read("order").starts_with("old\nnew\n"), "{}", scratch.read("order"));
    assert_eq!(instance.wait_for("ended")["code"], 0);
    expect_exact_gaps(&instance, &scratch, 1);
}

#[test]
fn due_times_of_an_old_schedule_count_only_until_the_reload() {
    let (scratch, mut instance) = start(&["removed", "moved"].map(|name| (name, EVERY_SECOND, UNTIL_END)));
    eventually("both jobs run", || scratch.read("pid").lines().count() == 2);
    sleep(Duration::from_secs(1));
    write_jobs(&scratch, &[("moved", LEAP_DAY, "true"), ("clock", EVERY_SECOND, "true")]);
    hang_up(&instance, "reloaded");
    let reloaded = pilotman::Schedule::tick(std::time::SystemTime::now());
    sleep(Duration::from_secs(3));
    scratch.write("end", "");
    await_further_run(&instance);
    await_further_run(&instance);
    instance.stop();

    let of_old_jobs = |kind| instance.events(kind).into_iter().filter(|event| event["name"] != "clock");
    assert_eq!(of_old_jobs("started").count(), 2, "{}", instance.log());
    let reason = "the schedule changed before it could start; a machine with the old schedule may still start it";
    assert!(of_old_jobs("missed").any(|gap| says(&gap, reason)), "{}", instance.log());
    assert!(of_old_jobs("missed").all(|gap| gap["last_tick"].as_str() <= Some(&reloaded)), "{}", instance.log());
}

#[test]
fn hung_run_gets_no_warning_once_its_job_is_removed_or_rescheduled_in_real_time() {
    let times = "*/2 * * * * * *";
    let names = ["removed", "moved", "extended --start-within 1s", "edited"];
    let (scratch, mut instance) = start(&names.map(|name| (name, times, UNTIL_END)));
    eventually("all jobs run", || scratch.read("pid").lines().count() == names.len());
    write_jobs(&scratch, &[("moved", LEAP_DAY, UNTIL_END), ("extended", times, UNTIL_END), ("edited", times, "true")]);
    hang_up(&instance, "reloaded");
    eventually("the warning", || instance.log().contains("still going"));
    scratch.write("end", "");
    instance.stop();

    let warnings = instance.events("warning").into_iter().filter(|event| says(event, "still going"));
    assert_eq!(Vec::from_iter(warnings.map(|mut event| event["name"].take())), ["edited"], "{}", instance.log());
}

#[test]
fn bad_or_missing_file_or_another_backend_changes_nothing() {
    let (scratch, mut instance) = start(&[("job", EVERY_SECOND, "true")]);
    let good = scratch.read("crontab");
    let failing = good.replace("true", "false");
    for (text, expected) in [
        (format!("{failing}nonsense\n"), "line 4"),
        (format!("{failing}# pilotman: leased --lease 1m\n@daily true\n"), "a lease can't be set"),
        (format!("PILOTMAN_BACKEND=redis://app:hunter2@127.0.0.1:1\n{failing}"), "needs a restart"),
    ] {
        scratch.write("crontab", &text);
        let error = hang_up(&instance, "error");
        assert!(says(&error, "all jobs stay as they were") && says(&error, expected), "{error}");
    }
    std::fs::remove_file(scratch.path("crontab")).unwrap();
    assert!(says(&hang_up(&instance, "error"), "can't be read"));
    nix::unistd::mkfifo(&scratch.path("crontab"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    assert!(says(&hang_up(&instance, "error"), "not a regular file"));
    await_further_run(&instance);

    // The backend may move from the environment to the file.
    std::fs::remove_file(scratch.path("crontab")).unwrap();
    scratch.write("crontab", &format!("PILOTMAN_BACKEND={}\n{good}", scratch.url()));
    assert_eq!(hang_up(&instance, "reloaded")["changed"], json!([]));
    instance.stop();
    assert!(instance.events("ended").iter().all(|end| end["code"] == 0) && !instance.log().contains("hunter2"));
}

#[test]
fn half_written_file_changes_nothing() {
    let (scratch, mut instance) = start(&[("job", EVERY_SECOND, "echo whole >>runs")]);
    let whole = scratch.read("crontab");
    for half in [whole.replace("whole >>runs\n", ">>runs half"), String::new()] {
        scratch.write("crontab", &half);
        instance.signal(Signal::SIGHUP);
        await_further_run(&instance);
    }
    scratch.write("crontab", &whole);
    assert_eq!(hang_up(&instance, "reloaded")["changed"], json!([]));
    instance.stop();

    assert!(!scratch.read("runs").contains("half"));
    assert_eq!(instance.events("error").iter().filter(|error| says(error, "may be half-written")).count(), 2);
}

#[test]
fn file_that_never_had_a_last_line_end_is_reloaded() {
    let scratch = super::with_crontab("# pilotman: job\n@yearly true");
    let mut instance = start_on(&scratch, &scratch.url());
    for command in ["false", "true\n"] {
        scratch.write("crontab", &format!("# pilotman: job\n@yearly {command}"));
        assert_eq!(hang_up(&instance, "reloaded")["changed"], json!(["job"]));
    }
    instance.stop();
}

#[test]
fn hangup_is_neither_a_first_nor_a_second_signal() {
    let (scratch, mut instance) = start(&[("job", EVERY_SECOND, UNTIL_END)]);
    let pid = written_pid(&scratch);
    hang_up(&instance, "reloaded");
    instance.signal(Signal::SIGTERM);
    instance.wait_for("stopping");
    instance.signal(Signal::SIGHUP);
    sleep(Duration::from_millis(500));
    assert!(is_running(&pid), "{}", instance.log());
    scratch.write("end", "");
    instance.expect_exit(0);
    assert_eq!(instance.wait_for("ended")["code"], 0);
}

#[test]
fn hangup_for_all_processes_of_pilotman_only_reloads() {
    let (scratch, mut instance) = start(&[("job", EVERY_SECOND, UNTIL_END)]);
    let guardian = parent_of(written_pid(&scratch).parse().unwrap());
    let wrapper = parent_of(guardian);
    assert_eq!(parent_of(wrapper), instance.0.id().cast_signed());
    signal(wrapper, Signal::SIGHUP);
    signal(guardian, Signal::SIGHUP);
    hang_up(&instance, "reloaded");
    sleep(Duration::from_millis(500));
    scratch.write("end", "");
    assert_eq!(instance.wait_for("ended")["code"], 0);
    instance.stop();
}

#[test]
fn job_of_a_reloading_instance_dies_of_its_own_hangup_and_that_of_a_loss() {
    let limited = "job --at-most 2s --grace 1s --on-lost signal:HUP";
    for (heading, command, status) in [("job", "kill -HUP $$", 129), (limited, "exec sleep 100", 76)] {
        let (_scratch, instance) = start(&[(heading, EVERY_SECOND, command)]);
        assert_eq!(instance.wait_for("ended")["code"], status);
    }
}

#[test]
fn second_hangup_reaches_the_jobs_of_an_instance_without_the_option() {
    let scratch = super::with_job("", UNTIL_END);
    let mut instance = Instance::start(&scratch, &scratch.url());
    written_pid(&scratch);
    hang_up(&instance, "stopping");
    assert_eq!(hang_up(&instance, "ended")["code"], 129);
    instance.expect_exit(129);
}

#[test]
fn hangup_reloads_under_nohup_and_stops_an_instance_without_the_option() {
    let scratch = Scratch::new();
    write_jobs(&scratch, &[]);
    let mut command = Command::new("nohup");
    command
        .arg(cron(&scratch, &[]).get_program())
        .args(["cron", "--json", "--reload-on-hup"])
        .arg(scratch.path("crontab"));
    let mut instance = spawn(&scratch, command, &scratch.url());
    hang_up(&instance, "reloaded");
    instance.stop();

    let mut instance = Instance::start(&scratch, &scratch.url());
    hang_up(&instance, "stopping");
    instance.expect_exit(129);
}

#[test]
#[ignore = "long: waits for three comparisons of the file"]
fn edit_that_is_not_loaded_gets_one_warning() {
    let (scratch, mut reloaded) = start(&[("job", LEAP_DAY, "true")]);
    let mut forgotten = Instance::start(&scratch, &scratch.url());
    write_jobs(&scratch, &[("job", LEAP_DAY, "false")]);
    hang_up(&reloaded, "reloaded");
    sleep(Duration::from_secs(100));
    reloaded.stop();
    forgotten.stop();

    let warnings = |instance: &Instance| instance.log().matches("differs from what was loaded").count();
    assert_eq!([&reloaded, &forgotten].map(warnings), [0, 1]);
}
