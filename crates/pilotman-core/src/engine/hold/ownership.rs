//! One caller's right to a hold. When that right ends, the hold is released or handed off to the next local waiter.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};
use std::task::{Wake, Waker};

use super::Owner;
use super::checks::FormerOwners;
use super::lease_state::Status;
use super::sharing::{self, Departure};
use crate::backend::TokenPolicy;
use crate::clock::{Alarm, Time};
use crate::engine::lock_queue::Waiter;
use crate::engine::queue::{Queue, ReleaseStep, Ticketed};
use crate::engine::release::ReleaseProgress;
use crate::engine::{Hold, LockQueue};
use crate::metrics::Stopwatch;
use crate::{Error, ErrorKind, LossReason, Release, Result, logs};

/// The right to a hold. Dropping it hands off or releases the hold.
pub(crate) struct Ownership {
    /// `None` only once the release has started.
    hold: Option<Arc<Hold>>,
    /// Distinguishes this owner from the other owners of the same hold.
    owner: Owner,
    token: Option<u64>,
    /// Started at the grant, or at the start of the hand-off.
    since: Stopwatch,
    origin: Origin,
    /// Whether the acquiring caller has received this value.
    is_received: bool,
    /// Whether any caller has had the hold.
    had_holder: bool,
}

/// How an owner has come by its hold.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// From the backend, alone or as one of its [sharers](sharing).
    Grant,
    /// From another holder of this process.
    HandOff,
}

impl Ownership {
    /// Creates the first ownership of a newly granted hold.
    pub(crate) fn first(hold: Arc<Hold>, token: Option<u64>, since: Stopwatch) -> Self {
        let owner = hold.sole_owner();
        Self::new(hold, Origin::Grant, owner, token, since)
    }

    /// Creates the ownership of the sharer with this index.
    pub(super) fn share(hold: Arc<Hold>, index: usize, token: Option<u64>) -> Self {
        let since = Stopwatch::start(&*hold.engine().clock);
        Self::new(hold, Origin::Grant, Owner::Sharer(index), token, since)
    }

    fn new(hold: Arc<Hold>, origin: Origin, owner: Owner, token: Option<u64>, since: Stopwatch) -> Self {
        let had_holder = origin == Origin::HandOff;
        Self { hold: Some(hold), owner, token, since, origin, is_received: false, had_holder }
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        self.hold.as_ref().expect("the hold is present until the ownership ends")
    }

    pub(crate) fn owner(&self) -> Owner {
        self.owner
    }

    pub(crate) fn token(&self) -> Option<u64> {
        // Some backends issue a token even if the caller opted out. Hide it, so that programs don't rely on it.
        self.token.filter(|_| TokenPolicy::of(&self.hold().lock_queue().spec.options) != TokenPolicy::Declined)
    }

    pub(crate) fn set_token(&mut self, token: u64) {
        self.token = Some(token);
    }

    /// Starts the `hold_at_most` timer, which applies to each owner separately.
    pub(crate) fn start_hold_limit(&self) {
        let hold = self.hold();
        let spec = &hold.lock_queue().spec;
        if let Some(limit) = spec.options.hold_at_most {
            let waker = Waker::from(Arc::new(HoldLimitWaker { hold: Arc::downgrade(hold), owner: self.owner }));
            let alarm = hold.lock_queue().engine.clock.arm(hold.lock_queue().engine.clock.now().after(limit), waker);
            hold.lease.status().limit_alarm = Some(alarm);
        }
    }

    /// Stops the `hold_at_most` timer of a hold that no caller has yet.
    pub(super) fn stop_hold_limit(&mut self) {
        let hold = self.hold();
        let mut status = hold.lease.status();
        // An alarm that is already firing then has a stale epoch.
        hold.advance_epoch(&mut status);
        let owner = hold.sole_owner();
        let watchers = Watchers::take(&mut status);
        drop(status);
        watchers.dismiss(hold);
        self.owner = owner;
    }

    /// Records metrics and logs the acquire. Called when the caller has received the hold and its final token.
    pub(crate) fn mark_received(&mut self) {
        self.is_received = true;
        self.had_holder = true;
        let hold = self.hold();
        hold.add_to_gauge();
        if !hold.lease.is_live() {
            hold.remove_from_gauge(1);
        }
        if self.origin == Origin::HandOff {
            hold.lock_queue().metrics.handed_off(self.since, &*hold.lock_queue().engine.clock);
        }
        let spec = &hold.lock_queue().spec;
        logs::debug!(
            lock.name = spec.target.name.as_str(),
            lock.backend = hold.lock_queue().engine.kind,
            lock.primitive = spec.target.primitive.as_str(),
            lock.token = self.token,
            "acquired"
        );
    }

