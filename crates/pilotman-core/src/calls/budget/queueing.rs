//! The rule for a call that waits inside this process: its timeout measures the server's silence, not our own queue.
//!
//! While a call waits in line, every answer to another request starts its timeout again. While this process waits for
//! the program's pool, nothing shows whether the server is alive, so the timeout stands still. The call's *patience*
//! limits that.

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;

use super::{Budget, Call, CallKind, Pace, behind_own_requests, no_answer};
use crate::backend::{BackendError, Effect};
use crate::calls::admission::{AttemptSlot, Reply};
use crate::clock::Time;
use crate::select::until;
use crate::sync::lock;
use crate::{Error, Result};

/// Even an idle pool takes a moment. So an error blames the pool only after a twentieth of the timeout.
const POOL_MOMENT_DIVISOR: u32 = 20;

/// How a call waits behind the other work of its process.
#[derive(Clone, Copy, Default)]
pub(crate) struct Queueing {
    /// Whether the call goes before new attempts, as renewals and releases do.
    pub(crate) is_urgent: bool,
    /// How long the call waits for a pool that hands out no connection. A call without any patience is *brief*: its
    /// limits count from its start, as those of `try_acquire` do.
    pub(crate) patience: Duration,
}

impl Queueing {
    pub(crate) fn urgent(patience: Duration) -> Self {
        Self { is_urgent: true, patience }
    }

    pub(crate) fn in_order(patience: Duration) -> Self {
        Self { is_urgent: false, patience }
    }
}

/// A [`Time`] that only moves forward.
#[derive(Default)]
pub(crate) struct Latest(AtomicU64);

impl Latest {
    pub(crate) fn get(&self) -> Time {
        Time::from_nanos(self.0.load(Ordering::Relaxed))
    }

    pub(crate) fn advance(&self, time: Time) {
        self.0.fetch_max(time.as_nanos(), Ordering::Relaxed);
    }
}

/// What the calls in line are waiting behind.
#[derive(Default)]
pub(super) struct Progress {
    /// When a request was last answered, or the pool last handed out a connection.
    pub(super) last_answer: Latest,
    /// The number of waits for the program's pool that are in progress.
    pool_waits: AtomicUsize,
    /// When a wait for the pool last ended without a connection.
    last_pool_wait: Latest,
}

/// The waits of one call. A batch can have several at once.
#[derive(Default)]
pub(super) struct Waits {
    queueing: Queueing,
    /// A longer patience that the backend has asked for, as a distance from [`Time::ZERO`].
    least_patience: Latest,
    /// The number of waits that are in progress.
    count: AtomicUsize,
    /// When `count` last rose from zero.
    entered: Latest,
    /// The last answer that a finished wait has seen.
    resumed: Latest,
    /// The time that the finished waits took, in nanoseconds.
    total: AtomicU64,
    /// The longest of them.
    longest: AtomicU64,
}

impl Waits {
    pub(super) fn new(queueing: Queueing) -> Self {
        Self { queueing, ..Self::default() }
    }
}

impl Pace {
    pub(crate) fn is_waiting_for_pool(&self) -> bool {
        self.progress.pool_waits.load(Ordering::Relaxed) > 0
    }

    /// Returns when this process last waited for the program's pool.
    fn last_pool_wait(&self) -> Time {
        if self.is_waiting_for_pool() { self.clock.now() } else { self.progress.last_pool_wait.get() }
    }

    /// Returns the error for a call that has run out of time in a line. It names the bottleneck.
    ///
    /// The call has waited `since` then, and the line has last moved at `last_answer`.
    pub(crate) fn queue_error(&self, since: Time, last_answer: Time, timeout: Duration) -> Error {
        let now = self.clock.now();
        let has_line_moved = last_answer > since;
        let silence = now.since(last_answer);
        let moment = if has_line_moved { timeout / POOL_MOMENT_DIVISOR } else { Duration::ZERO };
        let error = if self.last_pool_wait() > self.progress.last_answer.get().after(moment) {
            Error::unavailable("the pool has no connection").with_advice(
                "give the locks a small pool of their own, or take each lock before its connection; \
                 if the pool is not busy, check that the server is running",
            )
        } else if !has_line_moved {
            no_answer(timeout)
        } else if silence > now.since(since).min(timeout) / 2 {
            // Answers early in the wait don't show that the server is still alive.
            no_answer(Duration::new(silence.as_secs(), silence.subsec_millis() * 1_000_000))
        } else {
            behind_own_requests()
        };
        error.with_effect(Effect::None)
    }
}

