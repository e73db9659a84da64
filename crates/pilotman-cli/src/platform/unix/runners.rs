//! Starts, signals and reaps the children of `pilotman cron`, each of which runs one job.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setsid};
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};
use tokio::sync::oneshot;

use super::host::Host;
use super::relay::Relays;
use super::signals;
use crate::exit::{Code, Ending, Failure};

/// The children that have not been reaped. Their ids thus can't be reused.
#[derive(Debug)]
pub(crate) struct Runners<'a> {
    host: &'a Host,
    running: RefCell<HashMap<Pid, oneshot::Sender<u32>>>,
    relays: RefCell<Relays>,
}

#[derive(Debug)]
pub(crate) struct Runner(oneshot::Receiver<u32>);

impl Runner {
    /// Returns the exit status, as a shell would give it.
    pub(crate) async fn status(self) -> u32 {
        self.0.await.unwrap_or(Code::Internal as u32)
    }
}

impl<'a> Runners<'a> {
    pub(crate) fn new(host: &'a Host) -> Self {
        Self { host, running: RefCell::default(), relays: RefCell::default() }
    }

    /// Returns a command that starts this program. On Linux, that works even after an update has replaced its file.
    pub(crate) fn own_program() -> io::Result<Command> {
        let loaded = Path::new("/proc/self/exe");
        let mut command = if loaded.exists() { Command::new(loaded) } else { Command::new(std::env::current_exe()?) };
        command.arg0("pilotman");
        Ok(command)
    }

    /// Starts a child in a session of its own, so that Ctrl-C or a signal for this process's group spares it.
    ///
    /// The child and its job inherit a file's `lock`, which thus outlasts them even if this process is killed.
    ///
    /// If `SIGHUP` asks this process for a reload, the child ignores it, because `pkill -HUP pilotman` reaches both.
    pub(crate) fn start(&self, mut command: Command, lock: Option<Arc<OwnedFd>>) -> io::Result<Runner> {
        self.relays.borrow_mut().redirect(&mut command);

        let blocked = self.host.blocked;
        let ignores_hangup = self.host.reloads_on_hangup();
        let prepare = move || {
            setsid()?;
            if let Some(lock) = &lock {
                fcntl(lock, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            if ignores_hangup {
                signals::ignore(Signal::SIGHUP)?;
            }
            Ok(blocked.restore()?)
        };
        #[expect(unsafe_code, reason = "the child must prepare itself before exec")]
        // SAFETY: the closure makes only async-signal-safe calls: setsid, fcntl, sigaction and sigprocmask.
        let command = unsafe { command.pre_exec(prepare) };
        let pid = Pid::from_raw(command.spawn()?.id().cast_signed());
        let (sender, status) = oneshot::channel();
        self.running.borrow_mut().insert(pid, sender);
        Ok(Runner(status))
    }

    pub(crate) fn count(&self) -> usize {
        self.running.borrow().len()
    }

    pub(crate) fn signal_all(&self, signal: i32) {
        for pid in self.running.borrow().keys() {
            // A process can always signal a child of the same user.
            let _ = kill(*pid, Signal::try_from(signal).ok());
        }
    }

    /// Reaps the children that have ended. For process 1, those include the orphans of the whole container.
    pub(crate) fn reap(&self) -> Result<(), Failure> {
        // Another thread may be waiting for a child of its own, such as a program that supplies credentials.
        #[cfg(target_os = "linux")]
        let options = WaitOptions::NOHANG | WaitOptions::from_bits_retain(nix::libc::__WNOTHREAD.cast_unsigned());
        #[cfg(not(target_os = "linux"))]
        let options = WaitOptions::NOHANG;
        loop {
            let (pid, status) = match wait(options) {
                Ok(Some(ended)) => ended,
                Ok(None) | Err(Errno::CHILD) => return Ok(()),
                Err(error) => return Err(Failure::internal("can't wait for the jobs", error)),
            };
            let status = match status.terminating_signal() {
                Some(signal) => Ending::Signal(signal).status(),
                None => status.exit_status().map_or(Code::Internal as u32, i32::cast_unsigned),
            };

            let pid = Pid::from_raw(pid.as_raw_nonzero().get());
            self.relays.borrow_mut().forget(pid);
            if let Some(runner) = self.running.borrow_mut().remove(&pid) {
                // The job's loop keeps the receiver until it has the status.
                let _ = runner.send(status);
            }
        }
    }
}
