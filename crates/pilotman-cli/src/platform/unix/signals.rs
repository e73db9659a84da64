//! Delivers signals to the main thread as events.

use std::io::Read;
use std::os::fd::{AsFd, BorrowedFd, IntoRawFd};
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{SigHandler, SigSet, SigmaskHow, Signal, kill, raise};
use nix::unistd::Pid;

use crate::exit::{Ending, Failure};

/// The terminating signals that are forwarded to the job.
pub(super) const TERMINATING: [Signal; 9] = [
    Signal::SIGTERM,
    Signal::SIGINT,
    Signal::SIGHUP,
    Signal::SIGQUIT,
    Signal::SIGUSR1,
    Signal::SIGUSR2,
    Signal::SIGALRM,
    Signal::SIGXCPU,
    // systemd's watchdog sends this to get a core dump.
    Signal::SIGABRT,
];

/// The signals for job control and terminal size.
const JOB_CONTROL: [Signal; 3] = [Signal::SIGWINCH, Signal::SIGTSTP, Signal::SIGCONT];

/// Signals that must not stop or end this process. Blocking SIGTTOU allows using the terminal from the background.
/// Blocking SIGXFSZ turns an oversized write into an error.
const SUPPRESSED: [Signal; 2] = [Signal::SIGTTOU, Signal::SIGXFSZ];

/// The blocked signals that this process handles.
#[derive(Debug, Clone, Copy)]
pub(super) struct BlockedSignals {
    /// The mask at startup, which the child inherits.
    original: SigSet,
    watched: SigSet,
    sigchld_was_ignored: bool,
    /// Whether the child gets the default action for `SIGHUP`, even if this process ignores it.
    pub(super) resets_hangup: bool,
}

impl BlockedSignals {
    /// Blocks the signals. Call it before starting any thread, so that all threads block them.
    ///
    /// A signal that was ignored at startup (`nohup`) stays ignored, here and in the child.
    pub(super) fn take() -> Result<Self, Failure> {
        let sigchld_was_ignored = is_ignored(Signal::SIGCHLD);
        if sigchld_was_ignored {
            // While this signal is ignored, the kernel reaps the child and discards its status.
            set_disposition(Signal::SIGCHLD, SigHandler::SigDfl).map_err(failed)?;
        }
        let mut watched: SigSet =
            TERMINATING.into_iter().chain(JOB_CONTROL).filter(|signal| !is_ignored(*signal)).collect();
        watched.add(Signal::SIGCHLD);
        let blocked = SUPPRESSED.into_iter().fold(watched, |set, signal| set | signal);
        let original = blocked.thread_swap_mask(SigmaskHow::SIG_BLOCK).map_err(failed)?;
        if cfg!(any(not(target_os = "linux"), pilotman_portable)) {
            let mut at_risk =
                [Signal::SIGCHLD, Signal::SIGWINCH].into_iter().filter(|signal| watched.contains(*signal));
            at_risk.try_for_each(keep_pending).map_err(failed)?;
        }
        Ok(Self { original, watched, sigchld_was_ignored, resets_hangup: false })
    }

    /// Blocks and watches `signals` too, unless they are ignored.
    pub(super) fn watch(&mut self, signals: impl IntoIterator<Item = Signal>) {
        self.watched.extend(signals.into_iter().filter(|signal| !is_ignored(*signal)));
        // This fails only for invalid arguments.
        let _ = self.watched.thread_block();
    }

    /// Blocks and watches `SIGHUP`, even if it is ignored.
    pub(super) fn watch_hangup(&mut self) -> Result<(), Failure> {
        self.watched.add(Signal::SIGHUP);
        self.watched.thread_block().map_err(failed)?;
        set_disposition(Signal::SIGHUP, SigHandler::SigDfl).map_err(failed)
    }

    /// Waits for the next signal.
    #[expect(unsafe_code, reason = "the safe wrapper assumes that a successful call has a result")]
    pub(super) fn wait(&self) -> Result<Signal, Errno> {
        let mut number = 0;
        // On macOS, an interrupted call succeeds without a signal.
        while number == 0 {
            // SAFETY: both pointers are valid during the call.
            match unsafe { nix::libc::sigwait(self.watched.as_ref(), &raw mut number) } {
                0 | nix::libc::EINTR => {}
                error => return Err(Errno::from_raw(error)),
            }
        }
        Signal::try_from(number)
    }

