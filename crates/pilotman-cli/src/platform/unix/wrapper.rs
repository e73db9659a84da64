//! The two processes of `pilotman run`.
//!
//! The user starts the **wrapper**. It forwards signals, suspends itself when the job is suspended, and exits with the
//! job's status. Its child, the **guardian**, holds the lock and runs the job. If the wrapper is killed, the guardian
//! keeps the lock until the job's whole tree is dead. If the guardian is killed, the wrapper kills that tree.
//!
//! The guardian has its own process group, because `timeout -k` and `kill %1` kill whole groups, and would otherwise
//! kill both processes at once.

use std::io::{Read, Write};
use std::ops::ControlFlow;
use std::os::unix::net::UnixStream;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{ForkResult, Pid, fork, getpgid, getpgrp, getpid, getppid, setpgid};
use pilotman::clock::Time;
use rustix::process::{WaitOptions, wait};

use super::signals::{BlockedSignals, TERMINATING};
use super::{job_group, procfs, terminal, tree};
use crate::exit::{Code, Ending, Failure};

/// The processes that a stop request suspends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Scope {
    Wrapper,
    /// The wrapper's whole group, as with a stop from the terminal.
    Group,
    /// Like `Group`, unless the group is in the foreground by the time that the wrapper reads the request.
    BackgroundGroup,
    /// Both the wrapper and the guardian. Used only before the job starts.
    Guardian,
}

/// Forks the guardian. Call it before starting any thread. In the guardian, returns the socket that carries stop
/// requests to the wrapper. In the wrapper, returns how the guardian has ended.
pub(super) fn fork_guardian(blocked: BlockedSignals) -> Result<ControlFlow<Ending, UnixStream>, Failure> {
    let failed = |error: std::io::Error| Failure::system("can't start the guardian", error);
    let (wrapper_end, guardian_end) = UnixStream::pair().map_err(failed)?;
    for end in [&wrapper_end, &guardian_end] {
        end.set_nonblocking(true).map_err(failed)?;
    }
    job_group::share().map_err(failed)?;
    let group = getpgrp();
    // A refused call returns -1, and a signal for that id would go to every process.
    if [getpid(), group, getppid()].iter().any(|id| id.as_raw() < 0) {
        return Err(Failure::internal("can't start the guardian", "a sandbox forbids getpid, getppid or getpgrp"));
    }
    let sidecars = if tree::has_children() { procfs::children(getpid()) } else { Vec::new() };
    // Another stage of the pipeline may need the terminal while the job has it. If the parent is in this group, it is
    // stopped with that stage. The user's shell then takes the terminal, and the wrapper must not compete for it.
    let mut blocked_in_wrapper = blocked;
    if getpgid(Some(getppid())).is_ok_and(|parents_group| parents_group != group) {
        blocked_in_wrapper.watch(terminal::ACCESS_SIGNALS);
    }
    #[expect(unsafe_code, reason = "starting the guardian by exec would cost twice as much")]
    // SAFETY: this process has one thread, so the child inherits no locked mutex.
    let forked = unsafe { fork() }.map_err(|error| failed(error.into()))?;
    match forked {
        ForkResult::Parent { child } => {
            drop(guardian_end);
            let relay = Relay { guardian: child, sidecars, blocked: blocked_in_wrapper, link: wrapper_end };
            Ok(ControlFlow::Break(relay.run()))
        }
        ForkResult::Child => {
            drop(wrapper_end);
            // This can't fail, because a new child is not a session leader.
            let _ = setpgid(Pid::from_raw(0), Pid::from_raw(0));
            // The guardian's group is in the background, so reading a password from the terminal would stop it, and no
            // shell would continue it. With SIGTTIN blocked, the read fails instead. The job gets the original mask.
            let _ = SigSet::from(Signal::SIGTTIN).thread_block();
            #[cfg(all(target_os = "linux", not(pilotman_portable)))]
            let _ = nix::sys::prctl::set_name(procfs::GUARDIAN);
            // If the wrapper is killed while both processes are stopped, the guardian could stay stopped for ever: the
            // kernel continues it only if its new parent is in another session. So ask for a SIGCONT when the wrapper
            // dies.
            #[cfg(all(target_os = "linux", not(pilotman_portable)))]
            let _ = nix::sys::prctl::set_pdeathsig(Signal::SIGCONT);
            Ok(ControlFlow::Continue(guardian_end))
        }
    }
}

