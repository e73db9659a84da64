//! Takes an attempt's slot from the [admission](crate::calls::admission), or waits in line for one.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use super::call_deadline::{CallDeadline, Snapshot, Step, Wakeup, WakeupCause};
use super::extension::Extension;
use crate::backend::{BackendError, Effect, Purpose, operation_timeout};
use crate::calls::admission::{Admission, AttemptSlot};
use crate::calls::lateness::{LATE, unpolled_error};
use crate::calls::slots::Place;
use crate::clock::{Sleep, Time};
use crate::engine::{Engine, LockQueue, Wait, closed_during_wait};
use crate::{Error, LockOptions, Name, Result};

/// The admission, as the callers of one lock use it. On a backend without a server, there is none, and nobody gets or
/// needs a slot.
#[derive(Clone, Copy)]
pub(crate) struct LockAdmission<'a> {
    engine: &'a Engine,
    name: &'a Name,
    timeout: Duration,
    retries_unreachable: bool,
}

impl<'a> LockAdmission<'a> {
    pub(crate) fn of(lock_queue: &'a LockQueue) -> Self {
        let LockQueue { engine, spec, .. } = lock_queue;
        Self {
            engine,
            name: &spec.target.name,
            timeout: spec.operation_timeout(),
            retries_unreachable: spec.options.retry_unreachable,
        }
    }

    pub(super) fn unprepared(engine: &'a Engine, name: &'a Name, options: &LockOptions) -> Self {
        let timeout = operation_timeout(options.operation_timeout, engine.lease_for(options));
        Self { engine, name, timeout, retries_unreachable: options.retry_unreachable }
    }

