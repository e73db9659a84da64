//! Tests job control with an interactive shell on a pseudo-terminal.

use std::fs::File;
use std::io::{Read, Write};
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::common::*;

/// An interactive shell on a terminal of its own.
pub(crate) struct Session {
    shell: Child,
    keyboard: File,
    screen: Arc<Mutex<String>>,
    /// The offset in `screen` at which the previous match of `expect` ended.
    match_end: usize,
}

impl Session {
    pub(crate) fn start(scratch: &Scratch) -> Self {
        Self::of_shell(scratch, "sh", &[])
    }

    pub(crate) fn of_shell(scratch: &Scratch, shell: &str, options: &[&str]) -> Self {
        let mut command = Command::new(shell);
        command.args(options).arg("-i").current_dir(scratch.path(""));
        command
            .env("PILOTMAN_BACKEND", scratch.url())
            .env("PS1", "ready> ")
            .env("ENV", "/dev/null")
            .env("HISTFILE", "/dev/null")
            .env("P", binary())
            .env("TERM", "dumb");
        let (shell, keyboard) = on_terminal(command, None);
        let screen = Arc::new(Mutex::new(String::new()));
        let (mut from, to) = (keyboard.try_clone().unwrap(), screen.clone());
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok(length @ 1..) = from.read(&mut buffer) {
                to.lock().unwrap().push_str(&String::from_utf8_lossy(&buffer[..length]));
            }
        });
        let mut session = Self { shell, keyboard, screen, match_end: 0 };
        session.expect("ready> ");
        session
    }

    /// Types `keys`. The terminal echoes them, so they must not contain the text that `expect` waits for. The tests
    /// split such text with empty quotes, as in `wa""iting`.
    pub(crate) fn send(&mut self, keys: &str) {
        self.keyboard.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits until `text` appears after the previous match. Returns the output in between.
    pub(crate) fn expect(&mut self, text: &str) -> String {
        let start = Instant::now();
        loop {
            let screen = self.screen.lock().unwrap().clone();
            if let Some(at) = screen[self.match_end..].find(text) {
                let between = screen[self.match_end..][..at].to_owned();
                self.match_end += at + text.len();
                return between;
            }
            assert!(start.elapsed() < TEST_TIMEOUT, "no {text:?} after {:?} in {screen:?}", &screen[..self.match_end]);
            thread::sleep(Duration::from_millis(5));
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // The hangup ends the remaining processes on the terminal.
        let _ = self.shell.kill();
        let _ = self.shell.wait();
    }
}

fn binary() -> &'static str {
    env!("CARGO_BIN_EXE_pilotman")
}

#[test]
fn child_can_use_the_terminal() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- sh -c 'echo wa\"\"iting; read a; echo \"got\"\"-$a\"'\n", binary()));
    session.expect("waiting");
    session.send("hello\n");
    session.expect("got-hello");
    session.expect("ready> ");
}

#[test]
fn pager_that_reads_only_standard_error_keeps_the_terminal() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    let job = "sh -c 'echo >&2; exec sleep 60' 2>&1 >/dev/null";
    let pager = r#"sh -c 'read a; echo pa""ging; read a </dev/tty; echo got""-$a'"#;
    session.send(&format!("{} run x {job} | {pager}\n", binary()));
    session.expect("paging");
    session.send("hello\n");
    session.expect("got-hello");
    session.send("\x03");
    session.expect("ready> ");
}

#[test]
fn ctrl_c_ends_the_child_and_the_shell_sees_it() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    session.send(&format!("WAIT_TO_BE_ENDED=1 {} run x -- {}\n", binary(), sleeping_job()));
    session.expect("the child is up");
    session.send("\x03");
    session.expect("ready> ");
    session.send("echo status-$?\n");
    session.expect("status-130");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 0);
}

/// Returns a command that prints "the child is up" and waits for a signal. A shell script won't do: a shell can lose a
/// Ctrl-C during `vfork`.
fn sleeping_job() -> String {
    format!("{} --exact terminal::wait_to_be_ended --nocapture", std::env::current_exe().unwrap().display())
}

