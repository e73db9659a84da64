//! Tests which processes stop and continue along with a job that uses the terminal.

use nix::sys::signal::Signal;

use crate::common::*;
use crate::terminal::{PROMPT, Session};

/// Starts Bash in a directory with the given `script`, and with a `job` that prompts twice.
fn bash_with_script(scratch: &Scratch, script: &str) -> Session {
    scratch.write("prompt", PROMPT);
    scratch.write("job", "echo $$ >job.pid; . ./prompt; . ./prompt");
    scratch.write("script", &format!("echo $$ >script.pid\n{script}\necho went on\n"));
    Session::of_shell(scratch, "bash", &["--norc"])
}

fn pid_of(scratch: &Scratch, name: &str) -> i32 {
    until("the pid", || scratch.read(&format!("{name}.pid")).ends_with('\n'));
    scratch.read(&format!("{name}.pid")).trim().parse().unwrap()
}

/// Returns a field of `/proc/PID/stat`, counted from the state.
fn stat_field(pid: i32, index: usize) -> String {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(") ").unwrap().1.split(' ').nth(index).unwrap().to_owned()
}

fn is_stopped(pid: i32) -> bool {
    stat_field(pid, 0) == "T"
}

fn wrapper_of(job: i32) -> i32 {
    let parent = |pid| stat_field(pid, 1).parse().unwrap();
    parent(parent(job))
}

#[test]
fn stop_and_cont_for_the_job_freeze_no_group_that_nobody_would_continue() {
    // `exec` makes the script the session's leader, as `ssh -t` does. In `$(…)`, the group is the shell's own.
    for command in ["exec sh script", "echo $(sh script >&2)"] {
        let scratch = Scratch::new();
        let mut session = bash_with_script(&scratch, "$P run x sh job");
        session.send(&format!("{command}\n"));
        let job = pid_of(&scratch, "job");
        session.send("one\n");
        session.expect("got-one");
        signal(job, Signal::SIGSTOP);
        until("the stop", || is_stopped(job));
        std::thread::sleep(std::time::Duration::from_millis(300));
        assert!(is_stopped(job), "the job stays stopped");
        signal(job, Signal::SIGCONT);
        session.send("two\n");
        session.expect("got-two");
        session.expect("went on");
    }
}

/// A container's first process leads group 1, and `killpg` takes that number to mean every process.
#[test]
fn ctrl_c_in_a_container_reaches_the_script_and_no_bystander() {
    const CONTAINER: &str = "unshare --pid --fork --mount-proc";
    // Only root can create the namespace, and some containers forbid it.
    if !std::process::Command::new("sh").args(["-c", &format!("{CONTAINER} true")]).output().unwrap().status.success() {
        return pilotman_testkit::harness::skip("needs root and unshare(1) to create a PID namespace");
    }
    let scratch = Scratch::new();
    let script = "trap 'echo interrupted' INT
        env --default-signal=INT setsid sh -c 'echo >ready; exec sleep 600' &
        until [ -e ready ]; do sleep 0.01; done
        $P run x sh job
        kill $!; wait $!; echo bystander ended with $?";
    let mut session = bash_with_script(&scratch, script);
    session.send(&format!("exec {CONTAINER} setsid --ctty sh script\n"));
    pid_of(&scratch, "job");
    session.send("one\n");
    session.expect("got-one");
    session.send("\x03");
    session.expect("interrupted");
    session.expect("bystander ended with 143");
}

#[test]
fn throttled_job_keeps_the_terminal() {
    let scratch = Scratch::new();
    let mut session = bash_with_script(&scratch, "$P run x sh job");
    session.send("exec sh script\none\n");
    session.expect("got-one");
    let job = pid_of(&scratch, "job");
    for round in 0..300 {
        for (sent, pause) in [(Signal::SIGSTOP, round % 7), (Signal::SIGCONT, round % 5)] {
            signal(job, sent);
            std::thread::sleep(std::time::Duration::from_micros(400 * pause));
        }
    }
    session.send("two\n");
    session.expect("got-two");
    session.expect("went on");
}

