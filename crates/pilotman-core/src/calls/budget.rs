//! The time limit of a call to the backend. It applies to one request, and starts again with each answer.
//!
//! Several threads may work for one call. Each atomic here is a single time, count or flag that guards no other data,
//! so all use relaxed ordering. A stale value only lets a timer look again, or end a call that was about to time out.

mod queueing;
mod shared;

use std::cell::Cell;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

pub(crate) use queueing::Latest;
pub(crate) use queueing::Queueing;
use queueing::{Progress, Waits};

use super::admission::AttemptSlot;
use crate::backend::{BackendError, Cause};
use crate::clock::{Clock, Time};
use crate::select::{until, within};
use crate::{Error, Result};

/// A call ends after this many timeouts even if answers keep arriving, so that a backend can't retry forever.
pub(crate) const MAX_TIMEOUTS: u32 = 16;
/// A cleanup counts as stuck only after this many round trips without an answer.
const SILENT_ROUND_TRIPS: u32 = 4;
/// After its own requests have timed out, a backend gets a sixteenth of the timeout to return the answers that it has.
const GRACE_DIVISOR: u32 = 16;
/// The estimate of the round trip rises by a quarter of the difference, so that one stall doesn't inflate it.
const RISE_DIVISOR: u64 = 4;

thread_local! {
    static CURRENT: Cell<Option<Arc<Call>>> = const { Cell::new(None) };
}

/// The time limit of the engine's call that is being polled.
///
/// The engine drops a call that gets no answer within the [operation timeout](crate::LockOptions::operation_timeout).
/// A backend whose calls send one request needs nothing more. If a call sends a chain or a batch of requests, use the
/// budget to give each of them a whole timeout. No call lasts longer than 16 timeouts, apart from its
/// waits inside this process.
///
/// ```
/// # use pilotman_core::{Result, backend::Budget};
/// # async fn read() -> Result<u64> { Ok(1) }
/// # async fn write(_: u64) -> Result<()> { Ok(()) }
/// async fn increment() -> Result<()> {
///     let budget = Budget::current();
///     let value = budget.request(read()).await?;
///     budget.request(write(value + 1)).await
/// }
/// # pollster::block_on(increment()).unwrap();
/// ```
#[derive(Clone)]
pub struct Budget(Option<Arc<Call>>);

impl Budget {
    /// Returns the budget of the call that is being polled. Clones can move to other tasks. Outside a call, the budget
    /// has no limit.
    pub fn current() -> Self {
        let call = replace_current(None);
        replace_current(call.clone());
        Self(call)
    }

    /// Makes this the current budget of `work`, which is to run in another task.
    pub async fn scope<F: Future>(self, work: F) -> F::Output {
        match &self.0 {
            Some(call) => call.scope(work).await,
            None => work.await,
        }
    }

    /// Reports an answer of the server. The timeout starts again.
    pub fn restart(&self) {
        if let Some(call) = &self.0 {
            call.restart();
        }
    }

    /// Reports that the server is alive but busy, and that the call goes on after `pause`. The timeout starts again then,
    /// and even a `close` in a hurry allows it for each further answer.
    pub fn allow_pause(&self, pause: Duration) {
        let Some(call) = &self.0 else { return };
        if !pause.is_zero() {
            call.free_slot(true);
        }
        if call.kind == CallKind::Unlimited {
            return;
        }
        call.restarted.advance(call.pace.clock.now().after(pause));
        call.is_busy.store(true, Ordering::Relaxed);
        call.restart();
    }

    /// Like [`Self::restart`], for a request that went out at `sent`. Also measures the
    /// [round trip](crate::Locks::round_trip).
    pub fn answered(&self, sent: Time) {
        if let Some(call) = &self.0 {
            let now = call.restart();
            let round_trip = now.as_nanos().saturating_sub(sent.as_nanos());
            call.shortest.fetch_min(round_trip, Ordering::Relaxed);
        }
    }

    /// Runs one request, and reports its answer.
    ///
    /// # Errors
    ///
    /// The request's error, or `Unavailable` if the call gets no answer within the timeout. The engine then waits for
    /// the call to return, so the answers to the other requests of a batch count. In a call without a time limit, such
    /// as a wait or an inspection, the timeout counts from the start of the request.
    pub async fn request<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let Some(call) = &self.0 else { return request.await };
        call.has_requests.store(true, Ordering::Relaxed);
        let sent = call.pace.clock.now();
        let deadline = || if call.kind == CallKind::Unlimited { call.timeout_ends(sent) } else { call.deadline() };
        let answer = if sent < deadline() { until(&call.pace.clock, deadline, request).await } else { None };
        let answer = answer.unwrap_or_else(|| Err(call.timeout_error()));
        if !answer.as_ref().is_err_and(Error::is_outage) {
            self.answered(sent);
        }
        answer
    }
}

impl fmt::Debug for Budget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Budget").field("timeout", &self.0.as_ref().map(|call| call.timeout)).finish()
    }
}

