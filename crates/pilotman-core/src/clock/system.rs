//! The system clock, and the thread that fires all alarms of the process.

use std::sync::Mutex;
use std::task::Waker;
use std::time::Duration;

use super::{Alarm, Alarms, Clock, Time};
use crate::backend::BackendError;
use crate::fork::PerProcess;
use crate::sync::{lock, wake_all};
use crate::{Error, Result, logs};

/// How often tasks poll the clock if the timer thread can't start.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The operating system's monotonic clock.
///
/// On Linux, time and timers use `CLOCK_BOOTTIME`, which keeps running while this machine is suspended, as the lock
/// server's clock does. Other Unix systems use `CLOCK_MONOTONIC`, and Windows uses [`std::time::Instant`]. On macOS
/// and Windows these keep running too, and an alarm that fell due meanwhile fires within 250 ms of waking.
///
/// One thread per process fires the alarms. It starts on first use.
#[derive(Debug, Default, Clone, Copy)]
pub struct SystemClock(());

impl SystemClock {
    /// Returns a handle to the clock. All handles are equivalent.
    pub fn new() -> Self {
        Self::default()
    }
}

impl Clock for SystemClock {
    fn now(&self) -> Time {
        platform::now()
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        let Ok(timer_thread) = TimerThread::get() else {
            // Without a timer thread, fall back to polling: sleep briefly, then wake the task. The task checks the time
            // and sets the alarm again.
            std::thread::sleep(FALLBACK_POLL_INTERVAL);
            wake_all([waker]);
            return Alarm { at, id: Alarm::UNSET_ID };
        };
        let mut alarm_set = lock(&timer_thread.alarm_set);
        let alarm = alarm_set.alarms.add(at, waker);
        timer_thread.fire_no_later_than(&mut alarm_set, at);
        alarm
    }

    fn disarm(&self, alarm: Alarm) {
        // Leave the timer set: one spurious wakeup is cheaper than a system call for every cancelled timeout.
        let waker =
            TimerThread::get().ok().and_then(|timer_thread| lock(&timer_thread.alarm_set).alarms.wakers.remove(&alarm));
        // Wakers run arbitrary code, so drop this one outside the mutex.
        drop(waker);
    }

    fn check(&self) -> Result<()> {
        TimerThread::get().map(drop)
    }
}

/// The state shared between the timer thread and its callers.
struct TimerThread {
    alarm_set: Mutex<AlarmSet>,
    timer: platform::Timer,
}

struct AlarmSet {
    alarms: Alarms,
    /// When the timer fires next. This can be earlier than every alarm, because cancelling an alarm leaves the timer
    /// unchanged.
    fires_at: Time,
}

