//! Tests that a slow or stalled reader of standard error or `--status-fd` never delays the supervision of a job.

use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::process::Stdio;
use std::time::Duration;

use crate::common::*;
use nix::fcntl::{FcntlArg, OFlag, fcntl};
use nix::sys::signal::Signal;

/// Returns both ends of a full pipe.
pub(crate) fn full_pipe() -> (File, File) {
    let (reader, writer) = std::io::pipe().unwrap();
    let (reader, mut writer) = (File::from(OwnedFd::from(reader)), File::from(OwnedFd::from(writer)));
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::O_NONBLOCK)).unwrap();
    while writer.write(&[b'.'; 4096]).is_ok() {}
    while writer.write(b".").is_ok() {}
    fcntl(&writer, FcntlArg::F_SETFL(OFlag::empty())).unwrap();
    (reader, writer)
}

pub(crate) fn duplicate_as_stdio(file: &File) -> Stdio {
    file.as_fd().try_clone_to_owned().unwrap().into()
}

#[test]
fn full_stderr_does_not_delay_time_limit() {
    let scratch = Scratch::new();
    for verbosity in [&["-v"][..], &["-q"], &["--json"], &[]] {
        let (mut reader, writer) = full_pipe();
        let arguments =
            [&["run"], verbosity, &["--hold-at-most", "500ms", "x", "--", "sh", "-c", "exec sleep 600"]].concat();
        let mut wrapper = scratch.pilotman(&arguments).stderr(duplicate_as_stdio(&writer)).spawn().unwrap();
        let flags = fcntl(&writer, FcntlArg::F_GETFL).unwrap();
        until("the end of the command", || wrapper.try_wait().unwrap().is_some());
        assert_eq!(wrapper.wait().unwrap().code(), Some(76), "{verbosity:?}");
        assert_eq!(flags & OFlag::O_NONBLOCK.bits(), 0, "a shared descriptor must stay blocking");
        drop(writer);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text.trim_start_matches('.'), "", "output that is not read in time must be dropped");
    }
}

#[test]
fn full_stderr_does_not_delay_signals() {
    let scratch = Scratch::new();
    let (_reader, writer) = full_pipe();
    let mut command = scratch.pilotman(&["run", "-v", "x", "--", "sh", "-c", "echo held; exec sleep 600"]);
    command.stderr(duplicate_as_stdio(&writer));
    let holder = Running::start(command, "held");
    signal(holder.wrapper_pid(), Signal::SIGTERM);
    assert_eq!(holder.finish().0.code(), Some(143));
}

#[test]
fn full_stderr_does_not_delay_wait_timeout() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    let (_reader, writer) = full_pipe();
    for command in [&["run", "-v", "-w", "200ms", "x", "--", "true"][..], &["wait", "-v", "-w", "200ms", "x"]] {
        let mut waiter = scratch.pilotman(command).stderr(duplicate_as_stdio(&writer)).spawn().unwrap();
        until("the end of the wait", || waiter.try_wait().unwrap().is_some());
        assert_eq!(waiter.wait().unwrap().code(), Some(75), "{command:?}");
    }
}

/// Starts `pilotman run` with `status` as its descriptor 3, to which it writes its events.
fn spawn_with_status_fd(scratch: &Scratch, status: &File, arguments: &str) -> std::process::Child {
    command_with_status_fd(scratch, status, arguments).spawn().unwrap()
}

fn command_with_status_fd(scratch: &Scratch, status: &File, arguments: &str) -> std::process::Command {
    let script = format!("exec 3>&1 >/dev/null; exec {} run --status-fd 3 {arguments}", env!("CARGO_BIN_EXE_pilotman"));
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).current_dir(scratch.path(""));
    shell.stdin(Stdio::null()).stdout(duplicate_as_stdio(status));
    shell
}

/// Runs a script with `--status-fd`, in a process that can't start threads.
#[cfg(all(target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
fn run_without_threads(status: &File, script: &str) {
    let scratch = Scratch::new();
    let arguments = format!("x -- sh -c '{script}; cat /proc/$PPID/task/*/comm >threads'");
    let mut command = command_with_status_fd(&scratch, status, &arguments);
    // No address space has room for such a stack.
    let mut wrapper = command.env("RUST_MIN_STACK", (1_u64 << 60).to_string()).spawn().unwrap();
    until("the end of the command", || wrapper.try_wait().unwrap().is_some());
    assert_eq!((wrapper.wait().unwrap().code(), scratch.read("threads").as_str()), (Some(0), "pilotman-guard\n"));
}

