//! Shared helpers for the CLI tests.

#![allow(dead_code, unreachable_pub, reason = "each test file uses only some of these helpers")]

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// A timeout that is long enough for a busy machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether the command uses what only Linux has.
pub const IS_LINUX: bool = cfg!(all(target_os = "linux", not(pilotman_portable)));

/// How a message introduces the holder of a file lock.
pub const HELD_BY_PID: &str = if IS_LINUX { "held by pid" } else { "held by last recorded holder: pid" };

/// A temporary directory for one test and its locks.
pub struct Scratch(tempfile::TempDir);

impl Scratch {
    pub fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    pub fn url(&self) -> String {
        format!("file://{}", self.path("locks").display())
    }

    /// Returns a `pilotman` command that runs in this directory and keeps its locks in the subdirectory `locks`.
    pub fn pilotman(&self, arguments: &[&str]) -> Command {
        let mut command = pilotman_command(arguments);
        command.env("PILOTMAN_BACKEND", self.url()).current_dir(self.0.path());
        command
    }

    /// Runs the command to completion.
    pub fn run(&self, arguments: &[&str]) -> Output {
        self.pilotman(arguments).output().unwrap()
    }

    /// Holds `name` until the result is dropped.
    pub fn hold(&self, name: &str, options: &[&str]) -> Running {
        let mut arguments = vec!["run"];
        arguments.extend(options);
        arguments.extend([name, "--", "sh", "-c", "echo held $$; exec sleep 600"]);
        Running::start(self.pilotman(&arguments), "held ")
    }

    /// Holds the locks in the comma-separated list `names` until the result is dropped.
    pub fn hold_all(&self, names: &str) -> Running {
        let arguments = ["run", "--all", names, "--", "sh", "-c", "echo held $$; exec sleep 600"];
        Running::start(self.pilotman(&arguments), "held ")
    }

    pub fn write(&self, name: &str, content: &str) -> PathBuf {
        let path = self.path(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    pub fn write_script(&self, name: &str, content: &str) -> PathBuf {
        let path = self.path(name);
        copy_program(self.write(&format!("{name}.txt"), content), &path);
        path
    }

    pub fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap_or_default()
    }
}

/// Makes an executable copy of a file. Another process writes it: a child of another test could inherit a descriptor
/// of this one, and `exec` refuses a file that is open for writing.
pub fn copy_program(from: impl AsRef<Path>, to: &Path) {
    assert!(Command::new("install").args(["-m", "755"]).arg(from.as_ref()).arg(to).status().unwrap().success());
}

/// Returns a `pilotman` command that has no input, and none of the variables of [`remove_surroundings`].
pub fn pilotman_command(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pilotman"));
    remove_surroundings(&mut command);
    command.args(arguments).stdin(Stdio::null());
    command
}

/// Removes the `PILOTMAN*` variables, and those which show that the tests run in a container.
pub fn remove_surroundings(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("PILOTMAN") {
            command.env_remove(name);
        }
    }
    command.env_remove("KUBERNETES_SERVICE_HOST").env_remove("container");
}

/// Starts a command as session leader on a new terminal, and returns the master side. `size` is (rows, columns).
#[cfg(unix)]
pub fn on_terminal(mut command: Command, size: Option<(u16, u16)>) -> (Child, std::fs::File) {
    use std::os::unix::process::CommandExt;

    let size = size.map(|(ws_row, ws_col)| nix::pty::Winsize { ws_row, ws_col, ws_xpixel: 0, ws_ypixel: 0 });
    let pty = nix::pty::openpty(size.as_ref(), None).unwrap();
    let slave = std::fs::File::from(pty.slave);
    command.stdin(slave.try_clone().unwrap()).stdout(slave.try_clone().unwrap()).stderr(slave);
    #[expect(unsafe_code, reason = "the session and its terminal must be set up between fork and exec")]
    // SAFETY: the closure makes two system calls, which affect only the child and its standard input.
    unsafe {
        command.pre_exec(|| {
            nix::unistd::setsid()?;
            match nix::libc::ioctl(0, nix::libc::TIOCSCTTY as _, 0) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        });
    }
    (command.spawn().unwrap(), pty.master.into())
}

/// A `pilotman run` whose job has started.
pub struct Running {
    pub wrapper: Child,
    /// The rest of the line that `start` waited for.
    pub ready_text: String,
    pub stdout: std::process::ChildStdout,
}

impl Running {
    /// Starts `command` and waits until it prints a line that begins with `prefix`.
    pub fn start(mut command: Command, prefix: &str) -> Self {
        let mut wrapper = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut stdout = wrapper.stdout.take().unwrap();
        let ready_text = loop {
            let line = read_line(&mut stdout).expect("the command ended without the expected output");
            if let Some(rest) = line.strip_prefix(prefix) {
                break rest.to_owned();
            }
        };
        Self { wrapper, ready_text, stdout }
    }

    pub fn wrapper_pid(&self) -> i32 {
        self.wrapper.id() as i32
    }

