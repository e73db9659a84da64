//! A hold: what the backend granted, the state of its lease, and its current owner.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU32, Ordering};
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll};
use std::time::Duration;

use super::{Engine, LockQueue};
use crate::backend::{AttemptId, Holding, drift};
use crate::calls::deadlines::Timed;
use crate::clock::Time;
use crate::sync::wake_all;
use crate::{HoldState, LossReason, logs};
use lease_state::{LeaseState, Status};
use unlogged::UnloggedLoss;

mod checks;
pub(super) mod detach;
pub(super) mod grant;
pub(super) mod lease_state;
pub(super) mod ownership;
pub(super) mod renewer;
pub(super) mod sharing;
pub(super) mod unlogged;

/// Only the parent renews and releases a hold, so its child would never learn of the end.
const FORKED: LossReason = LossReason::Other(Cow::Borrowed("it belongs to the parent of this forked process"));

/// Counts the releases and hand-offs of one hold.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Epoch(u32);

/// Tells the guards of one hold apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Owner {
    /// The only owner, for as long as the hold has this epoch.
    Sole(Epoch),
    /// The [sharer](sharing) with this index.
    Sharer(usize),
}

/// A hold of this process. Each local hand-off passes it to a new *owner*: the next task that acquires the lock.
/// Readers can also [share](sharing) a hold.
pub(crate) struct Hold {
    lock_queue: Arc<LockQueue>,
    pub(super) holding: Arc<Holding>,
    /// The current [`Epoch`]. It changes only under the mutex of the status.
    epoch: AtomicU32,
    pub(super) lease: LeaseState,
    release_requests: AtomicU16,
    /// Whether a caller has asked to be notified of a loss. If so, the backend watches the hold.
    pub(super) observed: AtomicBool,
    /// Whether each local hand-off needs a new token from the backend.
    pub(super) needs_token: bool,
    /// Whether local hand-offs are disabled, because an upgrade was requested or a token couldn't be created.
    pub(super) is_hand_off_disabled: AtomicBool,
    /// Whether the limit on consecutive local hand-offs was reached. If so, other processes should get the lock next.
    pub(super) reached_hand_off_limit: AtomicBool,
    /// How many guards of this hold the `holds` gauge includes.
    guards_in_gauge: AtomicU32,
    /// Whether a caller has the hold or is about to get it, so that it counts as a rival of the other callers.
    pub(super) is_rival: AtomicBool,
}

impl Hold {
    pub(super) fn new(lock_queue: Arc<LockQueue>, holding: Holding, deadline: Time, needs_token: bool) -> Self {
        Self {
            lock_queue,
            holding: Arc::new(holding),
            epoch: AtomicU32::new(0),
            lease: LeaseState::new(deadline),
            release_requests: AtomicU16::new(0),
            observed: AtomicBool::new(false),
            needs_token,
            is_hand_off_disabled: AtomicBool::new(false),
            reached_hand_off_limit: AtomicBool::new(false),
            guards_in_gauge: AtomicU32::new(0),
            is_rival: AtomicBool::new(true),
        }
    }

    pub(crate) fn id(&self) -> AttemptId {
        self.holding.attempt.id
    }

