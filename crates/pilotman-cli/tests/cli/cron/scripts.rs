//! Tests that scripts find what they are used to from a system's cron.

use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::thread::sleep;
use std::time::Duration;

use nix::sys::signal::Signal;
use pilotman_testkit::harness::{skip, skip_unless_root};
use pilotman_testkit::unique;
use pilotman_testkit::wait::eventually;
use serde_json::json;

use super::{EVERY_SECOND, Instance, UNTIL_END, cron, with_crontab, with_job, written_pid};
use crate::common::*;

#[test]
fn only_the_job_has_its_command_line() {
    let word = format!("script-{}", unique());
    let scratch = with_job("", &format!("pgrep -f {word} >copies; env >variables; echo $$ >shell"));
    let mut instance = Instance::start(&scratch, &scratch.url());
    instance.wait_for("ended");
    instance.stop();
    assert_eq!(scratch.read("copies"), scratch.read("shell"));
    assert!(!scratch.read("variables").contains(&word));
}

/// After an update, the running daemon starts the new program as its runner.
#[test]
fn runner_serves_a_daemon_of_the_last_release() {
    let (mut link, runners_end) = UnixStream::pair().unwrap();
    let assignment = json!({
        "name": "job", "quiet": false, "json": false, "on_lost": "kill", "lease": null, "url_limit": null,
        "at_most": null, "grace": 0, "acquired": 0, "resets_hangup": false,
    });
    let report = json!({ "deadline": null, "at_risk": false, "lost": null, "cause": null });
    writeln!(link, "{assignment}\n{report}").unwrap();
    let mut runner = pilotman_command(&["--cron-runner", "/bin/sh", "-c"]);
    runner.env("PILOTMAN_CRON_LINE", "echo ran").stdin(OwnedFd::from(runners_end));
    let output = runner.output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{output:?}");
}

const NOBODY: u32 = 65534;

fn as_nobody(line: &[&str]) -> Command {
    let mut command = Command::new(line[0]);
    command.args(&line[1..]).uid(NOBODY).gid(NOBODY);
    command
}

/// An instance whose outputs are one socket, as under systemd.
struct Service {
    process: Child,
    journal: BufReader<UnixStream>,
}

impl Service {
    fn start(scratch: &Scratch) -> Self {
        Self::with_options(scratch, &["-q"])
    }

    fn with_options(scratch: &Scratch, options: &[&str]) -> Self {
        Self::of(cron(scratch, options))
    }

    /// Starts the service as an ordinary user, through the program `launcher`. That needs root.
    fn of_nobody(scratch: &Scratch, launcher: &[&str]) -> Self {
        // That user may lack permission for the binary's directory.
        copy_program(env!("CARGO_BIN_EXE_pilotman"), &scratch.path("pilotman"));
        std::os::unix::fs::chown(scratch.path(""), Some(NOBODY), Some(NOBODY)).unwrap();
        let mut command = as_nobody(launcher);
        command.args(["./pilotman", "--backend", "memory://", "cron", "-q", "crontab"]).current_dir(scratch.path(""));
        Self::of(command)
    }

    fn of(mut command: Command) -> Self {
        let (journal, output) = UnixStream::pair().unwrap();
        journal.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
        let output = OwnedFd::from(output);
        let process = command.stdout(output.try_clone().unwrap()).stderr(output).spawn().unwrap();
        Self { process, journal: BufReader::new(journal) }
    }

    /// Returns the lines that the jobs have written.
    fn lines(&mut self) -> impl Iterator<Item = String> {
        (&mut self.journal).lines().map(Result::unwrap).filter(|line| !line.starts_with("pilotman:"))
    }

    fn relays(&self) -> Vec<i32> {
        let found = Command::new("pgrep").args(["-P", &self.process.id().to_string(), "-f", "cron-relay"]).output();
        out(&found.unwrap()).lines().map(|pid| pid.parse().unwrap()).collect()
    }

    /// Fails unless there is exactly one.
    fn relay(&self) -> i32 {
        let relays = self.relays();
        assert_eq!(relays.len(), 1);
        relays[0]
    }

