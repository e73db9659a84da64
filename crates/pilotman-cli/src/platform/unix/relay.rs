//! Gives each run of `pilotman cron` a pipe for each output that is a socket, such as systemd's journal. Linux can't
//! open a socket by a path, so a script's `> /dev/stderr` would fail. Runs share no pipe, because programs such as
//! `ssh` make their output non-blocking, for all its writers.
//!
//! A *relay* copies from the pipe to the socket, until the pipe has no writer. It is a process, because a thread would
//! end with `pilotman cron`, and whatever a job has left running would then die of `SIGPIPE`. The daemon starts it,
//! because a child of the runner would inherit the job's file lock.

use std::fs::{self, File};
use std::io::{self, PipeWriter};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command};
use std::thread;
use std::time::{Duration, Instant};

use nix::libc::{O_NONBLOCK, TIOCOUTQ, c_int, ioctl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::unistd::{Pid, dup2_stdin};
use rustix::io::{Errno, retry_on_intr};

use super::runners::Runners;
use crate::exit::{Ending, Failure};
use crate::platform::common::Output;

/// The only argument of a relay.
pub(crate) const ARGUMENT: &str = "--cron-relay";

/// How long the exit waits for a relay whose job has left a process behind. That process may write for ever.
const LEFTOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the exit waits for a log that reads nothing. Progress shows only once the log has read a whole write.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// An ordinary user's pipes share 64 MiB. Beyond that, all new pipes of that user are tiny.
const MAX_LARGE_PIPES: usize = 16;
/// While the log is stalled, each run leaves its relay behind. They must not use up the service's processes.
const MAX_STALLED_RELAYS: usize = 256;

/// Linux splits a longer write to a socket, and another writer's line could land between the parts.
const MAX_WRITE_BYTES: usize = 32 * 1024;
/// How long a relay waits for the rest of a line.
const PARTIAL_LINE_TIMEOUT: Duration = Duration::from_millis(100);
/// How long a relay *lingers* after its last write. journald looks a line's sender up in `/proc` when it gets to that
/// line. If the sender is gone by then, `journalctl -u` lacks the line.
const LINGER_TIME: Duration = Duration::from_secs(1);
/// The input of a relay that lingers.
const NO_INPUT: &str = "/dev/null";

/// The relays that have not been reaped.
#[derive(Debug, Default)]
pub(super) struct Relays(Vec<Relay>);

#[derive(Debug)]
struct Relay {
    process: Child,
    has_large_pipe: bool,
}

impl Relay {
    fn is_lingering(&self) -> bool {
        fs::read_link(self.input()).is_ok_and(|input| input.as_os_str() == NO_INPUT)
    }

    /// Returns whether a process may still write to the relay's pipe.
    fn has_writer(&self) -> bool {
        let input = File::options().read(true).custom_flags(O_NONBLOCK).open(self.input());
        let is_closed = |pipe: File| {
            let mut polled = [PollFd::new(pipe.as_fd(), PollFlags::empty())];
            // Only a hangup is reported without asking for it.
            poll(&mut polled, PollTimeout::ZERO) == Ok(1)
        };
        !input.is_ok_and(is_closed) && !self.is_lingering()
    }

    fn input(&self) -> String {
        format!("/proc/{}/fd/0", self.process.id())
    }
}

impl Relays {
    /// Replaces the outputs that `command` would inherit, if they are sockets. An output that can't get a relay stays
    /// as it is, because most jobs work with a socket.
    pub(super) fn redirect(&mut self, command: &mut Command) {
        // On other systems, opening `/dev/stderr` duplicates the descriptor.
        if !cfg!(target_os = "linux") {
            return;
        }
        let stdout = Socket::of(io::stdout().as_fd());
        let stderr = Socket::of(io::stderr().as_fd());
        let is_shared = matches!((&stdout, &stderr), (Some(first), Some(second)) if first.inode == second.inode);

        let stdout_pipe = stdout.and_then(|socket| self.start(socket));
        let stderr_pipe = if is_shared {
            // One pipe keeps the order of the two outputs.
            stdout_pipe.as_ref().and_then(|pipe| pipe.try_clone().ok())
        } else {
            stderr.and_then(|socket| self.start(socket))
        };

        if let Some(pipe) = stdout_pipe {
            command.stdout(pipe);
        }
        if let Some(pipe) = stderr_pipe {
            command.stderr(pipe);
        }
    }

    /// Starts a relay, and returns its pipe. The process keeps the blocked signals of this one, so it survives a `TERM`
    /// for the whole service.
    fn start(&mut self, socket: Socket) -> Option<PipeWriter> {
        if self.0.len() >= MAX_STALLED_RELAYS && !socket.file.is_ready() {
            return None;
        }
        let (reader, pipe) = io::pipe().ok()?;
        let mut command = Runners::own_program().ok()?;
        command.arg(ARGUMENT).stdin(reader).stdout(socket.file).process_group(0);
        // The URL may contain a password.
        command.env_remove(pilotman::BACKEND_VARIABLE);
        let process = command.spawn().ok()?;

        let has_large_pipe = if self.has_room_for_large_pipe() { enlarge(&pipe) } else { false };
        self.0.push(Relay { process, has_large_pipe });
        Some(pipe)
    }

    fn has_room_for_large_pipe(&mut self) -> bool {
        is_exempt_from_pipe_limits() || self.count_large_pipes() < MAX_LARGE_PIPES
    }

    fn count_large_pipes(&mut self) -> usize {
        // Remember which pipes are closed. The relays of the last tick exit while the runs of this one start, and
        // `/proc` then no longer shows their input.
        for relay in &mut self.0 {
            relay.has_large_pipe = relay.has_large_pipe && !relay.is_lingering();
        }
        self.0.iter().filter(|relay| relay.has_large_pipe).count()
    }

    /// Notes that a child was reaped, which may have been a relay.
    pub(super) fn forget(&mut self, reaped: Pid) {
        self.0.retain(|relay| relay.process.id().cast_signed() != reaped.as_raw());
    }
}

impl Drop for Relays {
    /// Lets the relays pass on the jobs' last words, because systemd kills them as soon as this process exits.
    fn drop(&mut self) {
        let start = Instant::now();
        let mut progress = LogProgress::new();
        for relay in &mut self.0 {
            while matches!(relay.process.try_wait(), Ok(None)) {
                if progress.is_stalled() || start.elapsed() >= LEFTOVER_TIMEOUT && relay.has_writer() {
                    break;
                }
                thread::sleep(RECHECK_INTERVAL);
            }
        }
    }
}

/// Watches the log read. A relay's own progress would show too late: Linux wakes a blocked writer only when three
/// quarters of the socket's buffer are free.
struct LogProgress {
    unread: [c_int; 2],
    changed: Instant,
}

impl LogProgress {
    fn new() -> Self {
        Self { unread: Self::count_unread(), changed: Instant::now() }
    }

    fn is_stalled(&mut self) -> bool {
        let unread = Self::count_unread();
        if std::mem::replace(&mut self.unread, unread) != unread {
            self.changed = Instant::now();
        }
        self.changed.elapsed() >= STALL_TIMEOUT
    }

    /// Returns how much is waiting in each output. The call leaves the count at zero if an output has no such queue.
    fn count_unread() -> [c_int; 2] {
        [io::stdout().as_raw_fd(), io::stderr().as_raw_fd()].map(|output| {
            let mut count: c_int = 0;
            #[expect(unsafe_code, reason = "a system call without a safe wrapper")]
            // SAFETY: this request writes one `int`.
            unsafe {
                ioctl(output, TIOCOUTQ, &raw mut count)
            };
            count
        })
    }
}

struct Socket {
    file: File,
    inode: u64,
}

impl Socket {
    /// Duplicates `output` if it is a socket. A file whose status is unknown, as on a stale mount, is none.
    fn of(output: BorrowedFd<'_>) -> Option<Self> {
        let file = File::from(output.try_clone_to_owned().ok()?);
        let metadata = file.metadata().ok()?;
        metadata.file_type().is_socket().then_some(Self { file, inode: metadata.ino() })
    }
}

/// Returns whether Linux lets this process exceed its user's limits on pipes. That takes one of two capabilities in the
/// initial user namespace, which root in a container usually lacks.
fn is_exempt_from_pipe_limits() -> bool {
    const CAP_SYS_ADMIN: u64 = 1 << 21;
    const CAP_SYS_RESOURCE: u64 = 1 << 24;
    /// The kernel gives that namespace a fixed inode.
    const INITIAL_NAMESPACE: u64 = 0xEFFF_FFFD;

    let Ok(status) = fs::read_to_string("/proc/self/status") else { return false };
    let digits = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    let capabilities = digits.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok()).unwrap_or(0);
    let is_confined = fs::metadata("/proc/self/ns/user").is_ok_and(|namespace| namespace.ino() != INITIAL_NAMESPACE);
    capabilities & (CAP_SYS_ADMIN | CAP_SYS_RESOURCE) != 0 && !is_confined
}

