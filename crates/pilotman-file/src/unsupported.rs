//! A stub backend for systems without `flock`.

use pilotman_core::backend::{Attempt, Backend, BoxFuture, Holding, Outcome, Prepared, Released};
use pilotman_core::{Capabilities, Error, LockOptions, Result, Target};
use std::sync::Arc;

use crate::FileOptions;

/// The file backend, which this system doesn't support: [`FileBackend::new`] fails.
#[derive(Debug)]
pub struct FileBackend(Never);

#[derive(Debug)]
enum Never {}

impl FileBackend {
    /// Always fails on this system.
    ///
    /// # Errors
    ///
    /// [`Unsupported`](pilotman_core::ErrorKind::Unsupported).
    pub fn new(_options: FileOptions) -> Result<Self> {
        Err(Error::unsupported("the file backend needs flock, which this system does not support")
            .with_backend("file")
            .with_advice("use another backend"))
    }

    /// Can't be called on this system.
    ///
    /// # Errors
    ///
    /// None.
    pub fn with_fallback(self, _directory: impl Into<std::path::PathBuf>) -> Result<Self> {
        match self.0 {}
    }
}

impl Backend for FileBackend {
    fn kind(&self) -> &'static str {
        match self.0 {}
    }

    fn capabilities(&self) -> Capabilities {
        match self.0 {}
    }

    fn prepare(&self, _: &Target, _: &LockOptions) -> Result<Prepared> {
        match self.0 {}
    }

    fn physical_name(&self, _: &Target) -> Result<String> {
        match self.0 {}
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        match self.0 {}
    }

    fn try_acquire<'a>(&'a self, _: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        match self.0 {}
    }

    fn abandon<'a>(&'a self, _: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        match self.0 {}
    }

    fn release<'a>(&'a self, _: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        match self.0 {}
    }
}
