//! Passwords, certificates and keys that may change while a program runs.

use std::fmt;
use std::sync::Arc;

use pilotman_core::Result;
use pilotman_core::backend::{BackendError, Effect};

/// A password, certificate or key that is either fixed or read again for each connection. Its `Debug` output hides the
/// value.
///
/// ```
/// use pilotman_connect::Source;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let fixed = Source::given("s3cret");
/// let changing = Source::asked(|| Ok("today's password"));
/// assert_eq!((fixed.read()?, changing.read()?), ("s3cret", "today's password"));
/// assert_eq!(format!("{fixed:?}"), "…");
/// # Ok(())
/// # }
/// ```
pub struct Source<T>(Arc<dyn Fn() -> Result<T> + Send + Sync>);

impl<T> Source<T> {
    /// Creates a source with a fixed value.
    pub fn given(value: T) -> Self
    where
        T: Clone + Send + Sync + 'static,
    {
        Self(Arc::new(move || Ok(value.clone())))
    }

    /// Creates a source that calls `ask` for each connection. The function must not block for long.
    pub fn asked(ask: impl Fn() -> Result<T> + Send + Sync + 'static) -> Self {
        // Errors are retryable, because a file may have been read while it was being written.
        Self(Arc::new(move || ask().map_err(|error| error.retryable(true))))
    }

    /// Returns the current value.
    ///
    /// # Errors
    ///
    /// Returns the errors of the function given to [`Self::asked`].
    pub fn read(&self) -> Result<T> {
        (self.0)().map_err(|error| error.with_effect(Effect::None))
    }
}

impl<T> Clone for Source<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> fmt::Debug for Source<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}