    /// Ends the ownership by handing the hold off to the next local waiter or releasing it. The caller awaits the result.
    pub(crate) fn end(mut self) -> ReleaseProgress {
        self.release(true)
    }

    /// Like [`Self::end`], when the last sharer of the hold has left.
    pub(super) fn end_after_sharers(mut self, had_holder: bool) -> ReleaseProgress {
        self.had_holder = had_holder;
        self.end()
    }

    /// Ends the ownership without a release, because the hold goes on under another id.
    pub(crate) fn forget(mut self) {
        let hold = self.hold().clone();
        let lock_queue = hold.lock_queue();
        let mut status = hold.lease.status();
        if !status.is_live() {
            return;
        }
        self.hold = None;
        status.released = true;
        hold.advance_epoch(&mut status);
        let watchers = Watchers::take(&mut status);
        drop(status);
        watchers.dismiss(&hold);
        lock_queue.metrics.held(self.since, &*hold.engine().clock);
        hold.remove_from_gauge(1);
        lock_queue.contention().hold_ended(&hold, true);
        lock_queue.unregister(&hold);
        lock_queue.update(Queue::returned);
        hold.engine().close_backend_if_unused();
    }

    fn release(&mut self, is_awaited: bool) -> ReleaseProgress {
        let Some(hold) = self.hold.take() else { return ReleaseProgress::Done(Ok(Release::Released)) };
        if hold.engine().is_forked() {
            // The hold belongs to the parent. Leak it, because dropping it could close shared resources.
            std::mem::forget(hold);
            return ReleaseProgress::Done(Err(Error::new(ErrorKind::Closed, "the hold belongs to the parent process")));
        }
        if self.is_received {
            hold.lock_queue().metrics.held(self.since, &*hold.engine().clock);
            hold.remove_from_gauge(1);
        }
        hold.expire_if_due();
        if let Owner::Sharer(index) = self.owner {
            return self.leave_sharers(&hold, index, is_awaited);
        }

        // Decide under the mutexes. Wakers and tracing subscribers run arbitrary code, so all else must come after that.
        let (ending, watchers) = self.choose_ending(&hold, is_awaited);
        watchers.dismiss(&hold);
        self.log_release(&hold, matches!(ending, Ending::Lost { .. }), matches!(ending, Ending::HandOff { .. }));
        self.carry_out(hold, ending)
    }

    fn leave_sharers(&self, hold: &Arc<Hold>, index: usize, is_awaited: bool) -> ReleaseProgress {
        let release = hold.leave(Departure { index, is_received: self.is_received, is_awaited });
        let is_lost = !hold.is_released_by(&hold.lease.status(), self.owner);
        self.log_release(hold, is_lost, false);
        release
    }

    /// Ends this ownership, and decides what becomes of the hold.
    fn choose_ending(&self, hold: &Arc<Hold>, is_awaited: bool) -> (Ending, Watchers) {
        let lock_queue = hold.lock_queue();
        let is_verified = is_awaited && hold.engine().tuning.verifies_awaited_release;
        if is_verified {
            hold.verify();
        }
        let mut can_hand_off = !hold.lease.is_at_risk() && !hold.is_hand_off_disabled.load(Ordering::Acquire);
        // When the hand-off started. `Some` also means that the hold has already been verified.
        let mut hand_off_start = None;
        let (mut status, queue) = loop {
            let mut status = hold.lease.status();
            if let Some(reason) = status.loss.clone() {
                let was_released = std::mem::replace(&mut status.released, true);
                let former_owners = status.take_former_owners();
                return (Ending::Lost { reason, was_released, former_owners }, Watchers::take(&mut status));
            }
            let queue = lock_queue.queue();
            if hand_off_start.is_some() || queue.len() == 0 {
                break (status, queue);
            }
            drop((queue, status));
            // There is a waiter, so verify the hold: a lost hold must never be handed off. Without waiters this check
            // is unnecessary, because the release itself detects a loss.
            hand_off_start = Some(Stopwatch::start(&*hold.engine().clock));
            if !is_verified {
                hold.verify();
            }
            can_hand_off = can_hand_off && !hold.engine().is_left_free(&lock_queue.spec);
        };

        let step = next_step(hold, queue, can_hand_off);
        let watchers = Watchers::take(&mut status);
        hold.advance_epoch(&mut status);
        let is_queue_updated = matches!(step, ReleaseStep::BackendOnly);
        let ending = if let ReleaseStep::Next(waiter) = step {
            // A local backend has just said whether the hold exists.
            let is_in_doubt = is_awaited && hold.engine().adapter.has_outages;
            let result = is_in_doubt.then(|| status.add_former_owner());
            Ending::HandOff { waiter, started: hand_off_start, result }
        } else {
            status.released = true;
            let former_owners = status.take_former_owners();
            drop(status);
            let had_holder = lock_queue.contention().hold_ended(hold, self.had_holder);
            Ending::Release { is_queue_updated, had_holder, former_owners }
        };
        (ending, watchers)
    }

