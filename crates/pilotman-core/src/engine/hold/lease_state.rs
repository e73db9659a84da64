//! The state of a hold's lease: held, at risk, lost or released. It has no clock, backend or queue.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use super::checks::Checks;
use super::sharing::Sharers;
use crate::LossReason;
use crate::backend::drift;
use crate::clock::{Alarm, Time};
use crate::sync::{Wakers, lock};

/// How long a hold is valid. A hold without a lease has the deadline [`Time::NEVER`].
///
/// So do the leases of `TestLocks`, which never run out. They read as just renewed, and their renewals still count.
pub(crate) struct LeaseState {
    /// The end of the lease minus the drift, as a [`Time`].
    deadline: AtomicU64,
    at_risk: AtomicBool,
    renewals: AtomicU64,
    status: Mutex<Status>,
}

/// The part of the state that the mutex protects.
#[derive(Default)]
pub(crate) struct Status {
    pub(crate) loss: Option<LossReason>,
    /// Whether the release at the backend has started.
    pub(crate) released: bool,
    /// Tasks to wake when the hold is lost.
    pub(crate) wakers: Wakers,
    /// The alarm that enforces `hold_at_most`.
    pub(crate) limit_alarm: Option<Alarm>,
    /// Set if several readers share the hold.
    pub(crate) sharers: Option<Box<Sharers>>,
    /// Set once an owner has left the hold to others, and awaited the result.
    pub(super) checks: Option<Box<Checks>>,
}

impl Status {
    pub(crate) fn is_live(&self) -> bool {
        !self.released && self.loss.is_none()
    }
}

impl LeaseState {
    pub(crate) fn new(deadline: Time) -> Self {
        Self {
            deadline: AtomicU64::new(deadline.as_nanos()),
            at_risk: AtomicBool::new(false),
            renewals: AtomicU64::new(0),
            status: Mutex::default(),
        }
    }

    pub(crate) fn status(&self) -> MutexGuard<'_, Status> {
        lock(&self.status)
    }

    /// Returns whether the hold is neither released nor lost.
    pub(crate) fn is_live(&self) -> bool {
        self.status().is_live()
    }

    pub(crate) fn deadline(&self) -> Time {
        Time::from_nanos(self.deadline.load(Ordering::Acquire))
    }

    /// Returns the time until the deadline or the end of `hold_at_most`, whichever comes first.
    pub(crate) fn remaining(&self, lease: Option<Duration>, now: impl FnOnce() -> Time) -> Option<Duration> {
        let end = self.deadline().min(self.status().limit_alarm.map_or(Time::NEVER, |alarm| alarm.at));
        let now = (end != Time::NEVER || lease.is_some()).then(now)?;
        let end = lease.map_or(end, |lease| end.min(now.after(lease).before(drift(lease))));
        (end != Time::NEVER).then(|| end.since(now))
    }

    /// Returns the time from which to schedule the first renewal.
    pub(crate) fn renewals_from(&self, lease_start: Time, sent: Time) -> Time {
        if self.deadline() == Time::NEVER { sent } else { lease_start }
    }

    pub(crate) fn is_at_risk(&self) -> bool {
        self.at_risk.load(Ordering::Acquire)
    }

    /// Returns whether this changed the state of a live hold.
    pub(crate) fn set_at_risk(&self, at_risk: bool) -> bool {
        self.at_risk.swap(at_risk, Ordering::AcqRel) != at_risk && self.is_live()
    }

    /// Postpones the deadline after a renewal, and returns whether it moved. A late reply can't revive an expired hold.
    pub(crate) fn extend(&self, now: Time, deadline: Time) -> bool {
        let is_extended = now < self.deadline()
            && self.deadline.fetch_max(deadline.as_nanos(), Ordering::AcqRel) < deadline.as_nanos();
        if is_extended || self.deadline() == Time::NEVER {
            self.renewals.fetch_add(1, Ordering::Relaxed);
        }
        is_extended
    }

    pub(crate) fn renewals(&self) -> u64 {
        self.renewals.load(Ordering::Relaxed)
    }
}
