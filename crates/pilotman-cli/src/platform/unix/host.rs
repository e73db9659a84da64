//! The process that holds the lock: the guardian, or the only process of a subcommand that runs no job.

use std::cell::Cell;
use std::io::{ErrorKind, Read, Write};
use std::ops::ControlFlow;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, getpid};
use pilotman::clock::Time;

use super::signals::{self, BlockedSignals, SignalReader, TERMINATING};
use super::wrapper::{Scope, fork_guardian};
use super::{procfs, tree};
use crate::exit::{Ending, Failure};
use crate::platform::common::{Suspend, wait_time};

/// The interval between `SIGCONT`s to a wrapper that may not have stopped yet.
pub(super) const RESUME_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of those signals. Without a limit, the guardian would wait for ever for a frozen wrapper.
const RESUME_ATTEMPTS: usize = 200;

/// Something that happened to this process or its wrapper.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Notice {
    Signal(Signal),
    /// The wrapper has resumed after a requested stop. `stopped` is `false` if the stop had no effect, because the
    /// wrapper's process group is orphaned.
    Resumed {
        stopped: bool,
    },
    WrapperDied,
}

#[derive(Debug)]
pub(crate) struct Host {
    pub(super) wrapper: Pid,
    /// The wrapper's process group, which the user's shell controls.
    pub(super) group: Pid,
    pub(super) blocked: BlockedSignals,
    /// Set by each `SIGCHLD`.
    pub(super) has_child_changed: Cell<bool>,
    signals: SignalReader,
    /// The socket to the wrapper, or `None` if this process is the wrapper itself.
    link: Option<UnixStream>,
    has_wrapper_died: Cell<bool>,
    /// Whether `SIGHUP` has asked for a reload. `None` if that signal ends the process.
    needs_reload: Option<Cell<bool>>,
    /// The scope of the last stop request, until the wrapper reports that it has resumed.
    stopped: Cell<Option<Scope>>,
    /// Keeps running while the machine is suspended, unlike the timeout of `poll`.
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    timer: std::cell::OnceCell<Option<std::os::fd::OwnedFd>>,
}

impl Host {
    /// Takes over the signals, for a subcommand that runs no job. Call it before starting any thread.
    pub(crate) fn new() -> Result<Self, Failure> {
        Self::with_wrapper(getpid(), getpgrp(), BlockedSignals::take()?, None)
    }

    /// Keeps `SIGHUP` from ending the process before [`Self::with_reloads`].
    pub(crate) fn ignore_early_reloads() -> Result<(), Failure> {
        signals::ignore(Signal::SIGHUP).map_err(signals::failed)
    }

    /// Like [`Self::new`], but `SIGHUP` asks for a reload, even under `nohup`.
    pub(crate) fn with_reloads() -> Result<Self, Failure> {
        let mut blocked = BlockedSignals::take()?;
        blocked.watch_hangup()?;
        let mut host = Self::with_wrapper(getpid(), getpgrp(), blocked, None)?;
        host.needs_reload = Some(Cell::new(false));
        Ok(host)
    }

    pub(crate) fn reloads_on_hangup(&self) -> bool {
        self.needs_reload.is_some()
    }

    /// Lets jobs start with the default action for `SIGHUP`, although this process ignores it.
    pub(crate) fn reset_hangup_in_jobs(&mut self) {
        self.blocked.resets_hangup = true;
    }

    /// Returns whether [`Self::interruption`] has seen a request for a reload since the last call.
    pub(crate) fn take_reload(&self) -> bool {
        self.needs_reload.as_ref().is_some_and(Cell::take)
    }

    /// Like [`Self::new`], but forks. Continues in the guardian. Breaks in the wrapper, once the guardian has ended.
    pub(crate) fn for_jobs() -> Result<ControlFlow<Ending, Self>, Failure> {
        let wrapper = getpid();
        let group = getpgrp();
        let blocked = BlockedSignals::take()?;
        Ok(match fork_guardian(blocked)? {
            ControlFlow::Break(ending) => ControlFlow::Break(ending),
            ControlFlow::Continue(link) => {
                ControlFlow::Continue(Self::with_wrapper(wrapper, group, blocked, Some(link))?)
            }
        })
    }