/// Returns the error for a request that timed out.
pub(crate) fn no_answer(limit: Duration) -> Error {
    Error::unanswered(format!("the backend gave no answer within {limit:?}"))
        .with_advice("check that it is running and reachable; if it is only slow, raise operation-timeout")
}

/// Returns the error for a call that has run out of time inside this process, while the server answers.
pub(crate) fn behind_own_requests() -> Error {
    Error::unavailable("the call ran out of time behind this process's own lock requests")
        .with_advice("the server is answering; wait longer, or ask for fewer locks at once")
        .with_cause(Cause::OwnRequests)
}

/// Guards can be released while a thread's local values are being destroyed. Those calls have no current budget.
fn replace_current(call: Option<Arc<Call>>) -> Option<Arc<Call>> {
    CURRENT.try_with(|current| current.replace(call)).ok().flatten()
}

/// What the calls of one engine have shown about the backend's speed.
pub(crate) struct Pace {
    clock: Arc<dyn Clock>,
    /// The estimated round trip, in nanoseconds. Zero until the first measurement.
    round_trip: AtomicU64,
    /// The last answer to a cleanup.
    last_cleanup: Latest,
    /// Until when silence is no sign of a stuck cleanup.
    busy_until: Latest,
    progress: Progress,
}

impl Pace {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Arc<Self> {
        Arc::new(Self {
            clock,
            round_trip: AtomicU64::new(0),
            last_cleanup: Latest::default(),
            busy_until: Latest::default(),
            progress: Progress::default(),
        })
    }

    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_nanos(self.round_trip.load(Ordering::Relaxed))
    }

    /// Runs `work` for as long as cleanups get answers. Returns `None` after a silence of `limit`, or of a few round
    /// trips if that is longer.
    pub(crate) async fn while_cleaning_up<F: Future>(&self, limit: Duration, work: F) -> Option<F::Output> {
        let began = self.clock.now();
        let last_answer = || began.max(self.last_cleanup.get());
        let silence_ends = || last_answer().after(limit.max(self.round_trip() * SILENT_ROUND_TRIPS));
        until(&self.clock, || silence_ends().max(self.busy_until.get()), work).await
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallKind {
    /// It ends after one timeout without an answer.
    Limited,
    /// A limited call that `close` waits for.
    Cleanup,
    /// Only its single requests have a time limit.
    Unlimited,
}

/// The engine's side of a [`Budget`].
pub(crate) struct Call {
    pace: Arc<Pace>,
    kind: CallKind,
    pub(crate) timeout: Duration,
    began: Time,
    /// The caller's own deadline.
    ends: Time,
    /// The time of the last answer, from which the timeout counts.
    restarted: Latest,
    /// The last [late](super::lateness) poll, if the call runs in the caller's future.
    late_poll: Latest,
    waits: Waits,
    /// What [admission](super::admission) has given to an attempt.
    slot: Mutex<Option<AttemptSlot>>,
    /// The shortest round trip that the backend has reported, in nanoseconds.
    shortest: AtomicU64,
    /// Whether the backend uses [`Budget::request`], and so ends the call by itself.
    has_requests: AtomicBool,
    /// Whether the backend has called [`Budget::allow_pause`].
    is_busy: AtomicBool,
    /// Whether [`Self::measure`] has run, so that a call gives only one sample.
    is_measured: AtomicBool,
    /// The calls that [share](shared) this one's request.
    members: Vec<Arc<Call>>,
}

impl Call {
    /// Starts a call that is [brief](Queueing::patience).
    pub(crate) fn new(pace: &Arc<Pace>, kind: CallKind, timeout: Duration) -> Arc<Self> {
        Self::with(pace, kind, timeout, Queueing::default(), Time::NEVER)
    }

    pub(crate) fn ending_by(pace: &Arc<Pace>, kind: CallKind, timeout: Duration, ends: Time) -> Arc<Self> {
        Self::with(pace, kind, timeout, Queueing::default(), ends)
    }

    pub(crate) fn queueing(pace: &Arc<Pace>, kind: CallKind, timeout: Duration, queueing: Queueing) -> Arc<Self> {
        Self::with(pace, kind, timeout, queueing, Time::NEVER)
    }

    pub(crate) fn with(
        pace: &Arc<Pace>,
        kind: CallKind,
        timeout: Duration,
        queueing: Queueing,
        ends: Time,
    ) -> Arc<Self> {
        Arc::new(Self::starting_now(pace, kind, timeout, queueing, ends))
    }

    fn starting_now(pace: &Arc<Pace>, kind: CallKind, timeout: Duration, queueing: Queueing, ends: Time) -> Self {
        Self {
            pace: pace.clone(),
            kind,
            timeout,
            began: pace.clock.now(),
            ends,
            restarted: Latest::default(),
            late_poll: Latest::default(),
            waits: Waits::new(queueing),
            slot: Mutex::default(),
            shortest: AtomicU64::new(u64::MAX),
            has_requests: AtomicBool::new(false),
            is_busy: AtomicBool::new(false),
            is_measured: AtomicBool::new(false),
            members: Vec::new(),
        }
    }

    /// Starts the timeout again, and returns the current time.
    pub(crate) fn restart(&self) -> Time {
        let now = self.pace.clock.now();
        self.restarted.advance(now);
        if self.kind == CallKind::Cleanup {
            self.pace.last_cleanup.advance(now);
            if self.is_busy.load(Ordering::Relaxed) {
                self.pace.busy_until.advance(self.deadline());
            }
        }
        for member in &self.members {
            member.restart();
        }
        now
    }

    pub(crate) fn clock(&self) -> &dyn Clock {
        &*self.pace.clock
    }

    pub(crate) fn elapsed(&self) -> Duration {
        self.pace.clock.now().since(self.began)
    }

    pub(crate) fn note_late_poll(&self, now: Time) {
        self.late_poll.advance(now);
    }

    pub(crate) fn late_poll(&self) -> Option<Time> {
        Some(self.late_poll.get()).filter(|polled| *polled > Time::ZERO)
    }

    /// Returns whether the backend has reported an answer after `time`.
    pub(crate) fn is_answered_since(&self, time: Time) -> bool {
        self.restarted.get() > time.max(self.began)
    }

    pub(crate) fn deadline(&self) -> Time {
        self.silence_end().min(self.latest_end())
    }

    /// Returns when the call times out if no further answer arrives.
    fn silence_end(&self) -> Time {
        self.timeout_ends(self.restarted.get().max(self.began))
    }

    /// No answer extends the call beyond this time.
    fn latest_end(&self) -> Time {
        self.ends.min(self.began.after(self.timeout.saturating_mul(MAX_TIMEOUTS)).after(self.time_in_line()))
    }

    /// Returns whether the caller's own deadline has passed.
    pub(crate) fn is_past_its_end(&self) -> bool {
        self.ends != Time::NEVER && self.pace.clock.now() >= self.ends
    }

    /// Returns the error for running out of time now.
    fn timeout_error(&self) -> Error {
        // An earlier request of the call may have been sent.
        self.queue_error().map_or_else(|| no_answer(self.timeout), Error::into_timeout)
    }

    /// Returns the time that a backend gets to return its answers, after its own requests have timed out.
    fn grace(&self) -> Duration {
        if self.has_requests.load(Ordering::Relaxed) { self.timeout / GRACE_DIVISOR } else { Duration::ZERO }
    }

    /// Returns when to drop a call that doesn't use [`Self::run`].
    pub(crate) fn expiry(&self) -> Time {
        self.silence_end().after(self.grace()).min(self.latest_end())
    }

    /// Like [`Self::expiry`], for a call whose answer may have arrived in time, and only waits to be read.
    pub(crate) fn expiry_if_unread(&self) -> Time {
        self.expiry().max(self.began.after(self.timeout))
    }

    /// Updates the engine's round trip. Call it when the server has answered; only the first time counts.
    pub(crate) fn measure(&self) {
        if self.is_measured.swap(true, Ordering::Relaxed) {
            return;
        }
        let elapsed = self.elapsed().min(self.timeout);
        let sample = Time::ZERO.after(elapsed).as_nanos().min(self.shortest.load(Ordering::Relaxed));
        // A sample may include several requests or a stall, so the estimate falls at once but rises slowly.
        let known = self.pace.round_trip.load(Ordering::Relaxed);
        let estimate = if known == 0 || sample <= known { sample } else { known + (sample - known) / RISE_DIVISOR };
        self.pace.round_trip.store(estimate, Ordering::Relaxed);
    }

    /// Runs `work` with this call as the current budget.
    pub(crate) fn enter<T>(self: &Arc<Self>, work: impl FnOnce() -> T) -> T {
        struct Restore(Option<Arc<Call>>);
        impl Drop for Restore {
            fn drop(&mut self) {
                replace_current(self.0.take());
            }
        }
        let _restore = Restore(replace_current(Some(self.clone())));
        work()
    }

    /// Polls `work` with this call as the current budget.
    pub(crate) async fn scope<F: Future>(self: &Arc<Self>, work: F) -> F::Output {
        let mut work = pin!(work);
        poll_fn(|cx| self.enter(|| work.as_mut().poll(cx))).await
    }

    /// Runs `work` until the budget is used up.
    pub(crate) async fn run<F: Future>(self: &Arc<Self>, work: F) -> Option<F::Output> {
        let mut work = pin!(self.scope(work));
        match until(&self.pace.clock, || self.deadline(), work.as_mut()).await {
            None if !self.grace().is_zero() => within(&self.pace.clock, self.grace(), work).await,
            done => done,
        }
    }

    /// Like [`Self::run`], but a timeout is an error.
    pub(crate) async fn answer<T>(self: &Arc<Self>, work: impl Future<Output = Result<T>>) -> Result<T> {
        self.run(work).await.unwrap_or_else(|| Err(self.timeout_error()))
    }
}
