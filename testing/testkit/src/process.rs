//! A child process that a test can freeze and kill. It never outlives the test.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

/// How long a process may take to exit after [`Process::terminate`], before it is killed.
pub const GRACE: Duration = Duration::from_secs(5);

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The maximum size of the log excerpt in an error, in bytes.
const LOG_TAIL_BYTES: usize = 2000;

/// A running child process, whose output goes to a file. Dropping it calls [`kill`](Self::kill). On Unix, the
/// process's group is also killed if the test process is killed.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    /// Whether the child is registered with the watchdog, a helper process that kills the child if the test is killed.
    watched: bool,
    /// Set for a server whose children leave its process group.
    #[cfg(unix)]
    children: Option<Children>,
}

/// State for cleanly shutting down a server that has child processes.
#[cfg(unix)]
#[derive(Debug)]
struct Children {
    /// The signal that makes the server exit immediately and clean up the resources it shares with its children.
    quit: rustix::process::Signal,
    /// The children that were frozen along with the server.
    stopped: Option<crate::tree::Stopped>,
}

impl Process {
    /// Starts `command` without input. Its output goes to the file `log`. `name` identifies the process in errors.
    ///
    /// On Unix, the child gets its own process group, so that Ctrl-C in the terminal doesn't kill it while the test
    /// still runs.
    ///
    /// # Errors
    ///
    /// Fails if the log can't be written or the program can't be started. The error names the program.
    pub fn spawn(name: &str, mut command: Command, log: &Path) -> io::Result<Self> {
        let output =
            File::create(log).map_err(|error| with_context(error, &format!("cannot write {}", log.display())))?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        #[cfg(unix)]
        std::os::unix::process::CommandExt::process_group(&mut command, 0);
        let program = command.get_program().to_string_lossy().into_owned();
        let child =
            command.spawn().map_err(|error| with_context(error, &format!("cannot start {name} ({program})")))?;
        // From here on, dropping the handle kills the child.
        let mut process = Self {
            name: name.to_owned(),
            child,
            log: log.to_owned(),
            watched: false,
            #[cfg(unix)]
            children: None,
        };
        process.watch()?;
        Ok(process)
    }

