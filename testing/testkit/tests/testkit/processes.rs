//! Tests starting, monitoring, freezing and killing processes.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use pilotman_testkit::servers::{self, Started};
use pilotman_testkit::wait::eventually;
use pilotman_testkit::{Package, Process, Program, Scratch, ServerKind};

const TIMEOUT: Duration = Duration::from_secs(30);
const SH: Program = Program { command: "sh", package: Package::Debian("dash"), also_in: &[] };

fn shell(script: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-c", script]);
    command
}

fn log_contains(log: &Path, what: &str) -> bool {
    fs::read_to_string(log).unwrap_or_default().contains(what)
}

fn wait_until_ready(process: &mut Process) {
    let log = process.log().to_owned();
    process.wait_ready(TIMEOUT, || log_contains(&log, "ready")).unwrap();
}

/// Returns a process's one-letter state code, or `None` if there is no such process.
fn state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat[stat.rfind(')')? + 1..].trim_start().chars().next()
}

#[test]
fn startup_error_includes_the_log() {
    let directory = tempfile::tempdir().unwrap();
    let mut process =
        Process::spawn("sick", shell("echo no disk left >&2; exit 3"), &directory.path().join("log")).unwrap();
    let error = process.wait_ready(TIMEOUT, || false).unwrap_err().to_string();
    assert!(error.contains("sick ended") && error.contains("3") && error.contains("no disk left"), "{error}");
}

#[test]
fn waiting_for_a_process_times_out() {
    let directory = tempfile::tempdir().unwrap();
    let mut process = Process::spawn("slow", shell("exec sleep 600"), &directory.path().join("log")).unwrap();
    let error = process.wait_ready(Duration::from_millis(50), || false).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(error.to_string().contains("printed nothing"), "{error}");
}

#[test]
fn missing_program_error_names_the_program() {
    let directory = tempfile::tempdir().unwrap();
    let command = Command::new("/nonexistent/server");
    let error = Process::spawn("server", command, &directory.path().join("log")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
    assert!(error.to_string().contains("/nonexistent/server"), "{error}");
}

#[test]
fn terminate_lets_a_process_clean_up() {
    let directory = tempfile::tempdir().unwrap();
    let script = "trap 'echo bye; exit 7' TERM; echo ready; while :; do sleep 0.01; done";
    let mut process = Process::spawn("polite", shell(script), &directory.path().join("log")).unwrap();
    wait_until_ready(&mut process);
    assert_eq!(process.terminate().unwrap().code(), Some(7));
    assert!(log_contains(process.log(), "bye"));
    assert_eq!(process.terminate().unwrap().code(), Some(7), "a second call must return the same status");
}

#[test]
fn kill_ends_a_frozen_process_that_ignores_signals() {
    let directory = tempfile::tempdir().unwrap();
    let script = "trap '' TERM INT; echo ready; while :; do sleep 0.01; done";
    let mut process = Process::spawn("stubborn", shell(script), &directory.path().join("log")).unwrap();
    wait_until_ready(&mut process);
    process.freeze().unwrap();
    assert_eq!(process.kill().unwrap().signal(), Some(9));
    assert!(process.freeze().is_err(), "an ended process can't be frozen");
}

#[cfg(target_os = "linux")]
#[test]
fn a_shell_that_keeps_starting_programs_can_be_frozen() {
    let directory = tempfile::tempdir().unwrap();
    // A shell that uses `vfork` sleeps uninterruptibly while it waits for its child. If the freeze stops that child
    // first, the shell stays in this sleep and never shows as stopped.
    let script = "echo ready; while :; do /bin/true; done";
    let mut process = Process::spawn("busy", shell(script), &directory.path().join("log")).unwrap();
    wait_until_ready(&mut process);
    for _ in 0..20 {
        process.freeze().unwrap();
        process.thaw().unwrap();
    }
}

#[cfg(target_os = "linux")]
#[test]
fn freeze_and_thaw_stop_and_resume_a_process() {
    let directory = tempfile::tempdir().unwrap();
    let mut process =
        Process::spawn("cat", shell("echo ready; exec sleep 600"), &directory.path().join("log")).unwrap();
    wait_until_ready(&mut process);
    process.freeze().unwrap();
    eventually("stopped", || state(process.id()) == Some('T'));
    process.thaw().unwrap();
    eventually("running or sleeping", || matches!(state(process.id()), Some('S' | 'R')));
    assert!(process.exit_status().unwrap().is_none());
}

#[cfg(target_os = "linux")]
#[test]
fn drop_also_kills_child_processes() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("log");
    let mut process = Process::spawn("parent", shell("sleep 600 & echo child=$!; echo ready; wait"), &log).unwrap();
    wait_until_ready(&mut process);
    let text = fs::read_to_string(&log).unwrap();
    let child: u32 = text.lines().find_map(|line| line.strip_prefix("child=")).unwrap().parse().unwrap();
    let parent = process.id();
    assert!(state(child).is_some());
    drop(process);
    assert_eq!(state(parent), None);
    eventually("the grandchild has ended", || matches!(state(child), None | Some('Z')));
}

