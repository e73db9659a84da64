//! Admits new attempts to a server in bounded numbers, so that they can't delay renewals and releases, which are never
//! held back. The other callers wait in line, before they have spent any memory on a request or a task.
//!
//! An [`AttemptSlot`] covers one request. It ends with the answer, or when the attempt begins to wait for a rival
//! or to pause. The number of slots follows the server's speed, which keeps the requests in flight well within their
//! timeout.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use super::batches::DEFAULT_BATCH_SIZE;
use super::budget::{Latest, MAX_TIMEOUTS};
use super::deadlines::Deadlines;
use super::select::until;
use super::slots::Slots;
use super::{LockQueue, Wait, closed_during_wait};
use crate::clock::{Clock, Time};
use crate::{Capabilities, Error, Result};

/// A quiet program never needs more.
const INITIAL_SLOTS: usize = 64;
const FEWEST_SLOTS: usize = 16;
/// How long a caller whose future isn't polled can keep others waiting.
const STALL_INTERVAL: Duration = Duration::from_millis(20);

pub(super) struct Admission {
    slots: Slots,
    most_slots: usize,
    clock: Arc<dyn Clock>,
    /// The requests that run in callers' futures.
    requests: Arc<Deadlines>,
    /// How long the last answer took, in nanoseconds.
    answer_time: AtomicU64,
    /// The shortest such time, which is due to the server's distance and not to its load.
    shortest: AtomicU64,
    /// For how many operation timeouts a brief call lasts, if it has to wait in line.
    brief_timeouts: u32,
    /// Whether slots were taken from stalled callers, and no caller has received an answer since.
    has_passed_over: AtomicBool,
    is_alarm_set: AtomicBool,
    generation: u32,
}

/// The right to send one request of an attempt.
pub(super) struct AttemptSlot {
    admission: Arc<Admission>,
    /// When the attempt began to wait for it.
    pub(super) since: Time,
    pub(super) admitted: Time,
    /// In milliseconds, which keeps acquire futures small.
    timeout: u32,
    pub(super) is_answered: bool,
}