#[test]
fn script_continues_when_another_process_continues_its_job() {
    let scratch = Scratch::new();
    let job = "echo $$ >job.pid; . ./prompt; kill -STOP $$";
    let mut session =
        bash_with_script(&scratch, &format!("$P run x sh -c '{job}; until [ -e end ]; do sleep 0.01; done'"));
    session.send("sh script\none\n");
    session.expect("Stopped");
    let (job, script) = (pid_of(&scratch, "job"), pid_of(&scratch, "script"));
    signal(job, Signal::SIGCONT);
    until("both continue", || !is_stopped(wrapper_of(job)) && !is_stopped(script));
    scratch.write("end", "");
    session.expect("went on");
}

#[test]
fn tstp_for_the_wrapper_does_not_stop_the_script() {
    let scratch = Scratch::new();
    let mut session = bash_with_script(&scratch, "$P run x sh job");
    session.send("sh script\none\n");
    session.expect("got-one");
    let wrapper = wrapper_of(pid_of(&scratch, "job"));
    signal(wrapper, Signal::SIGTSTP);
    until("the stop", || is_stopped(wrapper));
    signal(wrapper, Signal::SIGCONT);
    session.send("two\n");
    assert!(!session.expect("went on").contains("Stopped"));
}

#[test]
fn background_script_continues_when_the_job_that_stopped_it_has_ended() {
    for script in ["$P run --at-most 1s x cat", "$P run x timeout 1 cat"] {
        let scratch = Scratch::new();
        let mut session = bash_with_script(&scratch, script);
        session.send("sh script &\n");
        session.expect("went on");
    }
}

#[test]
fn job_behind_a_launcher_gets_the_terminal_back_from_another_job() {
    let scratch = Scratch::new();
    let wait_for = |file| format!("until [ -e {file} ]; do sleep 0.01; done");
    scratch.write("first", &format!(". ./prompt; : >asked; {}; . ./prompt; : >end", wait_for("answered")));
    scratch.write("second", &format!("{}; . ./prompt; : >answered; {}", wait_for("asked"), wait_for("end")));
    let mut session = bash_with_script(&scratch, "$P run x timeout --foreground 100 sh first &\n$P run y sh second");
    session.send("sh script\n");
    for word in ["one", "two", "three"] {
        session.send(&format!("{word}\n"));
        session.expect(&format!("got-{word}"));
    }
}

#[test]
fn job_behind_a_launcher_gets_the_terminal_after_an_ignored_loss() {
    let scratch = Scratch::new();
    let job = "timeout --foreground 100 sh -c 'until [ -e lost ]; do sleep 0.01; done; . ./prompt'";
    let mut session = bash_with_script(&scratch, &format!("$P run --on-lost ignore --at-most 4s x {job}"));
    session.send("sh script\n");
    session.expect("time limit");
    scratch.write("lost", "");
    session.send("one\n");
    session.expect("got-one");
}

#[test]
fn read_fails_in_an_orphaned_background_group_as_without_pilotman() {
    for trap in ["", "trap '' HUP;"] {
        let scratch = Scratch::new();
        let job = format!("{trap} until [ -e orphaned ]; do sleep 0.01; done; . ./prompt");
        let mut session = bash_with_script(&scratch, &format!("$P run x sh -c \"{job}\" &"));
        session.send("sh script; : >orphaned\n");
        session.expect("got-");
    }
}

#[test]
fn job_in_a_process_substitution_leaves_the_terminal_to_the_prompt() {
    let scratch = Scratch::new();
    let mut session = bash_with_script(&scratch, "");
    scratch.write("job", "echo; until [ -e idle ]; do sleep 0.01; done; . ./prompt >&2");
    session.send("exec 3< <($P run x sh job); read <&3\n");
    session.expect("ready> ");
    scratch.write("idle", "");
    session.expect("got-");
    session.send("echo al\"\"ive\n");
    session.expect("alive");
}

#[test]
fn read_fails_in_every_term_of_an_orphaned_leader_under_nohup() {
    let scratch = Scratch::new();
    let elect = "nohup $P elect --restart x sh job & echo $! >wrapper.pid";
    let mut session = bash_with_script(&scratch, elect);
    scratch.write("job", "until [ -e orphaned ]; do sleep 0.01; done; head -n 1 /dev/tty || echo failed >>reads");
    scratch.write("reads", "");
    session.send("sh script; : >orphaned\n");
    let wrapper = pid_of(&scratch, "wrapper");
    // Nothing else would end the wrapper, because it ignores the hangup.
    let waited = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        until("two failed reads", || scratch.read("reads").starts_with("failed\nfailed\n"));
    }));
    signal(wrapper, Signal::SIGTERM);
    assert!(waited.is_ok());
}
