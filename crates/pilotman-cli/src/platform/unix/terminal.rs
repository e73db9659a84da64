//! Lends the terminal's foreground to the job's command (the child), so that the child gets each keyboard signal
//! exactly once.
//!
//! An interactive shell puts the wrapper's process group in the foreground, but the child has its own group.
//!
//! If the wrapper leads its group and is not in a pipeline, the child gets the foreground from the start.
//!
//! In a script or a pipeline, the wrapper's group keeps the foreground. Ctrl-C then ends the script, and the wrapper
//! forwards the signal to the child. If the child reads the terminal, the kernel stops the child, and the guardian then
//! lends it the foreground.
//!
//! So the rule is: while the wrapper's group has the foreground or has lent it, it goes to whoever uses the terminal
//! next. That can be this job, another job of the same script, or another stage of the pipeline. Otherwise the
//! wrapper's whole group is stopped, as if the job were a member.
//!
//! Limits: two readers that wait at the same time can split a line. In a PID namespace whose process group began
//! outside it, the terminal can't be given back. A launcher such as `su` doesn't stop when its program reads the
//! terminal; on Linux that read is noticed within 200 ms, unless the launcher ignores `TTIN` and the program belongs to
//! another user.

use std::fs::File;
use std::io::{IsTerminal, stderr, stdin, stdout};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileTypeExt;

use nix::errno::Errno;
use nix::sys::signal::{SigSet, Signal, kill, killpg};
use nix::sys::termios::{LocalFlags, SetArg, Termios, tcgetattr, tcsetattr};
use nix::unistd::{Pid, getpgid, getpgrp, getpid, setpgid, setsid, tcgetpgrp, tcsetpgrp};

use super::{procfs, signals};
use crate::exit::{Code, Failure};

/// The signals that the kernel sends to a background group when one of its members uses the terminal.
pub(super) const ACCESS_SIGNALS: [Signal; 2] = [Signal::SIGTTIN, Signal::SIGTTOU];

#[derive(Debug)]
pub(super) struct Terminal {
    /// The wrapper's group, which the shell put in the foreground.
    group: Pid,
    tty: Option<File>,
    /// Whether the child gets the foreground from the start, instead of when it first uses the terminal.
    eager: bool,
    lent: bool,
    /// The terminal's settings before the child got it.
    modes: Option<Termios>,
}

impl Terminal {
    pub(super) fn new(wrapper: Pid, group: Pid) -> Self {
        let mut terminal = Self { group, tty: None, eager: false, lent: false, modes: None };
        terminal.eager = stdin().is_terminal()
            && wrapper == group
            && !is_pipe_or_socket(stdout())
            && !is_pipe_or_socket(stderr())
            && terminal.exists()
            && terminal.foreground() == Some(group);
        if terminal.eager {
            terminal.remember_modes();
            terminal.lent = true;
        }
        terminal
    }

    /// Returns an async-signal-safe function for the child to call. If `eager` is set, that function puts the child in
    /// the foreground. Otherwise it makes sure that the child can ask for the foreground.
    pub(super) fn take_in_child(&self) -> std::io::Result<impl Fn() + Send + Sync + use<>> {
        // Bash ignores these signals in `$(…)`. The child's reads would then fail instead of stopping it.
        let needs_signals =
            !self.eager && ACCESS_SIGNALS.into_iter().any(signals::is_ignored) && is_in_foreground(self.group);
        let tty: Option<OwnedFd> = match &self.tty {
            Some(tty) if self.eager => Some(tty.as_fd().try_clone_to_owned()?),
            _ => None,
        };
        Ok(move || {
            if needs_signals {
                ACCESS_SIGNALS.into_iter().for_each(signals::restore_default);
            }
            let Some(tty) = &tty else { return };
            // The kernel stops a background group that calls `tcsetpgrp`, unless SIGTTOU is blocked.
            let _ = SigSet::from(Signal::SIGTTOU).thread_block();
            // This fails if the terminal is gone. The child can still start.
            let _ = tcsetpgrp(tty, getpid());
        })
    }

    /// Lends the foreground to the child's group, if the wrapper's group has it or has lent it to another group.
    /// Returns whether the child's group has it now.
    pub(super) fn lend(&mut self, child: Pid) -> bool {
        if !self.exists() || !self.foreground().is_some_and(|holder| holder == child || acts_for(holder, self.group)) {
            return false;
        }
        if self.is_used_by_shells_group() {
            return false;
        }
        self.remember_modes();
        self.lent = self.tty.as_ref().is_some_and(|tty| tcsetpgrp(tty, child).is_ok());
        self.lent
    }

    /// Returns whether the wrapper runs in the group of an interactive shell, as in `<(…)`, and that group is reading
    /// single keys, as at the prompt. Its members ignore `SIGTTIN`, so without the foreground their reads would fail.
    fn is_used_by_shells_group(&self) -> bool {
        let reads_keys = |tty| tcgetattr(tty).is_ok_and(|modes| !modes.local_flags.contains(LocalFlags::ICANON));
        signals::is_ignored(Signal::SIGTTIN)
            && self.foreground() == Some(self.group)
            && self.tty.as_ref().is_some_and(reads_keys)
    }

    /// Returns whether the foreground is lent to the child.
    pub(super) fn is_lent(&self) -> bool {
        // The wrapper, the shell or another job may have taken it since.
        self.lent && self.foreground().is_none_or(|holder| holder != self.group && !procfs::is_outside_job(holder))
    }