    /// Uses `signal` to stop this process, or its whole group if `whole_group` is set. Returns `true` once the process
    /// continues. Returns `false` at once if the group is orphaned: no shell could continue it, so it isn't stopped.
    pub(super) fn stop_by(&self, signal: Signal, whole_group: bool) -> Result<bool, Errno> {
        // Send the signal while it is blocked, so that the process stops exactly at the `thread_unblock` call.
        let signals = SigSet::from(signal);
        signals.thread_block()?;
        if whole_group { kill(Pid::from_raw(0), signal) } else { raise(signal) }?;
        signals.thread_unblock()?;
        // A pending SIGCONT proves that the process stopped and continued, because sending the stop signal cleared any
        // earlier SIGCONT. In an orphaned group, terminal signals don't stop the process, so no SIGCONT is pending.
        // Check before blocking the signal again: another stop signal would then clear the SIGCONT without a stop.
        let has_stopped = is_pending(Signal::SIGCONT);
        if self.watched.contains(signal) || signal == Signal::SIGTTOU {
            signals.thread_block()?;
        }
        has_stopped
    }

    /// Restores the original signal state in the child. Async-signal-safe.
    pub(super) fn restore(&self) -> Result<(), Errno> {
        if self.sigchld_was_ignored {
            set_disposition(Signal::SIGCHLD, SigHandler::SigIgn)?;
        }
        if self.resets_hangup {
            set_disposition(Signal::SIGHUP, SigHandler::SigDfl)?;
        }
        // The Rust runtime sets SIGPIPE to be ignored, which the child would inherit.
        set_disposition(Signal::SIGPIPE, SigHandler::SigDfl)?;
        self.original.thread_set_mask()
    }
}

/// A descriptor from which the watched signals are read one by one.
#[derive(Debug)]
pub(super) struct SignalReader(
    #[cfg(all(target_os = "linux", not(pilotman_portable)))] nix::sys::signalfd::SignalFd,
    #[cfg(any(not(target_os = "linux"), pilotman_portable))] std::os::unix::net::UnixStream,
);

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
impl SignalReader {
    pub(super) fn new(blocked: BlockedSignals) -> Result<Self, Failure> {
        use nix::sys::signalfd::{SfdFlags, SignalFd};

        let signals = SignalFd::with_flags(&blocked.watched, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK);
        signals.map(Self).map_err(|error| Failure::system("can't create a signalfd", error))
    }

    pub(super) fn read(&self) -> Result<Option<Signal>, Errno> {
        self.0.read_signal()?.map(|info| Signal::try_from(info.ssi_signo as i32)).transpose()
    }
}

/// Other systems have no such descriptor, so a thread copies the signals to a socket.
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
impl SignalReader {
    pub(super) fn new(blocked: BlockedSignals) -> Result<Self, Failure> {
        let start = || {
            let (reader, writer) = std::os::unix::net::UnixStream::pair()?;
            reader.set_nonblocking(true)?;
            let copy =
                move || while blocked.wait().is_ok_and(|got| rustix::io::write(&writer, &[got as u8]).is_ok()) {};
            std::thread::Builder::new().name("pilotman-signals".into()).spawn(copy).map(|_| Self(reader))
        };
        start().map_err(|error: std::io::Error| Failure::system("can't handle signals", error))
    }

    pub(super) fn read(&self) -> Result<Option<Signal>, Errno> {
        let mut number = [0];
        match nix::unistd::read(&self.0, &mut number) {
            Err(Errno::EAGAIN) => Ok(None),
            read => read.and_then(|_| Signal::try_from(i32::from(number[0]))).map(Some),
        }
    }
}

impl AsFd for SignalReader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Wakes the main thread from any thread.
pub(crate) fn wake() {
    // A process can always signal itself.
    let _ = kill(Pid::this(), Signal::SIGCHLD);
}

/// Parses `HUP`, `SIGHUP`, `hup` or `1`.
pub(crate) fn parse_signal(text: &str) -> Result<Signal, &'static str> {
    let name = text.to_ascii_uppercase();
    let name = if name.starts_with("SIG") { name } else { format!("SIG{name}") };
    text.parse::<i32>().map_or_else(|_| name.parse(), Signal::try_from).map_err(|_| "no such signal")
}

/// Ends this process: by a signal if the parent needs to see that cause of death, and with an exit status otherwise.
/// All output must already be flushed.
pub(crate) fn exit(ending: Ending) -> ! {
    let signal = match ending {
        Ending::Signal(signal) => Signal::try_from(signal).ok(),
        // A shell stops its script after Ctrl-C only if the command died of the signal.
        Ending::ChildSignal(signal) if signal == Signal::SIGINT as i32 => Some(Signal::SIGINT),
        _ => None,
    };
    if let Some(signal) = signal {
        // PID 1 survives this, and exits with 128 + the signal's number.
        let _ = raise(signal);
        let _ = SigSet::from(signal).thread_unblock();
    }
    #[expect(unsafe_code, reason = "exit handlers cost page faults, and would wait for releases that we gave up on")]
    // SAFETY: the call has no preconditions.
    unsafe {
        nix::libc::_exit(ending.status().cast_signed())
    }
}

