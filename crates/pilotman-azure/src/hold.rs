//! Acquires and releases leases, and creates and deletes their blobs.
//!
//! Only empty blobs with the metadata entry `__DistributedLock` are deleted. A retried request carries the same lease
//! id, so a lost response doesn't lose the lease.
//!
//! Azure describes leases under [Lease Blob].
//!
//! [Lease Blob]: https://learn.microsoft.com/rest/api/storageservices/lease-blob

use std::sync::{Arc, Mutex};
use std::time::Duration;

use azure_core::time::{OffsetDateTime, to_rfc3339};
use pilotman_core::backend::{AttemptId, BackendError, Effect};
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};

use crate::blob::{Blob, CREATED_KEY, MARKER_KEY, Metadata, OWNER_KEY, Properties, TOKEN_KEY};
use crate::lease::BlobLease;
use crate::retry::{RetryResult, retry};
use crate::store::Store;
use crate::{failure, tokens};

/// How many times to create the blob if other processes keep deleting it before it can be leased.
const MAX_CREATES: u32 = 3;

/// The result of a successful attempt.
pub(crate) struct Acquired {
    pub(crate) token: Option<u64>,
    pub(crate) lease: BlobLease,
}

/// Returns the lease id of an attempt: a GUID, as Azure requires.
pub(crate) fn lease_id(id: AttemptId) -> String {
    azure_core::Uuid::from_u128(id.0).to_string()
}

/// The parameters of an attempt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LeaseRequest {
    pub(crate) lease: Option<Duration>,
    /// Whether to issue a fencing token.
    pub(crate) wants_token: bool,
    /// Whether the blob is expected to be missing.
    pub(crate) expects_no_blob: bool,
}

/// Acquires the lease. Returns `None` if another holder has it. Fails if the caller gives up while the blob is being
/// created, because a program that then exits couldn't release the lease.
pub(crate) async fn acquire(
    store: &Store,
    blob: &Blob,
    id: &str,
    request: LeaseRequest,
    has_given_up: impl Fn() -> bool,
) -> Result<Option<Acquired>> {
    let mut created = None;
    let mut create_count = 0;
    // The attempt must be undone, to delete the created blob.
    let given_up = || Err(Error::unavailable("the caller has given up").with_effect(Effect::Unknown));
    // When holders delete their blobs on release, a free lock has no blob, so create the blob before trying to
    // lease it. Skip that for a blob that is kept after a release, because such a blob is missing only on first use.
    if request.expects_no_blob
        && !request.wants_token
        && !store.keeps_blobs()
        && store.cached_properties(&blob.name).is_none()
    {
        created = create(store, blob, false).await?;
        if has_given_up() {
            return given_up();
        }
    }
    loop {
        let RetryResult { answer, is_uncertain, .. } =
            retry(store, || store.unsettled.acquire(blob, id, request.lease)).await;
        match answer {
            Ok((etag, granted_at)) => {
                let properties = created
                    .or_else(|| store.cached_properties(&blob.name))
                    .filter(|properties: &Properties| !etag.is_empty() && properties.etag == etag);
                let lease = BlobLease { properties: Mutex::new(properties), granted_at };
                return if request.wants_token {
                    grant_with_token(store, blob, id, lease).await
                } else {
                    Ok(grant_without_token(store, blob, id, lease).await)
                };
            }
            Err(error) if failure::is_leased(&error) => return Ok(None),
            // Others create and delete the blob faster than this attempt can lease it.
            Err(error) if failure::is_missing_blob(&error) && create_count == MAX_CREATES => return Ok(None),
            Err(error) if failure::is_missing_blob(&error) => {
                created = create(store, blob, request.wants_token).await?;
                create_count += 1;
                if has_given_up() {
                    return given_up();
                }
            }
            Err(error) => {
                let failed = store.request_error("can't acquire the lease", &error);
                // The caller must release what an earlier try may have acquired, and delete the created blob.
                return Err(if is_uncertain || created.is_some() {
                    failed.with_effect(Effect::Unknown)
                } else {
                    failed
                });
            }
        }
    }
}