/// Returns whether the system has enlarged the pipe. At its exit, Node.js drops the output that doesn't fit in.
#[cfg(target_os = "linux")]
fn enlarge(pipe: &PipeWriter) -> bool {
    use nix::fcntl::{FcntlArg, fcntl};

    /// The default limit for an ordinary user.
    const LARGE_PIPE_BYTES: i32 = 1024 * 1024;
    fcntl(pipe, FcntlArg::F_SETPIPE_SZ(LARGE_PIPE_BYTES)).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn enlarge(_: &PipeWriter) -> bool {
    false
}

/// Copies the standard input to the standard output.
pub(crate) fn run() -> Result<Ending, Failure> {
    let mut log = Log { last_write: None };
    copy_lines(&mut log).map_err(|error| Failure::system("can't pass on the output of a job", error))?;
    if let Some(last_write) = log.last_write {
        // Even an empty pipe counts towards its user's limit.
        close_pipe().map_err(|error| Failure::system("can't close the pipe of a job", error))?;
        thread::sleep(LINGER_TIME.saturating_sub(last_write.elapsed()));
    }
    Ok(Ending::Success)
}

fn close_pipe() -> io::Result<()> {
    Ok(dup2_stdin(File::open(NO_INPUT)?)?)
}

/// Ends each write with a line if it can, because other relays and the daemon write to the same socket.
fn copy_lines(log: &mut Log) -> Result<(), Errno> {
    let mut buffer = [0; MAX_WRITE_BYTES];
    // Between two reads, the buffer has only the start of a line. That is due at the deadline.
    let mut filled = 0;
    let mut deadline = Instant::now();
    loop {
        if filled == buffer.len() || filled > 0 && !has_input_by(deadline) {
            log.write_all(&buffer[..filled])?;
            filled = 0;
        }

        let start = filled;
        filled += retry_on_intr(|| rustix::io::read(io::stdin(), &mut buffer[start..]))?;
        if filled == start {
            return log.write_all(&buffer[..filled]);
        }

        let last_line_feed = buffer[start..filled].iter().rposition(|byte| *byte == b'\n');
        if let Some(offset) = last_line_feed {
            let end = start + offset + 1;
            log.write_all(&buffer[..end])?;
            buffer.copy_within(end..filled, 0);
            filled -= end;
        }
        let is_new_line = start == 0 || last_line_feed.is_some();
        if is_new_line {
            deadline = Instant::now() + PARTIAL_LINE_TIMEOUT;
        }
    }
}

/// Waits until a read wouldn't block. Waiting input counts even after `deadline`, so a late relay splits no line.
fn has_input_by(deadline: Instant) -> bool {
    let left = deadline.saturating_duration_since(Instant::now());
    let timeout = PollTimeout::try_from(left).unwrap_or(PollTimeout::ZERO);
    let input = io::stdin();
    poll(&mut [PollFd::new(input.as_fd(), PollFlags::POLLIN)], timeout) == Ok(1)
}

/// A relay's standard output.
struct Log {
    last_write: Option<Instant>,
}

impl Log {
    fn write_all(&mut self, mut bytes: &[u8]) -> Result<(), Errno> {
        while !bytes.is_empty() {
            match rustix::io::write(io::stdout(), bytes) {
                Ok(written) => {
                    bytes = &bytes[written..];
                    self.last_write = Some(Instant::now());
                }
                // Another process may have made the shared socket non-blocking.
                Err(Errno::AGAIN | Errno::INTR) => thread::sleep(RECHECK_INTERVAL),
                Err(errno) => return Err(errno),
            }
        }
        Ok(())
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::process::Stdio;

    use pilotman_testkit::wait::eventually;

    use super::*;

    #[test]
    fn relay_that_has_lingered_has_no_large_pipe_when_it_exits() {
        let relay = |input| {
            let process = Command::new("sleep").arg("60").stdin(input).spawn().unwrap();
            Relay { process, has_large_pipe: true }
        };
        let mut relays = Relays(vec![relay(Stdio::piped()), relay(Stdio::null())]);
        assert_eq!(relays.count_large_pipes(), 1);

        relays.0[1].process.kill().unwrap();
        eventually("the exit", || !relays.0[1].is_lingering());
        assert_eq!(relays.count_large_pipes(), 1);
        relays.0[0].process.kill().unwrap();
    }
}
