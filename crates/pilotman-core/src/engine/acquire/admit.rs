//! Takes an attempt's slot from the [admission](crate::calls::admission), or waits in line for one.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::calls::admission::{Admission, AttemptSlot};
use crate::calls::budget::{Latest, MAX_TIMEOUTS};
use crate::clock::Time;
use crate::engine::{LockQueue, Wait, closed_during_wait};
use crate::select::until;
use crate::{Error, Result};

/// The admission, as the callers of one lock use it. On a backend without a server, there is none, and nobody gets or
/// needs a slot.
#[derive(Clone, Copy)]
pub(crate) struct LockAdmission<'a> {
    lock_queue: &'a LockQueue,
}

impl<'a> LockAdmission<'a> {
    pub(crate) fn of(lock_queue: &'a LockQueue) -> Self {
        Self { lock_queue }
    }

    fn shared(self) -> Option<&'a Arc<Admission>> {
        self.lock_queue.engine.admission.as_ref()
    }

    fn timeout(self) -> Duration {
        self.lock_queue.spec.operation_timeout()
    }

    /// Takes a slot if one is free and nobody waits.
    pub(crate) fn try_admit(self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.shared()?;
        if !admission.slots.try_take() {
            return None;
        }
        Some(AttemptSlot::new(admission, since, now, self.timeout()))
    }

    /// Returns a slot for a caller that has had one, and goes on with another request. It doesn't stand in line twice.
    pub(crate) fn readmit(self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.shared()?;
        admission.slots.overbook();
        Some(AttemptSlot::new(admission, since, now, self.timeout()))
    }

    /// Waits for a slot, on behalf of a caller that arrived at `since`. Returns `None` if the backend needs none.
    ///
    /// A caller that `is_brief` waits only while the server answers, and within the limit of a call. The others wait
    /// until their timeout, or until an earlier attempt [finds the server silent](Self::report_silence).
    pub(crate) async fn admit(self, since: Time, wait: Wait, is_brief: bool) -> Result<Option<AttemptSlot>> {
        let Some(admission) = self.shared() else { return Ok(None) };
        let engine = &*self.lock_queue.engine;
        // Connecting has a time limit of its own, so a brief call's limit counts from its end.
        let connecting = Latest::default();
        let deadline = || match wait {
            Wait::For(limit) => since.after(limit),
            _ if is_brief => {
                if engine.backend.ready().is_some() {
                    let latest = since.after(self.timeout().saturating_mul(MAX_TIMEOUTS));
                    connecting.advance(engine.clock.now().min(latest));
                }
                admission.brief_deadline(since.max(connecting.get()), self.timeout())
            }
            Wait::No | Wait::Forever => Time::NEVER,
        };
        let slot = loop {
            let mut place = admission.slots.place(false, since, engine.clock.now());
            let is_admitted = poll_fn(|cx| {
                if let Poll::Ready(is_admitted) = Pin::new(&mut place).poll(cx) {
                    return Poll::Ready(is_admitted);
                }
                admission.set_alarm();
                // Check only now, so that `close` either sees the place or is seen.
                if engine.is_closed() { Poll::Ready(false) } else { Poll::Pending }
            });
            match until(&engine.clock, deadline, is_admitted).await {
                Some(true) => {
                    break AttemptSlot::new(admission, since.max(connecting.get()), engine.clock.now(), self.timeout());
                }
                _ if engine.is_closed() => return Err(self.lock_queue.add_context(closed_during_wait())),
                // The caller was turned away because the server is silent, but has asked to keep trying.
                Some(false) if wait != Wait::No && self.lock_queue.spec.options.retry_unreachable => {}
                Some(false) | None => return Err(self.line_error(admission, since)),
            }
        };
        engine.check_open()?;
        if is_brief && slot.follows_silence(self.timeout()) {
            return Err(self.line_error(admission, since));
        }
        if let Wait::For(limit) = wait
            && slot.admitted.since(since) > limit / 2
        {
            // The line has taken most of the wait, so it is the cause if the wait ends without an answer.
            let error = self.line_error(admission, since);
            if slot.is_too_late(since, limit) {
                return Err(error);
            }
            self.lock_queue.contention().note_failure(error);
        }
        Ok(Some(slot))
    }

    /// Returns the error for a wait since `since` that has run out of time, if this process has a bottleneck.
    pub(crate) fn bottleneck(self, since: Time) -> Option<Error> {
        let admission = self.shared()?;
        let has_bottleneck = admission.slots.has_line() || self.lock_queue.engine.pace.is_waiting_for_pool();
        has_bottleneck.then(|| self.line_error(admission, since))
    }

    fn line_error(self, admission: &Admission, since: Time) -> Error {
        let error = self.lock_queue.engine.pace.queue_error(since, admission.slots.last_answer(), self.timeout());
        self.lock_queue.add_context(error)
    }

    /// Reports an attempt that has failed for its callers. Those in line share its fate if the server is silent.
    pub(crate) fn report_silence(self, error: &Error) {
        if let Some(admission) = self.shared()
            && error.is_outage()
        {
            admission.slots.turn_away(self.lock_queue.engine.clock.now(), self.timeout());
        }
    }
}
