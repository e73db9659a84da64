//! Fenced uploads: a holder can't overwrite a blob that a newer holder of the lock has written.
//!
//! [`upload`] replaces a blob unless a holder with a newer [`Fence`] has written it.
//!
//! ```no_run
//! use pilotman_azure::{azure_storage_blob::BlobContainerClient, fence};
//! use pilotman_core::{Fence, Result};
//!
//! async fn save(container: &BlobContainerClient, fence: &Fence, invoice: String) -> Result<()> {
//!     fence::upload(&container.blob_client("invoices/42.json"), fence, invoice, None).await
//! }
//! ```
//!
//! The blob's `fenced_by` metadata entry holds the newest fence of each lock. The upload succeeds only if the blob has
//! not changed since that entry was read (`If-Match`).
//!
//! **If the write depends on what you read**, pass the `ETag` from that read as `if_match` in the options. Otherwise
//! you could overwrite what an earlier holder wrote after your read. If the blob has changed, the error is retryable:
//! read the blob again.
//!
//! A conditional upload stores a random id in the metadata entry `fenced_upload`. If the response is lost, that id
//! shows whether the upload succeeded. But another writer can replace the id, and then a successful upload returns an
//! error. So check [`Error::has_no_effect`] before you repeat a change.

use azure_core::http::Etag;
use azure_core::http::headers::ETAG;
use azure_core::time::OffsetDateTime;
use azure_core::{Bytes, Uuid};
use azure_storage_blob::BlobClient;
use azure_storage_blob::models::{
    BlobClientGetPropertiesOptions, BlobClientGetPropertiesResultHeaders, BlobClientUploadOptions,
};
use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::{Error, Fence, Result};

use crate::answer::{require_service_reply, require_upload};
use crate::blob::Metadata;
use crate::failure;

/// The metadata key that stores the newest fences, separated by spaces.
const FENCED_BY: &str = "fenced_by";
/// The metadata key that stores a random id of the last conditional upload.
const UPLOAD_ID: &str = "fenced_upload";
/// The maximum length of a fence in bytes. A blob has 8 KiB for all of its metadata.
const MAX_FENCE_LENGTH: usize = 4096;
/// The maximum number of tries when other writers change the blob between the read and the upload.
const MAX_TRIES: u32 = 10;

/// Creates or replaces a blob, unless a newer holder of the lock has written it.
///
/// `options`, such as the content type, are passed to [`BlobClient::upload`]. If they set no metadata, the blob keeps
/// its existing metadata.
///
/// # Errors
///
/// Returns [`Stale`](pilotman_core::ErrorKind::Stale) if a newer holder has written the blob, which remains unchanged.
/// Returns `Unavailable` if the service is unreachable, or the blob doesn't meet the conditions in `options`. Returns
/// `Misconfigured` if the client has no permission to read and write the blob.
///
/// # Cancel safety
///
/// A cancelled upload may still take effect. Repeating it is as safe as repeating an unfenced upload.
///
/// # Cost
///
/// Two requests, and two more each time that others change the blob in between.
pub async fn upload(
    blob: &BlobClient,
    fence: &Fence,
    content: impl Into<Bytes> + Send,
    options: Option<BlobClientUploadOptions<'_>>,
) -> Result<()> {
    let content = content.into();
    let options = options.unwrap_or_default();
    try_upload(blob, fence, content, options).await.map_err(|error| error.with_lock(fence.lock()))
}

async fn try_upload(
    blob: &BlobClient,
    fence: &Fence,
    content: Bytes,
    mut options: BlobClientUploadOptions<'_>,
) -> Result<()> {
    if fence.to_string().len() > MAX_FENCE_LENGTH {
        return Err(Error::invalid_name("the name of the lock is too long for the metadata of a blob"));
    }
    let conditions = Conditions::take_from(&mut options);
    let depends_on_version = conditions != Conditions::default();
    // Only the service can evaluate a condition on tags, so that one stays in the options.
    let upload_id = (depends_on_version || options.if_tags.is_some()).then(|| Uuid::new_v4().to_string());
    // The metadata of a blob with a customer-provided key can be read only with that key.
    let key = BlobClientGetPropertiesOptions {
        encryption_algorithm: options.encryption_algorithm,
        encryption_key: options.encryption_key.clone(),
        encryption_key_sha256: options.encryption_key_sha256.clone(),
        ..Default::default()
    };
    for tries in 0..MAX_TRIES {
        let mut options = options.clone();
        // An earlier upload may have conflicted only with the client's own first try, which wrote the blob.
        let failed = |error: Error| if tries > 0 { error.with_effect(Effect::Unknown) } else { error };
        let (version, mut metadata) = read_metadata(blob, &key).await.map_err(failed)?;
        match &version {
            Some(version) => options.if_match = Some(version.etag.clone()),
            None => options.if_none_match = Some(Etag::from("*")),
        }
        // Metadata keys are case-insensitive.
        let name = metadata.keys().find(|name| name.eq_ignore_ascii_case(FENCED_BY)).cloned();
        let fences = name.and_then(|name| metadata.remove(&name)).unwrap_or_default();
        let mut metadata = options.metadata.unwrap_or(metadata);
        metadata.insert(FENCED_BY.to_owned(), add_fence(&fences, fence).map_err(failed)?);
        metadata.extend(upload_id.clone().map(|id| (UPLOAD_ID.to_owned(), id)));
        options.metadata = Some(metadata);
        if !conditions.are_met_by(version.as_ref()) {
            return Err(conditions_not_met().with_effect(Effect::None));
        }

        match require_upload(blob.upload(content.clone().into(), Some(options)).await.map(|uploaded| uploaded.etag)) {
            Ok(_) => return Ok(()),
            Err(error) if failure::is_changed(&error) || failure::has_code(&error, &["BlobAlreadyExists"]) => {
                if upload_id.is_some() {
                    // After a lost response, the client repeats the upload, which conflicts with its own first try.
                    let (current, metadata) =
                        read_metadata(blob, &key).await.map_err(|error| error.with_effect(Effect::Unknown))?;
                    if metadata.get(UPLOAD_ID) == upload_id.as_ref() {
                        return Ok(());
                    }
                    if depends_on_version || current == version {
                        return Err(failed(conditions_not_met().with_effect(Effect::none_if(current == version))));
                    }
                }
            }
            // The error describes only the client's last try. An earlier try may have written the blob.
            Err(error) => return Err(failure::error("can't write the blob", &error).with_effect(Effect::Unknown)),
        }
    }
    Err(Error::unavailable("can't write the blob: others keep changing it"))
}