    /// Returns the process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the path of the process's log file.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Calls `ready` every few milliseconds until it returns `true`.
    ///
    /// # Errors
    ///
    /// Fails if the process exits, or the timeout `within` elapses, before it is ready. The error contains the end of
    /// the process's log.
    pub fn wait_ready(&mut self, within: Duration, mut ready: impl FnMut() -> bool) -> io::Result<()> {
        let start = Instant::now();
        loop {
            // Check for an exit before calling `ready`: another process may respond on the port that this one failed to
            // bind.
            if let Some(status) = self.poll()? {
                return Err(io::Error::other(format!("{} ended ({status}): {}", self.name, self.log_tail())));
            }
            if ready() {
                return Ok(());
            }
            if start.elapsed() >= within {
                let message = format!("{} is not ready after {within:?}: {}", self.name, self.log_tail());
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Returns the process's exit status, or `None` while it runs.
    ///
    /// # Errors
    ///
    /// Fails if the system call fails.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.poll()
    }

    /// Waits for the process to exit, with a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the process is still running after the timeout.
    pub fn wait_exit(&mut self, within: Duration) -> io::Result<ExitStatus> {
        let start = Instant::now();
        loop {
            if let Some(status) = self.poll()? {
                return Ok(status);
            }
            if start.elapsed() >= within {
                let message = format!("{} is still running after {within:?}: {}", self.name, self.log_tail());
                return Err(io::Error::new(io::ErrorKind::TimedOut, message));
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Kills and reaps the process, and on Unix also kills its group. Does nothing if the process has exited.
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn kill(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.poll()? {
            return Ok(status);
        }
        #[cfg(unix)]
        let children = self.freeze_children()?;
        #[cfg(unix)]
        if let Some(children) = &children {
            children.kill()?;
        }
        #[cfg(unix)]
        self.signal_group(rustix::process::Signal::KILL)?;
        #[cfg(not(unix))]
        self.child.kill()?;
        let status = self.child.wait()?;
        self.unwatch();
        #[cfg(unix)]
        if let Some(children) = children {
            children.wait_gone()?;
        }
        Ok(status)
    }

    /// Checks whether the process has exited, and reaps it if so.
    fn poll(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        if status.is_some() {
            self.unwatch();
        }
        Ok(status)
    }

    fn watch(&mut self) -> io::Result<()> {
        #[cfg(unix)]
        crate::watchdog::watch(self.id()).map_err(|error| with_context(error, "can't notify the watchdog"))?;
        self.watched = true;
        Ok(())
    }

    /// Unregisters a reaped process from the watchdog, because its id may be reused from now on.
    fn unwatch(&mut self) {
        if !std::mem::take(&mut self.watched) {
            return;
        }
        #[cfg(unix)]
        if let Err(error) = crate::watchdog::forget(self.id()) {
            eprintln!("can't notify the watchdog that {} has exited: {error}", self.name);
        }
    }

    fn log_tail(&self) -> String {
        match fs::read(&self.log) {
            Ok(bytes) if bytes.is_empty() => "it printed nothing".to_owned(),
            Ok(bytes) => {
                let start = bytes.len().saturating_sub(LOG_TAIL_BYTES);
                format!("its log ends with\n{}", String::from_utf8_lossy(&bytes[start..]))
            }
            Err(error) => format!("can't read its log: {error}"),
        }
    }
}

#[cfg(unix)]
impl Process {
    /// Simulates a hung server: sends `SIGSTOP` to the process group, and returns when the process has stopped.
    /// [`Self::thaw`] resumes it.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn freeze(&mut self) -> io::Result<()> {
        self.signal_if_running(rustix::process::Signal::STOP)?;
        let stopped = self.freeze_children()?;
        if let Some(children) = &mut self.children {
            children.stopped = stopped;
            return Ok(());
        }
        crate::tree::wait_stopped(rustix::process::Pid::from_child(&self.child))
    }

    /// Resumes a frozen process.
    ///
    /// # Errors
    ///
    /// Fails if the process has exited.
    pub fn thaw(&mut self) -> io::Result<()> {
        if let Some(stopped) = self.children.as_mut().and_then(|children| children.stopped.take()) {
            stopped.thaw()?;
        }
        self.signal_if_running(rustix::process::Signal::CONT)
    }

    /// Sends `SIGTERM` to the process group, and kills the group if the process still runs after [`GRACE`].
    ///
    /// # Errors
    ///
    /// Fails if the signal can't be sent.
    pub fn terminate(&mut self) -> io::Result<ExitStatus> {
        if let Some(status) = self.poll()? {
            return Ok(status);
        }
        self.signal_group(rustix::process::Signal::TERM)?;
        match self.wait_exit(GRACE) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => self.kill(),
            ended => ended,
        }
    }

    /// Marks this as a server whose children leave its process group, such as PostgreSQL. [`Self::freeze`],
    /// [`Self::thaw`] and [`Self::kill`] then signal the children one by one (only on Linux). Dropping this handle
    /// sends `quit` to the server, and gives it [`GRACE`] to exit.
    pub(crate) fn with_children(mut self, quit: rustix::process::Signal) -> Self {
        self.children = Some(Children { quit, stopped: None });
        self
    }

    /// Thaws the process if necessary, and sends a terminating signal to it alone, not to its group. Kills the process
    /// if it still runs after [`GRACE`].
    pub(crate) fn terminate_with(&mut self, signal: rustix::process::Signal) -> io::Result<ExitStatus> {
        if let Some(status) = self.poll()? {
            return Ok(status);
        }
        self.thaw()?;
        rustix::process::kill_process(rustix::process::Pid::from_child(&self.child), signal)
            .map_err(|error| with_context(error.into(), &format!("cannot signal {}", self.name)))?;
        match self.wait_exit(GRACE) {
            Err(error) if error.kind() == io::ErrorKind::TimedOut => self.kill(),
            ended => ended,
        }
    }

    fn freeze_children(&mut self) -> io::Result<Option<crate::tree::Stopped>> {
        let Some(children) = &mut self.children else { return Ok(None) };
        if let Some(stopped) = children.stopped.take() {
            return Ok(Some(stopped));
        }
        self.signal_group(rustix::process::Signal::STOP)?;
        crate::tree::Stopped::stop_descendants_of(rustix::process::Pid::from_child(&self.child)).map(Some)
    }

    fn signal_if_running(&mut self, signal: rustix::process::Signal) -> io::Result<()> {
        match self.poll()? {
            Some(status) => Err(io::Error::other(format!("{} has ended ({status})", self.name))),
            None => self.signal_group(signal),
        }
    }

    // Call this only before the child is reaped. Afterwards, its process and group ids may belong to another process.
    fn signal_group(&self, signal: rustix::process::Signal) -> io::Result<()> {
        let group = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process_group(group, signal)
            .map_err(|error| with_context(error.into(), &format!("cannot signal {}", self.name)))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        #[cfg(unix)]
        if let Some(Children { quit, .. }) = self.children
            && let Err(error) = self.terminate_with(quit)
        {
            eprintln!("{} (process {}) didn't exit gracefully: {error}", self.name, self.child.id());
        }
        if let Err(error) = self.kill() {
            eprintln!("{} (process {}) was left running: {error}", self.name, self.child.id());
        }
    }
}

/// Runs a command, and returns its output.
///
/// # Errors
///
/// Fails if the process can't be started or exits with a failure status. The error contains its output.
#[cfg(unix)]
pub(crate) fn output(command: &mut Command) -> io::Result<String> {
    let program = command.get_program().to_string_lossy().into_owned();
    let done =
        command.output().map_err(|error| io::Error::new(error.kind(), format!("cannot start {program}: {error}")))?;
    if done.status.success() {
        return Ok(String::from_utf8_lossy(&done.stdout).trim_end().to_owned());
    }
    let text = [done.stderr, done.stdout].concat();
    Err(io::Error::other(format!("{program} failed ({}): {}", done.status, String::from_utf8_lossy(&text).trim())))
}

fn with_context(error: io::Error, context: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{context}: {error}"))
}
