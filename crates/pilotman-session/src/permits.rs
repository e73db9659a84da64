//! Semaphores on a database that has only plain locks: one lock for each permit, and one more lock, the *gate*.
//!
//! Waiters queue at the gate, and an attempt that doesn't wait is refused while a waiter has it. A session can't wait
//! for several locks at once, so a waiter alternates: it searches all permits, and waits briefly for a random one.

use std::time::Duration;

use pilotman_core::Result;

use crate::environment::EnvironmentCell;
use crate::stop::Stop;

/// How often a waiter counts the holders while there are too many of them for the waiter's limit.
const COUNT_INTERVAL: Duration = Duration::from_millis(50);

/// The result of a search for a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    /// The session now holds the permit with this number.
    Acquired(u32),
    /// No permit is free.
    AllHeld,
    /// A permit is free, but clients with a higher limit already have as many permits as the caller allows.
    TooManyHolders,
}

impl Search {
    /// Returns the number of the acquired permit.
    pub fn permit(self) -> Option<u32> {
        match self {
            Self::Acquired(number) => Some(number),
            Self::AllHeld | Self::TooManyHolders => None,
        }
    }
}

/// One session's calls on one semaphore. The pool sets no time limit during a wait, so each call must have its own.
/// After an error, a call has acquired nothing, or the session is no longer usable.
pub trait Semaphore: Send {
    /// Returns the caller's number of permits, which is at least 1.
    fn limit(&self) -> u32;

    /// Returns the backend's environment.
    fn environment(&self) -> &EnvironmentCell;

    /// Waits behind the earlier waiters. Returns `false` if `stop` ended the wait.
    fn enter_gate(&mut self, stop: &mut Stop) -> impl Future<Output = Result<bool>> + Send;

    /// Releases whatever [`Self::enter_gate`] has acquired.
    fn leave_gate(&mut self) -> impl Future<Output = Result<()>> + Send;

    /// Acquires the lowest free permit, or keeps the one that a wait was just `granted`.
    fn search(&mut self, granted: Option<u32>) -> impl Future<Output = Result<Search>> + Send;

    /// Waits for one permit, but only briefly if there are others. Returns whether the session now holds it.
    fn wait_for_permit(&mut self, number: u32, stop: &mut Stop) -> impl Future<Output = Result<bool>> + Send;
}

/// Waits for a permit, and returns its number. Returns `None` if `stop` ended the wait.
pub async fn wait(semaphore: &mut impl Semaphore, stop: &mut Stop) -> Result<Option<u32>> {
    if !semaphore.enter_gate(stop).await? {
        return Ok(None);
    }
    let permit = wait_inside_gate(semaphore, stop).await;
    semaphore.leave_gate().await?;
    permit
}

async fn wait_inside_gate(semaphore: &mut impl Semaphore, stop: &mut Stop) -> Result<Option<u32>> {
    let mut granted = None;
    while granted.is_some() || !stop.is_requested() {
        match semaphore.search(granted.take()).await? {
            Search::Acquired(number) => return Ok(Some(number)),
            // The server would grant the free permit at once, and a wait for it would make this loop spin.
            Search::TooManyHolders => semaphore.environment().sleep(COUNT_INTERVAL)?.await,
            Search::AllHeld => {
                let number = (semaphore.environment().random() % u64::from(semaphore.limit())) as u32;
                granted = semaphore.wait_for_permit(number, stop).await?.then_some(number);
            }
        }
    }
    Ok(None)
}
