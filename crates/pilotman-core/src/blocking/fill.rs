//! The blocking form of `get_or_fill`.

use std::future::ready;

use super::*;
use crate::primitives::AfterMiss;

impl Mutex {
    /// Returns the value that `look_up` finds. If it is missing, one caller among all processes runs `fill`; see
    /// [`crate::Mutex::get_or_fill`]. `fill` can't be interrupted, so the loss of its lock is reported after it.
    ///
    /// # Errors
    ///
    /// Any error of the `async` method, or `Cancelled` if the value is missing and the cancel token is cancelled.
    pub fn get_or_fill<T, E>(
        &self,
        limit: Duration,
        mut look_up: impl FnMut() -> Result<Option<T>, E>,
        fill: impl FnOnce(Held) -> Result<T, E>,
    ) -> Result<Result<T, E>> {
        self.inner.target()?;
        if let Some(answer) = look_up().transpose() {
            return Ok(answer);
        }
        // The cancel token ends only the waiting, so that a finished fill is never reported as cancelled.
        match wait(self.cancel.as_ref(), self.inner.wait_after_miss(limit, || ready(look_up())))? {
            AfterMiss::Answer(answer) => Ok(answer),
            AfterMiss::Filler(filler) => block_on(filler.fill(|held| ready(fill(held)))),
        }
    }
}