    fn stop(&mut self) {
        signal(self.process.id().cast_signed(), Signal::SIGTERM);
        eventually("the exit", || self.process.try_wait().unwrap().is_some());
        assert!(self.process.wait().unwrap().success());
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        // It has exited already, unless the test has failed.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
fn run_opens_its_outputs_by_path_through_one_relay() {
    let print = "echo a >/dev/stdout; echo b >/dev/stderr; echo c";
    let scratch = with_job("", &format!("until [ -e end ]; do {print}; sleep 0.2; done"));
    let mut service = Service::start(&scratch);
    assert_eq!(Vec::from_iter(service.lines().take(3)), ["a", "b", "c"]);

    let relay = service.relay();
    signal(relay, Signal::SIGTERM);
    assert_eq!(service.lines().take(6).collect::<String>(), "abcabc");
    assert_eq!(service.relay(), relay);

    scratch.write("end", "");
    service.stop();
    assert!(!super::is_running(&relay.to_string()), "the exit waits for the relay");
}

#[test]
fn killed_relay_is_replaced() {
    let scratch = with_job("", &format!("cat word >/dev/stderr; {UNTIL_END}"));
    scratch.write("word", "before\n");
    let mut service = Service::start(&scratch);
    assert_eq!(service.lines().next().unwrap(), "before");

    signal(service.relay(), Signal::SIGKILL);
    scratch.write("word", "after\n");
    scratch.write("end", "");
    let mut log = (&mut service.journal).lines().take(30);
    assert!(log.any(|line| line.unwrap() == "after"));
    service.stop();
}

#[test]
fn leftover_loses_no_output_to_a_stalled_log_or_the_exit() {
    let scratch = with_job("", "[ -e pid ] || { seq 200000 >/dev/stdout & echo $! >pid; }; echo >>runs");
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    eventually("further runs, while nobody reads", || scratch.read("runs").len() >= 3);
    service.stop();
    assert!(service.lines().eq((1..=200_000).map(|number| number.to_string())));
}

#[test]
fn stop_waits_for_a_slow_log_in_real_time() {
    let scratch = with_job("", "[ -e pid ] || { cat report; echo $$ >pid; }");
    let line = "x".repeat(999);
    scratch.write("report", &format!("{line}\n").repeat(1_000));
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    let relays = service.relays();
    signal(service.process.id().cast_signed(), Signal::SIGTERM);

    let mut count = 0;
    while service.process.try_wait().unwrap().is_none() && service.lines().next().is_some() {
        count += 1;
        sleep(Duration::from_millis(8));
    }
    // systemd kills what is left of the service.
    for relay in relays.into_iter().filter(|relay| super::is_running(&relay.to_string())) {
        signal(relay, Signal::SIGKILL);
    }
    assert_eq!(count + service.lines().count(), 1_000);
}

#[test]
fn stop_does_not_wait_for_a_leftover_that_keeps_writing() {
    let scratch = with_job("", "[ -e pid ] || { while echo line; do sleep 0.01; done & echo $! >pid; }");
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    signal(service.process.id().cast_signed(), Signal::SIGTERM);
    eventually("the exit", || service.lines().next().is_some() && service.process.try_wait().unwrap().is_some());
}

/// If each start blocked for the log, the running job would hear of no renewal for longer than its lease.
#[cfg(feature = "memory")]
#[test]
fn starts_beside_a_stalled_log_end_no_running_job_under_load_in_real_time() {
    let mut crontab = format!("CRON_TZ=UTC\n# pilotman: long --lease 3s\n{EVERY_SECOND} {UNTIL_END}\n");
    for index in 0..100 {
        crontab += &format!("# pilotman: job-{index}\n*/4 * * * * * * echo >>runs\n");
    }
    let scratch = with_crontab(&crontab);
    let (_journal, mut log) = UnixStream::pair().unwrap();
    log.set_nonblocking(true).unwrap();
    while log.write(&[b'\n'; 4096]).is_ok() {}

    let mut command = cron(&scratch, &[]);
    command.env("PILOTMAN_BACKEND", "memory://").stdout(std::process::Stdio::null()).stderr(OwnedFd::from(log));
    let mut daemon = command.spawn().unwrap();
    let pid = written_pid(&scratch);
    let before = scratch.read("runs").len();
    eventually("two rounds of starts", || scratch.read("runs").len() >= before + 200);
    let has_survived = super::is_running(&pid);
    daemon.kill().unwrap();
    daemon.wait().unwrap();
    assert!(has_survived);
}

/// Returns a directory with a crontab whose jobs are due each second.
fn with_jobs(commands: &[&str]) -> Scratch {
    let mut crontab = "CRON_TZ=UTC\n".to_owned();
    for (index, command) in commands.iter().enumerate() {
        crontab += &format!("# pilotman: job-{index}\n{EVERY_SECOND} {command}\n");
    }
    with_crontab(&crontab)
}

#[test]
fn job_that_makes_its_output_non_blocking_disturbs_no_other() {
    let scratch = with_jobs(&[
        "dd oflag=nonblock status=none && touch flagged",
        "[ -e flagged ] && [ ! -e pid ] || exit 0; echo $$ >pid; seq 300000; echo status $?",
    ]);
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    // Let the pipe fill up.
    sleep(Duration::from_millis(500));
    let expected = (1..=300_000).map(|number| number.to_string()).chain(["status 0".to_owned()]);
    assert!(service.lines().take(300_001).eq(expected));
    service.stop();
}

/// Like Node.js at its exit, this `dd` drops what doesn't fit into its output.
#[test]
fn long_report_of_a_job_that_never_waits_arrives_whole() {
    let scratch = with_job("", "[ -e pid ] || { dd if=report bs=1M oflag=nonblock status=none; echo $$ >pid; }");
    let report = "a line of the report\n".repeat(20_000) + "the error, without a line feed";
    scratch.write("report", &report);
    let mut service = Service::start(&scratch);
    written_pid(&scratch);
    service.stop();
    assert!(service.lines().eq(report.lines()));
}

#[test]
fn events_and_other_jobs_land_between_the_lines_of_a_job() {
    let long_line = "x".repeat(1_000);
    let scratch = with_jobs(&[&format!("while echo {long_line}; do :; done"), "echo other"]);
    let mut service = Service::with_options(&scratch, &[]);
    let mut events = 0;
    for line in (&mut service.journal).lines().map(Result::unwrap).take(60_000) {
        if line.starts_with("pilotman:") {
            events += 1;
        } else {
            assert!(line == long_line || line == "other", "{line}");
        }
        if events == 10 {
            return;
        }
        // A slow reader keeps the pipe full, so the relay's reads end inside lines.
        sleep(Duration::from_millis(1));
    }
    panic!("only {events} events have arrived");
}

#[test]
fn partial_line_arrives_while_its_job_runs() {
    let scratch = with_job("", &format!("cat line; {UNTIL_END}"));
    let line = "longer than one write ".repeat(2_000);
    scratch.write("line", &line);
    let mut service = Service::start(&scratch);
    let mut arrived = vec![0; line.len()];
    service.journal.read_exact(&mut arrived).unwrap();
    assert!(arrived == line.as_bytes());
}

#[test]
fn relay_lacks_the_url_and_is_reaped_after_its_run() {
    let scratch = with_job("", &format!("echo started; {UNTIL_END}"));
    let mut service = Service::start(&scratch);
    assert_eq!(service.lines().next().unwrap(), "started");
    let relay = std::path::PathBuf::from(format!("/proc/{}", service.relay()));
    let variables = std::fs::read(relay.join("environ")).unwrap();
    assert!(!String::from_utf8_lossy(&variables).contains(&scratch.url()));

    scratch.write("end", "");
    eventually("the relay is reaped", || !relay.exists());
    service.stop();
}

#[test]
fn stalled_log_keeps_a_limited_number_of_relays_under_load() {
    let scratch = with_jobs(&["seq 5000"; 64]);
    let service = Service::start(&scratch);
    eventually("the limit", || service.relays().len() >= 256);
    sleep(Duration::from_secs(2));
    assert_eq!(service.relays().len(), 256);
}

/// journald looks a line's sender up in `/proc` when it gets to that line.
#[test]
fn relay_outlives_its_last_line_but_not_with_its_pipe_in_real_time() {
    let scratch = with_job("", &format!("echo first; {UNTIL_END}; echo last"));
    let mut service = Service::start(&scratch);
    assert_eq!(service.lines().next().unwrap(), "first");
    let input = format!("/proc/{}/fd/0", service.relay());
    scratch.write("end", "");
    assert_eq!(service.lines().next().unwrap(), "last");

    sleep(Duration::from_millis(400));
    assert_eq!(std::fs::read_link(input).expect("the relay is gone").to_str(), Some("/dev/null"));
    service.stop();
}

/// 1032 is `F_GETPIPE_SZ`.
const PRINT_PIPE_SIZE: &str = "perl -le 'print fcntl(STDOUT, 1032, 0)'";

/// Returns how many of the first 24 runs print the size of a large pipe.
fn count_large_pipes(scratch: &Scratch, mut service: Service) -> usize {
    let sizes: Vec<_> = service.lines().take(24).collect();
    println!("the runs have printed {sizes:?}");
    scratch.write("end", "");
    service.stop();
    sizes.iter().filter(|size| *size == "1048576").count()
}

/// Returns a directory with jobs that leave a process behind, which keeps their relay.
fn with_leftovers() -> Scratch {
    let job = format!("{PRINT_PIPE_SIZE}; (while [ -e crontab -a ! -e end ]; do sleep 0.5; done &)");
    with_jobs(&[job.as_str(); 8])
}

#[test]
fn lingering_relays_leave_the_large_pipes_to_new_runs_in_real_time() {
    if skip_unless_root() {
        return;
    }
    let scratch = with_jobs(&[PRINT_PIPE_SIZE; 10]);
    assert_eq!(count_large_pipes(&scratch, Service::of_nobody(&scratch, &["env"])), 24);
}

#[test]
fn only_a_process_that_the_kernel_exempts_gets_more_than_16_large_pipes_in_real_time() {
    let container = ["unshare", "--map-root-user"];
    let succeeds = |command: &mut Command| command.arg("true").output().is_ok_and(|output| output.status.success());
    let has_all_users = std::fs::read_to_string("/proc/self/uid_map").is_ok_and(|map| map.contains("4294967295"));
    if !has_all_users || !succeeds(Command::new("unshare").arg("--mount")) || !succeeds(&mut as_nobody(&container)) {
        return skip("needs root outside a container, unshare(1) and user namespaces");
    }

    let scratch = with_leftovers();
    assert_eq!(count_large_pipes(&scratch, Service::start(&scratch)), 24);
    for launcher in [&["env"][..], &container] {
        let scratch = with_leftovers();
        assert_eq!(count_large_pipes(&scratch, Service::of_nobody(&scratch, launcher)), 16, "{launcher:?}");
    }
}
