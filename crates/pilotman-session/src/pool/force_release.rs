//! Confirms a forced release. Servers only mark a killed session, which keeps its locks until it has really ended.

use std::time::Duration;

use pilotman_core::backend::{BackendError, BoxFuture, Effect};
use pilotman_core::{Error, Result};

use crate::driver::Driver;
use crate::pool::sessions::Sessions;

/// How long a forced release waits for the server to end the holders' sessions.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between checks of the killed sessions' lock.
const KILL_CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl<D: Driver> Sessions<D> {
    /// Waits until killed sessions have lost a lock. `find_holder` describes one of them that still holds it, as in
    /// `connection 12`, or returns `None`. Each check is a visit of its own, because a visit must end within a
    /// heartbeat.
    ///
    /// # Errors
    ///
    /// `Unavailable`, with `advice`, if a session still holds the lock after 5 s; otherwise the error of a check. All
    /// errors say that the operation may have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future ends only the checks.
    ///
    /// # Cost
    ///
    /// One [`Self::visit`], and another one every 50 ms while the lock is held.
    pub async fn until_holds_end<F>(&self, advice: &'static str, find_holder: F) -> Result<()>
    where
        F: for<'a> FnOnce(&'a mut D::Session) -> BoxFuture<'a, Result<Option<String>>> + Clone + Send + 'static,
    {
        let environment = &self.0.environment;
        let deadline = environment.now().after(KILL_TIMEOUT);
        loop {
            // Read the clock first. Otherwise a slow answer from before the deadline could count as the last check.
            let is_last_check = environment.now() >= deadline;
            let check = self.visit(find_holder.clone());
            let Some(holder) = check.await.map_err(|error| error.with_effect(Effect::Unknown))? else { return Ok(()) };
            if is_last_check {
                let summary = format!("{holder} was killed, but still holds the lock after {KILL_TIMEOUT:?}");
                return Err(Error::unavailable(summary).with_advice(advice).with_effect(Effect::Unknown));
            }
            environment.sleep(KILL_CHECK_INTERVAL)?.await;
        }
    }
}