impl Admission {
    /// Returns `None` if the backend takes any number of attempts at once.
    pub(super) fn new(can: &Capabilities, clock: &Arc<dyn Clock>, requests: &Arc<Deadlines>) -> Option<Arc<Self>> {
        can.bounds_attempts.then(|| {
            Arc::new(Self {
                slots: Slots::new(INITIAL_SLOTS),
                most_slots: can.batch_size.unwrap_or(DEFAULT_BATCH_SIZE).max(INITIAL_SLOTS),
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

    pub(super) fn close(&self) {
        self.slots.turn_away_all();
    }

    fn set_alarm(self: &Arc<Self>) {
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
    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout.into())
    }

    /// Returns when a brief call must end, because its limit includes its wait in line.
    pub(super) fn ends_briefly(&self) -> Time {
        match self.admitted > self.since {
            true => self.since.after(self.timeout().saturating_mul(self.admission.brief_timeouts)),
            false => Time::NEVER,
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
            let (timeout, shortest) = (self.timeout(), admission.shortest.load(Ordering::Relaxed));
            let delay = Duration::from_nanos(took).saturating_sub(Duration::from_nanos(shortest).min(timeout / 8));
            let (is_fast, is_slow) = (self.is_answered && delay < timeout / 8, delay > timeout / 4);
            (size + usize::from(is_fast) - usize::from(is_slow)).clamp(FEWEST_SLOTS, admission.most_slots)
        });
    }
}

impl LockQueue {
    fn slot(&self, admission: &Arc<Admission>, since: Time, admitted: Time) -> AttemptSlot {
        let timeout = self.spec.operation_timeout().as_millis().try_into().unwrap_or(u32::MAX);
        AttemptSlot { admission: admission.clone(), since, admitted, timeout, is_answered: false }
    }

    /// Takes a slot if one is free and nobody waits.
    pub(super) fn try_admit(&self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.engine.admission.as_ref().filter(|admission| admission.slots.try_take())?;
        Some(self.slot(admission, since, now))
    }

    /// Returns a slot for a caller that has had one, and goes on with another request. It doesn't stand in line twice.
    pub(super) fn readmit(&self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.engine.admission.as_ref()?;
        admission.slots.overbook();
        Some(self.slot(admission, since, now))
    }

    /// Waits for a slot, on behalf of a caller that arrived at `since`. Returns `None` if the backend needs none.
    ///
    /// A caller that `is_brief` waits only while the server answers, and within the limit of a call. The others wait
    /// until their timeout, or until an earlier attempt [finds the server silent](Self::report_silence).
    pub(super) async fn admit(&self, since: Time, wait: Wait, is_brief: bool) -> Result<Option<AttemptSlot>> {
        let (engine, timeout) = (&*self.engine, self.spec.operation_timeout());
        let Some(admission) = &engine.admission else { return Ok(None) };
        // Connecting has a time limit of its own, so a brief call's limit counts from its end.
        let connecting = Latest::default();
        let deadline = || match wait {
            Wait::For(limit) => since.after(limit),
            _ if is_brief => {
                if engine.backend.ready().is_some() {
                    connecting.advance(engine.clock.now().min(since.after(timeout.saturating_mul(MAX_TIMEOUTS))));
                }
                let since = since.max(connecting.get());
                let ends = since.after(timeout.saturating_mul(admission.brief_timeouts));
                ends.min(admission.slots.last_answer().max(since).after(timeout))
            }
            Wait::No | Wait::Forever => Time::NEVER,
        };
        let slot = loop {
            let mut place = admission.slots.place(false, since, engine.clock.now());
            // Check only now, so that `close` either sees the place or is seen.
            let admitted = poll_fn(|cx| {
                let poll = Pin::new(&mut place).poll(cx);
                if poll.is_pending() {
                    admission.set_alarm();
                }
                if poll.is_pending() && engine.is_closed() { false.into() } else { poll }
            });
            match until(&engine.clock, deadline, admitted).await {
                Some(true) => break self.slot(admission, since.max(connecting.get()), engine.clock.now()),
                _ if engine.is_closed() => return Err(self.add_context(closed_during_wait())),
                Some(false) if wait != Wait::No && self.spec.options.retry_unreachable => {}
                Some(false) | None => return Err(self.line_error(admission, since)),
            }
        };
        engine.check_open()?;
        if is_brief && slot.admitted.since(admission.slots.last_answer().max(slot.since)) > timeout / 2 {
            // The slot's last request got no answer either, and another timeout would double this call's limit.
            return Err(self.line_error(admission, since));
        }
        if let Wait::For(limit) = wait
            && slot.admitted.since(since) > limit / 2
        {
            // Under a lasting overload, the first in line is always about to time out. If such callers were served,
            // every answer would come too late.
            let needed = Duration::from_nanos(admission.answer_time.load(Ordering::Relaxed)) * 2;
            let error = self.line_error(admission, since);
            if slot.admitted.after(needed.min(limit / 10)) > since.after(limit) {
                return Err(error);
            }
            self.note_failure(error);
        }
        Ok(Some(slot))
    }

    /// Returns the error for a wait since `since` that has run out of time, if this process has a bottleneck.
    pub(super) fn bottleneck(&self, since: Time) -> Option<Error> {
        let admission = self.engine.admission.as_ref()?;
        (admission.slots.has_line() || self.engine.pace.is_waiting_for_pool())
            .then(|| self.line_error(admission, since))
    }

    fn line_error(&self, admission: &Admission, since: Time) -> Error {
        let is_moving = admission.slots.last_answer() > since;
        self.add_context(self.engine.pace.queue_error(is_moving, self.spec.operation_timeout()))
    }

    /// Reports an attempt that has failed for its callers. Those in line share its fate if the server is silent.
    pub(super) fn report_silence(&self, error: &Error) {
        if let Some(admission) = self.engine.admission.as_ref().filter(|_| error.is_outage()) {
            admission.slots.turn_away(self.engine.clock.now(), self.spec.operation_timeout());
        }
    }
}