impl Call {
    pub(crate) fn is_in_line(&self) -> bool {
        self.waits.count.load(Ordering::Relaxed) > 0
    }

    pub(super) fn is_urgent(&self) -> bool {
        self.waits.queueing.is_urgent
    }

    pub(super) fn patience(&self) -> Duration {
        self.waits.queueing.patience.max(self.waits.least_patience.get().since(Time::ZERO))
    }

    /// Returns when a timeout ends that began at `start`.
    pub(super) fn timeout_ends(&self, start: Time) -> Time {
        let start = start.max(self.waits.resumed.get());
        if !self.is_in_line() {
            return start.after(self.timeout);
        }
        let start = start.max(self.pace.progress.last_answer.get());
        let usual_end = start.after(self.timeout);
        // The timeout stands still while this process waits for its pool, but only within the call's patience.
        let end_after_pool = self.pace.last_pool_wait().after(self.timeout);
        let patience_end = start.after(self.patience());
        usual_end.max(end_after_pool.min(patience_end))
    }

    /// Returns how much later the call may end for its waits.
    pub(super) fn time_in_line(&self) -> Duration {
        if self.patience().is_zero() {
            return Duration::ZERO;
        }
        let finished = Duration::from_nanos(self.waits.total.load(Ordering::Relaxed));
        if self.is_in_line() { finished + self.pace.clock.now().since(self.waits.entered.get()) } else { finished }
    }

    /// Returns the error for running out of time now, if the call is waiting in line.
    pub(crate) fn queue_error(&self) -> Option<Error> {
        let last_answer = self.pace.progress.last_answer.get();
        self.is_in_line().then(|| self.pace.queue_error(self.waits.entered.get(), last_answer, self.timeout))
    }

    /// Returns whether the line has stood still for a timeout, and for much longer than the call has had to wait
    /// before. That looks more like an outage than a busy pool.
    pub(crate) fn is_stuck_in_line(&self) -> bool {
        let usual = Duration::from_nanos(self.waits.longest.load(Ordering::Relaxed));
        let since = self.waits.entered.get().max(self.pace.progress.last_answer.get());
        self.is_in_line() && self.pace.clock.now().since(since) > self.timeout.max(usual * 2)
    }

    async fn wait<T>(&self, is_for_pool: bool, turn: impl Future<Output = Result<T>>) -> Result<T> {
        let mut turn = pin!(turn);
        if let Poll::Ready(turn) = poll_fn(|cx| Poll::Ready(turn.as_mut().poll(cx))).await {
            // Others were waiting for this connection, so the pool has moved. They may now go along in this call's batch.
            if is_for_pool && turn.is_ok() && self.pace.is_waiting_for_pool() {
                self.pace.progress.last_answer.advance(self.pace.clock.now());
            }
            return turn;
        }
        // These are dropped last, so that they see the answer that ends this wait.
        let _members: Vec<_> = self.members.iter().map(|member| InLine::new(member, false)).collect();
        let mut in_line = InLine::new(self, is_for_pool);
        let deadline = || match self.kind {
            CallKind::Unlimited => self.timeout_ends(self.waits.entered.get()),
            CallKind::Limited | CallKind::Cleanup => self.deadline(),
        };
        let turn = until(&self.pace.clock, deadline, turn)
            .await
            .ok_or_else(|| self.timeout_error().with_effect(Effect::None))?;
        in_line.is_served = turn.is_ok();
        turn
    }

    /// Keeps `slot` until the returned value is dropped, or [`Self::free_slot`] is called.
    pub(crate) fn occupy(&self, slot: Option<AttemptSlot>) -> Occupied<'_> {
        *lock(&self.slot) = slot;
        Occupied(self)
    }

    pub(crate) fn has_slot(&self) -> bool {
        lock(&self.slot).is_some()
    }

    /// Gives the call's slot back, if it still has one.
    pub(crate) fn free_slot(&self, is_answered: bool) {
        self.free_slot_after(if is_answered { Reply::Read } else { Reply::Missing });
    }

    pub(crate) fn free_slot_after(&self, reply: Reply) {
        let slot = lock(&self.slot).take();
        if let Some(mut slot) = slot {
            slot.reply = reply;
            drop(slot);
        }
    }
}

