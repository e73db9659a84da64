//! Wraps the SDK requests that operate on a lock's blob.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use azure_core::Bytes;
use azure_core::http::headers::{ETAG, HeaderName, Headers};
use azure_core::http::{Etag, RequestContent};
use azure_core::time::parse_rfc7231;
use azure_storage_blob::BlobClient;
use azure_storage_blob::models::{
    BlobClientAcquireLeaseOptions, BlobClientBreakLeaseOptions, BlobClientDeleteOptions,
    BlobClientGetPropertiesOptions, BlobClientGetPropertiesResultHeaders, BlobClientSetMetadataOptions,
    BlobClientUploadOptions, LeaseDuration, LeaseState,
};

pub(crate) use crate::answer::Answer;
use crate::answer::{self, require_lease, require_service_reply};

/// The metadata key that marks a blob as created for a lock, as in the .NET library. Keys are case-insensitive.
pub(crate) const MARKER_KEY: &str = "__DistributedLock";
/// The metadata key that takes the place of [`MARKER_KEY`] on a blob that a release must not delete. Without it, the
/// blob of a token can't be told from a user's empty blob that was locked.
pub(crate) const CREATED_KEY: &str = "pilotman_created";
/// The metadata key that names the process that last wrote the blob. `pilotman status` shows its value.
pub(crate) const OWNER_KEY: &str = "pilotman_owner";
/// The metadata key for the last fencing token.
pub(crate) const TOKEN_KEY: &str = "pilotman_token";
/// The metadata key of a record. It must differ from the keys that identify a lock.
pub(crate) const RECORD_KEY: &str = "record";
/// The prefix of this crate's metadata keys.
const KEY_PREFIX: &str = "pilotman_";

pub(crate) type Metadata = HashMap<String, String>;

/// The known properties of a blob.
#[derive(Debug, Clone, Default)]
pub(crate) struct Properties {
    pub(crate) etag: String,
    pub(crate) metadata: Metadata,
    pub(crate) size: u64,
    pub(crate) lease: Option<LeaseState>,
    /// Whether the lease is infinite.
    pub(crate) is_infinite: bool,
    /// Whether this client wrote this version of the blob.
    pub(crate) is_own: bool,
    /// When the blob last changed, in seconds since 1970.
    pub(crate) modified: u64,
    /// When the service reported these properties, in seconds since 1970 by its clock.
    pub(crate) reported_at: u64,
}

impl Properties {
    /// Looks up a metadata value by its case-insensitive key.
    pub(crate) fn value(&self, name: &str) -> Option<&str> {
        self.metadata.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(_, value)| value.as_str())
    }

    /// Returns whether a release should delete the blob: it was created for a lock, and has neither data nor a token
    /// counter. The ETag must be known, because a deletion without one could hit a newer blob.
    pub(crate) fn is_disposable(&self) -> bool {
        self.value(MARKER_KEY).is_some() && self.value(TOKEN_KEY).is_none() && self.size == 0 && !self.etag.is_empty()
    }

    /// Returns whether the metadata identifies the blob as a lock.
    pub(crate) fn is_lock(&self) -> bool {
        self.metadata
            .keys()
            .any(|name| name.eq_ignore_ascii_case(MARKER_KEY) || name.to_ascii_lowercase().starts_with(KEY_PREFIX))
    }

    /// Returns whether holders write their names to the blob. They do so only if it is an empty blob that is marked as
    /// a lock, so that other programs' blobs stay unchanged.
    pub(crate) fn records_owner(&self) -> bool {
        self.size == 0 && self.is_lock()
    }

    /// Sets or removes a metadata entry.
    pub(crate) fn set(&mut self, name: &str, value: Option<String>) {
        self.metadata.retain(|key, _| !key.eq_ignore_ascii_case(name));
        self.metadata.extend(value.map(|value| (name.to_owned(), value)));
    }

    pub(crate) fn is_leased(&self) -> bool {
        matches!(self.lease, Some(LeaseState::Leased | LeaseState::Breaking))
    }
}

/// The blob that represents one lock.
pub(crate) struct Blob {
    client: Arc<BlobClient>,
    pub(crate) name: String,
}

fn etag_of(headers: &Headers) -> String {
    headers.get_optional_str(&ETAG).unwrap_or_default().to_owned()
}

/// Returns the time in a header, in seconds since 1970. Returns 0 if there is none.
pub(crate) fn header_time(headers: &Headers, name: &'static str) -> u64 {
    let time = headers.get_optional_str(&HeaderName::from_static(name)).and_then(|time| parse_rfc7231(time).ok());
    time.and_then(|time| time.unix_timestamp().try_into().ok()).unwrap_or(0)
}

fn etag_condition(etag: &str) -> Option<Etag> {
    Some(etag).filter(|etag| !etag.is_empty()).map(Etag::from)
}

impl Blob {
    pub(crate) fn new(client: Arc<BlobClient>, name: String) -> Self {
        Self { client, name }
    }

    /// Acquires the lease, or restarts it if `id` is already the current lease id. Returns the blob's ETag and the
    /// service's time in seconds since 1970.
    pub(crate) async fn acquire(&self, id: &str, lease: Option<Duration>) -> Answer<(String, u64)> {
        let options = BlobClientAcquireLeaseOptions { proposed_lease_id: Some(id.to_owned()), ..Default::default() };
        let answer = require_lease(id, self.client.acquire_lease(lease_seconds(lease), Some(options)).await)?;
        Ok((etag_of(answer.headers()), header_time(answer.headers(), "date")))
    }

