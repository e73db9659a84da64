//! Wraps single-lock, fenced and multi-lock guards in one type.

use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::thread;
use std::time::Duration;

use pilotman::backend::Holder;
use pilotman::blocking::{FencedGuard, Guard, Locks, MultiGuard};
use pilotman::{Error, HoldState, LossReason, Primitive, Release, Result};

use super::clock::Moment;
use crate::connection::{Connection, is_local, run_with_timeout, unparking_waker};
use crate::duration::format_duration;
use crate::holder::holders_of_lock;

/// How long to wait for a release. An unreleased hold ends when its lease expires or its connection closes.
const RELEASE_TIMEOUT: Duration = Duration::from_millis(250);

/// The time limit of [`Hold::is_listed`]. Signals are not handled during that time.
const LIST_TIMEOUT: Duration = Duration::from_millis(250);

/// How often a thread started by [`Hold::on_loss`] polls the hold. Polling is a fallback, in case the library couldn't
/// start its own thread for reporting losses.
const LOSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

fn loss_reason(held: Result<()>) -> Option<LossReason> {
    held.err().map(|error| error.loss().cloned().unwrap_or(LossReason::Gone))
}

/// Waits until `lost` completes or a periodic check finds a loss.
fn wait_for_loss(lost: impl Future<Output = LossReason>, check: impl Fn() -> Option<LossReason>) -> LossReason {
    let waker = unparking_waker();
    let mut lost = pin!(lost);
    loop {
        if let Poll::Ready(reason) = lost.as_mut().poll(&mut Context::from_waker(&waker)) {
            return reason;
        }
        if let Some(reason) = check() {
            return reason;
        }
        thread::park_timeout(LOSS_CHECK_INTERVAL);
    }
}

/// Says why a release isn't confirmed. `error` is `None` if the backend didn't answer. `lease_left` is how long the
/// server may keep the lock, or `None` if no lease ends the hold.
pub(crate) fn unreleased_reason(error: Option<Error>, lease_left: Option<Duration>, locks: &Connection) -> String {
    match (error, lease_left) {
        (Some(error), _) => error.to_string(),
        _ if locks.lacked_thread() => "can't start a thread to confirm the release".into(),
        (_, Some(lease_left)) => format!(
            "the backend did not answer in time; the lock is free within {} in any case",
            format_duration(lease_left)
        ),
        (_, None) if locks.capabilities().lease.is_some() => {
            "the backend did not answer in time; the lease is infinite, so the lock may need `pilotman release --force`"
                .into()
        }
        (_, None) => "the backend did not answer in time; the lock is released when the connection closes".into(),
    }
}

/// The lock or locks that the job runs under.
#[derive(Debug)]
pub(crate) enum Hold {
    One(Guard),
    Fenced(FencedGuard),
    All(MultiGuard),
    /// No hold: the caller only waited for the lock to be free.
    Free,
}

impl Hold {
    fn guards(&self) -> &[pilotman::Guard] {
        match self {
            Self::One(guard) => std::slice::from_ref(guard),
            Self::Fenced(guard) => std::slice::from_ref(guard),
            Self::All(all) => all.guards(),
            Self::Free => &[],
        }
    }

    /// Returns the names, comma-separated.
    pub(crate) fn name(&self) -> String {
        self.guards().iter().map(|guard| guard.name()).collect::<Vec<_>>().join(",")
    }

    /// Returns the owner ids, comma-separated.
    pub(crate) fn owner(&self) -> String {
        self.guards().iter().map(|guard| guard.owner_id()).collect::<Vec<_>>().join(",")
    }

    /// Returns the fencing token, or `None` if the lock has no token or if several locks are held.
    pub(crate) fn token(&self) -> Option<u64> {
        match self.guards() {
            [guard] => guard.token(),
            _ => None,
        }
    }

    /// Returns whether a renewal has failed while the deadline is still ahead.
    pub(crate) fn is_at_risk(&self) -> bool {
        self.guards().iter().any(|guard| guard.state() == HoldState::AtRisk)
    }

