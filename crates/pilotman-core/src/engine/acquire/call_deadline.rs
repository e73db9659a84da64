//! How long a call may stand in line for a slot.

use std::time::Duration;

use super::Wait;
use super::extension::Extension;
use crate::calls::admission::LineState;
use crate::calls::budget::MAX_TIMEOUTS;
use crate::calls::lateness::{LATE, is_late};
use crate::clock::Time;

#[cfg(test)]
mod tests;

/// The deadline of a call in line. It reads no clock: the caller passes in what it sees.
///
/// A wait leaves the line at its timeout. A *brief* call leaves it at its limit, or once the server has been silent for
/// an operation timeout. Connecting has a time limit of its own, so both count from its end. Other calls have no
/// deadline.
///
/// A late poll moves the deadline of a single attempt, because a slow loop over a stream of acquires must not fail on a
/// healthy server. It never moves that of a wait.
///
/// 1. A call that answers the offer of a slot late gets the time for one request, counted from that poll.
/// 2. A call that answers its timer late has lost nothing by that, unless the callers ahead were late as well. Only
///    then does it get the same time.
/// 3. If that delay was less than half the time for a request, it gets back only the delay. If each hiccup renewed the
///    whole line, no overload would be shed.
/// 4. In a long line, the timer extends no call a second time. An overloaded runtime is always late, and would never
///    catch up.
/// 5. While the server is silent, no call is extended. Each would otherwise wait out a request of its own.
/// 6. The [`Extension`] stops growing [`MAX_TIMEOUTS`] operation timeouts after it began, so every call returns.
///
/// A call that runs out of time under rule 4 or 6 blames the late polls, and not the server.
pub(super) struct CallDeadline<'a> {
    since: Time,
    wait: Wait,
    is_brief: bool,
    /// The operation timeout.
    timeout: Duration,
    /// When the backend was last seen connecting.
    connecting: Time,
    extension: &'a mut Extension,
}

/// What a caller in line sees at one moment.
#[derive(Clone, Copy)]
pub(super) struct Snapshot {
    pub(super) now: Time,
    pub(super) line: LineState,
    /// Matters only to a brief call.
    pub(super) is_connecting: bool,
}

/// What a caller in line has woken up to.
#[derive(Clone, Copy)]
pub(super) struct Wakeup {
    pub(super) cause: WakeupCause,
    /// The time for which its timer was set.
    pub(super) timer: Time,
    /// When it last answered an offer late, if it has since the last wakeup.
    pub(super) late_poll: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WakeupCause {
    Slot,
    TurnedAway,
    Timer,
}

/// What follows from a wakeup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// The call has a slot, and its time counts from `since`.
    Admitted {
        since: Time,
        /// Whether late polls have left it no time to use the slot.
        is_used_up: bool,
    },
    Stay,
    TurnedAway,
    TimedOut,
    /// The call has run out of time because of late polls.
    Unpolled,
}

impl<'a> CallDeadline<'a> {
    pub(super) fn new(
        since: Time,
        wait: Wait,
        is_brief: bool,
        timeout: Duration,
        extension: &'a mut Extension,
    ) -> Self {
        Self { since, wait, is_brief, timeout, connecting: Time::ZERO, extension }
    }

    /// Begins a sleep in line, and returns when the caller wakes up if it gets no offer.
    ///
    /// Only a wakeup shows whether a caller is late, and a slow loop may happen to be punctual at the deadline. So a
    /// caller that stands behind late ones wakes up several times before that.
    pub(super) fn begin_sleep(&mut self, seen: Snapshot) -> Time {
        self.note_connecting(seen);
        let Snapshot { now, line, .. } = seen;
        let deadline = self.deadline(line);
        if !self.is_brief || line.is_silent_for(self.timeout) {
            return deadline;
        }
        let first_check = deadline.before(self.timeout / 2);
        if now < first_check {
            first_check
        } else if line.has_stalled_since(now.before(self.timeout)) && !line.is_long() {
            deadline.min(now.after(LATE / 2))
        } else {
            deadline
        }
    }

    /// Ends a sleep, and extends the call if this poll is late.
    pub(super) fn end_sleep(&mut self, wakeup: Wakeup, seen: Snapshot) -> Step {
        let restart = self.restart_time(wakeup, seen);
        let is_late_again = restart.is_some() && self.extension.has_begun();
        let is_shed = is_late_again && wakeup.cause == WakeupCause::Timer && seen.line.is_long();
        if let Some(restart) = restart.filter(|_| !is_shed) {
            self.extension.note_late_poll(restart, self.timeout);
        }
        let since = if self.is_brief { self.brief_start() } else { self.since };

        self.note_connecting(seen);
        let is_over = seen.now >= self.deadline(seen.line);
        let is_used_up = is_over && self.extension.is_used_up(seen.now);
        match wakeup.cause {
            WakeupCause::Slot => Step::Admitted { since, is_used_up },
            WakeupCause::TurnedAway => Step::TurnedAway,
            WakeupCause::Timer if !is_over => Step::Stay,
            WakeupCause::Timer if is_shed || is_used_up => Step::Unpolled,
            WakeupCause::Timer => Step::TimedOut,
        }
    }

    /// After a late poll, returns the time from which the call's time for a request counts.
    fn restart_time(&self, wakeup: Wakeup, Snapshot { now, line, .. }: Snapshot) -> Option<Time> {
        if self.wait != Wait::No || line.is_silent_for(self.timeout) {
            return None;
        }
        if !is_late(wakeup.timer, now) || !line.has_stalled_since(wakeup.timer.before(self.timeout)) {
            return wakeup.late_poll;
        }
        let delay = now.since(wakeup.timer);
        let after_timer = if delay < self.timeout / 2 { self.brief_start().after(delay) } else { now };
        wakeup.late_poll.max(Some(after_timer))
    }

    fn note_connecting(&mut self, seen: Snapshot) {
        if seen.is_connecting {
            let latest = self.since.after(self.timeout.saturating_mul(MAX_TIMEOUTS));
            self.connecting = seen.now.min(latest);
        }
    }

    fn deadline(&self, line: LineState) -> Time {
        match self.wait {
            Wait::For(limit) => self.since.after(limit),
            _ if self.is_brief => line.brief_deadline(self.brief_start(), self.timeout),
            Wait::No | Wait::Forever => Time::NEVER,
        }
    }

    fn brief_start(&self) -> Time {
        self.since.max(self.connecting).max(self.extension.begins)
    }
}