    /// Creates an empty blob. Fails if the blob already exists.
    pub(crate) async fn create(&self, metadata: Metadata) -> Answer<Properties> {
        let options = BlobClientUploadOptions {
            if_none_match: Some(Etag::from("*")),
            metadata: Some(metadata.clone()),
            ..Default::default()
        };
        let created = self.client.upload(RequestContent::from(Bytes::new().to_vec()), Some(options)).await;
        let etag = answer::require_upload(created.map(|created| created.etag))?;
        Ok(Properties { etag, metadata, is_own: true, ..Properties::default() })
    }

    /// Reads the properties of the blob.
    pub(crate) async fn properties(&self) -> Answer<Properties> {
        let found = require_service_reply(self.client.get_properties(None).await)?;
        Ok(Properties {
            etag: etag_of(found.headers()),
            metadata: found.metadata()?,
            // An HTTP client that decompresses responses drops the length of a gzipped blob. That blob is not empty.
            size: found.content_length()?.unwrap_or(u64::MAX),
            lease: found.lease_state()?,
            is_infinite: found.duration()? == Some(LeaseDuration::Infinite),
            is_own: false,
            modified: header_time(found.headers(), "last-modified"),
            reported_at: header_time(found.headers(), "date"),
        })
    }

    /// Fails unless `id` holds the lease. Changes nothing.
    pub(crate) async fn check_lease(&self, id: &str) -> Answer<()> {
        let options = BlobClientGetPropertiesOptions { lease_id: Some(id.to_owned()), ..Default::default() };
        require_service_reply(self.client.get_properties(Some(options)).await).map(drop)
    }

    pub(crate) async fn renew(&self, id: &str) -> Answer<()> {
        require_lease(id, self.client.renew_lease(id.to_owned(), None).await).map(drop)
    }

    pub(crate) async fn release(&self, id: &str) -> Answer<()> {
        require_service_reply(self.client.release_lease(id.to_owned(), None).await).map(drop)
    }

    /// Deletes the blob and its lease if `etag` still matches. Without a lease id, fails if the blob is leased.
    pub(crate) async fn delete(&self, id: Option<&str>, etag: &str) -> Answer<()> {
        // No blob has an empty ETag, so an empty `etag` deletes nothing.
        let options = BlobClientDeleteOptions {
            lease_id: id.map(str::to_owned),
            if_match: Some(Etag::from(etag.to_owned())),
            ..Default::default()
        };
        require_service_reply(self.client.delete(Some(options)).await).map(drop)
    }

    /// Replaces the metadata if `etag` still matches, and returns the new ETag. `id`, if given, must be the current
    /// lease id.
    pub(crate) async fn write(&self, id: Option<&str>, etag: &str, metadata: &Metadata) -> Answer<String> {
        let options = BlobClientSetMetadataOptions {
            lease_id: id.map(str::to_owned),
            if_match: etag_condition(etag),
            ..Default::default()
        };
        let answer = require_service_reply(self.client.set_metadata(metadata, Some(options)).await)?;
        Ok(etag_of(answer.headers()))
    }

    /// Breaks the current lease if the blob has not changed. The service refuses new leases for `period`.
    pub(crate) async fn break_lease(&self, etag: &str, period: Duration) -> Answer<()> {
        let options = BlobClientBreakLeaseOptions {
            break_period: Some(lease_seconds(Some(period))),
            if_match: etag_condition(etag),
            ..Default::default()
        };
        require_service_reply(self.client.break_lease(Some(options)).await).map(drop)
    }
}

/// Returns the lease duration in seconds, rounded up. `None` becomes -1, a lease that never ends.
fn lease_seconds(lease: Option<Duration>) -> i32 {
    let Some(lease) = lease else { return -1 };
    i32::try_from(lease.as_secs() + u64::from(lease.subsec_nanos() > 0)).unwrap_or(i32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leases_are_rounded_up_to_seconds() {
        assert_eq!(lease_seconds(None), -1);
        assert_eq!(lease_seconds(Some(Duration::from_secs(15))), 15);
        assert_eq!(lease_seconds(Some(Duration::from_millis(15_001))), 16);
        assert_eq!(lease_seconds(Some(Duration::MAX - Duration::from_secs(1))), i32::MAX);
    }

    #[test]
    fn only_empty_blob_created_for_a_lock_is_disposable() {
        let properties = |names: &[&str], size| Properties {
            metadata: names.iter().map(|name| ((*name).to_owned(), "1".to_owned())).collect(),
            size,
            etag: "\"0x1\"".to_owned(),
            ..Properties::default()
        };
        assert!(properties(&["__distributedlock", OWNER_KEY], 0).is_disposable());
        let untagged = Properties { etag: String::new(), ..properties(&[MARKER_KEY], 0) };
        assert!(!untagged.is_disposable(), "without an ETag, the deletion could hit a newer blob");
        assert!(
            !properties(&[MARKER_KEY], 1).is_disposable() && !properties(&[MARKER_KEY, TOKEN_KEY], 0).is_disposable()
        );
        assert!(!properties(&[OWNER_KEY], 0).is_disposable() && properties(&["Pilotman_Token"], 0).is_lock());
        assert!(!properties(&["x"], 0).is_lock() && properties(&["__DISTRIBUTEDLOCK"], 0).is_lock());
    }
}