/// The job that [`sleeping_job`] runs. It does nothing when run as a test.
#[test]
fn wait_to_be_ended() {
    if std::env::var_os("WAIT_TO_BE_ENDED").is_some() {
        println!("the child is up");
        thread::sleep(Duration::from_secs(600));
    }
}

#[test]
fn ctrl_c_reaches_the_child_once() {
    let scratch = Scratch::new();
    for in_script in [false, true] {
        let mut session = Session::start(&scratch);
        let test_binary = std::env::current_exe().unwrap();
        let command = format!(
            "COUNT_INTERRUPTS=1 {} run x -- {} --exact terminal::count_interrupts --nocapture",
            binary(),
            test_binary.display()
        );
        if in_script {
            // The script gets the signal too, and must survive until the result is printed.
            scratch.write("script", &format!("trap : INT\n{command}\n"));
            session.send("sh script\n");
        } else {
            session.send(&format!("{command}\n"));
        }
        session.expect("counting");
        session.send("\x03");
        session.expect("interrupts: 1.");
    }
}

/// The job for the test above. It does nothing when run as a test.
#[test]
fn count_interrupts() {
    use nix::sys::signal::Signal;
    if std::env::var_os("COUNT_INTERRUPTS").is_none() {
        return;
    }
    #[expect(unsafe_code, reason = "a handler is the only way to count a signal in a program with other threads")]
    // SAFETY: the handler increments an atomic.
    unsafe {
        let action = nix::sys::signal::SigHandler::Handler(count);
        nix::sys::signal::signal(Signal::SIGINT, action).unwrap();
    }
    println!("counting");
    until("an interrupt", || INTERRUPT_COUNT.load(std::sync::atomic::Ordering::SeqCst) > 0);
    thread::sleep(Duration::from_millis(300));
    println!("interrupts: {}.", INTERRUPT_COUNT.load(std::sync::atomic::Ordering::SeqCst));
}

static INTERRUPT_COUNT: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);

extern "C" fn count(_: i32) {
    INTERRUPT_COUNT.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
}

#[test]
fn ctrl_z_stops_the_job_and_fg_continues_it() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- sh -c 'echo wa\"\"iting; read a; echo \"got\"\"-$a\"'\n", binary()));
    session.expect("waiting");
    session.send("\x1a");
    session.expect("ready> ");
    session.send("jobs\n");
    let stopped = session.expect("pilotman") + &session.expect("ready> ");
    assert!(stopped.contains("Stopped") || stopped.contains("Suspended"), "{stopped}");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 75, "the lock is still held");

    session.send("fg\n");
    session.expect("pilotman");
    session.send("hello\n");
    session.expect("got-hello");
    session.expect("ready> ");
}

#[test]
fn background_job_is_stopped_when_it_reads_the_terminal() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- sh -c 'echo wa\"\"iting; read a; echo \"got\"\"-$a\"' &\n", binary()));
    session.expect("waiting");
    until("the job is stopped", || {
        session.send("jobs\n");
        thread::sleep(Duration::from_millis(100));
        let screen = session.screen.lock().unwrap();
        screen.contains("Stopped") || screen.contains("Suspended")
    });
    session.send("fg\n");
    session.expect("fg");
    session.send("hello\n");
    session.expect("got-hello");
}

#[test]
fn in_a_script_ctrl_c_ends_the_script_too() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    for child in [&sleeping_job(), "sh -c 'echo the child is up; read a'"] {
        scratch.write("script", &format!("WAIT_TO_BE_ENDED=1 {} run x -- {child}\necho 'went on'\n", binary()));
        session.send("sh script\n");
        session.expect("the child is up");
        // The `sh -c` job's `read` causes a SIGTTIN, and only then does the job get the terminal. Allow time for that.
        thread::sleep(Duration::from_millis(200));
        session.send("\x03");
        let printed = session.expect("ready> ");
        assert!(!printed.contains("went on"), "{printed}");
    }
}

