//! The right of one caller to a hold, and what becomes of the hold when that ends: the next waiter of this process gets it, or
//! the backend.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Wake, Waker};

use super::Hold;
use super::lock_queue::Waiter;
use super::queue::{ReleaseStep, Ticketed};
use super::release::Ended;
use crate::metrics::Stopwatch;
use crate::primitives::Release;
use crate::{Error, ErrorKind, LossReason, Result};

/// The right to a hold. Dropping it gives the hold back.
pub(crate) struct Ownership {
    /// Always there but in the moment of being given back.
    hold: Option<Arc<Hold>>,
    epoch: u32,
    token: Option<u64>,
    since: Stopwatch,
    /// The hold came from another holder of this process.
    is_handed_off: bool,
    /// It has reached the caller that asked for it.
    is_received: bool,
}

impl Ownership {
    /// Of a hold that the backend has just granted.
    pub(super) fn first(hold: Arc<Hold>, token: Option<u64>, since: Stopwatch) -> Self {
        Self { hold: Some(hold), epoch: 0, token, since, is_handed_off: false, is_received: false }
    }

    pub(crate) fn hold(&self) -> &Arc<Hold> {
        self.hold.as_ref().expect("a ownership has its hold until it ends")
    }

    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    pub(crate) fn token(&self) -> Option<u64> {
        // Some backends create one anyway. A program must not come to rely on that.
        self.token.filter(|_| !self.hold().lock_queue().spec.options.declines_token())
    }

    pub(super) fn set_token(&mut self, token: u64) {
        self.token = Some(token);
    }

    /// Starts what is counted per tenant.
    pub(super) fn begin(&self) {
        let hold = self.hold();
        let spec = &hold.lock_queue().spec;
        if let Some(limit) = spec.options.hold_at_most {
            let waker = Waker::from(Arc::new(Limit { hold: Arc::downgrade(hold), epoch: self.epoch }));
            let alarm = hold.lock_queue().engine.clock.arm(hold.lock_queue().engine.clock.now().after(limit), waker);
            hold.status().limit = Some(alarm);
        }
    }

    /// It has reached the caller that asked for it, with its final token.
    pub(crate) fn received(&mut self) {
        self.is_received = true;
        let hold = self.hold();
        if !hold.counted.swap(true, Ordering::AcqRel) {
            hold.lock_queue().labels.holds(1.0);
        }
        if !hold.is_live() {
            hold.no_longer_counted();
        }
        if self.is_handed_off {
            hold.lock_queue().labels.handed_off(self.since, &*hold.lock_queue().engine.clock);
        }
        let spec = &hold.lock_queue().spec;
        tracing::debug!(
            lock.name = spec.target.name.as_str(),
            lock.backend = hold.lock_queue().engine.kind,
            lock.primitive = spec.target.primitive.as_str(),
            lock.token = self.token,
            "acquired"
        );
    }

    /// Ends the ownership: the next waiter of this process or the backend gets the hold.
    pub(crate) fn end(mut self) -> Ended {
        self.release()
    }