/// Writes the holder's name to a blob that has just been leased. Returns `None` if the lease is gone already.
async fn grant_without_token(store: &Store, blob: &Blob, id: &str, lease: BlobLease) -> Option<Acquired> {
    match lease.record_owner(store, blob, id).await {
        Ok(()) => {}
        Err(error) if failure::is_lease_lost(&error) => return None,
        // Only warn: a policy might forbid writes, and the lease is valid without the holder's name.
        Err(error) => {
            let error = store.request_error("can't write the holder's name to the blob", &error);
            logs::warn!(%error, lock.backend = "azure", "the lock may show its previous holder");
        }
    }
    Some(Acquired { token: None, lease })
}

/// Issues the token for a blob that has just been leased. Returns `None` if the lease is gone already.
async fn grant_with_token(store: &Store, blob: &Blob, id: &str, lease: BlobLease) -> Result<Option<Acquired>> {
    match tokens::next_token(store, blob, id, &lease).await {
        Ok(token) => Ok(Some(Acquired { token: Some(token), lease })),
        // The lease was broken right after the grant, so another holder may have it.
        Err(error) if error.loss().is_some() => Ok(None),
        // No token was issued, so release the lease and fail the attempt. If the release fails too, the engine retries
        // it through `abandon`.
        Err(error) => {
            let is_released = undo(store, blob, id).await.is_ok();
            Err(error.with_effect(Effect::none_if(is_released)))
        }
    }
}

/// Creates the blob. Returns `None` if it already exists.
async fn create(store: &Store, blob: &Blob, wants_token: bool) -> Result<Option<Properties>> {
    let mut metadata = Metadata::from([(OWNER_KEY.to_owned(), store.owner())]);
    // With `MARKER_KEY`, a later holder would delete the blob and its token counter.
    let mark = if wants_token || store.keeps_blobs() { CREATED_KEY } else { MARKER_KEY };
    metadata.insert(mark.to_owned(), to_rfc3339(&OffsetDateTime::now_utc()));
    if wants_token {
        metadata.insert(TOKEN_KEY.to_owned(), "0".to_owned());
    }
    let RetryResult { answer, is_uncertain, .. } = retry(store, || blob.create(metadata.clone())).await;
    match answer {
        Ok(properties) => Ok(Some(properties)),
        // The blob was created by another process, or by an earlier try whose response was lost. It might be leased, or
        // about to be deleted.
        Err(error) if failure::has_code(&error, &["BlobAlreadyExists", "LeaseIdMissing", "ConditionNotMet"]) => {
            logs::trace!(is_uncertain, "another process has created the blob of the lock");
            Ok(None)
        }
        Err(error) => {
            let failed = store.request_error("can't create the blob of the lock", &error);
            Err(if is_uncertain { failed.with_effect(Effect::Unknown) } else { failed })
        }
    }
}

/// Releases a hold. Returns whether it still existed.
pub(crate) async fn release(store: &Store, blob: &Blob, id: &str, lease: &BlobLease) -> Result<bool> {
    let known = lease.properties().clone();
    let properties = match known {
        // Only a deletion needs the properties, so release the lease even if they can't be read.
        None if store.may_delete_blobs() => properties(store, blob).await.ok().flatten(),
        known => known,
    };
    release_lease(store, blob, id, properties).await
}

/// Undoes an attempt whose outcome is unknown: releases its lease if it acquired one, and deletes the blob if that is
/// disposable.
pub(crate) async fn undo(store: &Store, blob: &Blob, id: &str) -> Result<()> {
    let properties = match properties(store, blob).await {
        Ok(Some(properties)) => properties,
        Ok(None) => return Ok(()),
        Err(error) if error.kind() == ErrorKind::Unavailable && error.is_retryable() => return Err(error),
        // A blob that can't be read may still be leased.
        Err(_) => return release_lease(store, blob, id, None).await.map(drop),
    };
    if properties.is_leased() {
        return release_lease(store, blob, id, Some(properties)).await.map(drop);
    }
    if !properties.is_disposable() || !store.may_delete_blobs() {
        return Ok(());
    }
    // If another process has just leased or changed the blob, the deletion fails and the blob stays.
    match retry(store, || blob.delete(None, &properties.etag)).await.answer {
        Err(error) if failure::is_transient(&error) => {
            Err(store.release_error("can't delete the blob of the lock", &error))
        }
        _ => Ok(()),
    }
}