/// The wrapper's side: it forwards signals to the guardian.
struct Relay {
    guardian: Pid,
    /// The children that this process had before it forked the guardian, as after `sidecar & exec pilotman run`. They
    /// don't belong to the job.
    sidecars: Vec<Pid>,
    blocked: BlockedSignals,
    link: UnixStream,
}

impl Relay {
    /// Waits for the guardian, and returns how it ended.
    fn run(mut self) -> Ending {
        // Adopt the job's processes if the guardian is killed. Ignore errors: the guardian makes the same call and
        // reports them.
        let _ = tree::adopt_orphans();
        loop {
            if let Some(ending) = self.reap_children() {
                return ending;
            }
            self.stop_if_asked();
            match self.blocked.wait() {
                Ok(Signal::SIGCHLD) | Err(_) => {}
                Ok(signal @ (Signal::SIGTTIN | Signal::SIGTTOU)) => {
                    if !terminal::reclaim_for_pipeline() {
                        let _ = self.blocked.stop_by(signal, false);
                    }
                }
                Ok(signal) => {
                    // The guardian is not reaped yet, so its pid can't be reused.
                    let _ = kill(self.guardian, signal);
                }
            }
        }
    }

    /// Reaps ended children, including adopted orphans. Returns how the guardian ended, if it has.
    fn reap_children(&mut self) -> Option<Ending> {
        loop {
            let (pid, status) = match wait(WaitOptions::NOHANG) {
                Ok(Some(ended)) => ended,
                Ok(None) | Err(rustix::io::Errno::INTR) => return None,
                Err(_) => return Some(Code::Internal.into()),
            };
            if pid.as_raw_nonzero().get() != self.guardian.as_raw() {
                // If this was a sidecar, forget it, because a process of the job may reuse its pid.
                self.sidecars.retain(|sidecar| sidecar.as_raw() != pid.as_raw_nonzero().get());
                continue;
            }
            let Some(signal) = status.terminating_signal() else {
                return Some(Ending::Own(status.exit_status().unwrap_or(Code::Internal as i32) as u8));
            };
            if !Signal::try_from(signal).is_ok_and(|signal| TERMINATING.contains(&signal) && signal != Signal::SIGABRT)
            {
                // The guardian was killed, or it aborted for lack of memory. (It dies of a terminating signal other
                // than SIGABRT only by raising that signal itself.) Kill the job, but spare the sidecars, their process
                // groups and the wrapper's group. The job has its own group, so orphans in the spared groups come from
                // a sidecar.
                let spared_groups = [self.sidecars.as_slice(), &[getpgrp()]].concat();
                let killed_group = job_group::kill();
                tree::kill_all_except(&spared_groups, &self.sidecars, Time::ZERO);
                if let Some(group) = killed_group {
                    job_group::wait_until_gone(group);
                }
                terminal::reclaim_from_dead_job();
            }
            return Some(Ending::Signal(signal));
        }
    }

    fn stop_if_asked(&mut self) {
        let mut request = [0; 2];
        if !matches!(self.link.read(&mut request), Ok(2)) {
            return;
        }
        let Ok(signal) = Signal::try_from(i32::from(request[0])) else { return };
        let with_guardian = request[1] == Scope::Guardian as u8;
        if with_guardian {
            let _ = kill(self.guardian, Signal::SIGSTOP);
        }
        let only_in_background = request[1] == Scope::BackgroundGroup as u8;
        // Another job may have stopped the group first, and `fg` has continued it since.
        let stopped = if only_in_background && terminal::is_in_foreground(getpgrp()) {
            Ok(true)
        } else {
            self.blocked.stop_by(signal, only_in_background || request[1] == Scope::Group as u8)
        };
        if with_guardian {
            let _ = kill(self.guardian, Signal::SIGCONT);
        }
        // Without an answer the guardian would wait for ever.
        let _ = self.link.write_all(&[u8::from(stopped == Ok::<_, Errno>(true))]);
    }
}