/// Calls `report` before Ctrl-C or `TERM` ends this process. It doesn't block the signals, because a helper that a
/// backend starts for its login would inherit that.
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub(crate) fn before_interruption(report: impl FnOnce() + Send + 'static) -> Result<(), Failure> {
    /// A full pipe, or a terminal that is stopped with Ctrl-S, must not keep the process alive.
    const REPORT_TIME: Duration = Duration::from_secs(1);
    static PIPE: AtomicI32 = AtomicI32::new(-1);

    extern "C" fn forward(signal: nix::libc::c_int) {
        let byte = signal as u8;
        // SAFETY: the call is async-signal-safe, and reads one byte of a valid variable.
        unsafe { nix::libc::write(PIPE.load(Ordering::Relaxed), (&raw const byte).cast(), 1) };
    }

    let (mut signals, pipe) = std::io::pipe().map_err(|error| Failure::internal("can't handle signals", error))?;
    PIPE.store(pipe.into_raw_fd(), Ordering::Relaxed);
    let wait = move || {
        let mut number = [0];
        if signals.read_exact(&mut number).is_err() {
            return;
        }
        let (done, is_done) = mpsc::channel::<()>();
        let report = move || {
            report();
            drop(done);
        };
        if thread::Builder::new().spawn(report).is_ok() {
            let _ = is_done.recv_timeout(REPORT_TIME);
        }
        let number = i32::from(number[0]);
        Signal::try_from(number).into_iter().for_each(restore_default);
        exit(Ending::Signal(number));
    };
    thread::Builder::new().name("pilotman-signals".into()).spawn(wait).map_err(Failure::no_thread)?;
    for signal in [Signal::SIGINT, Signal::SIGTERM].into_iter().filter(|signal| !is_ignored(*signal)) {
        // SAFETY: the handler is async-signal-safe.
        unsafe { nix::sys::signal::signal(signal, SigHandler::Handler(forward)) }.map_err(failed)?;
    }
    Ok(())
}

/// Returns whether a job starts with `signal` ignored, because this process did.
pub(crate) fn is_ignored_by_job(signal: Signal) -> bool {
    // See `BlockedSignals::restore`.
    signal != Signal::SIGPIPE && is_ignored(signal)
}

/// Lets signals end this process if it is PID 1 of a container. Linux delivers a signal to PID 1 only if that process
/// has a handler for it. The handler doesn't run while a subcommand blocks the signals to read them itself.
#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
pub(crate) fn init() {
    extern "C" fn exit(signal: nix::libc::c_int) {
        // SAFETY: the call has no preconditions.
        unsafe { nix::libc::_exit(128 + signal) }
    }
    if std::process::id() == 1 {
        for signal in TERMINATING.into_iter().filter(|signal| !is_ignored(*signal)) {
            // SAFETY: the handler is async-signal-safe. The call can't fail for these signals.
            let _ = unsafe { nix::sys::signal::signal(signal, SigHandler::Handler(exit)) };
        }
    }
}

/// Gives `signal` an empty handler, which `exec` removes. Without a handler, macOS discards a signal whose default
/// action is to do nothing, even if it is blocked.
#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
fn keep_pending(signal: Signal) -> Result<(), Errno> {
    extern "C" fn do_nothing(_: nix::libc::c_int) {}
    // SAFETY: the handler is async-signal-safe.
    unsafe { nix::sys::signal::signal(signal, SigHandler::Handler(do_nothing)) }.map(drop)
}

/// Gives `signal` its default action. Async-signal-safe.
pub(super) fn restore_default(signal: Signal) {
    // This fails only for SIGKILL and SIGSTOP.
    let _ = set_disposition(signal, SigHandler::SigDfl);
}

pub(super) fn failed(error: Errno) -> Failure {
    Failure::system("can't handle signals", error)
}

/// Ignores `signal`, also after an `exec`. Async-signal-safe.
pub(super) fn ignore(signal: Signal) -> Result<(), Errno> {
    set_disposition(signal, SigHandler::SigIgn)
}

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
pub(super) fn is_ignored(signal: Signal) -> bool {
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

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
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

#[expect(unsafe_code, reason = "a system call without a safe wrapper")]
fn set_disposition(signal: Signal, handler: SigHandler) -> Result<(), Errno> {
    debug_assert!(matches!(handler, SigHandler::SigDfl | SigHandler::SigIgn));
    // SAFETY: this installs no handler. It only restores the default or ignores the signal.
    unsafe { nix::sys::signal::signal(signal, handler) }.map(drop)
}