#[test]
fn in_a_script_the_child_gets_the_terminal_when_it_reads_it() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    scratch
        .write("script", &format!("{} run x -- sh -c 'read a; echo \"got-$a\"'\nread b\necho \"then-$b\"\n", binary()));
    session.send("sh script\n");
    session.send("hello\n");
    session.expect("got-hello");
    session.send("world\n");
    session.expect("then-world");
}

/// A job that reads a line from the terminal.
pub(crate) const PROMPT: &str = r#"read a </dev/tty; echo "got-$a""#;

#[test]
fn background_script_or_pipeline_is_stopped_when_its_job_reads_the_terminal() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    scratch.write("script", "$P run x sh prompt\necho went on\n");
    for command in ["sh script", "$P run x sh prompt | cat", "$P run x sh prompt | $P run y cat"] {
        let mut session = Session::start(&scratch);
        session.send(&format!("{command} &\n"));
        until("the stop", || {
            session.send("jobs\n");
            thread::sleep(Duration::from_millis(100));
            let screen = session.screen.lock().unwrap();
            screen.contains("Stopped") || screen.contains("Suspended")
        });
        session.send("fg\nhello\n");
        session.expect("got-hello");
    }
}

#[test]
fn nested_job_in_a_script_gets_the_terminal() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    scratch.write("script", "$P run x sh -c '$P run y sh prompt; echo inner'\nsh prompt\n");
    let mut session = Session::start(&scratch);
    session.send("sh script\nhello\n");
    session.expect("got-hello");
    session.send("world\n");
    session.expect("got-world");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn two_jobs_of_a_script_take_turns_at_the_terminal() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    scratch.write("first", ". ./prompt; : >asked; until [ -e answered ]; do sleep 0.01; done; . ./prompt");
    let second = "until [ -e asked ]; do sleep 0.01; done; . ./prompt; : >answered";
    scratch.write("script", &format!("$P run x sh first &\n$P run y sh -c '{second}'\nwait\n"));
    let mut session = Session::start(&scratch);
    session.send("sh script\n");
    for word in ["one", "two", "three"] {
        session.send(&format!("{word}\n"));
        assert!(!session.expect(&format!("got-{word}")).contains("Stopped"));
    }
}

#[test]
fn job_in_a_command_substitution_can_read_the_terminal() {
    let scratch = Scratch::new();
    scratch.write("prompt", &format!("echo asking >&2; {PROMPT}"));
    let mut session = Session::of_shell(&scratch, "bash", &["--norc"]);
    session.send("echo \"<$($P run x sh prompt)>\"\n");
    session.expect("asking");
    session.send("hello\n");
    session.expect("<got-hello>");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn job_gets_the_terminal_even_if_the_command_itself_does_not_stop() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    // This blocks the signal and waits for its child, as `su` does.
    let like_su = "use POSIX; $s = POSIX::SigSet->new(SIGTTIN); sigprocmask(SIG_BLOCK, $s);
                   if (fork) { wait } else { sigprocmask(SIG_UNBLOCK, $s); exec @ARGV }";
    scratch.write("like-su", like_su);
    for launcher in ["timeout --foreground 100", "perl like-su"] {
        scratch.write("script", &format!("$P run x {launcher} sh prompt\necho went on\n"));
        let mut session = Session::start(&scratch);
        session.send("sh script\nhello\n");
        session.expect("got-hello");
        session.expect("went on");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn job_and_pager_take_turns_at_the_terminal() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    scratch.write("job", ". ./prompt; until [ -e paged ]; do sleep 0.01; done; . ./prompt");
    scratch.write("pager", "read line; echo $line; . ./prompt; : >paged; cat");
    // Dash doesn't notice that a stopped process has continued, and would report the pipeline as stopped at its end.
    let mut session = Session::of_shell(&scratch, "bash", &["--norc"]);
    session.send("$P run x sh job | sh pager\n");
    for word in ["one", "two", "three"] {
        session.send(&format!("{word}\n"));
        assert!(!session.expect(&format!("got-{word}")).contains("Stopped"));
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn script_gets_the_terminal_back_if_the_guardian_is_killed() {
    let scratch = Scratch::new();
    scratch.write("prompt", PROMPT);
    scratch.write("script", "$P run x sh -c '. ./prompt; kill -9 $PPID; sleep 60'\n. ./prompt\n");
    let mut session = Session::start(&scratch);
    session.send("sh script\nhello\n");
    session.expect("got-hello");
    session.send("world\n");
    session.expect("got-world");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn job_that_handles_ctrl_c_keeps_lock_until_its_workers_end() {
    let scratch = Scratch::new();
    scratch.write("job", "trap 'exit 130' INT; (echo working; sleep 2; echo worker ended) & wait");
    let mut session = Session::start(&scratch);
    session.send("$P run --close --grace 20s x sh job; echo status-$?\n");
    session.expect("working");
    session.send("\x03");
    assert!(session.expect("status-130").contains("worker ended"));
}

#[test]
fn wait_is_reported_on_terminal() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- echo its\"\" turn\n", binary()));
    session.expect(&format!("pilotman: waiting for 'x', {HELD_BY_PID}"));
    drop(holder);
    session.expect("its turn");
}

#[test]
fn ctrl_c_ends_the_wait() {
    let scratch = Scratch::new();
    let _holder = scratch.hold("x", &[]);
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- echo its\"\" turn\n", binary()));
    session.expect("waiting for 'x'");
    session.send("\x03");
    let printed = session.expect("ready> ");
    assert!(!printed.contains("its turn"), "{printed}");
    session.send("echo status-$?\n");
    session.expect("status-130");
}

