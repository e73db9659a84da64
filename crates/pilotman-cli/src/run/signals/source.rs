//! Waits for a signal, a timeout, or a notice that the wrapper has resumed or died.

#[cfg(target_os = "linux")]
pub(super) use with_signalfd::Source;
#[cfg(not(target_os = "linux"))]
pub(super) use with_sigwait::Source;

#[cfg(target_os = "linux")]
mod with_signalfd {
    use std::cell::OnceCell;
    use std::os::fd::{AsFd, OwnedFd};
    use std::time::Duration;

    use nix::errno::Errno;
    use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
    use nix::sys::signal::{SigSet, Signal};
    use nix::sys::signalfd::{SfdFlags, SignalFd};
    use rustix::time::{
        Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime,
    };

    use super::super::{Notice, Wrapper};
    use crate::run::clock::Moment;

    /// A wait that is longer than this uses a timer that keeps running during a system suspend.
    const TIMERFD_THRESHOLD: Duration = Duration::from_secs(1);

    #[derive(Debug)]
    pub(crate) struct Source {
        signals: SignalFd,
        /// Keeps running during a suspend, unlike the timeout of `poll`.
        timer: OnceCell<Option<OwnedFd>>,
    }

    impl Source {
        pub(crate) fn new(watched: &SigSet) -> Result<Self, Errno> {
            let signals = SignalFd::with_flags(watched, SfdFlags::SFD_CLOEXEC | SfdFlags::SFD_NONBLOCK)?;
            Ok(Self { signals, timer: OnceCell::new() })
        }

        pub(crate) fn next(
            &self,
            _: &SigSet,
            wrapper: &Wrapper,
            limit: Option<Duration>,
        ) -> Result<Option<Notice>, Errno> {
            let until = limit.and_then(|limit| Moment::now().checked_add(limit));
            let timer = limit.filter(|limit| *limit > TIMERFD_THRESHOLD).and_then(|limit| self.start_timer(limit));
            loop {
                if let Some(info) = self.signals.read_signal()? {
                    return Signal::try_from(info.ssi_signo as i32).map(|signal| Some(Notice::Signal(signal)));
                }
                let timeout = match until.map(Moment::remaining) {
                    Some(Duration::ZERO) => return Ok(None),
                    // Round up to avoid spinning in the last millisecond.
                    Some(left) => PollTimeout::try_from(left.as_millis() + 1).unwrap_or(PollTimeout::MAX),
                    None => PollTimeout::NONE,
                };
                let readable = |fd| PollFd::new(fd, PollFlags::POLLIN);
                let signals = self.signals.as_fd();
                // If there is no timer, or no socket to the wrapper, poll the signal descriptor in its place.
                let timer = timer.map_or(signals, AsFd::as_fd);
                let mut poll_fds = [readable(wrapper.link().unwrap_or(signals)), readable(signals), readable(timer)];
                match poll(&mut poll_fds, timeout) {
                    Ok(_) if poll_fds[0].any() == Some(true) => {
                        if let Some(notice) = wrapper.notice() {
                            return Ok(Some(notice));
                        }
                    }
                    Ok(_) | Err(Errno::EINTR) => {}
                    Err(error) => return Err(error),
                }
            }
        }

        /// Starts the timer. If that fails, the timeout of `poll` still applies.
        fn start_timer(&self, limit: Duration) -> Option<&OwnedFd> {
            let create =
                || timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC | TimerfdFlags::NONBLOCK).ok();
            let timer = self.timer.get_or_init(create).as_ref()?;
            let value = Timespec { tv_sec: i64::try_from(limit.as_secs()).ok()?, tv_nsec: limit.subsec_nanos().into() };
            let once = Itimerspec { it_interval: Timespec { tv_sec: 0, tv_nsec: 0 }, it_value: value };
            timerfd_settime(timer, TimerfdTimerFlags::empty(), &once).ok().map(|_| timer)
        }
    }
}

/// Systems other than Linux can't wait for a signal with a timeout, so a thread provides the timeout.
#[cfg(not(target_os = "linux"))]
mod with_sigwait {
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::Duration;

    use nix::errno::Errno;
    use nix::sys::signal::{SigSet, Signal};

    use super::super::{Notice, Wrapper, wake_main_thread};

    /// How often to check the wrapper, whose death sends no signal.
    const WRAPPER_INTERVAL: Duration = Duration::from_millis(500);

    #[derive(Debug)]
    pub(crate) struct Source;

    impl Source {
        pub(crate) fn new(_: &SigSet) -> Result<Self, Errno> {
            Ok(Self)
        }

        pub(crate) fn next(
            &self,
            watched: &SigSet,
            wrapper: &Wrapper,
            limit: Option<Duration>,
        ) -> Result<Option<Notice>, Errno> {
            if let Some(notice) = wrapper.notice() {
                return Ok(Some(notice));
            }
            let check = wrapper.link().map(|_| WRAPPER_INTERVAL);
            let Some(limit) = limit.into_iter().chain(check).min() else {
                return watched.wait().map(|signal| Some(Notice::Signal(signal)));
            };
            let (cancel_alarm, cancellation) = mpsc::channel::<()>();
            let timed_out = Arc::new(AtomicBool::new(false));
            let timeout_flag = timed_out.clone();
            let alarm = thread::spawn(move || {
                if cancellation.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Timeout) {
                    timeout_flag.store(true, Ordering::SeqCst);
                    wake_main_thread();
                }
            });
            let signal = watched.wait()?;
            drop(cancel_alarm);
            // The thread can't panic, and it ends at once.
            let _ = alarm.join();
            // `wake_main_thread` sends `SIGCHLD`.
            let is_alarm = signal == Signal::SIGCHLD && timed_out.load(Ordering::SeqCst);
            Ok((!is_alarm).then_some(Notice::Signal(signal)))
        }
    }
}