    pub(crate) fn lock_queue(&self) -> &Arc<LockQueue> {
        &self.lock_queue
    }

    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.lock_queue.engine
    }

    pub(crate) fn holding(&self) -> &Arc<Holding> {
        &self.holding
    }

    pub(super) fn set_at_risk(&self, at_risk: bool) {
        if self.lease.set_at_risk(at_risk) {
            let remaining = self.remaining();
            if at_risk {
                logs::warn!(
                    lock.name = self.lock_queue.spec.target.name.as_str(),
                    lock.backend = self.lock_queue.engine.kind,
                    lock.remaining_ms = remaining.map(|remaining| remaining.as_millis() as u64),
                    "at risk: a renewal failed"
                );
            } else {
                logs::info!(
                    lock.name = self.lock_queue.spec.target.name.as_str(),
                    lock.backend = self.lock_queue.engine.kind,
                    "held safely again"
                );
            }
        }
    }

    /// Moves the deadline after a renewal. The new lease starts at `valid_from`.
    pub(super) fn extend(&self, valid_from: Time) {
        let Some(lease) = self.lock_queue.spec.lease else { return };
        if self.lease.extend(self.engine().clock.now(), valid_from.after(lease).before(drift(lease))) {
            self.set_at_risk(false);
        }
    }

    /// Returns how many times the lease has been renewed.
    pub(crate) fn renewals(&self) -> u64 {
        self.lease.renewals()
    }

    /// Returns the guaranteed time left, or `None` if the hold doesn't expire.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        self.lease.remaining(self.lock_queue.spec.lease, || self.engine().clock.now())
    }

    /// Returns whether the deadline has passed without a known loss, as it can while the release is under way.
    pub(crate) fn has_lapsed_unnoticed(&self) -> bool {
        self.engine().clock.now() >= self.deadline() && self.lease.status().loss.is_none()
    }

    /// Returns the owner that has the hold in its current epoch.
    fn sole_owner(&self) -> Owner {
        Owner::Sole(Epoch(self.epoch.load(Ordering::Acquire)))
    }

    /// Ends the time of the sole owner. The argument proves that the caller has the mutex.
    fn advance_epoch(&self, _: &mut Status) {
        self.epoch.store(self.epoch.load(Ordering::Acquire).wrapping_add(1), Ordering::Release);
    }

    /// Returns whether `owner` has released the hold before any loss.
    fn is_released_by(&self, status: &Status, owner: Owner) -> bool {
        match owner {
            Owner::Sole(_) => owner != self.sole_owner(),
            Owner::Sharer(index) => status.sharers.as_ref().is_some_and(|sharers| sharers.has_released(index)),
        }
    }

    /// Returns the state as `owner` sees it.
    pub(crate) fn state(self: &Arc<Self>, owner: Owner) -> (HoldState, Option<LossReason>) {
        if self.engine().is_forked() {
            return (HoldState::Lost, Some(FORKED));
        }
        self.expire_if_due();
        {
            let status = self.lease.status();
            if self.is_released_by(&status, owner) {
                return (HoldState::Released, None);
            }
            // A `Held` must still see the loss after the guard is dropped.
            if let Some(reason) = &status.loss {
                return (HoldState::Lost, Some(reason.clone()));
            }
        }
        if let Some(reason) = self.verify() {
            return (HoldState::Lost, Some(reason));
        }
        if self.lease.is_at_risk() { (HoldState::AtRisk, None) } else { (HoldState::Held, None) }
    }

    /// Marks the hold lost if the backend knows that without a request, and returns the reason.
    fn verify(self: &Arc<Self>) -> Option<LossReason> {
        let reason = self.engine().backend.verify(&self.holding)?;
        self.lose(reason.clone(), None);
        Some(reason)
    }

    /// Marks the hold lost if its deadline has passed, even if the timer hasn't fired yet.
    pub(super) fn expire_if_due(self: &Arc<Self>) {
        let deadline = self.deadline();
        if deadline != Time::NEVER && self.lock_queue.engine.clock.now() >= deadline {
            self.lose(LossReason::Expired, None);
        }
    }

    /// Marks the hold lost. Does nothing if it is already lost or released, or if `owner` no longer has it.
    pub(super) fn lose(self: &Arc<Self>, reason: LossReason, owner: Option<Owner>) {
        let _held_back = logs::hold_back();
        let (wakers, unlogged) = {
            let mut status = self.lease.status();
            let stale = owner.is_some_and(|owner| owner != self.sole_owner());
            if !status.is_live() || stale {
                return;
            }
            status.loss = Some(reason.clone());
            // Announce the line under the mutex, because the holder can see the loss from then on.
            (status.wakers.take(), self.engine().announce_loss())
        };
        self.log_loss(&reason, unlogged);
        self.remove_from_gauge(u32::MAX);
        self.lock_queue.metrics.lost(reason.as_str());
        self.lock_queue.on_loss(self, &reason, || wake_all(wakers));
    }

    /// Counts and logs a loss that the release detected, unless the loss is already known.
    pub(super) fn report_loss_at_release(&self, reason: &LossReason) {
        // Only the first release request can detect a loss. A retry might find the hold gone only because the first
        // request removed it.
        if self.release_requests.load(Ordering::Relaxed) <= 1 && self.lease.status().loss.is_none() {
            self.lock_queue.metrics.lost(reason.as_str());
            self.log_loss(reason, self.engine().announce_loss());
        }
    }

    /// Counts a request to release the hold, and returns the `Holding` to pass to the backend.
    pub(super) fn begin_release_request(&self) -> &Arc<Holding> {
        self.release_requests.fetch_add(1, Ordering::Relaxed);
        &self.holding
    }

    fn log_loss(&self, reason: &LossReason, unlogged: Option<UnloggedLoss>) {
        let Some(unlogged) = unlogged else { return };
        let _held_back = logs::hold_back();
        logs::warn!(
            lock.name = self.lock_queue.spec.target.name.as_str(),
            lock.backend = self.lock_queue.engine.kind,
            lock.primitive = self.lock_queue.spec.target.primitive.as_str(),
            lock.loss = reason.as_str(),
            "lost"
        );
        logs::write_later(move || drop(unlogged));
    }

    /// Polls for a loss on behalf of `owner`. Stays pending forever after a release. `id` stores
    /// the key of the caller's waker.
    pub(crate) fn poll_lost(
        self: &Arc<Self>,
        owner: Owner,
        id: &mut Option<u64>,
        cx: &mut Context<'_>,
    ) -> Poll<LossReason> {
        if self.engine().is_forked() {
            return Poll::Ready(FORKED);
        }
        let is_held = |status: MutexGuard<'_, Status>| status.is_live() && !self.is_released_by(&status, owner);

        // The first poll asks the backend to report a loss.
        if is_held(self.lease.status()) && !self.observed.swap(true, Ordering::AcqRel) {
            self.lock_queue.engine.subscribe(self);
            self.lock_queue.engine.backend.observe(&self.holding);
            // A hold that ended since the check above may have unsubscribed before we subscribed, which would leave the
            // subscription behind.
            if !self.lease.is_live() {
                self.lock_queue.engine.unsubscribe(self);
            }
        }

        // Check and store the waker under one mutex, or a loss in between would wake nobody.
        self.expire_if_due();
        let mut status = self.lease.status();
        if self.is_released_by(&status, owner) {
            return Poll::Pending;
        }
        if let Some(reason) = &status.loss {
            return Poll::Ready(reason.clone());
        }
        let replaced = if status.released { None } else { status.wakers.set(id, cx.waker()) };
        drop(status);
        drop(replaced);
        Poll::Pending
    }

    /// Removes a waker that `poll_lost` registered.
    pub(crate) fn forget_waker(&self, id: u64) {
        // A thread of the parent may have held the mutex at the fork.
        if self.engine().is_forked() {
            return;
        }
        let waker = self.lease.status().wakers.remove(id);
        drop(waker);
    }

    /// Excludes the hold from local hand-offs.
    pub(crate) fn disable_hand_off(&self) {
        self.is_hand_off_disabled.store(true, Ordering::Release);
    }

    fn add_to_gauge(&self) {
        self.guards_in_gauge.fetch_add(1, Ordering::AcqRel);
        self.lock_queue.metrics.holds(1.0);
    }

    /// Removes up to this many guards from the gauge. After a loss, none is left there.
    fn remove_from_gauge(&self, guards: u32) {
        let lower = |count: u32| (count > 0).then(|| count.saturating_sub(guards));
        if let Ok(count) = self.guards_in_gauge.try_update(Ordering::AcqRel, Ordering::Acquire, lower) {
            self.lock_queue.metrics.holds(-f64::from(count.min(guards)));
        }
    }
}

impl Timed for Hold {
    fn deadline(&self) -> Time {
        self.lease.deadline()
    }

    fn expire(self: Arc<Self>) {
        self.expire_if_due();
    }
}
