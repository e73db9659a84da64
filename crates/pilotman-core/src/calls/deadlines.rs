//! Enforces the deadlines of leases, and of requests whose futures are no longer polled. Expiry runs on the clock's own
//! thread and never blocks, so no renewal, runtime or caller can delay the report of a loss.

use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};

use super::timetable::Timetable;
use crate::attempt_id::AttemptId;
use crate::clock::{Clock, Time};
use crate::logs;
use crate::sync::lock;

/// Something with a deadline.
pub(crate) trait Timed: Send + Sync {
    /// Returns the current deadline, which can be postponed but never brought forward.
    fn deadline(&self) -> Time;

    /// Called when the deadline has passed.
    fn expire(self: Arc<Self>);

    /// Returns whether this is a request that has been woken, but not polled since.
    fn is_stalled(&self) -> bool {
        false
    }

    /// Returns whether this is a request whose poll is [late](super::lateness) already.
    fn is_unread(&self) -> bool {
        false
    }

    /// Notes that this request was found stalled. Returns how often that has happened since its last poll.
    fn note_stall(&self) -> u32 {
        0
    }

    /// Lets another attempt go, because this one's caller is slow to take its reply. Returns whether it had a slot.
    fn free_slot(&self) -> bool {
        false
    }
}

/// A set of deadlines. An alarm is set for the earliest one.
pub(crate) struct Deadlines {
    clock: Arc<dyn Clock>,
    entries: Mutex<Entries>,
}

struct Entries {
    /// Ordered by the last known deadline.
    timetable: Timetable<Weak<dyn Timed>>,
    /// The time of the earliest alarm that is set, or `Time::NEVER` if there is none.
    alarm_time: Time,
}

impl Deadlines {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let entries = Entries { timetable: Timetable::new(), alarm_time: Time::NEVER };
        Arc::new(Self { clock, entries: Mutex::new(entries) })
    }

    pub(crate) fn watch(self: &Arc<Self>, id: AttemptId, timed: Weak<dyn Timed>, deadline: Time) {
        let next_alarm = {
            let mut entries = lock(&self.entries);
            entries.timetable.insert(id, deadline, timed);
            entries.claim_alarm(deadline)
        };
        self.arm(next_alarm);
    }

    pub(crate) fn forget(&self, id: AttemptId) {
        lock(&self.entries).timetable.remove(id);
    }

    /// Ends a request before its deadline, if its caller is late to read the answer.
    pub(crate) fn expire_if_unread(&self, id: AttemptId) {
        let request = lock(&self.entries).timetable.get(id).and_then(Weak::upgrade);
        if let Some(request) = request.filter(|request| request.is_unread()) {
            self.forget(id);
            request.expire();
        }
    }

    /// Calls `expire` on every entry now.
    pub(crate) fn expire_all(&self) {
        let all = lock(&self.entries).timetable.take_until(Time::NEVER);
        all.into_iter().filter_map(|(_, _, timed)| timed.upgrade()).for_each(Timed::expire);
    }

    /// Returns the requests that have been woken, but not polled since, in a repeatable order.
    pub(crate) fn stalled(&self) -> Vec<Arc<dyn Timed>> {
        let mut all: Vec<_> =
            lock(&self.entries).timetable.values().filter_map(|(id, timed)| Some((id, timed.upgrade()?))).collect();
        all.retain(|(_, timed)| timed.is_stalled());
        all.sort_unstable_by_key(|(id, _)| *id);
        all.into_iter().map(|(_, timed)| timed).collect()
    }

    fn arm(self: &Arc<Self>, at: Option<Time>) {
        if let Some(at) = at {
            self.clock.arm(at, Waker::from(self.clone()));
        }
    }
}

impl Entries {
    /// Records and returns the time for which the caller must set a new alarm. Returns `None` if the current alarm is
    /// early enough for this deadline.
    fn claim_alarm(&mut self, deadline: Time) -> Option<Time> {
        if deadline >= self.alarm_time {
            return None;
        }
        self.alarm_time = deadline;
        Some(deadline)
    }
}

impl Wake for Deadlines {
    fn wake(self: Arc<Self>) {
        let mut due = Vec::new();
        let next_alarm = {
            let now = self.clock.now();
            let mut entries = lock(&self.entries);
            if now < entries.alarm_time && entries.alarm_time != Time::NEVER {
                // This alarm was superseded. Re-arming here would make alarms pile up.
                return;
            }

            // An entry whose deadline has moved on goes back into the timetable.
            entries.alarm_time = Time::NEVER;
            for (id, _, weak) in entries.timetable.take_until(now) {
                let Some(timed) = weak.upgrade() else { continue };
                let deadline = timed.deadline();
                if deadline > now {
                    entries.timetable.insert(id, deadline, weak);
                } else {
                    due.push(timed);
                }
            }

            let earliest = entries.timetable.earliest();
            entries.claim_alarm(earliest)
        };

        self.arm(next_alarm);
        let _held_back = logs::hold_back();
        for timed in due {
            timed.expire();
        }
    }
}