/// See [`Call::occupy`]. A backend may keep the call's budget for longer.
pub(crate) struct Occupied<'a>(&'a Call);

impl Drop for Occupied<'_> {
    fn drop(&mut self) {
        self.0.free_slot(false);
    }
}

/// Counts as one of a call's [`Waits`].
struct InLine<'a> {
    call: &'a Call,
    is_for_pool: bool,
    is_served: bool,
}

impl<'a> InLine<'a> {
    fn new(call: &'a Call, is_for_pool: bool) -> Self {
        if call.waits.count.fetch_add(1, Ordering::Relaxed) == 0 {
            call.waits.entered.advance(call.pace.clock.now());
        }
        if is_for_pool {
            call.pace.progress.pool_waits.fetch_add(1, Ordering::Relaxed);
        }
        Self { call, is_for_pool, is_served: false }
    }
}

impl Drop for InLine<'_> {
    fn drop(&mut self) {
        let Call { waits, pace, .. } = self.call;
        let progress = &pace.progress;
        let now = pace.clock.now();
        if self.is_for_pool {
            let latest = if self.is_served { &progress.last_answer } else { &progress.last_pool_wait };
            latest.advance(now);
            progress.pool_waits.fetch_sub(1, Ordering::Relaxed);
        }
        waits.resumed.advance(progress.last_answer.get());
        if waits.count.fetch_sub(1, Ordering::Relaxed) == 1 {
            let waited = Time::ZERO.after(now.since(waits.entered.get())).as_nanos();
            waits.total.fetch_add(waited, Ordering::Relaxed);
            waits.longest.fetch_max(waited, Ordering::Relaxed);
        }
    }
}

impl Budget {
    /// Waits behind other requests of this process. While the server answers those, the wait is no outage.
    ///
    /// # Errors
    ///
    /// `Unavailable` if the server is silent for a timeout, or the call runs out of time.
    pub async fn wait_in_line<T>(&self, turn: impl Future<Output = T>) -> Result<T> {
        match &self.0 {
            Some(call) => call.wait(false, async { Ok(turn.await) }).await,
            None => Ok(turn.await),
        }
    }

    /// Waits for a connection of the program's pool.
    ///
    /// # Errors
    ///
    /// The pool's error, or `Unavailable` if it hands out none within the call's [patience](Self::patience).
    pub async fn wait_for_pool<T>(&self, connection: impl Future<Output = Result<T>>) -> Result<T> {
        match &self.0 {
            Some(call) => call.wait(true, connection).await,
            None => connection.await,
        }
    }

    /// Returns how long the call waits for the program's pool.
    pub fn patience(&self) -> Duration {
        self.0.as_ref().map_or(Duration::ZERO, |call| call.patience().max(call.timeout))
    }

    /// Lets even a single attempt wait this long for the program's pool.
    pub fn allow_patience(&self, patience: Duration) {
        if let Some(call) = &self.0 {
            call.waits.least_patience.advance(Time::ZERO.after(patience));
        }
    }

    /// Returns when the caller arrived, if this is its first request.
    pub fn waiting_since(&self) -> Option<Time> {
        lock(&self.0.as_ref()?.slot).as_ref().map(|slot| slot.since)
    }

    /// Returns whether the call is an attempt, and others wait for the engine to admit them.
    pub fn has_line_behind(&self) -> bool {
        self.0.as_ref().is_some_and(|call| lock(&call.slot).as_ref().is_some_and(AttemptSlot::has_line_behind))
    }

    /// Reports an answer to a request that others may be waiting behind.
    pub(crate) fn note_progress(&self, now: Time) {
        if let Some(call) = &self.0 {
            call.pace.progress.last_answer.advance(now);
        }
    }

    /// Returns whether the call continues a hold or a wait, as a renewal does.
    pub fn is_urgent(&self) -> bool {
        self.0.as_ref().is_some_and(|call| call.is_urgent())
    }

    /// Returns the error for a call that was turned away from a line.
    pub(crate) fn queue_error(&self) -> Error {
        match &self.0 {
            // Only a line that stands still turns calls away.
            Some(call) => call.pace.queue_error(Time::ZERO, Time::ZERO, call.timeout),
            None => Error::unsent("the backend gives no answer"),
        }
    }
}