/// Reads and caches the properties of a blob during a release. Returns `None` if the blob doesn't exist.
async fn properties(store: &Store, blob: &Blob) -> Result<Option<Properties>> {
    match retry(store, || blob.properties()).await.answer {
        Ok(properties) => {
            store.cache_properties(&blob.name, &properties);
            Ok(Some(properties))
        }
        Err(error) if failure::is_missing_blob(&error) => Ok(None),
        Err(error) => Err(store.release_error("can't release the lock", &error)),
    }
}

/// Ends the lease: deletes a disposable blob if possible, and otherwise releases the lease. Returns whether the lease
/// still existed.
async fn release_lease(store: &Store, blob: &Blob, id: &str, properties: Option<Properties>) -> Result<bool> {
    // If a retry finds the lease gone, the first try may have removed it. That counts as success only if the first
    // try's response is known to be missing (`has_lost_response`). `is_uncertain` is not enough: it also guesses from a
    // slow response that the SDK has retried, and a wrong guess could hide the loss of the lock.
    let mut may_have_deleted = false;
    let mut denied = None;
    if let Some(properties) = properties.filter(Properties::is_disposable).filter(|_| store.may_delete_blobs()) {
        let RetryResult { answer, has_lost_response, .. } =
            retry(store, || blob.delete(Some(id), &properties.etag)).await;
        match answer {
            Ok(()) => return Ok(true),
            Err(error) if failure::is_lease_lost(&error) => {
                return Ok(has_lost_response && is_deleted(store, blob, &properties).await?);
            }
            Err(error) if failure::is_transient(&error) => {
                return Err(store.release_error("can't delete the blob of the lock", &error));
            }
            Err(error) if failure::is_auth_failure(&error) => denied = Some(error),
            // The blob has new content, a snapshot or a policy that protects it, so it remains.
            Err(error) => logs::trace!(%error, "the blob of the lock remains"),
        }
        may_have_deleted = has_lost_response && is_deleted(store, blob, &properties).await?;
    }
    let RetryResult { answer, has_lost_response, .. } = retry(store, || blob.release(id)).await;
    match answer {
        Ok(()) => {
            if let Some(denied) = denied {
                store.note_delete_denied(&denied);
            }
            Ok(true)
        }
        Err(error) if failure::is_lease_lost(&error) => Ok(has_lost_response || may_have_deleted),
        Err(error) => Err(store.release_error("can't release the lease", &error)),
    }
}

/// Returns whether the blob with these properties was deleted. A recreated blob has a later timestamp under
/// `MARKER_KEY`.
async fn is_deleted(store: &Store, blob: &Blob, before: &Properties) -> Result<bool> {
    Ok(properties(store, blob).await?.is_none_or(|current| current.value(MARKER_KEY) != before.value(MARKER_KEY)))
}

/// Renews the lease. Returns whether it still existed.
pub(crate) async fn renew(store: &Store, blob: &Blob, id: &str) -> Result<bool> {
    match blob.renew(id).await {
        Ok(()) => Ok(true),
        Err(error) if failure::is_lease_lost(&error) => Ok(false),
        Err(error) => Err(store.request_error("can't renew the lease", &error)),
    }
}

/// A prepared lock: its blob, and whether its holders get fencing tokens. Background tasks keep a clone.
#[derive(Clone)]
pub(crate) struct Lock {
    pub(crate) blob: Arc<Blob>,
    pub(crate) wants_token: bool,
}

impl Lock {
    pub(crate) fn request(&self, lease: Option<Duration>, expects_no_blob: bool) -> LeaseRequest {
        LeaseRequest { lease, wants_token: self.wants_token, expects_no_blob }
    }
}
