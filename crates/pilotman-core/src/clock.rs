//! An injectable time source. The engine uses a [`Clock`] for all deadlines and timers.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime};

use crate::sync::lock;

mod system;
mod tokio_time;

pub use system::SystemClock;
pub(crate) use tokio_time::TokioClock;

/// A point in time on a [`Clock`], in nanoseconds since that clock's own start.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Time(u64);

impl Time {
    /// The clock's start.
    pub const ZERO: Self = Self(0);
    /// A time that is never reached. Stands for "no deadline".
    pub const NEVER: Self = Self(u64::MAX);

    /// The point `nanos` nanoseconds after the clock's start.
    pub const fn from_nanos(nanos: u64) -> Self {
        Self(nanos)
    }

    /// Nanoseconds since the clock's start.
    pub const fn as_nanos(self) -> u64 {
        self.0
    }

    /// The time from `earlier` to this one; zero if `earlier` is later.
    #[must_use]
    #[inline]
    pub const fn since(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }

    /// Adds a duration, saturating at [`Time::NEVER`].
    #[must_use]
    #[inline]
    pub fn after(self, by: Duration) -> Self {
        Self(self.0.saturating_add(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)))
    }

    /// Subtracts a duration, saturating at [`Time::ZERO`]. [`Time::NEVER`] stays unchanged.
    #[must_use]
    #[inline]
    pub fn before(self, by: Duration) -> Self {
        if self == Self::NEVER {
            return self;
        }
        Self(self.0.saturating_sub(u64::try_from(by.as_nanos()).unwrap_or(u64::MAX)))
    }
}

/// A request to be woken, as returned by [`Clock::arm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Alarm {
    /// When the alarm fires.
    pub at: Time,
    /// Distinguishes alarms that fire at the same time.
    pub id: u64,
}

impl Alarm {
    /// The id of an alarm that the clock could not set. The clock then wakes the task early, and the task must call
    /// [`Clock::arm`] again.
    const UNSET_ID: u64 = 0;
}

/// A monotonic clock with alarms. It must keep running during system suspend, because leases keep expiring.
pub trait Clock: fmt::Debug + Send + Sync + 'static {
    /// Returns the current time, which never decreases.
    fn now(&self) -> Time;

    /// Schedules `waker` to be woken at `at`, from a dedicated thread.
    fn arm(&self, at: Time, waker: Waker) -> Alarm;

    /// Cancels an alarm. Does nothing if it has already fired.
    fn disarm(&self, alarm: Alarm);

    /// Checks that alarms work. The engine calls this before an acquire that depends on them.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Unavailable`](crate::ErrorKind::Unavailable) if a thread or a timer can't be created.
    fn check(&self) -> crate::Result<()> {
        Ok(())
    }

    /// Returns the date and the time of day. Only the schedules of jobs use it. Unlike [`now`](Self::now), it may jump.
    fn wall_time(&self) -> SystemTime {
        SystemTime::now()
    }
}

/// The wall time of a clock for tests. Contains the wall time at which that clock started.
#[derive(Debug)]
pub(crate) struct Calendar(Mutex<SystemTime>);

impl Default for Calendar {
    /// Starts at midnight UTC on 1 January 2026, so that tests are repeatable.
    fn default() -> Self {
        Self(Mutex::new(SystemTime::UNIX_EPOCH + Duration::from_secs(1_767_225_600)))
    }
}

impl Calendar {
    fn at(&self, now: Time) -> SystemTime {
        *lock(&self.0) + now.since(Time::ZERO)
    }

    pub(crate) fn set(&self, now: Time, wall_time: SystemTime) {
        *lock(&self.0) = wall_time - now.since(Time::ZERO);
    }
}

/// The alarms of a clock, earliest first.
#[derive(Debug, Default)]
struct Alarms {
    wakers: BTreeMap<Alarm, Waker>,
    last_id: u64,
}

impl Alarms {
    fn add(&mut self, at: Time, waker: Waker) -> Alarm {
        self.last_id += 1;
        let alarm = Alarm { at, id: self.last_id };
        self.wakers.insert(alarm, waker);
        alarm
    }

    fn earliest(&self) -> Option<Time> {
        self.wakers.first_key_value().map(|(alarm, _)| alarm.at)
    }

    fn take_due(&mut self, now: Time) -> Vec<Waker> {
        let later = self.wakers.split_off(&Alarm { at: Time(now.0.saturating_add(1)), id: 0 });
        std::mem::replace(&mut self.wakers, later).into_values().collect()
    }
}

/// A clock that tests advance by hand.
#[derive(Debug, Default)]
pub struct ManualClock {
    /// The current time in nanoseconds, and the alarms.
    state: Mutex<(u64, Alarms)>,
    pub(crate) calendar: Calendar,
}

