//! The guard for several locks acquired together.

use std::future::Future;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use super::guard::{Guard, Held};
use crate::engine::Gathering;
use crate::{HoldState, LossReason, Release, Result, logs};

/// With more guards than this, the releases go out in batches.
const MAX_SINGLE_RELEASES: usize = 16;

/// Several locks, held together. Dropping the guard releases all of them, in reverse order.
///
/// ```
/// # use pilotman_core as pilotman;
/// # async fn example() -> pilotman::Result<()> {
/// # let locks = pilotman::Locks::memory();
/// // All or none. The order of the names does not matter.
/// let accounts = locks.acquire_all(["account:2", "account:1"]).await?;
/// assert!(accounts.names().eq(["account:1", "account:2"]));
/// accounts.run(async |_| println!("moving money")).await?;
/// # Ok(())
/// # }
/// # pollster::block_on(example()).unwrap();
/// ```
#[derive(Debug)]
#[must_use = "the locks are released as soon as the guard is dropped"]
pub struct MultiGuard {
    guards: Vec<Guard>,
}

impl MultiGuard {
    /// `guards` must be sorted by name.
    pub(super) const fn new(guards: Vec<Guard>) -> Self {
        Self { guards }
    }

    /// Returns the guards, sorted by name in byte order.
    pub fn guards(&self) -> &[Guard] {
        &self.guards
    }

    pub(crate) fn handles(&self) -> Vec<Held> {
        self.guards.iter().map(Guard::held).collect()
    }

    /// Returns the names, sorted in byte order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.guards.iter().map(Guard::name)
    }

    /// Returns the worst state among the locks. From best to worst: held, at risk, lost, released.
    pub fn state(&self) -> HoldState {
        let rank = |state: &HoldState| match state {
            HoldState::Held => 0,
            HoldState::AtRisk => 1,
            HoldState::Lost => 2,
            HoldState::Released => 3,
        };
        self.guards.iter().map(Guard::state).max_by_key(rank).unwrap_or(HoldState::Held)
    }

    /// Returns the shortest remaining time of any of the locks; see [`Guard::remaining`].
    pub fn remaining(&self) -> Option<Duration> {
        self.guards.iter().filter_map(Guard::remaining).min()
    }

    /// Fails if any of the locks is no longer held.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Lost`](crate::ErrorKind::Lost), for the first lock that is lost.
    pub fn ensure_held(&self) -> Result<()> {
        self.guards.iter().try_for_each(Guard::ensure_held)
    }

    /// Completes when any of the locks is lost, and returns that lock's name and the reason. A release is not a
    /// loss, so it doesn't complete the future.
    ///
    /// # Cost
    ///
    /// The cost of [`Guard::lost`] for each lock.
    pub fn lost(&self) -> impl Future<Output = (String, LossReason)> + Send + 'static {
        let mut all: Vec<_> =
            self.guards.iter().map(|guard| (guard.name().to_owned(), Box::pin(guard.lost()))).collect();
        std::future::poll_fn(move |cx| {
            for (name, lost) in &mut all {
                if let Poll::Ready(reason) = Pin::new(lost).poll(cx) {
                    return Poll::Ready((std::mem::take(name), reason));
                }
            }
            Poll::Pending
        })
    }

    /// Releases all locks. Fails if any was already lost; see [`Guard::finish`].
    ///
    /// # Errors
    ///
    /// Only [`ErrorKind::Lost`](crate::ErrorKind::Lost).
    pub async fn finish(self) -> Result<()> {
        self.end_all(Guard::finish).await.into_iter().collect()
    }

    /// Releases all locks. The releases start in reverse order, and none waits for another. Returns
    /// [`Release::AlreadyLost`] if any lock is known to have been lost, even if the release of another one fails.
    ///
    /// # Errors
    ///
    /// The first error of any [`Guard::release`], if no lock was lost. The other locks are still released. If the
    /// server hangs, their releases continue in the background.
    ///
    /// # Cancel safety
    ///
    /// The locks are released in the background even if the future is dropped, including before its first poll.
    ///
    /// # Cost
    ///
    /// One [`Guard::release`] per lock, concurrently.
    pub async fn release(self) -> Result<Release> {
        loss_or_error(self.end_all(Guard::release).await).unwrap_or(Ok(Release::Released))
    }

    /// Runs `end` on all guards concurrently, so that neither round trips nor timeouts add up. Returns the results in
    /// reverse order.
    async fn end_all<F: Future>(mut self, end: impl Fn(Guard) -> F) -> Vec<F::Output> {
        let mut gathering = self.gather_releases();
        let mut all: Vec<_> = self.guards.drain(..).rev().map(|guard| (Box::pin(end(guard)), None)).collect();
        let is_gathered = gathering.is_some();
        let mut finished = 0;
        std::future::poll_fn(|cx| {
            let gathering = gathering.take();
            for (future, result) in all[finished..].iter_mut().filter(|(_, result)| result.is_none()) {
                match future.as_mut().poll(cx) {
                    Poll::Ready(output) => *result = Some(output),
                    // Gathered releases run in the background. Polling all of them would take quadratic time.
                    Poll::Pending if is_gathered && gathering.is_none() => break,
                    Poll::Pending => {}
                }
            }
            finished += all[finished..].iter().take_while(|(_, result)| result.is_some()).count();
            if finished == all.len() { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        all.into_iter().filter_map(|(_, result)| result).collect()
    }

    fn gather_releases(&self) -> Option<Gathering> {
        self.guards.get(MAX_SINGLE_RELEASES).map(|guard| guard.0.hold().engine().gather_releases())
    }
}

/// Returns the first loss, or else the first error. Logs the errors that a loss hides.
fn loss_or_error(results: Vec<Result<Release>>) -> Option<Result<Release>> {
    let is_loss = |result: &Result<Release>| matches!(result, Ok(Release::AlreadyLost(_)));
    let (losses, others): (Vec<_>, Vec<_>) = results.into_iter().partition(is_loss);
    let mut errors = others.into_iter().filter_map(Result::err);
    let Some(loss) = losses.into_iter().next() else { return errors.next().map(Err) };
    for error in errors {
        logs::warn!(%error, "one lock was lost, and the release of another failed");
    }
    Some(loss)
}

impl Drop for MultiGuard {
    fn drop(&mut self) {
        let _gathering = self.gather_releases();
        while self.guards.pop().is_some() {}
    }
}
