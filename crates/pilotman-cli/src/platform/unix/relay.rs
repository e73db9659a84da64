//! Gives the jobs of `pilotman cron` a pipe for each output that is a socket, such as systemd's journal. Linux can't
//! open a socket by a path, so a script's `> /dev/stderr` would fail.
//!
//! A *relay* copies from the pipe to the socket, until the pipe has no writer. It is a process, because a thread would
//! end with `pilotman cron`, and whatever a job has left running would then die of `SIGPIPE`.

use std::collections::hash_map::{Entry, HashMap};
use std::fs::File;
use std::io::{self, BufRead, PipeWriter};
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use nix::unistd::Pid;
use rustix::io::Errno;

use super::runners::Runners;
use crate::exit::{Ending, Failure};

/// The only argument of a relay.
pub(crate) const ARGUMENT: &str = "--cron-relay";

/// How long the exit waits for the relays. One stays longer if the log is stalled, or a job has left a process behind.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

/// The relays, by the inodes of their sockets. Outputs that share a socket share a pipe, which keeps their order.
#[derive(Debug, Default)]
pub(super) struct Relays(HashMap<u64, Relay>);

impl Relays {
    /// Replaces the outputs that `command` would inherit, if they are sockets.
    pub(super) fn redirect(&mut self, command: &mut Command) -> io::Result<()> {
        // On other systems, opening `/dev/stderr` duplicates the descriptor.
        if !cfg!(target_os = "linux") {
            return Ok(());
        }
        command.stdout(self.substitute(io::stdout().as_fd())?);
        command.stderr(self.substitute(io::stderr().as_fd())?);
        Ok(())
    }

    fn substitute(&mut self, output: BorrowedFd<'_>) -> io::Result<Stdio> {
        let output = File::from(output.try_clone_to_owned()?);
        // A file whose status is unknown, as on a stale mount, is no socket, and must not keep the jobs from running.
        let Some(socket) = output.metadata().ok().filter(|metadata| metadata.file_type().is_socket()) else {
            return Ok(Stdio::inherit());
        };
        let relay = match self.0.entry(socket.ino()) {
            Entry::Occupied(running) => running.into_mut(),
            Entry::Vacant(missing) => missing.insert(Relay::start(output)?),
        };
        Ok(relay.pipe.try_clone()?.into())
    }

    /// Notes that a child was reaped. If it was a relay, the next run starts another.
    pub(super) fn forget(&mut self, reaped: Pid) {
        self.0.retain(|_, relay| relay.process.id().cast_signed() != reaped.as_raw());
    }
}

impl Drop for Relays {
    /// Lets the relays pass on the jobs' last words, because systemd kills them as soon as this process exits.
    fn drop(&mut self) {
        let deadline = Instant::now() + EXIT_TIMEOUT;
        for (_, Relay { pipe, mut process }) in self.0.drain() {
            drop(pipe);
            while matches!(process.try_wait(), Ok(None)) && Instant::now() < deadline {
                thread::sleep(RECHECK_INTERVAL);
            }
        }
    }
}

#[derive(Debug)]
struct Relay {
    pipe: PipeWriter,
    process: Child,
}

impl Relay {
    /// The process keeps the blocked signals of this one, so it survives a `TERM` for the whole service.
    fn start(socket: File) -> io::Result<Self> {
        let (reader, pipe) = io::pipe()?;
        let mut command = Runners::own_program()?;
        command.arg(ARGUMENT).stdin(reader).stdout(socket).process_group(0);
        Ok(Self { pipe, process: command.spawn()? })
    }
}

/// Copies the standard input to the standard output.
pub(crate) fn run() -> Result<Ending, Failure> {
    let failed = |error| Failure::system("can't pass on the output of the jobs", error);
    let mut input = io::stdin().lock();
    loop {
        let bytes = input.fill_buf().map_err(failed)?;
        if bytes.is_empty() {
            return Ok(Ending::Success);
        }
        match rustix::io::write(io::stdout(), bytes) {
            Ok(written) => input.consume(written),
            // Another process may have made the shared socket non-blocking.
            Err(Errno::AGAIN | Errno::INTR) => thread::sleep(RECHECK_INTERVAL),
            Err(errno) => return Err(failed(errno.into())),
        }
    }
}
