//! Gives a session up from the timer thread if its task no longer runs.
//!
//! Only that task reads the connection. A driver's line in a blocked log can stop its thread, and so can the program on
//! its own runtime. The session could then end unnoticed, and its holders would go on beside the next ones.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Wake, Waker};
use std::time::Duration;

use pilotman_core::clock::{Alarm, Time};
use pilotman_core::unstable::logs;
use tokio::sync::Notify;

use crate::driver::Session;
use crate::pool::registry::SessionDropGuard;
use crate::silence::SilenceTimes;

/// An alarm that is later than this shows that the whole process was suspended.
const SUSPENDED: Duration = Duration::from_secs(1);

/// The deadline of a session, which each sign of life extends.
///
/// It takes two alarms in a row to end the session. A process that was suspended may well have kept its locks, and the
/// time between the alarms lets its task find that out.
pub(super) struct StallDeadline<S: Session> {
    guard: Weak<SessionDropGuard<S>>,
    state: Mutex<State>,
    /// Tells the task, once it runs again, that its session is over.
    pub(super) passed: Notify,
}

#[derive(Default)]
struct State {
    /// The task's last sign of life.
    alive_at: Time,
    /// Whether the first of the two alarms has fired since.
    is_suspected: bool,
    /// When the next alarm is due, if one is set.
    due: Option<Time>,
    alarm: Option<Alarm>,
}

impl<S: Session> StallDeadline<S> {
    pub(super) fn new(guard: &Arc<SessionDropGuard<S>>) -> Arc<Self> {
        Arc::new(Self { guard: Arc::downgrade(guard), state: Mutex::default(), passed: Notify::new() })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records that the task has run at `now`.
    pub(super) fn extend(self: &Arc<Self>, guard: &SessionDropGuard<S>, now: Time) {
        let mut state = self.state();
        state.alive_at = now;
        state.is_suspected = false;
        if state.due.is_none() {
            self.set_alarm(state, guard, now);
        }
    }

    pub(super) fn cancel(&self, guard: &SessionDropGuard<S>) {
        let alarm = self.state().alarm.take();
        if let Some(alarm) = alarm {
            guard.environment.clock.disarm(alarm);
        }
    }

    fn set_alarm(self: &Arc<Self>, mut state: MutexGuard<'_, State>, guard: &SessionDropGuard<S>, from: Time) {
        let due = from.after(alarm_interval(guard));
        state.due = Some(due);
        // A clock may call the waker at once.
        drop(state);
        let alarm = guard.environment.clock.arm(due, Waker::from(self.clone()));
        self.state().alarm = Some(alarm);
    }
}

fn alarm_interval<S: Session>(guard: &SessionDropGuard<S>) -> Duration {
    SilenceTimes::new(guard.heartbeat).stall_limit() / 2
}

impl<S: Session> Wake for StallDeadline<S> {
    fn wake(self: Arc<Self>) {
        let Some(guard) = self.guard.upgrade() else { return };
        let now = guard.environment.clock.now();
        let mut state = self.state();
        // A clock that can't set an alarm fires it early. The next sign of life tries again.
        let Some(due) = state.due.take().filter(|due| now >= *due) else { return };

        let alive_at = state.alive_at;
        if now.since(alive_at) < alarm_interval(&guard) {
            return self.set_alarm(state, &guard, alive_at);
        }
        if !state.is_suspected || now.since(due) > SUSPENDED {
            state.is_suspected = true;
            return self.set_alarm(state, &guard, now);
        }
        drop(state);

        // A session without holds is silent for much longer, and harms nobody.
        if guard.handle.state().has_holds() {
            let _held_back = logs::hold_back();
            logs::warn!("gave up a session, because a blocked log or a busy runtime has stopped its heartbeats");
            guard.mark_broken();
            guard.report_losses();
            self.passed.notify_one();
        }
    }
}
