//! Signals as events that the main thread waits for, so that no handler has to run.

use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, kill, raise};
use nix::unistd::Pid;

use super::wrapper::Wrapper;
use crate::exit::Failure;

mod source;

use source::Source;

/// What ends a process that doesn't handle it, and what a supervisor passes on.
const ENDING: [Signal; 9] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGXCPU,
    // By which systemd's watchdog asks for a core dump.
    Signal::SIGABRT,
];

/// What concerns a supervisor.
const SUPERVISING: [Signal; 3] = [Signal::SIGWINCH, Signal::SIGTSTP, Signal::SIGCONT];

/// What must not stop or end us. Blocked, SIGTTOU lets us set the terminal's foreground group, and write to it, from
/// the background; and a write beyond the limit for files is an error only.
const HARMLESS: [Signal; 2] = [Signal::SIGTTOU, Signal::SIGXFSZ];

/// The signals that this process answers for, blocked.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Blocked {
    /// The mask that we were started with, and the child is to have.
    original: SigSet,
    watched: SigSet,
    child_was_ignored: bool,
}

impl Blocked {
    /// Blocks the signals. Call it before any thread is made, so that all threads block them.
    ///
    /// A signal that was ignored when we were started (`nohup`) stays ignored, here and in the child.
    pub(crate) fn take() -> Result<Self, Failure> {
        let child_was_ignored = is_ignored(Signal::SIGCHLD);
        if child_was_ignored {
            // Else the kernel would reap the child, and its status were lost.
            set(Signal::SIGCHLD, SigHandler::SigDfl).map_err(failed)?;
        }
        let mut watched: SigSet = ENDING.into_iter().chain(SUPERVISING).filter(|signal| !is_ignored(*signal)).collect();
        watched.add(Signal::SIGCHLD);
        let blocked = HARMLESS.into_iter().fold(watched, |set, signal| set | signal);
        let original = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK).map_err(failed)?;
        Ok(Self { original, watched, child_was_ignored })
    }

    /// Waits for the next signal.
    pub(crate) fn wait(&self) -> Result<Signal, Errno> {
        self.watched.wait()
    }

    /// Stops this process as `signal` does, with its whole group if `group`. Returns when it goes on again: `true`, or
    /// at once if nobody is there who would let it go on: `false`.
    pub(crate) fn stop_by(&self, signal: Signal, group: bool) -> Result<bool, Errno> {
        // Made while it is blocked, so that the stop happens at one place: where it is let through.
        let signals = SigSet::from(signal);
        signals.thread_block()?;
        if group { kill(Pid::from_raw(0), signal) } else { raise(signal) }?;
        signals.thread_unblock()?;
        if self.watched.contains(signal) || signal == Signal::SIGTTOU {
            signals.thread_block()?;
        }
        // An orphaned group isn't stopped by the terminal's signals: then nothing has continued us either. (Making
        // the signal has removed what was pending of SIGCONT before.)
        is_pending(Signal::SIGCONT)
    }
}

/// What the main thread waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notice {
    Signal(Signal),
    /// The wrapper goes on after the stop that it was asked for. It did not stop if nobody could have continued it.
    Resumed {
        stopped: bool,
    },
    /// The wrapper was killed.
    Orphaned,
}

/// The signals of this process, read one by one.
#[derive(Debug)]
pub(crate) struct Signals {
    blocked: Blocked,
    source: Source,
}

impl Signals {
    pub(crate) fn new(blocked: Blocked) -> Result<Self, Failure> {
        Ok(Self { blocked, source: Source::new(&blocked.watched).map_err(failed)? })
    }

    /// Whether `signal` is one that asks a process to end.
    pub(crate) fn is_ending(signal: Signal) -> bool {
        ENDING.contains(&signal)
    }

    /// Waits for the next signal or news of the wrapper, at most this long.
    pub(crate) fn next(&self, wrapper: &Wrapper, limit: Option<Duration>) -> Result<Option<Notice>, Failure> {
        self.source.next(&self.blocked.watched, wrapper, limit).map_err(failed)
    }

    /// What has to be done in the child to give it the signals as we found them. Async-signal-safe.
    pub(crate) fn restore_in_child(&self) -> impl Fn() -> Result<(), Errno> + Send + Sync + use<> {
        let Blocked { original, child_was_ignored, .. } = self.blocked;
        move || {
            if child_was_ignored {
                set(Signal::SIGCHLD, SigHandler::SigIgn)?;
            }
            // The Rust runtime ignores this signal.
            set(Signal::SIGPIPE, SigHandler::SigDfl)?;
            original.thread_set_mask()
        }
    }
}

/// Makes the main thread look around, from any thread: a `SIGCHLD` of our own.
pub(crate) fn nudge() {
    // It can't fail: the process is there and is ours.
    let _ = kill(Pid::this(), Signal::SIGCHLD);
}

/// Ends this process by `signal`, so that whoever waits for us sees it. Returns if the signal doesn't end us, as it is
/// with the first process of a container.
pub(crate) fn die_by(signal: Signal) {
    // If neither works, we end with a status that says the same.
    let _ = raise(signal);
    let _ = SigSet::from(signal).thread_unblock();
}

fn failed(error: Errno) -> Failure {
    Failure::internal("can't handle signals", error)
}

#[expect(unsafe_code, reason = "a system call without a safe form")]
fn is_ignored(signal: Signal) -> bool {
    use nix::libc;
    let mut old = std::mem::MaybeUninit::<libc::sigaction>::zeroed();
    // SAFETY: the new action is null, so nothing changes; the old one is written to memory of the right type, for
    // which all zeroes is a valid value too.
    let old = unsafe {
        libc::sigaction(signal as libc::c_int, std::ptr::null(), old.as_mut_ptr());
        old.assume_init()
    };
    old.sa_sigaction == libc::SIG_IGN
}

#[expect(unsafe_code, reason = "a system call without a safe form")]
fn is_pending(signal: Signal) -> Result<bool, Errno> {
    use nix::libc;
    let mut pending = std::mem::MaybeUninit::<libc::sigset_t>::zeroed();
    // SAFETY: the set is written to memory of its type; it is read only if the call has succeeded.
    let pending = unsafe {
        Errno::result(libc::sigpending(pending.as_mut_ptr()))?;
        SigSet::from_sigset_t_unchecked(pending.assume_init())
    };
    Ok(pending.contains(signal))
}

#[expect(unsafe_code, reason = "a system call without a safe form")]
fn set(signal: Signal, handler: SigHandler) -> Result<(), Errno> {
    debug_assert!(matches!(handler, SigHandler::SigDfl | SigHandler::SigIgn));
    // SAFETY: no handler is installed, only the default or nothing.
    unsafe { nix::sys::signal::signal(signal, handler) }.map(drop)
}
