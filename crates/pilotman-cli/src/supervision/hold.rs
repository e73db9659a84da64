//! Wraps single-lock, fenced and multi-lock guards in one type.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use pilotman::unstable::GuardExt;
use pilotman::{FencedGuard, Guard, Held, HoldState, LossReason, MultiGuard, Release, Result};

/// How often to check a hold, in addition to being woken by its loss.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The lock or locks that the job runs under.
#[derive(Debug, Default)]
pub(crate) enum Hold {
    #[default]
    Nothing,
    One(Guard),
    Fenced(FencedGuard),
    All(MultiGuard),
}

impl Hold {
    pub(crate) fn guards(&self) -> &[Guard] {
        match self {
            Self::Nothing => &[],
            Self::One(guard) => std::slice::from_ref(guard),
            Self::Fenced(guard) => std::slice::from_ref(guard),
            Self::All(all) => all.guards(),
        }
    }

    /// Returns one text for each lock, comma-separated.
    pub(super) fn list(&self, text: impl Fn(&Guard) -> String) -> String {
        self.guards().iter().map(text).collect::<Vec<_>>().join(",")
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

    /// Returns the time until the deadline or hold limit of each lock that has one.
    pub(crate) fn remaining(&self) -> impl Iterator<Item = Duration> {
        self.guards().iter().filter_map(Guard::remaining)
    }

    /// Returns whether one of the locks was never renewed and has less time left than it needs.
    pub(crate) fn needs_first_renewal(&self, needed_by_last: Duration, needed_by_earlier: Duration) -> bool {
        let needs = std::iter::once(needed_by_last).chain(std::iter::repeat(needed_by_earlier));
        let mut locks = self.guards().iter().rev().zip(needs);
        locks.any(|(guard, needed)| guard.renewals() == 0 && guard.remaining().is_some_and(|left| left < needed))
    }

    /// Returns why the hold was lost, if it was.
    pub(crate) fn loss(&self) -> Option<LossReason> {
        first_loss(self.guards().iter().map(Guard::ensure_held))
    }

    /// Asks the server whether it still has all locks. Returns `None` if it doesn't say.
    pub(super) async fn confirm(&self) -> Option<bool> {
        for guard in self.guards() {
            match guard.confirm().await {
                Ok(()) => {}
                Err(error) => return error.loss().map(|_| false),
            }
        }
        Some(true)
    }

    /// Returns a function that blocks until a lock is lost or released.
    pub(super) fn watcher(&self) -> impl FnOnce() -> LossReason + Send + use<> {
        struct Unpark(thread::Thread);
        impl Wake for Unpark {
            fn wake(self: Arc<Self>) {
                self.0.unpark();
            }
        }

        let handles: Vec<_> = self.guards().iter().map(Guard::held).collect();
        move || {
            let waker = Waker::from(Arc::new(Unpark(thread::current())));
            let mut losses: Vec<_> = handles.iter().map(Held::lost).collect();
            // The futures only wake this thread. The check also works if the backend has no means to watch the lock.
            for lost in &mut losses {
                _ = Pin::new(lost).poll(&mut Context::from_waker(&waker));
            }
            loop {
                match first_loss(handles.iter().map(Held::ensure_held)) {
                    Some(reason) => return reason,
                    None => thread::park_timeout(CHECK_INTERVAL),
                }
            }
        }
    }

    pub(crate) async fn release(self) -> Result<Release> {
        match self {
            Self::Nothing => Ok(Release::Released),
            Self::One(guard) => guard.release().await,
            Self::Fenced(guard) => guard.release().await,
            Self::All(all) => all.release().await,
        }
    }
}

fn first_loss(mut checks: impl Iterator<Item = Result<()>>) -> Option<LossReason> {
    checks.find_map(Result::err).map(|error| error.loss().cloned().unwrap_or(LossReason::Gone))
}