    /// Returns the time until the earliest deadline or hold limit of these locks, or `None` if no hold expires.
    pub(crate) fn remaining(&self) -> Option<Duration> {
        self.guards().iter().filter_map(|guard| guard.remaining()).min()
    }

    /// Like [`Self::remaining`], but for the hold that expires last.
    pub(crate) fn lease_left(&self) -> Option<Duration> {
        self.guards().iter().filter_map(|guard| guard.remaining()).max()
    }

    /// Returns whether one of the locks was never renewed and has less time left than it needs.
    pub(crate) fn needs_first_renewal(&self, needed_by_last: Duration, needed_by_earlier: Duration) -> bool {
        let needs = std::iter::once(needed_by_last).chain(std::iter::repeat(needed_by_earlier));
        let mut locks = self.guards().iter().rev().zip(needs);
        locks.any(|(guard, needed)| guard.renewals() == 0 && guard.remaining().is_some_and(|left| left < needed))
    }

    /// Returns why the hold was lost, if it was.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        self.guards().iter().find_map(|guard| loss_reason(guard.ensure_held()))
    }

    /// Asks the server whether it lists this hold among the holders. Returns `None` if that can't be determined.
    pub(crate) fn is_listed(&self, locks: &Locks, primitive: Primitive) -> Option<bool> {
        if is_local(locks) {
            return None;
        }
        let holds: Vec<_> =
            self.guards().iter().map(|guard| (guard.name().to_owned(), guard.owner_id(), guard.token())).collect();
        let locks = locks.clone();
        let query = move || {
            for (name, id, token) in holds {
                let holders = holders_of_lock(primitive, locks.inspect(&name, primitive).ok()?.holders);
                let is_own =
                    |holder: &Holder| holder.owner_id.as_ref() == Some(&id) || token.is_some() && holder.token == token;
                if !holders.iter().any(is_own) {
                    // Not all backends show owner ids. So report the hold as missing only if nobody is listed, or if it
                    // has a token and every listed holder has a different one.
                    return holders.iter().all(|holder| token.is_some() && holder.token.is_some()).then_some(false);
                }
            }
            Some(true)
        };
        run_with_timeout(LIST_TIMEOUT, query).flatten()
    }

    /// Returns the descriptors that a child can inherit, if the backend has any.
    pub(crate) fn descriptors(&self) -> Vec<Arc<OwnedFd>> {
        self.guards().iter().filter_map(|guard| guard.descriptor()).collect()
    }

    /// Calls `callback` on a dedicated thread when a lock is lost. The thread ends with the process.
    pub(crate) fn on_loss(&self, callback: impl Fn(LossReason) + Clone + Send + 'static) -> std::io::Result<()> {
        for guard in self.guards() {
            let (lost, held, callback) = (guard.lost(), guard.held(), callback.clone());
            let watch = move || callback(wait_for_loss(lost, || loss_reason(held.ensure_held())));
            thread::Builder::new().name("pilotman-loss".into()).spawn(watch)?;
        }
        Ok(())
    }

    /// Releases the hold without waiting for a server.
    pub(crate) fn release_in_background(self) {
        // If the thread can't start, dropping the hold releases it.
        let _ = thread::Builder::new().name("pilotman-release".into()).spawn(move || self.end());
    }

    /// Releases the hold. Returns `None` if the backend didn't answer in time.
    pub(crate) fn release(self, locks: &Connection) -> Option<Result<Release>> {
        let start = Moment::now();
        let released = locks.clean_up(RELEASE_TIMEOUT, move || self.end());
        if matches!(released, Some(Ok(_))) {
            locks.scale_close_timeout(start.elapsed());
        }
        released
    }

    fn end(self) -> Result<Release> {
        match self {
            Self::One(guard) => guard.release(),
            Self::Fenced(guard) => guard.release(),
            Self::All(all) => all.release(),
            Self::Free => Ok(Release::Released),
        }
    }
}
