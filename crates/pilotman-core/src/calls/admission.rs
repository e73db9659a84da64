//! Admits new attempts to a server in bounded numbers, so that they can't delay renewals and releases, which are never
//! held back. The other callers wait in line, before they have spent any memory on a request or a task.
//!
//! An [`AttemptSlot`] covers one request. It ends with the answer, or when the attempt begins to wait for a rival
//! or to pause. The [`SlotCount`] follows the server's speed, which keeps the requests in flight well within their
//! timeout.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Wake, Waker};
use std::time::Duration;

use super::budget::{Latest, MAX_TIMEOUTS};
use super::deadlines::{Deadlines, Timed};
use super::slots::{EndedRequest, SlotCount, Slots};
use crate::backend::Tuning;
use crate::clock::{Clock, Time};

/// How long callers whose futures aren't polled can keep the line from moving.
const STALL_INTERVAL: Duration = Duration::from_millis(20);
/// A caller is *starved* once it has gone unpolled for this many intervals. A runtime that keeps up is much quicker.
const STARVED_INTERVALS: u32 = 5;
/// So many starved callers show that their runtime is behind. A few may just be parked in a `select!`.
const MANY_STARVED: usize = 8;
/// A longer line than this comes from an overload, and not from an ordinary buffered stream.
const LONG_LINE: usize = 512;

pub(crate) struct Admission {
    pub(crate) slots: Slots,
    clock: Arc<dyn Clock>,
    /// The requests that run in callers' futures.
    requests: Arc<Deadlines>,
    /// For how many operation timeouts a brief call lasts, if it has to wait in line.
    brief_timeouts: u32,
    /// Whether slots were taken from *stalled* callers, which were woken but not polled, and no caller has received an
    /// answer since. It guards no other data: a stale value only shifts by one alarm when slots are next taken from
    /// them.
    has_passed_over: AtomicBool,
    /// When the line was last held up by callers that weren't polled.
    last_stall: Latest,
    /// The longest that a request has waited in vain since the last reply, in nanoseconds. It guards no other data.
    silence: AtomicU64,
    /// How many callers in line have a timeout. It guards no other data.
    timed_callers: AtomicUsize,
    /// Keeps the callers in line from setting an alarm each.
    is_alarm_set: AtomicBool,
    /// The fork generation, which differs in a forked child.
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
    pub(crate) reply: Reply,
}

/// Counts a caller that stands in line with a timeout.
pub(crate) struct TimedCaller<'a>(&'a Admission);

impl Drop for TimedCaller<'_> {
    fn drop(&mut self) {
        self.0.timed_callers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// What has become of the reply to a slot's request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reply {
    Read,
    /// The request has expired because its caller wasn't polled.
    Unread,
    Missing,
}

/// The state of an [`Admission`] and its line at one moment.
#[derive(Clone, Copy)]
pub(crate) struct LineState {
    pub(crate) length: usize,
    pub(crate) last_answer: Time,
    pub(crate) last_stall: Time,
    pub(crate) silence: Duration,
    pub(crate) brief_timeouts: u32,
}

impl LineState {
    /// Returns when a brief call leaves the line: at its limit, or once the server has been silent for a timeout.
    pub(crate) fn brief_deadline(&self, since: Time, timeout: Duration) -> Time {
        let limit_end = since.after(timeout.saturating_mul(self.brief_timeouts));
        let silence_end = self.last_answer.max(since).after(timeout);
        limit_end.min(silence_end)
    }

    /// Returns whether callers that weren't polled have held the line up after `time`.
    pub(crate) fn has_stalled_since(&self, time: Time) -> bool {
        self.last_stall > time
    }

    pub(crate) fn is_long(&self) -> bool {
        self.length > LONG_LINE
    }

    /// Returns whether a request has waited in vain for most of `timeout`, and none has had a reply since.
    pub(crate) fn is_silent_for(&self, timeout: Duration) -> bool {
        self.silence > timeout / 2
    }
}

impl Admission {
    /// Returns `None` if the backend takes any number of attempts at once.
    pub(crate) fn new(tuning: &Tuning, clock: &Arc<dyn Clock>, requests: &Arc<Deadlines>) -> Option<Arc<Self>> {
        tuning.bounds_attempts.then(|| {
            Arc::new(Self {
                slots: Slots::with_count(SlotCount::adaptive(tuning.batch_limit()), Some(clock.clone())),
                clock: clock.clone(),
                requests: requests.clone(),
                brief_timeouts: if tuning.queues_single_attempts { MAX_TIMEOUTS } else { 1 },
                has_passed_over: AtomicBool::new(false),
                last_stall: Latest::default(),
                silence: AtomicU64::new(0),
                timed_callers: AtomicUsize::new(0),
                is_alarm_set: AtomicBool::new(false),
                generation: crate::fork::generation(),
            })
        })
    }

    pub(crate) fn close(&self) {
        self.slots.turn_away_all();
    }

    pub(crate) fn line(&self) -> LineState {
        let (length, last_answer) = self.slots.line_length_and_last_answer();
        LineState {
            length,
            last_answer,
            last_stall: self.last_stall.get(),
            silence: Duration::from_nanos(self.silence.load(Ordering::Relaxed)),
            brief_timeouts: self.brief_timeouts,
        }
    }

