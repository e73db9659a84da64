//! Takes an attempt's slot from the [admission](crate::calls::admission), or waits in line for one.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::calls::admission::{Admission, AttemptSlot};
use crate::calls::budget::{Latest, MAX_TIMEOUTS};
use crate::clock::Time;
use crate::engine::{LockQueue, Wait, closed_during_wait};
use crate::select::until;
use crate::{Error, Result};

impl LockQueue {
    fn slot(&self, admission: &Arc<Admission>, since: Time, admitted: Time) -> AttemptSlot {
        AttemptSlot::new(admission, since, admitted, self.spec.operation_timeout())
    }

    /// Takes a slot if one is free and nobody waits.
    pub(crate) fn try_admit(&self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.engine.admission.as_ref().filter(|admission| admission.slots.try_take())?;
        Some(self.slot(admission, since, now))
    }

    /// Returns a slot for a caller that has had one, and goes on with another request. It doesn't stand in line twice.
    pub(crate) fn readmit(&self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.engine.admission.as_ref()?;
        admission.slots.overbook();
        Some(self.slot(admission, since, now))
    }

    /// Waits for a slot, on behalf of a caller that arrived at `since`. Returns `None` if the backend needs none.
    ///
    /// A caller that `is_brief` waits only while the server answers, and within the limit of a call. The others wait
    /// until their timeout, or until an earlier attempt [finds the server silent](Self::report_silence).
    pub(crate) async fn admit(&self, since: Time, wait: Wait, is_brief: bool) -> Result<Option<AttemptSlot>> {
        let engine = &*self.engine;
        let timeout = self.spec.operation_timeout();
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
    pub(crate) fn bottleneck(&self, since: Time) -> Option<Error> {
        let admission = self.engine.admission.as_ref()?;
        (admission.slots.has_line() || self.engine.pace.is_waiting_for_pool())
            .then(|| self.line_error(admission, since))
    }

    fn line_error(&self, admission: &Admission, since: Time) -> Error {
        let last_answer = admission.slots.last_answer();
        self.add_context(self.engine.pace.queue_error(since, last_answer, self.spec.operation_timeout()))
    }

    /// Reports an attempt that has failed for its callers. Those in line share its fate if the server is silent.
    pub(crate) fn report_silence(&self, error: &Error) {
        if let Some(admission) = self.engine.admission.as_ref().filter(|_| error.is_outage()) {
            admission.slots.turn_away(self.engine.clock.now(), self.spec.operation_timeout());
        }
    }
}