#[cfg(target_os = "linux")]
#[test]
fn children_are_killed_with_the_test_process() {
    const CHILD: &str = "PILOTMAN_TESTKIT_CHILD_LOG";
    // The test runs itself again in a child process, so that there is a test process to kill.
    if let Some(log) = std::env::var_os(CHILD) {
        let mut kept = Process::spawn("kept", shell("echo ready; exec sleep 600"), Path::new(&log)).unwrap();
        wait_until_ready(&mut kept);
        let ended = Process::spawn("ended", shell("exec sleep 600"), &Path::new(&log).with_extension("2")).unwrap();
        drop(ended);
        // The trailing space tells the parent that the pid is complete.
        fs::write(Path::new(&log).with_extension("pid"), format!("{} ", kept.id())).unwrap();
        std::thread::sleep(TIMEOUT);
        panic!("not killed in time");
    }
    let directory = tempfile::tempdir().unwrap();
    let (log, mut command) = (directory.path().join("log"), Command::new(std::env::current_exe().unwrap()));
    command.args(["--exact", "processes::children_are_killed_with_the_test_process"]).env(CHILD, &log);
    let mut test = Process::spawn("test", command, &directory.path().join("test")).unwrap();
    let pid_file = log.with_extension("pid");
    eventually("the child test has spawned its process", || log_contains(&pid_file, " "));
    let pid: u32 = fs::read_to_string(pid_file).unwrap().trim().parse().unwrap();
    assert!(state(pid).is_some_and(|state| state != 'Z'));
    // The child test's own children are in separate process groups, so this signal doesn't reach them.
    test.kill().unwrap();
    eventually("the process has ended", || matches!(state(pid), None | Some('Z')));
}

fn start_shell_server(scratch: &Scratch) -> std::io::Result<Started> {
    let mut command = Command::new(scratch.program(&SH)?);
    command.args(["-c", "echo ready; exec sleep 600"]);
    let log = scratch.path().join("log");
    let mut process = Process::spawn("shell", command, &log)?;
    process.wait_ready(TIMEOUT, || log_contains(&log, "ready"))?;
    Ok(Started { processes: vec![process], urls: vec!["test://127.0.0.1".to_owned()] })
}

#[test]
fn dropping_a_server_removes_its_data() {
    let kind = ServerKind { name: "shell", about: "for this test", programs: &[SH], start: start_shell_server };
    assert!(servers::missing(&kind, &[]).is_empty());
    let mut server = servers::start(&kind, &[]).unwrap();
    assert_eq!(server.urls(), ["test://127.0.0.1"]);
    let directory = server.directory().to_owned();
    assert!(directory.join("log").exists());
    assert!(server.processes()[0].exit_status().unwrap().is_none());
    drop(server);
    assert!(!directory.exists());
}

#[test]
fn missing_program_error_names_the_package() {
    const MISSING_PROGRAM: Program =
        Program { command: "ghost-server", package: Package::Debian("ghostd"), also_in: &[] };
    fn start_missing(scratch: &Scratch) -> std::io::Result<Started> {
        scratch.program(&MISSING_PROGRAM)?;
        Ok(Started { processes: Vec::new(), urls: Vec::new() })
    }
    let kind = ServerKind { name: "ghost", about: "for this test", programs: &[MISSING_PROGRAM], start: start_missing };
    assert_eq!(servers::missing(&kind, &[]), [MISSING_PROGRAM]);
    let error = servers::start(&kind, &[]).unwrap_err();
    assert!(error.to_string().contains("ghost-server") && error.to_string().contains("ghostd"), "{error}");
}