impl TimerThread {
    /// Returns the timer thread of this process, starting it on first use.
    fn get() -> Result<&'static Self> {
        // A forked child inherits the timer but not the thread, and must not touch the parent's timer.
        static TIMER_THREAD: PerProcess<&'static TimerThread> = PerProcess::new();
        TIMER_THREAD.get_or_start(Self::start)
    }

    fn start() -> Result<&'static Self> {
        let start_error = |what: &str, error: std::io::Error| {
            Error::unsent(format!("can't start {what} to enforce timeouts"))
                .with_source(error)
                .with_advice("raise the process's resource limits, or use fewer threads and file descriptors")
        };
        let timer = platform::Timer::new().map_err(|error| start_error("a timer", error))?;
        let (sender, receiver) = std::sync::mpsc::channel::<&'static Self>();
        std::thread::Builder::new()
            .name("pilotman-timer".into())
            .spawn(move || {
                if let Ok(timer_thread) = receiver.recv() {
                    timer_thread.run();
                }
            })
            .map_err(|error| start_error("a thread", error))?;
        let timer_thread: &'static Self = Box::leak(Box::new(Self {
            alarm_set: Mutex::new(AlarmSet { alarms: Alarms::default(), fires_at: Time::NEVER }),
            timer,
        }));
        // This can't fail: the thread keeps the receiver until the message arrives.
        let _ = sender.send(timer_thread);
        Ok(timer_thread)
    }

    /// Makes the timer fire no later than `at`. Skips the system call if it already does.
    fn fire_no_later_than(&self, alarm_set: &mut AlarmSet, at: Time) {
        if at < alarm_set.fires_at {
            alarm_set.fires_at = at;
            self.timer.set(at);
        }
    }

    fn run(&self) -> ! {
        logs::mark_library_thread();
        loop {
            self.timer.wait();
            let due = {
                let mut alarm_set = lock(&self.alarm_set);
                alarm_set.fires_at = Time::NEVER;
                let due = alarm_set.alarms.take_due(platform::now());
                if let Some(next) = alarm_set.alarms.earliest() {
                    self.fire_no_later_than(&mut alarm_set, next);
                }
                due
            };
            let _held_back = logs::hold_back();
            // `wake_all` catches panics, so a bad waker can't stop this thread.
            wake_all(due);
        }
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod platform {
    use rustix::time::{
        ClockId, Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, clock_gettime, timerfd_create,
        timerfd_settime,
    };

    use super::Time;

    pub(super) fn now() -> Time {
        let now = clock_gettime(ClockId::Boottime);
        Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
    }

    /// A kernel timer that one thread waits for and any thread may set.
    pub(super) struct Timer(rustix::fd::OwnedFd);

    impl Timer {
        pub(super) fn new() -> std::io::Result<Self> {
            Ok(Self(timerfd_create(TimerfdClockId::Boottime, TimerfdFlags::CLOEXEC)?))
        }

        pub(super) fn set(&self, at: Time) {
            // Zero would disarm the timer. A time in the past fires immediately.
            let nanos = at.as_nanos().max(1);
            let it_value = Timespec { tv_sec: (nanos / 1_000_000_000) as i64, tv_nsec: (nanos % 1_000_000_000) as _ };
            let it_interval = Timespec { tv_sec: 0, tv_nsec: 0 };
            let result = timerfd_settime(&self.0, TimerfdTimerFlags::ABSTIME, &Itimerspec { it_interval, it_value });
            debug_assert!(result.is_ok(), "{result:?}");
        }

        pub(super) fn wait(&self) {
            let mut count = [0; 8];
            while let Err(rustix::io::Errno::INTR) = rustix::io::read(&self.0, &mut count) {}
        }
    }
}

#[cfg(any(not(target_os = "linux"), pilotman_portable))]
mod platform {
    use std::sync::{Condvar, Mutex};
    use std::time::Duration;

    use super::Time;

    /// The timeout of a wait stands still while the machine sleeps, so the timer reads the clock this often.
    const MAX_WAIT: Duration = Duration::from_millis(250);

    /// On macOS, `Instant` stops while the machine sleeps, and this clock doesn't.
    #[cfg(unix)]
    pub(super) fn now() -> Time {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
        Time::from_nanos(now.tv_sec as u64 * 1_000_000_000 + now.tv_nsec as u64)
    }

    #[cfg(not(unix))]
    pub(super) fn now() -> Time {
        use std::sync::OnceLock;
        use std::time::Instant;

        static START: OnceLock<Instant> = OnceLock::new();
        Time::ZERO.after(START.get_or_init(Instant::now).elapsed())
    }

    /// The next wakeup time, and a condition variable that signals changes to it.
    pub(super) struct Timer(Mutex<Option<Time>>, Condvar);

    impl Timer {
        pub(super) fn new() -> std::io::Result<Self> {
            Ok(Self(Mutex::new(None), Condvar::new()))
        }

        pub(super) fn set(&self, at: Time) {
            *self.0.lock().unwrap() = Some(at);
            self.1.notify_one();
        }

        pub(super) fn wait(&self) {
            self.wait_on(now);
        }

        fn wait_on(&self, now: impl Fn() -> Time) {
            let mut at = self.0.lock().unwrap();
            loop {
                match *at {
                    None => at = self.1.wait(at).unwrap(),
                    Some(due) if due <= now() => break,
                    Some(due) => at = self.1.wait_timeout(at, due.since(now()).min(MAX_WAIT)).unwrap().0,
                }
            }
            *at = None;
        }
    }

    #[test]
    fn timer_fires_after_the_machine_has_slept_past_its_time() {
        let timer = Timer::new().unwrap();
        let start = now();
        let minute = Duration::from_secs(60);
        timer.set(start.after(minute));
        timer.wait_on(|| if now().since(start) < MAX_WAIT / 2 { now() } else { now().after(minute) });
        assert!(now().since(start) < minute / 2);
    }
}