    fn release(&mut self) -> Ended {
        let Some(hold) = self.hold.take() else { return Ended::Now(Ok(Release::Released)) };
        let lock_queue = hold.lock_queue();
        let engine = &*lock_queue.engine;
        if engine.is_forked() {
            // The hold is the parent's. Not even its memory may be freed: that could close what the parent shares.
            std::mem::forget(hold);
            return Ended::Now(Err(Error::new(ErrorKind::Closed, "the hold belongs to the parent process")));
        }
        if self.is_received {
            lock_queue.labels.held(self.since, &*engine.clock);
            hold.no_longer_counted();
        }
        hold.expire_if_due();
        let mut healthy = !hold.at_risk.load(Ordering::Acquire) && !hold.is_unfit.load(Ordering::Acquire);
        // Since when somebody waits for it, who is only handed what was verified.
        let mut begun = None;
        let (mut status, mut queue) = loop {
            let mut status = hold.status();
            if let Some(reason) = status.loss.clone() {
                let released = std::mem::replace(&mut status.released, true);
                let (limit, wakers) = (status.limit.take(), status.wakers.take());
                drop(status);
                drop(wakers);
                if let Some(alarm) = limit {
                    engine.clock.disarm(alarm);
                }
                tracing::debug!(lock.name = lock_queue.spec.target.name.as_str(), "released after its loss");
                if !released && reason != LossReason::HoldLimit {
                    // Harmless if nothing is there any longer, and it frees what is: a release removes only its own
                    // hold.
                    engine.releaser.clean_up(&hold);
                }
                return Ended::Now(Ok(Release::AlreadyLost(reason)));
            }
            let queue = lock_queue.queue();
            if begun.is_some() || queue.len() == 0 {
                break (status, queue);
            }
            drop((queue, status));
            // What is gone must not be handed on. Where nobody waits, that is for the release to find out.
            begun = Some(Stopwatch::start(&*engine.clock));
            if let Some(reason) = engine.backend.verify(&hold.holding) {
                hold.lose(reason, None);
            }
            healthy = healthy && !engine.backend.is_left_free(&lock_queue.spec);
        };
        let epoch = self.epoch.wrapping_add(1);
        if queue.is_exhausted() {
            hold.exhausted.store(true, Ordering::Relaxed);
        }
        let back = match (healthy, engine.is_local) {
            (false, _) => ReleaseStep::Backend,
            (true, true) => queue.hand_off_or_return(),
            (true, false) => queue.hand_off().map_or(ReleaseStep::Backend, ReleaseStep::Next),
        };
        if matches!(back, ReleaseStep::Next(_)) && !queue.wanted() {
            lock_queue.changed.notify_one();
        }
        drop(queue);
        let (limit, wakers) = (status.limit.take(), status.wakers.take());
        hold.epoch.store(epoch, Ordering::Release);
        status.released = !matches!(back, ReleaseStep::Next(_));
        drop(status);
        if !matches!(back, ReleaseStep::Next(_)) {
            lock_queue.hold_ended();
        }
        // Wakers are foreign code, and so is whoever listens to events: no mutex is held.
        drop(wakers);
        if let Some(alarm) = limit {
            engine.clock.disarm(alarm);
        }
        tracing::debug!(
            lock.name = lock_queue.spec.target.name.as_str(),
            lock.backend = engine.kind,
            lock.local_hand_off = matches!(back, ReleaseStep::Next(_)),
            "released"
        );
        let waiter = match back {
            ReleaseStep::Next(waiter) => waiter,
            ReleaseStep::Backend | ReleaseStep::BackendCounted => {
                return lock_queue.release(&hold, matches!(back, ReleaseStep::BackendCounted));
            }
        };
        let since = begun.unwrap_or_else(|| Stopwatch::start(&*engine.clock));
        // Until it has a token of its own it has none: the last one is the last holder's.
        let ownership =
            Ownership { hold: Some(hold), epoch, token: None, since, is_handed_off: true, is_received: false };
        ownership.begin();
        hand_off(ownership, waiter);
        Ended::Now(Ok(Release::Released))
    }
}

impl Drop for Ownership {
    fn drop(&mut self) {
        drop(self.release());
    }
}

/// Ends a ownership that has lasted for as long as its options allow.
struct Limit {
    hold: std::sync::Weak<Hold>,
    epoch: u32,
}

impl Wake for Limit {
    fn wake(self: Arc<Self>) {
        if let Some(hold) = self.hold.upgrade() {
            hold.lose(LossReason::HoldLimit, Some(self.epoch));
        }
    }
}

/// Gives a hold that comes back to the next waiter of this process, with a token of its own where there are tokens. If none can be
/// made, the hold is released, and the waiter goes on waiting: its next attempt gets lock and token, or the error.
fn hand_off(ownership: Ownership, next: Ticketed<Waiter>) {
    let hold = ownership.hold().clone();
    if !hold.needs_token {
        return next.1.send(Ok(Some(ownership)));
    }
    if let Err(error) = hold.engine().next_token(hold.holding(), |token| deliver(ownership, next, token)) {
        tracing::warn!(%error, "a hand-off failed");
    }
}

fn deliver(mut ownership: Ownership, next: Ticketed<Waiter>, token: Result<u64>) {
    let error = match token {
        Ok(token) => {
            ownership.set_token(token);
            return next.1.send(Ok(Some(ownership)));
        }
        Err(error) => error,
    };
    let hold = ownership.hold().clone();
    let lock_queue = hold.lock_queue();
    tracing::debug!(error = %lock_queue.about(error.clone()), "a hand-off failed for lack of a token");
    match error.loss() {
        Some(reason) => hold.lose(reason.clone(), None),
        None => hold.set_unfit(),
    }
    // First, since whoever is first in the queue when the hold has come back asks next.
    if !next.1.answer.is_closed() {
        lock_queue.update(|queue| queue.put_back(next));
    }
    drop(ownership);
}