impl ManualClock {
    /// Creates a clock at [`Time::ZERO`].
    pub fn new() -> Arc<Self> {
        Arc::new(Self::default())
    }

    /// Advances the clock and fires the due alarms in order.
    pub fn advance(&self, by: Duration) {
        let target = self.now().after(by);
        loop {
            let due = {
                let mut state = self.state.lock().unwrap();
                let step = match state.1.earliest() {
                    Some(at) if at <= target => at,
                    _ => {
                        state.0 = target.0;
                        return;
                    }
                };
                state.0 = state.0.max(step.0);
                state.1.take_due(step)
            };
            due.into_iter().for_each(Waker::wake);
        }
    }

    /// Returns the time of the next alarm.
    pub fn next_alarm(&self) -> Option<Time> {
        self.state.lock().unwrap().1.earliest()
    }
}

impl Clock for ManualClock {
    fn now(&self) -> Time {
        Time(self.state.lock().unwrap().0)
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        let mut state = self.state.lock().unwrap();
        let is_due = at.0 <= state.0;
        let alarm = state.1.add(at, waker.clone());
        drop(state);
        if is_due {
            waker.wake();
        }
        alarm
    }

    fn disarm(&self, alarm: Alarm) {
        let waker = self.state.lock().unwrap().1.wakers.remove(&alarm);
        drop(waker);
    }

    fn wall_time(&self) -> SystemTime {
        self.calendar.at(self.now())
    }
}

/// A future that completes when a clock reaches a deadline. Dropping it cancels its alarm.
pub struct Sleep {
    clock: Arc<dyn Clock>,
    at: Time,
    alarm: Option<(Alarm, Waker)>,
}

impl Sleep {
    /// Waits on `clock` until `at`.
    pub fn until(clock: Arc<dyn Clock>, at: Time) -> Self {
        Self { clock, at, alarm: None }
    }

    /// Waits on `clock` for `duration` from now.
    pub fn new(clock: Arc<dyn Clock>, duration: Duration) -> Self {
        let at = clock.now().after(duration);
        Self::until(clock, at)
    }

    /// Returns the time at which the future completes.
    pub fn deadline(&self) -> Time {
        self.at
    }
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        if self.at == Time::NEVER {
            return Poll::Pending;
        }
        if self.clock.now() >= self.at {
            return Poll::Ready(());
        }
        let is_armed =
            matches!(&self.alarm, Some((alarm, waker)) if alarm.id != Alarm::UNSET_ID && waker.will_wake(cx.waker()));
        if !is_armed {
            if let Some((alarm, _)) = self.alarm.take() {
                self.clock.disarm(alarm);
            }
            let alarm = self.clock.arm(self.at, cx.waker().clone());
            self.alarm = Some((alarm, cx.waker().clone()));
        }
        Poll::Pending
    }
}

impl Drop for Sleep {
    fn drop(&mut self) {
        if let Some((alarm, _)) = self.alarm.take() {
            self.clock.disarm(alarm);
        }
    }
}

impl fmt::Debug for Sleep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sleep").field("at", &self.at).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manual_clock_fires_alarms_and_forgets_dropped_sleeps() {
        let clock = ManualClock::new();
        let mut sleep = Box::pin(Sleep::new(clock.clone(), Duration::from_secs(2)));
        let mut cx = Context::from_waker(Waker::noop());
        assert!(sleep.as_mut().poll(&mut cx).is_pending());
        assert_eq!(clock.next_alarm(), Some(Time::ZERO.after(Duration::from_secs(2))));
        clock.advance(Duration::from_millis(1999));
        assert!(sleep.as_mut().poll(&mut cx).is_pending());
        clock.advance(Duration::from_millis(1));
        assert!(sleep.as_mut().poll(&mut cx).is_ready());
        let mut other = Box::pin(Sleep::new(clock.clone(), Duration::from_secs(2)));
        assert!(other.as_mut().poll(&mut cx).is_pending());
        drop(other);
        assert_eq!(clock.next_alarm(), None);
    }

    #[test]
    fn system_clock_wakes_a_sleeping_task() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let start = clock.now();
        pollster::block_on(Sleep::new(clock.clone(), Duration::from_millis(20)));
        assert!(clock.now().since(start) >= Duration::from_millis(20));
    }

    #[test]
    fn an_earlier_alarm_overtakes_a_later_one() {
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        let late = clock.arm(clock.now().after(Duration::from_secs(3600)), Waker::noop().clone());
        let start = clock.now();
        pollster::block_on(Sleep::new(clock.clone(), Duration::from_millis(5)));
        assert!(clock.now().since(start) < Duration::from_secs(60));
        clock.disarm(late);
    }
}
