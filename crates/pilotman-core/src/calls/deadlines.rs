//! Enforces the deadlines of leases, and of requests whose futures are no longer polled. Expiry runs on the clock's own
//! thread and never blocks, so no renewal, runtime or caller can delay the report of a loss.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Wake, Waker};

use crate::attempt_id::AttemptId;
use crate::clock::{Clock, Time};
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
    by_time: BTreeMap<(Time, AttemptId), Weak<dyn Timed>>,
    by_id: foldhash::HashMap<AttemptId, Time>,
    /// The time of the earliest alarm that is set, or `Time::NEVER` if there is none.
    alarm_time: Time,
}

impl Deadlines {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        let entries = Entries { by_time: BTreeMap::new(), by_id: Default::default(), alarm_time: Time::NEVER };
        Arc::new(Self { clock, entries: Mutex::new(entries) })
    }

    pub(crate) fn watch(self: &Arc<Self>, id: AttemptId, timed: Weak<dyn Timed>, deadline: Time) {
        let next_alarm = {
            let mut entries = lock(&self.entries);
            entries.by_time.insert((deadline, id), timed);
            entries.by_id.insert(id, deadline);
            entries.claim_next_alarm()
        };
        self.arm(next_alarm);
    }

    pub(crate) fn forget(&self, id: AttemptId) {
        let mut entries = lock(&self.entries);
        if let Some(at) = entries.by_id.remove(&id) {
            entries.by_time.remove(&(at, id));
        }
    }

    /// Calls `expire` on every entry now.
    pub(crate) fn expire_all(&self) {
        let by_time = {
            let mut entries = lock(&self.entries);
            entries.by_id.clear();
            std::mem::take(&mut entries.by_time)
        };
        by_time.into_values().filter_map(|timed| timed.upgrade()).for_each(Timed::expire);
    }

    /// Returns the requests that have been woken, but not polled since.
    pub(crate) fn stalled(&self) -> Vec<Arc<dyn Timed>> {
        let mut all: Vec<_> = lock(&self.entries).by_time.values().filter_map(Weak::upgrade).collect();
        all.retain(|timed| timed.is_stalled());
        all
    }

    fn arm(self: &Arc<Self>, at: Option<Time>) {
        if let Some(at) = at {
            self.clock.arm(at, Waker::from(self.clone()));
        }
    }
}

impl Entries {
    /// Records and returns the time for which the caller must set a new alarm. Returns `None` if there are no
    /// deadlines, or if the current alarm is early enough.
    fn claim_next_alarm(&mut self) -> Option<Time> {
        let ((first, _), _) = self.by_time.first_key_value()?;
        (*first < self.alarm_time).then(|| {
            self.alarm_time = *first;
            *first
        })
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
            entries.alarm_time = Time::NEVER;
            while let Some((&(at, id), _)) = entries.by_time.first_key_value() {
                if at > now {
                    break;
                }
                let Some((_, weak)) = entries.by_time.pop_first() else { break };
                entries.by_id.remove(&id);
                let Some(timed) = weak.upgrade() else { continue };
                let deadline = timed.deadline();
                if deadline > now {
                    entries.by_time.insert((deadline, id), weak);
                    entries.by_id.insert(id, deadline);
                } else {
                    due.push(timed);
                }
            }
            entries.claim_next_alarm()
        };
        self.arm(next_alarm);
        for timed in due {
            timed.expire();
        }
    }
}
