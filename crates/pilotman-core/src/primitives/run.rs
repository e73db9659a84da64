//! Work that is cancelled when its lock is lost.

use std::future::Future;
use std::pin::pin;

use super::guard::{Guard, Held};
use crate::clock::Sleep;
use crate::select::{Either, either};
use crate::{Error, HoldState, LossReason, Result};

pub(super) async fn run<F, Fut, T>(guard: Guard, work: F) -> Result<T>
where
    F: FnOnce(Held) -> Fut,
    Fut: Future<Output = T>,
{
    let lost = guard.lost();
    let outcome = {
        let work = pin!(work(guard.held()));
        either(pin!(lost), work).await
    };
    match outcome {
        Either::First(reason) => {
            let error = Error::lost(reason).with_lock(guard.name()).with_backend(guard.backend_kind());
            drop(guard);
            Err(error)
        }
        Either::Second(output) => guard.release_after_work().await.map(|()| output),
    }
}

impl Guard {
    /// Like [`Self::finish`], after a look at the hold. To save a system call, a release on *os* doesn't look for a
    /// removed lock table.
    pub(crate) async fn release_after_work(self) -> Result<()> {
        self.ensure_held()?;
        self.finish().await
    }

    pub(crate) fn backend_kind(&self) -> &'static str {
        self.0.hold().engine().kind
    }
}

impl Held {
    /// Completes when the work should stop: less than a sixth of the lease remains, or the lock is lost. Work that
    /// awaits this future can stop cleanly before it is cancelled. A release doesn't complete the future.
    ///
    /// If a hold has both a lease and a `hold_at_most` limit, the future also completes shortly before that limit. The
    /// margin is a sixth of the lease or half the limit, whichever is shorter.
    ///
    /// # Cost
    ///
    /// A timer; nothing is sent.
    pub async fn stopping(&self) {
        let Some(lease) = self.lease() else {
            self.lost().await;
            return;
        };
        let grace = (lease / 6).min(self.hold_limit().unwrap_or(lease) / 2);
        let mut lost = pin!(self.lost());
        loop {
            match self.state() {
                HoldState::Lost => return,
                HoldState::Released => std::future::pending().await,
                HoldState::Held | HoldState::AtRisk => {}
            }
            let remaining = self.remaining().unwrap_or(lease);
            if remaining <= grace {
                return;
            }
            let pause = pin!(Sleep::new(self.clock(), remaining - grace));
            let _: Either<LossReason, ()> = either(lost.as_mut(), pause).await;
        }
    }
}