    fn with_wrapper(
        wrapper: Pid,
        group: Pid,
        blocked: BlockedSignals,
        link: Option<UnixStream>,
    ) -> Result<Self, Failure> {
        Ok(Self {
            wrapper,
            group,
            blocked,
            has_child_changed: Cell::new(false),
            signals: SignalReader::new(blocked)?,
            link,
            has_wrapper_died: Cell::new(false),
            needs_reload: None,
            stopped: Cell::new(None),
            #[cfg(all(target_os = "linux", not(pilotman_portable)))]
            timer: std::cell::OnceCell::new(),
        })
    }

    /// Prepares to find all processes of a job. Calls `warn` if some may escape.
    pub(crate) fn track_descendants(&self, warn: impl Fn(&str)) {
        procfs::reserve_descriptor();
        if let Err(refusal) = tree::adopt_orphans() {
            warn(&format!(
                "prctl failed ({refusal}): processes that leave the command's process group can outlive the lock"
            ));
        }
        // Other systems can never find them, which is no reason to warn every time.
        if cfg!(all(target_os = "linux", not(pilotman_portable))) && !procfs::has_own_proc() {
            warn(
                "/proc is not mounted for this PID namespace: processes that leave the command's process group \
                 can't be killed, so pilotman waits for them before it releases a lost lock",
            );
        }
    }

    /// Returns whether it is certain that no process of a job is left.
    pub(crate) fn is_childless(&self) -> bool {
        #[cfg(all(target_os = "linux", not(pilotman_portable)))]
        return !tree::has_children() && nix::sys::prctl::get_child_subreaper() == Ok(true);
        #[cfg(any(not(target_os = "linux"), pilotman_portable))]
        false
    }

    /// Returns the id of the process that the user started.
    pub(crate) fn pid(&self) -> u32 {
        self.wrapper.as_raw().cast_unsigned()
    }

