//! Starts, signals and reaps the guardian's child: the process that runs the job's command.

use std::cell::Cell;
use std::os::unix::process::parent_id;

use nix::errno::Errno as NixErrno;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::{Pid, setpgid};
use pilotman::Guard;
use pilotman::clock::Time;
use rustix::io::Errno;
use rustix::process::{WaitId, WaitIdOptions, WaitIdStatus, waitid};

use super::environment::Environment;
use super::host::Host;
use super::spawn::{Aborted, StartLimit, spawn};
use super::terminal::Terminal;
use super::{job_group, tree};
use crate::exit::{Code, Ending, Failure};
use crate::platform::common::{Launch, StartError};

/// A change of the child's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Ended(Ending),
    /// The child was stopped by this signal.
    Stopped(i32),
    Continued,
}

/// A child that leads a process group of its own.
#[derive(Debug)]
pub(super) struct Child {
    pub(super) pid: Pid,
    pub(super) has_inherited_lock: bool,
    pub(super) is_reaped: Cell<bool>,
}

impl Child {
    /// Starts the command. Call it on the main thread: Linux kills the child when the calling thread ends.
    pub(super) fn start(host: &Host, launch: &Launch<'_>, terminal: &Terminal) -> Result<Self, StartError> {
        let take_terminal = terminal.take_in_child();
        let take_terminal =
            take_terminal.map_err(|error| StartError::Other(Failure::system("can't use the terminal", error)))?;
        let mut environment = Environment::new(launch.variables, host.wrapper);
        let descriptors: Vec<_> = launch.inherited.iter().filter_map(Guard::descriptor).collect();
        let has_inherited_lock = !descriptors.is_empty();
        let blocked = host.blocked;
        let parent = std::process::id();
        let prepare = move || {
            setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
            job_group::set(Some(Pid::this()));
            die_with_parent(parent)?;
            for descriptor in &descriptors {
                fcntl(descriptor, FcntlArg::F_SETFD(FdFlag::empty()))?;
            }
            take_terminal();
            blocked.restore()?;
            Ok(environment.fill_in_pid())
        };
        let limit = StartLimit { deadline: launch.deadline, wrapper: host.link() };
        #[expect(unsafe_code, reason = "the child must prepare itself before exec")]
        // SAFETY: the closure owns the environment. It doesn't allocate, free or lock, and makes only async-signal-safe
        // calls: setpgid, prctl, getppid, getpid, fcntl, sigprocmask, sigaction and tcsetpgrp.
        let pid = unsafe { spawn(launch.file, launch.command, limit, prepare) };
        if !matches!(pid, Ok(Ok(_))) {
            job_group::set(None);
        }
        let pid = pid.map_err(|error| match Errno::from_io_error(&error) {
            // This says nothing about the program.
            Some(Errno::MFILE | Errno::NFILE) => StartError::Other(Failure::system("can't start the command", error)),
            _ => StartError::Program(error),
        });
        let pid = pid?.map_err(|aborted| {
            // The program may have started at the last moment.
            tree::kill_leftovers(Time::ZERO);
            StartError::Other(match aborted {
                Aborted::LimitReached => {
                    Failure::new(Code::Lost, "the command was not started: the hold ended while it was loading")
                }
                Aborted::WaitFailed(errno) => Failure::system("can't wait for the command to start (ppoll)", errno),
            })
        })?;
        Ok(Self { pid, has_inherited_lock, is_reaped: Cell::new(false) })
    }

    /// Sends `signal` to the child's group. An empty group is not an error.
    pub(super) fn signal(&self, signal: Signal) -> Result<(), Failure> {
        match killpg(self.pid, signal) {
            // EPERM: the remaining processes belong to another user or, on some systems, are zombies.
            Ok(()) | Err(NixErrno::ESRCH | NixErrno::EPERM) => Ok(()),
            Err(error) => Err(Failure::internal("can't signal the command", error)),
        }
    }

    /// Returns the change if the child has ended, stopped or continued. Doesn't reap the child, so its process group id
    /// can't be reused yet.
    pub(super) fn change(&self) -> Result<Option<Change>, Failure> {
        let job_control = WaitIdOptions::STOPPED | WaitIdOptions::CONTINUED | WaitIdOptions::NOHANG;
        let peek = WaitIdOptions::EXITED | job_control | WaitIdOptions::NOWAIT;
        let Some(status) = self.wait(peek).map_err(cant_wait)? else { return Ok(None) };
        let exited = status.exit_status().map(|code| Ending::Child(code.cast_unsigned() & 0xff));
        if let Some(ending) = exited.or(status.terminating_signal().map(Ending::ChildSignal)) {
            return Ok(Some(Change::Ended(ending)));
        }
        // Consume the event, so that it is reported once. The child's state may have changed again meanwhile.
        match self.wait(job_control) {
            Ok(status) => Ok(status.map(|status| status.stopping_signal().map_or(Change::Continued, Change::Stopped))),
            Err(Errno::CHILD) => self.change(),
            Err(error) => Err(cant_wait(error)),
        }
    }

    /// Waits for the child to end.
    pub(super) fn reap(&self) -> Result<(), Failure> {
        job_group::set(None);
        self.reap_once().map_err(cant_wait)
    }

    /// Returns whether the group of the ended child has other members. Reaps the child, which would count as one. The
    /// other members keep the group's id from being reused.
    pub(super) fn is_outlived_by_group(&self) -> bool {
        // `reap` reports an error.
        self.reap_once().is_ok() && killpg(self.pid, None).is_ok()
    }

    fn reap_once(&self) -> Result<(), Errno> {
        if !self.is_reaped.get() {
            self.wait(WaitIdOptions::EXITED)?;
            self.is_reaped.set(true);
        }
        Ok(())
    }

    fn wait(&self, options: WaitIdOptions) -> Result<Option<WaitIdStatus>, Errno> {
        waitid(WaitId::Pid(rustix::process::Pid::from_raw(self.pid.as_raw()).ok_or(Errno::CHILD)?), options)
    }
}

fn cant_wait(error: Errno) -> Failure {
    Failure::internal("can't wait for the command", error)
}

/// Asks Linux to kill the calling process when its parent thread ends. If that fails, the wrapper kills the job's
/// process tree a little later.
fn die_with_parent(parent: u32) -> Result<(), NixErrno> {
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGKILL);
    // If the parent died before the parent-death signal was set, its lock may soon be free, so don't start the job.
    if parent_id() == parent { Ok(()) } else { Err(NixErrno::ESRCH) }
}