/// One version of a blob.
#[derive(PartialEq)]
struct Version {
    etag: Etag,
    modified: Option<OffsetDateTime>,
}

/// The caller's conditions for an upload. Azure evaluates only one condition per write, and the fence check needs a
/// condition of its own. So this module checks the caller's conditions itself, against the version that the upload
/// replaces.
#[derive(Default, PartialEq)]
struct Conditions {
    if_match: Option<Etag>,
    if_none_match: Option<Etag>,
    if_modified_since: Option<OffsetDateTime>,
    if_unmodified_since: Option<OffsetDateTime>,
}

impl Conditions {
    fn take_from(options: &mut BlobClientUploadOptions<'_>) -> Self {
        Self {
            if_match: options.if_match.take(),
            if_none_match: options.if_none_match.take(),
            if_modified_since: options.if_modified_since.take(),
            if_unmodified_since: options.if_unmodified_since.take(),
        }
    }

    /// Returns whether the conditions hold for this version. `None` stands for a missing blob.
    fn are_met_by(&self, version: Option<&Version>) -> bool {
        let Some(Version { etag, modified }) = version else { return self.if_match.is_none() };
        // Listings give ETags without quotes.
        let unquoted = |etag: &Etag| etag.to_string().trim_matches('"').to_owned();
        let matches = |given: &Etag| ["*", &unquoted(etag)].contains(&unquoted(given).as_str());
        let is_modified_since = |time| modified.is_none_or(|modified| modified > time);
        self.if_match.as_ref().is_none_or(matches)
            && !self.if_none_match.as_ref().is_some_and(matches)
            && self.if_modified_since.is_none_or(is_modified_since)
            && !self.if_unmodified_since.is_some_and(is_modified_since)
    }
}

fn conditions_not_met() -> Error {
    Error::unavailable("the blob doesn't match the conditions of the upload").with_advice("read the blob again")
}

/// Returns the blob's version and metadata. The version is `None` if the blob doesn't exist.
async fn read_metadata(
    blob: &BlobClient,
    key: &BlobClientGetPropertiesOptions<'_>,
) -> Result<(Option<Version>, Metadata)> {
    match require_service_reply(blob.get_properties(Some(key.clone())).await) {
        Ok(found) => {
            let etag = found.headers().get_optional_str(&ETAG).unwrap_or_default().to_owned();
            let metadata =
                found.metadata().map_err(|error| failure::error("can't read the metadata of the blob", &error))?;
            Ok((Some(Version { etag: Etag::from(etag), modified: found.last_modified().ok().flatten() }), metadata))
        }
        Err(error) if failure::is_missing_blob(&error) => Ok((None, Metadata::new())),
        Err(error) => Err(failure::error("can't read the blob", &error)),
    }
}

/// Returns the list `fences` with `fence` as the entry for its lock. Fails if the fence is older than the one that last
/// wrote the blob.
fn add_fence(fences: &str, fence: &Fence) -> Result<String> {
    let invalid = |_| {
        Error::misconfigured(format!("the blob's metadata entry {FENCED_BY} is not a list of fences"))
            .with_advice("remove it when no earlier holder can write any more")
    };
    let mut fences = fences.split_whitespace().map(str::parse).collect::<Result<Vec<Fence>>>().map_err(invalid)?;
    let is_same_lock = |known: &Fence| known.lock() == fence.lock() && known.source() == fence.source();
    if let Some(known) = fences.iter().find(|known| is_same_lock(known)) {
        fence.ensure_current(known.epoch(), known.token())?;
    }
    fences.retain(|known| !is_same_lock(known));
    fences.push(fence.clone());
    Ok(fences.iter().map(Fence::to_string).collect::<Vec<_>>().join(" "))
}