    pub(crate) fn count_timed_caller(&self) -> TimedCaller<'_> {
        self.timed_callers.fetch_add(1, Ordering::Relaxed);
        TimedCaller(self)
    }

    /// Returns whether most of the line has a timeout. The caller that asks is counted, but has left the line.
    fn is_line_mostly_timed(&self) -> bool {
        let others = self.timed_callers.load(Ordering::Relaxed).saturating_sub(1);
        others * 2 > self.line().length
    }

    /// Reads each flag first, because a write on each answer would make the processors fight over it.
    fn note_reply(&self, reply: Reply, took: Duration, now: Time) {
        match reply {
            Reply::Missing => _ = self.silence.fetch_max(Time::ZERO.after(took).as_nanos(), Ordering::Relaxed),
            // This doesn't end a silence, because the wakeup may have come from a timer of the backend.
            Reply::Unread => self.last_stall.advance(now),
            Reply::Read => {
                if self.silence.load(Ordering::Relaxed) > 0 {
                    self.silence.store(0, Ordering::Relaxed);
                }
                if self.has_passed_over.load(Ordering::Relaxed) {
                    self.has_passed_over.store(false, Ordering::Relaxed);
                }
            }
        }
    }

    /// Arranges a look for stalled callers.
    pub(crate) fn set_alarm(self: &Arc<Self>) {
        if !self.is_alarm_set.swap(true, Ordering::AcqRel) {
            self.clock.arm(self.clock.now().after(STALL_INTERVAL), Waker::from(self.clone()));
        }
    }

    /// Passes over the callers that have been woken but not polled. Their task may itself be waiting in this line, as
    /// when a loop over a buffered stream of acquires takes another lock.
    fn pass_over(&self, stalled: &[Arc<dyn Timed>]) {
        // If the next callers stall too, their runtime is behind, and further grants would only expire unused.
        if !self.has_passed_over.load(Ordering::Relaxed) {
            let mut has_freed = false;
            for request in stalled {
                has_freed |= request.free_slot();
            }
            self.has_passed_over.store(has_freed, Ordering::Relaxed);
        }
        self.slots.offer_again();
    }
}

/// The alarm, which looks for stalled callers while there is a line or the offers are paced.
impl Wake for Admission {
    fn wake(self: Arc<Self>) {
        let stalled = self.requests.stalled();
        // On a runtime that is merely busy, more offers would only add to its load.
        if !self.slots.has_moved() {
            self.pass_over(&stalled);
        }

        // A runtime prefers the tasks that its own threads wake. So callers that pass their slots on to each other can
        // starve the holders, whose releases then pile up. While earlier callers go unpolled, only this alarm makes
        // offers. It runs on another thread, so those whom it wakes get in line behind the starved tasks.
        let mut starved = 0;
        for request in &stalled {
            if request.note_stall() >= STARVED_INTERVALS {
                starved += 1;
            }
        }
        let is_paced = starved >= MANY_STARVED;
        self.slots.pace(is_paced);

        let now = self.clock.now();
        if is_paced || self.slots.has_ignored_offers(MANY_STARVED, now) {
            self.last_stall.advance(now);
        }

        // Clear the flag before looking at the line. In the other order, a caller that joins in between would find the
        // flag still set and leave the alarm to us, who saw no line. Nobody would set it.
        self.is_alarm_set.store(false, Ordering::SeqCst);
        if is_paced || self.slots.has_line() {
            self.set_alarm();
        }
    }
}

impl AttemptSlot {
    /// Wraps a slot that has been taken from `admission`.
    pub(crate) fn new(admission: &Arc<Admission>, since: Time, admitted: Time, timeout: Duration) -> Self {
        let timeout = timeout.as_millis().try_into().unwrap_or(u32::MAX);
        Self { admission: admission.clone(), since, admitted, timeout, reply: Reply::Missing }
    }

    fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout.into())
    }

    pub(crate) fn has_line_behind(&self) -> bool {
        self.admission.slots.has_line()
    }

    /// Returns whether the server had been silent for most of a timeout when this slot became free. Its last request
    /// then got no answer, and waiting out another timeout would double a brief call's limit.
    pub(crate) fn follows_silence(&self, timeout: Duration) -> bool {
        let line = self.admission.line();
        let silent_since = line.last_answer.max(self.since);
        // While the callers ahead aren't polled, even a healthy server gives no answers.
        let is_explained = line.has_stalled_since(silent_since) && !line.is_silent_for(timeout);
        self.admitted.since(silent_since) > timeout / 2 && !is_explained
    }

    /// Returns whether the answer would probably come after the end of a wait of `limit`, and others need the slot.
    ///
    /// Under a lasting overload, the first in line is always about to time out. If such callers were served, every answer
    /// would come too late. But the forecast can be wrong, so a caller doesn't yield to a line that can wait.
    pub(crate) fn is_better_spent_on_others(&self, limit: Duration) -> bool {
        // Answers vary, so allow for half as much again as the last one.
        let answered = self.admitted.after(self.admission.slots.answer_time() * 3 / 2);
        answered > self.since.after(limit) && self.has_line_behind() && self.admission.is_line_mostly_timed()
    }

    /// Returns whether a wait of `limit` has so little time left that its request isn't worth sending.
    pub(crate) fn is_too_late(&self, since: Time, limit: Duration) -> bool {
        // Answers vary, so allow for twice the last one. But no caller gives up more than a tenth of its wait.
        let needed = (self.admission.slots.answer_time() * 2).min(limit / 10);
        self.admitted.after(needed) > since.after(limit)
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
        let took = now.since(self.admitted);
        admission.note_reply(self.reply, took, now);
        let is_answered = self.reply == Reply::Read;
        let request = EndedRequest { took, timeout: self.timeout(), is_answered };
        admission.slots.release(is_answered.then_some(now), Some(request));
    }
}