    fn log_release(&self, hold: &Hold, is_lost: bool, is_hand_off: bool) {
        if !self.is_received {
            return;
        }
        let name = hold.lock_queue().spec.target.name.as_str();
        let backend = hold.engine().kind;
        if is_lost {
            logs::debug!(lock.name = name, lock.backend = backend, "released after its loss");
        } else {
            logs::debug!(lock.name = name, lock.backend = backend, lock.local_hand_off = is_hand_off, "released");
        }
    }

    fn carry_out(&self, hold: Arc<Hold>, ending: Ending) -> ReleaseProgress {
        match ending {
            Ending::Lost { reason, was_released, former_owners } => {
                former_owners.tell_lost(&hold, &reason);
                if !was_released && reason != LossReason::HoldLimit {
                    // Remove whatever is left of the hold at the backend. This is safe because a release only ever
                    // removes its own hold.
                    hold.lock_queue().clean_up(hold.holding().clone());
                }
                ReleaseProgress::Done(Ok(Release::AlreadyLost(reason)))
            }
            Ending::HandOff { waiter, started, result } => {
                if result.is_some() && !hold.needs_token {
                    hold.schedule_check(hold.lease.status());
                }
                let since = started.unwrap_or_else(|| Stopwatch::start(&*hold.engine().clock));
                let owner = hold.sole_owner();
                // The new owner must not inherit the previous owner's token.
                let next = Self::new(hold, Origin::HandOff, owner, None, since);
                next.start_hold_limit();
                hand_off(next, waiter);
                result.unwrap_or(ReleaseProgress::Done(Ok(Release::Released)))
            }
            Ending::Release { is_queue_updated, had_holder, former_owners } => {
                let release = hold.lock_queue().release(&hold, is_queue_updated, had_holder);
                former_owners.share_release(&hold, release)
            }
        }
    }
}

/// What becomes of a hold when its ownership ends.
enum Ending {
    Lost {
        reason: LossReason,
        was_released: bool,
        former_owners: FormerOwners,
    },
    HandOff {
        waiter: Ticketed<Waiter>,
        started: Option<Stopwatch>,
        /// Set if the owner waits until [the server has said](super::checks) whether it was held.
        result: Option<ReleaseProgress>,
    },
    /// The flags are those of [`LockQueue::release`].
    Release {
        is_queue_updated: bool,
        had_holder: bool,
        former_owners: FormerOwners,
    },
}

/// The tasks and the timer that have watched a hold for its owner.
struct Watchers {
    wakers: Vec<Waker>,
    limit_alarm: Option<Alarm>,
}

impl Watchers {
    fn take(status: &mut Status) -> Self {
        Self { wakers: status.wakers.take(), limit_alarm: status.limit_alarm.take() }
    }

    /// Dropping a waker runs arbitrary code, so the caller must hold no mutex.
    fn dismiss(self, hold: &Hold) {
        drop(self.wakers);
        if let Some(alarm) = self.limit_alarm {
            hold.engine().clock.disarm(alarm);
        }
    }
}