    /// Returns the pid that `status` shows. Only on Linux can it name the wrapper instead of the guardian.
    pub fn shown_pid(&self) -> i32 {
        if IS_LINUX {
            return self.wrapper_pid();
        }
        out(&Command::new("pgrep").arg("-P").arg(self.wrapper_pid().to_string()).output().unwrap())
            .trim()
            .parse()
            .unwrap()
    }

    /// Returns the pid that the job printed on the line that `start` waited for.
    pub fn child_pid(&self) -> i32 {
        self.ready_text.parse().unwrap()
    }

    pub fn next_line(&mut self) -> Option<String> {
        read_line(&mut self.stdout)
    }

    /// Waits for the exit. Returns the status and the remaining output.
    pub fn finish(mut self) -> (std::process::ExitStatus, String) {
        let mut rest = String::new();
        self.stdout.read_to_string(&mut rest).unwrap();
        (self.wrapper.wait().unwrap(), rest)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.wrapper.kill();
        let _ = self.wrapper.wait();
    }
}

fn read_line(from: &mut impl Read) -> Option<String> {
    let mut line = Vec::new();
    let mut byte = [0];
    while from.read(&mut byte).unwrap() == 1 {
        if byte[0] == b'\n' {
            return Some(String::from_utf8_lossy(&line).into_owned());
        }
        line.push(byte[0]);
    }
    None
}

/// Measures how long a spinning thread has to wait for a processor. This approximates the delay that other processes
/// suffer in the same period.
pub struct SchedulingDelay(Arc<AtomicBool>, JoinHandle<Duration>);

impl SchedulingDelay {
    pub fn start() -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = stop.clone();
        let work = move || {
            let cpu_time = || {
                let time = clock_gettime(ClockId::ThreadCPUTime);
                Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
            };
            let (start, before) = (Instant::now(), cpu_time());
            while !stopped.load(Ordering::Relaxed) {
                std::hint::spin_loop();
            }
            start.elapsed().saturating_sub(cpu_time() - before)
        };
        Self(stop, std::thread::spawn(work))
    }

    pub fn stop(self) -> Duration {
        self.0.store(true, Ordering::Relaxed);
        self.1.join().unwrap()
    }
}

/// Runs `work`. Returns its result, and the elapsed time minus the scheduling delay.
///
/// This keeps a processor busy, so end the test's name with `_under_load_in_real_time`.
pub fn time_of<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let (delay, start) = (SchedulingDelay::start(), Instant::now());
    let result = work();
    let took = start.elapsed();
    (result, took.saturating_sub(delay.stop()))
}

/// Waits until `done` returns `true`.
pub fn until(what: &str, mut done: impl FnMut() -> bool) {
    let start = Instant::now();
    while !done() {
        assert!(start.elapsed() < TEST_TIMEOUT, "timed out waiting for: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Returns the exit status. Panics if a signal ended the command.
pub fn code(output: &Output) -> i32 {
    output.status.code().unwrap_or_else(|| panic!("ended by a signal: {output:?}"))
}

/// Returns the standard error output.
pub fn err(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// Returns the standard output.
pub fn out(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Parses JSON events, and skips other lines.
pub fn events(text: &str) -> Vec<serde_json::Value> {
    let lines = text.lines().filter(|line| line.starts_with('{'));
    lines.map(|line| serde_json::from_str(line).unwrap_or_else(|_| panic!("invalid JSON: {line}"))).collect()
}

/// Returns the names of the events.
pub fn kinds(events: &[serde_json::Value]) -> Vec<&str> {
    events.iter().map(|event| event["event"].as_str().unwrap()).collect()
}

/// Returns the number of files in a lock directory. Zero means that nothing was locked.
pub fn count_lock_files(directory: &Path) -> usize {
    std::fs::read_dir(directory).map_or(0, |entries| entries.count())
}

#[cfg(unix)]
pub fn signal(pid: i32, signal: nix::sys::signal::Signal) {
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), signal).unwrap();
}

/// Appends `KEY=VALUE` to the query of a URL.
pub fn with_option(url: &str, option: &str) -> String {
    format!("{url}{}{option}", if url.contains('?') { '&' } else { '?' })
}

/// Asserts that two names mean the same lock, and that `--all` with both names doesn't deadlock.
pub fn assert_one_lock(pilotman: impl Fn(&[&str]) -> Command, name: &str, alias: &str) {
    assert_ne!(name, alias);
    let both = format!("{name},{alias}");
    let output = pilotman(&["run", "-w", "20s", "--all", &both, "--", "echo", "ran"]).output().unwrap();
    assert_eq!((code(&output), out(&output).as_str()), (0, "ran\n"), "{output:?}");
    let _holder = Running::start(pilotman(&["run", name, "--", "sh", "-c", "echo held; exec sleep 600"]), "held");
    let output = pilotman(&["run", "-n", alias, "--", "true"]).output().unwrap();
    assert_eq!(code(&output), 75, "{output:?}");
}
