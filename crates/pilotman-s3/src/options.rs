//! The typed options.

use std::fmt;
use std::sync::Arc;

use object_store::ObjectStore;
use pilotman_core::Result;
use pilotman_core::backend::Backend;
use pilotman_store::StoreBackend;

use crate::store::Objects;

/// The bucket and the prefix that hold the locks.
#[derive(Clone)]
pub struct S3 {
    pub(crate) place: Place,
    pub(crate) prefix: String,
    pub(crate) endpoint: Option<String>,
    pub(crate) region: Option<String>,
    /// The id and the secret.
    pub(crate) access_key: Option<(String, String)>,
}

#[derive(Clone)]
pub(crate) enum Place {
    Bucket(String),
    Own(Arc<dyn ObjectStore>),
}

impl S3 {
    /// Uses this bucket. Whatever the options leave open comes from AWS's environment variables.
    pub fn bucket(bucket: impl Into<String>) -> Self {
        Self::at(Place::Bucket(bucket.into()))
    }

    /// Uses your own store, which must support conditional puts. Set its `RetryConfig::max_retries` to 0.
    pub fn object_store(store: Arc<dyn ObjectStore>) -> Self {
        Self::at(Place::Own(store))
    }

    fn at(place: Place) -> Self {
        Self { place, prefix: String::new(), endpoint: None, region: None, access_key: None }
    }

    /// Keeps the locks under `PREFIX/pilotman/`. Default: no prefix.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets the URL of a server other than Amazon's, such as `https://minio.example:9000`.
    #[must_use]
    pub fn endpoint(mut self, endpoint: impl Into<String>) -> Self {
        self.endpoint = Some(endpoint.into());
        self
    }

    /// Sets the region of the bucket. Default: `AWS_REGION`, `AWS_DEFAULT_REGION` or `us-east-1`.
    #[must_use]
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.region = Some(region.into());
        self
    }

    /// Signs requests with this access key, instead of the credentials of the environment.
    #[must_use]
    pub fn access_key(mut self, id: impl Into<String>, secret: impl Into<String>) -> Self {
        self.access_key = Some((id.into(), secret.into()));
        self
    }

    /// Returns the backend, for `Locks::new`. It connects on first use.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid bucket, prefix, endpoint or region.
    pub fn into_backend(self) -> Result<impl Backend> {
        Objects::new(self).map(StoreBackend::new)
    }
}

impl fmt::Debug for S3 {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The `Debug` output of an object store may show its keys.
        let place = match &self.place {
            Place::Bucket(bucket) => bucket.clone(),
            Place::Own(store) => store.to_string(),
        };
        f.debug_struct("S3").field("bucket", &place).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}