    /// Moves this process to a new session, which orphans the child's group. The kernel then fails the child's uses of
    /// the terminal with `EIO`, instead of stopping it. Returns whether that worked.
    pub(super) fn orphan(&mut self, child: Pid) -> bool {
        // A group's leader can't start a session, so join another group first.
        let is_orphaned = self.exists() && setpgid(getpid(), child).is_ok() && setsid().is_ok();
        if !is_orphaned {
            let _ = setpgid(getpid(), getpid());
        }
        is_orphaned
    }

    /// Returns whether this process has a controlling terminal. Most jobs have none.
    pub(super) fn exists(&mut self) -> bool {
        if self.tty.is_none() {
            self.tty = open();
        }
        self.tty.is_some()
    }

    /// Takes the foreground back, unless another group, such as the shell, has taken it.
    pub(super) fn take_back(&mut self, child: Pid) {
        let Some(tty) = self.tty.as_ref().filter(|_| self.lent) else { return };
        self.lent = false;
        if let Ok(foreground) = tcgetpgrp(tty)
            && (foreground == child || is_gone(foreground))
        {
            // This fails only if the terminal is gone.
            let _ = tcsetpgrp(tty, self.group);
        }
    }

    /// Takes the foreground back if the child's own group has it. Once the child is reaped, other jobs can't tell that
    /// the foreground was lent.
    pub(super) fn take_back_before_reaping(&mut self, child: Pid) {
        if self.foreground() == Some(child) {
            self.take_back(child);
        }
    }

    /// Restores the terminal's settings, because a killed child can't restore them itself.
    pub(super) fn restore_modes(&self) {
        if let (Some(tty), Some(modes)) = (&self.tty, &self.modes)
            && self.foreground() == Some(self.group)
        {
            // Don't wait for pending output: Ctrl-S may have stopped the terminal.
            let _ = tcsetattr(tty, SetArg::TCSANOW, modes);
        }
    }

    /// Lends the foreground again when a suspended job resumes, if the child should have it.
    pub(super) fn lend_again(&mut self, child: Pid, had_foreground: bool) {
        if self.eager || had_foreground {
            self.lend(child);
        }
    }

    fn foreground(&self) -> Option<Pid> {
        self.tty.as_ref().and_then(|tty| tcgetpgrp(tty).ok())
    }

    fn remember_modes(&mut self) {
        if self.modes.is_none() {
            self.modes = self.tty.as_ref().and_then(|tty| tcgetattr(tty).ok());
        }
    }
}

fn open() -> Option<File> {
    File::options().read(true).write(true).open("/dev/tty").ok()
}

/// Returns whether a child inherits a terminal as a standard stream. Under `nohup`, it doesn't.
pub(super) fn is_inherited() -> bool {
    stdin().is_terminal() || stdout().is_terminal() || stderr().is_terminal()
}

fn is_gone(group: Pid) -> bool {
    killpg(group, None) == Err(Errno::ESRCH)
}

/// Returns whether the group `holder` is `group` itself, or a job that a member of `group` runs, however deeply nested.
fn acts_for(holder: Pid, group: Pid) -> bool {
    /// Limits the search, because processes can join groups in a way that forms a cycle.
    const MAX_NESTING: usize = 64;
    let lender_of = |job: &Pid| getpgid(Some(procfs::wrapper_of_guardian(procfs::parent_of(*job)?.as_raw())?)).ok();
    std::iter::successors(Some(holder), lender_of).take(MAX_NESTING).any(|lender| lender == group)
}

/// Returns whether `group` has the foreground or has lent it.
pub(super) fn is_in_foreground(group: Pid) -> bool {
    open().is_some_and(|tty| tcgetpgrp(tty).is_ok_and(|holder| acts_for(holder, group)))
}

/// In the wrapper, takes back a lent foreground for another stage of the pipeline, and continues that stage. Returns
/// `false` if the pipeline is in the background.
pub(super) fn reclaim_for_pipeline() -> bool {
    reclaim_if(|holder| acts_for(holder, getpgrp())) && kill(Pid::from_raw(0), Signal::SIGCONT).is_ok()
}

/// In the wrapper, takes the foreground back from a job that was killed along with its guardian.
pub(super) fn reclaim_from_dead_job() {
    reclaim_if(is_gone);
}

fn reclaim_if(may_take_from: impl FnOnce(Pid) -> bool) -> bool {
    open().is_some_and(|tty| tcgetpgrp(&tty).is_ok_and(may_take_from) && tcsetpgrp(&tty, getpgrp()).is_ok())
}

/// Adds advice to a failure to open the backend, if the likely cause is that a secret couldn't be read from the
/// terminal. The guardian runs in the background, so such a read fails with `EIO`.
pub(crate) fn advise_on_secret(mut failure: Failure) -> Failure {
    let is_refused_read = failure.message.contains(&std::io::Error::from(Errno::EIO).to_string());
    if failure.code == Code::Misconfigured && is_refused_read && File::open("/dev/tty").is_ok() {
        failure.message.push_str("; this command can't read a secret from the terminal, so pipe it in or use a file");
    }
    failure
}

fn is_pipe_or_socket(fd: impl AsFd) -> bool {
    let Ok(fd) = fd.as_fd().try_clone_to_owned() else { return false };
    File::from(fd).metadata().is_ok_and(|meta| meta.file_type().is_fifo() || meta.file_type().is_socket())
}

/// Returns whether this process is in the foreground of the terminal on its standard error.
pub(crate) fn has_the_terminal() -> bool {
    nix::unistd::tcgetpgrp(std::io::stderr()) == Ok(nix::unistd::getpgrp())
}