    /// Waits for a notice. Returns `None` at `deadline`, after [`wake`](signals::wake), or if a child has changed.
    pub(crate) fn next(&self, deadline: Time) -> Result<Option<Notice>, Failure> {
        loop {
            match self.signals.read().map_err(signals::failed)? {
                Some(Signal::SIGCHLD) => {
                    self.has_child_changed.set(true);
                    return Ok(None);
                }
                Some(signal) => return Ok(Some(Notice::Signal(signal))),
                None => {}
            }
            let left = wait_time(deadline);
            if left.is_zero() {
                return Ok(None);
            }
            // Round up to avoid spinning in the last millisecond.
            let timeout = PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX);
            let signals = self.signals.as_fd();
            // The signal descriptor takes the place of a missing one.
            let sources = [self.link().unwrap_or(signals), signals, self.start_timer(deadline).unwrap_or(signals)];
            let mut sources = sources.map(|source| PollFd::new(source, PollFlags::POLLIN));
            match poll(&mut sources, timeout) {
                Ok(_) if sources[0].any() == Some(true) => {
                    if let Some(notice) = self.read_link() {
                        return Ok(Some(notice));
                    }
                }
                Ok(_) | Err(Errno::EINTR) => {}
                Err(error) => return Err(signals::failed(error)),
            }
        }
    }

    /// Starts the timer for a wait of more than a second. If that fails, the timeout of `poll` still applies.
    #[cfg(all(target_os = "linux", not(pilotman_portable)))]
    fn start_timer(&self, deadline: Time) -> Option<BorrowedFd<'_>> {
        use rustix::time::{self, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec};

        let left = Some(wait_time(deadline)).filter(|left| left.as_secs() > 0 && deadline != Time::NEVER)?;
        let create = || time::timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC).ok();
        let timer = self.timer.get_or_init(create).as_ref()?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value: left.try_into().ok()? };
        time::timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).ok().map(|_| timer.as_fd())
    }

    #[cfg(any(not(target_os = "linux"), pilotman_portable))]
    fn start_timer(&self, _: Time) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Acts on a notice while no job runs. Returns the signal by which this process must end, if any.
    pub(crate) fn interruption(&self, notice: Notice, suspend: Suspend) -> Result<Option<i32>, Failure> {
        if let (Notice::Signal(Signal::SIGHUP), Some(needs_reload)) = (notice, &self.needs_reload) {
            needs_reload.set(true);
            return Ok(None);
        }
        match notice {
            Notice::Signal(signal) if TERMINATING.contains(&signal) => return Ok(Some(signal as i32)),
            Notice::Signal(Signal::SIGTSTP) if self.link.is_none() => {
                let stopped = self.blocked.stop_by(Signal::SIGTSTP, false);
                stopped.map_err(|error| Failure::internal("can't suspend the process", error))?;
            }
            Notice::Signal(Signal::SIGTSTP) if suspend == Suspend::Wrapper => {
                self.stop(Signal::SIGTSTP, Scope::Wrapper)
            }
            Notice::Signal(Signal::SIGTSTP) => {
                self.stop(Signal::SIGTSTP, Scope::Guardian);
                // Do nothing until the stop is over. A job that started now would run unsupervised.
                while let Some(link) = self.link().filter(|_| self.stopped.get().is_some()) {
                    match poll(&mut [PollFd::new(link, PollFlags::POLLIN)], PollTimeout::NONE) {
                        Ok(_) | Err(Errno::EINTR) => _ = self.read_link(),
                        Err(error) => return Err(signals::failed(error)),
                    }
                }
            }
            _ => {}
        }
        Ok(self.has_wrapper_died.get().then_some(Signal::SIGKILL as i32))
    }

    /// Returns the descriptor that is readable when the wrapper has resumed or died.
    pub(super) fn link(&self) -> Option<BorrowedFd<'_>> {
        self.link.as_ref().filter(|_| !self.has_wrapper_died.get()).map(AsFd::as_fd)
    }

    fn read_link(&self) -> Option<Notice> {
        let mut stopped = [0];
        match self.link.as_ref().filter(|_| !self.has_wrapper_died.get())?.read(&mut stopped) {
            Ok(1..) => {
                self.stopped.set(None);
                Some(Notice::Resumed { stopped: stopped[0] != 0 })
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => None,
            Ok(0) | Err(_) => {
                self.has_wrapper_died.set(true);
                Some(Notice::WrapperDied)
            }
        }
    }

    /// Asks the wrapper to suspend itself with `signal`. [`Notice::Resumed`] follows when it continues.
    pub(super) fn stop(&self, signal: Signal, scope: Scope) {
        let Some(mut link) = self.link.as_ref() else { return };
        self.stopped.set(Some(scope));
        // If the wrapper is dead, the next read of the link reports that.
        let _ = link.write_all(&[signal as u8, scope as u8]);
        // The wrapper waits for signals, and not on the socket.
        self.signal_wrapper(Signal::SIGCHLD);
    }

    /// Continues the wrapper if it was suspended with a job that has now ended. The rest of its group stays stopped,
    /// unless it was stopped only because the job needed the terminal.
    pub(crate) fn resume(&self) {
        let Some((link, scope)) = self.link().zip(self.stopped.take()) else { return };
        for _ in 0..RESUME_ATTEMPTS {
            if poll(&mut [PollFd::new(link, PollFlags::POLLIN)], RESUME_INTERVAL.as_millis() as u8) == Ok(1) {
                // Discard the answer. If the wrapper has died instead, the next read sees that too.
                let _ = rustix::io::read(link, &mut [0; 1]);
                break;
            }
            self.signal_wrapper(Signal::SIGCONT);
        }
        if scope == Scope::BackgroundGroup {
            self.signal_group(Signal::SIGCONT);
        }
    }

    /// Signals the wrapper, unless it has died.
    pub(super) fn signal_wrapper(&self, signal: Signal) {
        if self.link().is_some() {
            let _ = kill(self.wrapper, signal);
        }
    }

    /// Signals the wrapper's group.
    pub(super) fn signal_group(&self, signal: Signal) {
        if self.group.as_raw() > 1 {
            let _ = killpg(self.group, signal);
            return;
        }
        // In a container, the group's id can be 1, or 0 if its leader is outside. To `killpg`, these mean every process
        // and the caller's own group. So signal only the known members: the wrapper, and the container's first process.
        self.signal_wrapper(signal);
        if self.group.as_raw() == 1 && self.group != self.wrapper {
            let _ = kill(self.group, signal);
        }
    }
}