#[test]
fn paused_terminal_output_does_not_delay_time_limit() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    let child = "sh -c 'echo the child is \"\"up; exec sleep 600'";
    session.send(&format!("{} run -v --hold-at-most 4s x -- {child}\n", binary()));
    session.expect("the child is up");
    // Ctrl-S pauses the terminal's output, and Ctrl-Q resumes it below.
    session.send("\x13");
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0, "the lock is free at the limit");
    session.send("\x11");
    session.expect("ready> ");
}

#[test]
fn killing_shell_job_ends_command() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run --close x -- sh -c 'echo wa\"\"iting; exec sleep 600'\n", binary()));
    session.expect("waiting");
    session.send("\x1a");
    session.expect("ready> ");
    session.send("kill -9 %1\n");
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0);
}

#[test]
fn force_release_asks_again_if_holder_has_changed() {
    let scratch = Scratch::new();
    let first = scratch.hold("x", &[]);
    let mut session = Session::start(&scratch);
    session.send(&format!("{} release --force x\n", binary()));
    session.expect(&format!("pid {}", first.shown_pid()));
    session.expect("[y/N]");
    drop(first);
    let second = scratch.hold("x", &[]);
    session.send("y\n");
    session.expect(&format!("pid {}", second.shown_pid()));
    session.expect("[y/N]");
    session.send("n\n");
    session.expect("nothing was done");
    assert_eq!(code(&scratch.run(&["run", "-n", "x", "--", "true"])), 75);
}

#[test]
fn stopped_waiter_that_is_killed_leaves_nothing_locked() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let mut session = Session::start(&scratch);
    session.send(&format!("{} run x -- echo its\"\" turn\n", binary()));
    session.expect("waiting for 'x'");
    session.send("\x1a");
    session.expect("ready> ");
    session.send("kill -9 %1\n");
    session.expect("ready> ");
    drop(holder);
    assert_eq!(code(&scratch.run(&["run", "-w", "20s", "x", "--", "true"])), 0);
}

#[cfg(feature = "redis")]
#[test]
fn password_from_terminal_is_refused_with_advice() {
    let scratch = Scratch::new();
    let mut session = Session::start(&scratch);
    let server = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    for file in ["/dev/stdin", "/dev/tty"] {
        let url = format!("redis://job@{}?password-file={file}", server.local_addr().unwrap());
        session.send(&format!("{} --backend '{url}' run x true; echo status-$?\n", binary()));
        session.expect("pipe it in");
        session.expect("status-78");
    }
}
