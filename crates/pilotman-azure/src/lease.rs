//! A held lease, and the writes to its blob's metadata.

use std::sync::{Mutex, MutexGuard};

use pilotman_core::unstable::lock;

use crate::blob::{Answer, Blob, OWNER_KEY, Properties};
use crate::retry::retry;
use crate::store::Store;

/// The state of a hold.
#[derive(Debug, Default)]
pub(crate) struct BlobLease {
    /// The properties of the blob, if known. Only the holder of the lease can change them.
    pub(crate) properties: Mutex<Option<Properties>>,
    /// When the service granted the lease, in seconds since 1970 by the service's clock.
    pub(crate) granted_at: u64,
}

impl BlobLease {
    pub(crate) fn properties(&self) -> MutexGuard<'_, Option<Properties>> {
        lock(&self.properties)
    }

    /// Writes the metadata of `properties` to the blob, using the lease `id`. Records this process as the owner.
    pub(crate) async fn write(&self, store: &Store, blob: &Blob, id: &str, mut properties: Properties) -> Answer<()> {
        // Forget the properties first, because the ETag is unknown if the write fails.
        *self.properties() = None;
        properties.set(OWNER_KEY, Some(store.owner()));
        let etag = retry(store, || blob.write(Some(id), &properties.etag, &properties.metadata)).await.answer?;
        self.remember(store, blob, Properties { etag, is_own: true, ..properties });
        Ok(())
    }

    /// Writes this process's name to a blob that another client wrote last. The write changes the blob's ETag, which
    /// acquiring a lease doesn't do. A force release needs the new ETag to tell this holder from the previous one.
    pub(crate) async fn record_owner(&self, store: &Store, blob: &Blob, id: &str) -> Answer<()> {
        let known = self.properties().clone();
        let properties = match known {
            Some(properties) => properties,
            None => retry(store, || blob.properties()).await.answer?,
        };
        if properties.records_owner() && !properties.is_own {
            return self.write(store, blob, id, properties).await;
        }
        self.remember(store, blob, properties);
        Ok(())
    }

    pub(crate) fn remember(&self, store: &Store, blob: &Blob, properties: Properties) {
        store.cache_properties(&blob.name, &properties);
        *self.properties() = Some(properties);
    }
}
