//! Admits new attempts to a server in bounded numbers, so that they can't delay renewals and releases, which are never
//! held back. The other callers wait in line, before they have spent any memory on a request or a task.
//!
//! An [`AttemptSlot`] covers one request. It ends with the answer, or when the attempt begins to wait for a rival
//! or to pause. The number of slots follows the server's speed, which keeps the requests in flight well within their
//! timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use super::budget::MAX_TIMEOUTS;
use super::deadlines::Deadlines;
use super::slots::Slots;
use crate::Capabilities;
use crate::clock::{Clock, Time};

/// A quiet program never needs more.
const INITIAL_SLOTS: usize = 64;
const FEWEST_SLOTS: usize = 16;
/// How long a caller whose future isn't polled can keep others waiting.
const STALL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Admission {
    pub(crate) slots: Slots,
    most_slots: usize,
    clock: Arc<dyn Clock>,
    /// The requests that run in callers' futures.
    requests: Arc<Deadlines>,
    /// How long the last answer took, in nanoseconds.
    pub(crate) answer_time: AtomicU64,
    /// The shortest such time, which is due to the server's distance and not to its load.
    shortest: AtomicU64,
    /// For how many operation timeouts a brief call lasts, if it has to wait in line.
    pub(crate) brief_timeouts: u32,
    /// Whether slots were taken from stalled callers, and no caller has received an answer since.
    has_passed_over: AtomicBool,
    is_alarm_set: AtomicBool,
    generation: u32,
}

/// The right to send one request of an attempt.
pub(crate) struct AttemptSlot {
    admission: Arc<Admission>,
    /// When the attempt began to wait for it.
    pub(crate) since: Time,
    pub(crate) admitted: Time,
    /// In milliseconds, which keeps acquire futures small.
    timeout: u32,
    pub(crate) is_answered: bool,
}

impl Admission {
    /// Returns `None` if the backend takes any number of attempts at once.
    pub(crate) fn new(can: &Capabilities, clock: &Arc<dyn Clock>, requests: &Arc<Deadlines>) -> Option<Arc<Self>> {
        can.bounds_attempts.then(|| {
            Arc::new(Self {
                slots: Slots::new(INITIAL_SLOTS),
                most_slots: can.batch_limit().max(INITIAL_SLOTS),
                clock: clock.clone(),
                requests: requests.clone(),
                answer_time: AtomicU64::new(0),
                shortest: AtomicU64::new(u64::MAX),
                brief_timeouts: if can.queues_single_attempts { MAX_TIMEOUTS } else { 1 },
                has_passed_over: AtomicBool::new(false),
                is_alarm_set: AtomicBool::new(false),
                generation: crate::fork::generation(),
            })
        })
    }

    pub(crate) fn close(&self) {
        self.slots.turn_away_all();
    }

    pub(crate) fn set_alarm(self: &Arc<Self>) {
        if !self.is_alarm_set.swap(true, Ordering::AcqRel) {
            self.clock.arm(self.clock.now().after(STALL_INTERVAL), Waker::from(self.clone()));
        }
    }
}

/// While the line stands still, passes over the callers that have been woken but not polled. Their task may
/// itself be waiting in this line, as when a loop over a buffered stream of acquires takes another lock.
impl Wake for Admission {
    fn wake(self: Arc<Self>) {
        // On a runtime that is merely busy, more offers would only add to its load.
        if !self.slots.has_moved() {
            // If the next callers stall too, their runtime is behind, and further grants would only expire unused.
            if !self.has_passed_over.load(Ordering::Relaxed) {
                let freed = self.requests.stalled().iter().filter(|request| request.free_slot()).count();
                self.has_passed_over.store(freed > 0, Ordering::Relaxed);
            }
            self.slots.offer_again();
        }
        self.is_alarm_set.store(false, Ordering::SeqCst);
        if self.slots.has_line() {
            self.set_alarm();
        }
    }
}

impl AttemptSlot {
    /// Wraps a slot that has been taken from `admission`.
    pub(crate) fn new(admission: &Arc<Admission>, since: Time, admitted: Time, timeout: Duration) -> Self {
        let timeout = timeout.as_millis().try_into().unwrap_or(u32::MAX);
        Self { admission: admission.clone(), since, admitted, timeout, is_answered: false }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout.into())
    }

    /// Returns when a brief call must end, because its limit includes its wait in line.
    pub(crate) fn ends_briefly(&self) -> Time {
        if self.admitted > self.since {
            self.since.after(self.timeout().saturating_mul(self.admission.brief_timeouts))
        } else {
            Time::NEVER
        }
    }
}

impl Drop for AttemptSlot {
    fn drop(&mut self) {
        let admission = &*self.admission;
        // In a forked child, a thread of the parent may have held the mutex.
        if admission.generation != crate::fork::generation() {
            return;
        }
        let now = admission.clock.now();
        let took = now.as_nanos().saturating_sub(self.admitted.as_nanos());
        if self.is_answered && took < admission.shortest.load(Ordering::Relaxed) {
            admission.shortest.fetch_min(took, Ordering::Relaxed);
        }
        if self.is_answered && admission.has_passed_over.load(Ordering::Relaxed) {
            admission.has_passed_over.store(false, Ordering::Relaxed);
        }
        admission.slots.release(self.is_answered.then_some(now), |size| {
            if self.is_answered {
                admission.answer_time.store(took, Ordering::Relaxed);
            }
            let timeout = self.timeout();
            let shortest = admission.shortest.load(Ordering::Relaxed);
            let delay = Duration::from_nanos(took).saturating_sub(Duration::from_nanos(shortest).min(timeout / 8));
            let is_fast = self.is_answered && delay < timeout / 8;
            let is_slow = delay > timeout / 4;
            (size + usize::from(is_fast) - usize::from(is_slow)).clamp(FEWEST_SLOTS, admission.most_slots)
        });
    }
}
