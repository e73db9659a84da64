//! Stores the engine's clock and random source, which a backend receives only when it is started.

use std::sync::OnceLock;
use std::time::Duration;

use pilotman_core::backend::{Environment, within};
use pilotman_core::clock::{Sleep, Time};
use pilotman_core::{Error, ErrorKind, Result};

/// Holds the environment from [`Backend::start`](pilotman_core::backend::Backend::start). Until it is set, methods that
/// return a `Result` fail with `Internal`.
#[derive(Debug, Default)]
pub struct EnvironmentCell(OnceLock<Environment>);

impl EnvironmentCell {
    /// Stores the environment. A backend belongs to one engine, so a second call changes nothing.
    pub fn set(&self, environment: Environment) {
        self.0.get_or_init(|| environment);
    }

    /// Returns the environment.
    pub fn get(&self) -> Result<&Environment> {
        self.0.get().ok_or_else(|| Error::new(ErrorKind::Internal, "the backend was used before its engine started it"))
    }

    /// Returns the current time, or zero if the backend has not been started.
    pub fn now(&self) -> Time {
        self.0.get().map_or(Time::ZERO, |environment| environment.clock.now())
    }

    /// Returns a random number, or zero if the backend has not been started.
    pub fn random(&self) -> u64 {
        self.0.get().map_or(0, |environment| environment.random.next())
    }

    /// Returns a future that completes after `time`.
    pub fn sleep(&self, time: Duration) -> Result<Sleep> {
        Ok(Sleep::new(self.get()?.clock.clone(), time))
    }

    /// Reports an answer of the server. A session calls this if one of its operations sends several requests, so that
    /// the operation timeout applies to each of them.
    pub fn note_answer(&self) {
        crate::callers::note_answer(self.now());
    }

    /// Runs `work` within the operation timeout.
    pub async fn request<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        let environment = self.get()?;
        environment.within(environment.operation_timeout, work).await
    }

    /// Runs `work` with a timeout. After `limit`, drops `work` and returns the error that `timeout_error` creates.
    pub async fn within<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = Result<T>>,
        timeout_error: impl FnOnce() -> Error,
    ) -> Result<T> {
        within(&self.get()?.clock, limit, work).await.unwrap_or_else(|| Err(timeout_error()))
    }
}