#[cfg(all(target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
#[test]
fn status_events_are_written_if_no_thread_can_start() {
    let status = tempfile::NamedTempFile::new().unwrap();
    // Only a job that lasts a while needs a thread to watch its lock, so wait for that warning.
    let script = format!("while grep -q polling {}; [ $? = 1 ]; do sleep 0.1; done", status.path().display());
    run_without_threads(status.as_file(), &script);
    let events = events(&std::fs::read_to_string(&status).unwrap());
    assert_eq!(kinds(&events), ["acquired", "warning", "released", "exit"]);
}

#[cfg(all(target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
#[test]
fn stalled_status_reader_does_not_block_if_no_thread_can_start() {
    let (_reader, writer) = full_pipe();
    run_without_threads(&writer, "true");
}

#[test]
fn stalled_status_reader_does_not_keep_command_from_running() {
    let scratch = Scratch::new();
    let (mut reader, writer) = full_pipe();
    let mut wrapper = spawn_with_status_fd(&scratch, &writer, "x -- sh -c 'echo ran >ran'");
    until("the end of the command", || wrapper.try_wait().unwrap().is_some());
    assert_eq!((wrapper.wait().unwrap().code(), scratch.read("ran").as_str()), (Some(0), "ran\n"));
    drop(writer);
    let mut text = String::new();
    reader.read_to_string(&mut text).unwrap();
    assert_eq!(text.trim_start_matches('.'), "", "events that are not read in time must be dropped");
}

#[test]
fn status_reader_that_resumes_gets_whole_lines() {
    let scratch = Scratch::new();
    let (mut reader, writer) = full_pipe();
    nix::unistd::mkfifo(&scratch.path("end"), nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut wrapper = spawn_with_status_fd(&scratch, &writer, "x -- sh -c 'echo started >started; read line <end'");
    until("the start of the command", || !scratch.read("started").is_empty());
    drop(writer);
    let text = std::thread::scope(|scope| {
        let reading = scope.spawn(|| {
            let mut text = String::new();
            reader.read_to_string(&mut text).unwrap();
            text
        });
        std::thread::sleep(Duration::from_millis(50));
        std::fs::write(scratch.path("end"), "\n").unwrap();
        reading.join().unwrap()
    });
    assert_eq!(wrapper.wait().unwrap().code(), Some(0));
    assert_eq!(kinds(&events(text.trim_start_matches('.'))), ["acquired", "released", "exit"]);
}

#[test]
fn closed_status_pipe_warns_once() {
    let scratch = Scratch::new();
    let (reader, mut writer) = std::io::pipe().unwrap();
    drop(reader);
    // Another test's child has a copy of the reader until its `exec`.
    until("the pipe closes", || writer.write(b".").is_err());
    let script = format!("exec 3>&1; exec {} run --status-fd 3 x -- true", env!("CARGO_BIN_EXE_pilotman"));
    let mut shell = std::process::Command::new("sh");
    shell.args(["-c", &script]).env("PILOTMAN_BACKEND", scratch.url()).current_dir(scratch.path(""));
    let output =
        shell.stdout(OwnedFd::from(writer)).stderr(Stdio::piped()).spawn().unwrap().wait_with_output().unwrap();
    assert_eq!(code(&output), 0);
    assert_eq!(err(&output).matches("status descriptor").count(), 1, "{output:?}");
}

#[cfg(feature = "redis")]
#[test]
pub(crate) fn full_stderr_does_not_delay_loss_under_load_in_real_time() {
    let mut server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let (url, (_reader, writer)) = (format!("{}?lease=2s", server.url()), full_pipe());
    for should_freeze in [false, true] {
        let mut command =
            pilotman_command(&["--backend", &url, "run", "-v", "x", "sh", "-c", "echo held $$; exec sleep 30"]);
        command.stderr(duplicate_as_stdio(&writer));
        let holder = Running::start(command, "held ");
        if should_freeze {
            server.freeze().unwrap();
        } else {
            assert_eq!(
                code(&pilotman_command(&["--backend", &url, "release", "--force", "-y", "x"]).output().unwrap()),
                0
            )
        }
        let job = nix::unistd::Pid::from_raw(holder.child_pid());
        let ((), took) = time_of(|| until("the end of the job", || nix::sys::signal::kill(job, None).is_err()));
        assert!(took < Duration::from_secs(2), "the job outlived its lease: {took:?}");
        assert_eq!(holder.finish().0.code(), Some(76));
    }
}