    fn shared(self) -> Option<&'a Arc<Admission>> {
        self.engine.admission.as_ref()
    }

    /// Takes a slot if one is free and nobody waits.
    pub(crate) fn try_admit(self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.shared()?;
        if !admission.slots.try_take() {
            return None;
        }
        Some(AttemptSlot::new(admission, since, now, self.timeout))
    }

    /// Returns a slot for a caller that has had one, and goes on with another request. It doesn't stand in line twice.
    pub(crate) fn readmit(self, since: Time, now: Time) -> Option<AttemptSlot> {
        let admission = self.shared()?;
        admission.slots.overbook();
        Some(AttemptSlot::new(admission, since, now, self.timeout))
    }

    /// Waits for a slot, on behalf of a caller that arrived at `since`. Returns `None` if the backend needs none.
    ///
    /// A caller that `is_brief` waits only while the server answers, and within the limit of a call. The others wait
    /// until their timeout, or until an earlier attempt [finds the server silent](Self::report_silence).
    pub(crate) async fn admit(self, since: Time, wait: Wait, is_brief: bool) -> Result<Option<AttemptSlot>> {
        self.admit_extended(since, wait, is_brief, &mut Extension::none()).await
    }

    /// Like [`Self::admit`], for a caller that needs to know the time that its late polls have given it.
    pub(super) async fn admit_extended(
        self,
        since: Time,
        wait: Wait,
        is_brief: bool,
        extension: &mut Extension,
    ) -> Result<Option<AttemptSlot>> {
        let Some(admission) = self.shared() else { return Ok(None) };
        let engine = self.engine;

        let mut deadline = CallDeadline::new(since, wait, is_brief, self.timeout, extension);
        let mut place = admission.slots.place(false, since, engine.clock.now());
        let _timed = wait.limit().map(|_| admission.count_timed_caller());
        let mut is_passed_over = false;
        let (slot, is_used_up) = loop {
            let wakes_at = deadline.begin_sleep(self.snapshot(admission, is_brief));
            let mut timer = Sleep::until(engine.clock.clone(), wakes_at);
            let cause = poll_fn(|cx| match self.poll_place(admission, &mut place, cx) {
                Poll::Ready(true) => Poll::Ready(WakeupCause::Slot),
                Poll::Ready(false) => Poll::Ready(WakeupCause::TurnedAway),
                Poll::Pending => Pin::new(&mut timer).poll(cx).map(|()| WakeupCause::Timer),
            })
            .await;

            let wakeup = Wakeup { cause, timer: timer.deadline(), late_poll: place.late_poll.take() };
            let seen = self.snapshot(admission, is_brief);
            match deadline.end_sleep(wakeup, seen) {
                Step::Admitted { since, is_used_up } => {
                    let slot = AttemptSlot::new(admission, since, seen.now, self.timeout);
                    if is_passed_over || !wait.limit().is_some_and(|limit| slot.is_better_spent_on_others(limit)) {
                        break (slot, is_used_up);
                    }
                    // The caller stays in line behind all others, because the line may soon end, as after a stall.
                    // Of those who are passed over, the latest goes first, because it has the best chance.
                    is_passed_over = true;
                    let rank = Time::from_nanos(Time::NEVER.as_nanos() - since.as_nanos());
                    place = admission.slots.place(false, rank, seen.now);
                }
                _ if engine.is_closed() => return Err(self.engine.add_context(self.name, closed_during_wait())),
                // The caller was turned away because the server is silent, but has asked to keep trying.
                Step::TurnedAway if wait != Wait::No && self.retries_unreachable => {
                    place = admission.slots.place(false, since, seen.now);
                }
                Step::Stay => {}
                Step::Unpolled => return Err(self.unpolled_error()),
                Step::TurnedAway | Step::TimedOut => return Err(self.line_error(admission, since)),
            }
        };

        // The engine may have closed in the meantime, or the server may have fallen silent.
        engine.check_open()?;
        if is_used_up {
            return Err(self.unpolled_error());
        }
        if is_brief && slot.follows_silence(self.timeout) {
            return Err(self.line_error(admission, since));
        }
        Ok(Some(slot))
    }

    fn snapshot(self, admission: &Admission, is_brief: bool) -> Snapshot {
        let is_connecting = is_brief && self.engine.backend.ready(Purpose::Hold).is_some();
        Snapshot { now: self.engine.clock.now(), line: admission.line(), is_connecting }
    }

    /// Resolves to whether the caller has got a slot.
    fn poll_place(self, admission: &Arc<Admission>, place: &mut Place<'_>, cx: &mut Context<'_>) -> Poll<bool> {
        if let Poll::Ready(is_admitted) = Pin::new(place).poll(cx) {
            return Poll::Ready(is_admitted);
        }
        admission.set_alarm();
        // Check only after joining the line. Otherwise `close` could empty the line between the check and the joining,
        // and would never wake this caller.
        if self.engine.is_closed() { Poll::Ready(false) } else { Poll::Pending }
    }

    /// If the line has taken most of a wait, it is the cause if that wait ends without an answer. Returns that cause.
    /// Fails with it if the answer would come too late.
    pub(super) fn check_time_left(self, slot: &AttemptSlot, since: Time, limit: Duration) -> Result<Option<Error>> {
        let Some(admission) = self.shared() else { return Ok(None) };
        if slot.admitted.since(since) <= limit / 2 {
            return Ok(None);
        }
        let error = self.line_error(admission, since);
        if slot.is_too_late(since, limit) { Err(error) } else { Ok(Some(error)) }
    }

    /// Returns the error for a wait since `since` that has run out of time, if this process has a bottleneck.
    pub(crate) fn bottleneck(self, since: Time) -> Option<Error> {
        let admission = self.shared()?;
        let has_bottleneck = admission.slots.has_line() || self.engine.pace.is_waiting_for_pool();
        has_bottleneck.then(|| self.line_error(admission, since))
    }

    /// Returns whether the server has answered an attempt of this process within the last operation timeout.
    pub(super) fn is_answering(self) -> bool {
        let now = self.engine.clock.now();
        self.shared().is_some_and(|admission| admission.slots.last_answer() > now.before(self.timeout))
    }

    /// Returns whether callers that weren't polled have used up the time of a call that began at `since`.
    pub(super) fn is_behind_unpolled(self, since: Time) -> bool {
        let now = self.engine.clock.now();
        let waited = now.since(since).min(self.timeout);
        self.shared().is_some_and(|admission| {
            let line = admission.line();
            line.has_stalled_since(now.before(waited / 2)) && !line.is_silent_for(LATE)
        })
    }

    fn unpolled_error(self) -> Error {
        self.engine.add_context(self.name, unpolled_error().with_effect(Effect::None))
    }

    fn line_error(self, admission: &Admission, since: Time) -> Error {
        if self.is_behind_unpolled(since) {
            return self.unpolled_error();
        }
        let error = self.engine.pace.queue_error(since, admission.slots.last_answer(), self.timeout);
        self.engine.add_context(self.name, error)
    }

    /// Reports an attempt that has failed for its callers. Those in line share its fate if the server is silent.
    pub(crate) fn report_silence(self, error: &Error) {
        if let Some(admission) = self.shared()
            && error.is_outage()
        {
            admission.slots.turn_away(self.engine.clock.now(), self.timeout);
        }
    }
}