/// Chooses between a hand-off and a release.
fn next_step(hold: &Hold, mut queue: MutexGuard<'_, Queue<Waiter>>, can_hand_off: bool) -> ReleaseStep<Waiter> {
    if queue.reached_hand_off_limit() {
        hold.reached_hand_off_limit.store(true, Ordering::Relaxed);
    }
    let step = match (can_hand_off, hold.engine().adapter.releases_inline) {
        (false, _) => ReleaseStep::Backend,
        (true, true) => queue.hand_off_or_count_release(),
        (true, false) => queue.hand_off().map_or(ReleaseStep::Backend, ReleaseStep::Next),
    };
    if matches!(step, ReleaseStep::Next(_)) && !queue.needs_grant() {
        hold.lock_queue().changed.notify_one();
    }
    step
}

impl Drop for Ownership {
    fn drop(&mut self) {
        drop(self.release(false));
    }
}

/// A waker that ends an ownership when `hold_at_most` elapses.
struct HoldLimitWaker {
    hold: std::sync::Weak<Hold>,
    owner: Owner,
}

impl Wake for HoldLimitWaker {
    fn wake(self: Arc<Self>) {
        if let Some(hold) = self.hold.upgrade() {
            hold.lose(LossReason::HoldLimit, Some(self.owner));
        }
    }
}

/// Passes a hold to the next local waiter, with a fresh token if one is needed. If creating the token fails, the hold
/// is released and the waiter rejoins the queue for a regular attempt.
fn hand_off(ownership: Ownership, next: Ticketed<Waiter>) {
    let hold = ownership.hold().clone();
    if !hold.needs_token {
        return next.1.send(Ok(Some(ownership)));
    }
    // Make `close` and the exit wait: if the waiter leaves in the meantime, the hold still has to be released.
    let exit_delay = if hold.engine().adapter.releases_inline { None } else { hold.engine().delay_exit() };
    let pending = hold.engine().delay(exit_delay);
    hold.lock_queue().contention().begin_hand_off(next.0, &hold);
    let finish = |token| {
        finish_hand_off(ownership, next, token);
        drop(pending);
    };
    if let Err(error) = hold.engine().next_token(hold.holding(), finish) {
        logs::warn!(%error, "a hand-off failed");
    }
}

/// Gives a waiter the grant of an attempt that was sent at `sent`.
///
/// The attempt may have been sent before this waiter arrived. If the lock admits several holders, others may have
/// received newer tokens in between. The waiter then gets a fresh token, so that its token isn't older than theirs.
pub(crate) fn send_grant(
    lock_queue: &Arc<LockQueue>,
    mut next: Ticketed<Waiter>,
    granted: Result<Ownership>,
    sent: Time,
) {
    let is_shared = lock_queue.spec.target.primitive.limit() != Some(1);
    match granted {
        Ok(ownership) if next.1.since > sent && is_shared => hand_off(ownership, next),
        Ok(ownership) => sharing::send_grant(next, ownership, sent),
        // The lease has already run out. The first time, assume that this process was paused, and keep waiting.
        Err(error) if error.is_retryable() && !next.1.had_late_grant => {
            next.1.had_late_grant = true;
            lock_queue.requeue(next);
        }
        Err(error) => next.1.send(Err(error)),
    }
}

/// Sends the hold and its new token to the waiter. If creating the token failed, requeues the waiter and releases the
/// hold.
fn finish_hand_off(mut ownership: Ownership, next: Ticketed<Waiter>, token: Result<u64>) {
    let next = ownership.hold().lock_queue().contention().end_hand_off(ownership.hold()).unwrap_or(next);
    // The lease may have run out while the token was on its way.
    let loss = ownership.hold().lease.status().loss.clone();
    let error = match loss.map_or(token, |reason| Err(Error::lost(reason))) {
        Ok(token) => {
            // The server issues a token only for a hold that exists.
            let hold = ownership.hold().clone();
            let former_owners = hold.lease.status().take_former_owners();
            ownership.set_token(token);
            next.1.send(Ok(Some(ownership)));
            return former_owners.tell_held(&hold);
        }
        Err(error) => error,
    };
    let hold = ownership.hold().clone();
    let lock_queue = hold.lock_queue();
    logs::debug!(error = %lock_queue.add_context(error.clone()), "a hand-off failed to get a fencing token");
    match error.loss() {
        Some(reason) => hold.lose(reason.clone(), None),
        None => hold.disable_hand_off(),
    }
    // Requeue before releasing. In the other order, a later caller could get the lock while this waiter is in no queue.
    lock_queue.requeue(next);
    drop(ownership);
}
