//! Implements `locking=etag`: each lock is the record of `pilotman-store` in a blob, which is replaced by `If-Match`.
//!
//! These blobs have neither metadata nor a lease. So the backend for leases, of any version, takes them for another
//! program's data, and neither lists nor prunes them.
//!
//! A client that the program supplies may repeat a write. The condition lets at most one try succeed, so that never
//! gives two holders. But a repeated release can report a loss, if a waiter has written between the two tries.
//!
//! Azure describes `If-Match` under [conditional headers].
//!
//! [conditional headers]: https://learn.microsoft.com/rest/api/storageservices/specifying-conditional-headers-for-blob-service-operations

use std::fmt;
use std::time::{Duration, SystemTime};

use azure_core::error::ErrorKind as SdkKind;
use azure_core::http::headers::Headers;
use azure_core::http::{Etag, RequestContent};
use azure_core::{Bytes, Error as SdkError};
use azure_storage_blob::BlobContainerClient;
use azure_storage_blob::models::{
    AccessTier, BlobClientDeleteOptions, BlobClientDownloadOptions, BlobClientUploadOptions,
    BlobContainerClientListBlobsOptions, BlobItem, HttpRange, ListBlobsResponse,
};
use futures_util::{StreamExt, TryStreamExt, stream};
use pilotman_core::backend::{BackendError, BoxFuture, Effect, Environment, Finding, Page, Purpose};
use pilotman_core::{Error, Name, Result};
use pilotman_store::{Family, KeyPage, Object, Put, PutOutcome, Settings, Snapshot, TextFilter};

use crate::answer::{Answer, reclassify_proxy_error, require_download, require_service_reply, require_upload};
use crate::inspect::LIST_TIMEOUT;
use crate::options::{self, AzureBlob, BlobLocation};
use crate::rejection::{error_headers, service_time};
use crate::store::{Store, with_timeout};
use crate::{doctor, failure, names, setup};

/// A record is smaller than this, and no more of a blob is read.
const MAX_BYTES: u64 = 1 << 20;
/// How many blobs one page of a listing has. Each takes a read.
const PAGE_SIZE: i32 = 1000;
const CONCURRENT_READS: usize = 32;

pub(crate) struct EtagStore {
    store: Store,
    /// The prefix and the folder.
    root: String,
}

impl EtagStore {
    pub(crate) fn new(options: AzureBlob) -> Result<Self> {
        if matches!(options.location, BlobLocation::Blob(_)) {
            return Err(Error::misconfigured("locking=etag needs blobs of its own, but the client is for one blob")
                .with_advice("use a client for the container"));
        }
        let lease_options = [
            ("names", options.names.is_some()),
            ("keep-blobs", options.keep_blobs.is_some()),
            ("infinite-lease", options.lease.is_none()),
        ];
        if let Some((option, _)) = lease_options.into_iter().find(|(_, is_set)| *is_set) {
            return Err(Error::misconfigured(format!("the option '{option}' has no effect with locking=etag"))
                .with_advice("leave it out"));
        }
        Ok(Self { root: format!("{}{}", options.prefix, names::ETAG_FOLDER), store: Store::new(options)? })
    }

    fn container(&self) -> &BlobContainerClient {
        self.store.container().expect("a client for one blob was refused")
    }

    /// Returns whether a blob name has the form of a lock's.
    fn is_key(&self, blob: &str) -> bool {
        let parts = blob.strip_prefix(&self.root).and_then(|rest| rest.strip_suffix(".json")?.split_once('/'));
        parts.is_some_and(|(family, name)| {
            [Family::Mutex, Family::RwLock, Family::Semaphore].iter().any(|known| known.as_str() == family)
                && name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.~".contains(c))
        })
    }

    /// Converts a request failure to an error. The protocol repeats a request whose connection broke.
    fn error(&self, action: &str, cause: &SdkError) -> Error {
        let error = self.store.request_error(action, cause);
        let pause = error.retry_after().or(matches!(cause.kind(), SdkKind::Io).then_some(Duration::ZERO));
        error.with_retry_after(pause)
    }

    /// Returns the content and the version of a blob, and the headers of the response.
    async fn download(&self, key: &str) -> Answer<(Option<Object<Etag>>, Headers)> {
        let options = BlobClientDownloadOptions { range: Some(HttpRange::new(0, MAX_BYTES)), ..Default::default() };
        let found = match self.container().blob_client(key).download(Some(options)).await {
            Ok(found) => found,
            Err(error) if failure::has_code(&error, &["BlobNotFound"]) || self.store.will_create_container(&error) => {
                return Ok((None, error_headers(&error).cloned().unwrap_or_default()));
            }
            Err(error) => return Err(reclassify_proxy_error(error)),
        };
        let etag = require_download(&found.headers, found.properties.etag)?;
        let body = String::from_utf8_lossy(&found.body.collect().await?).into_owned();
        Ok((Some(Object::new(body, etag, found.properties.last_modified.map(SystemTime::from))), found.headers))
    }

    /// Returns the keys of the locks among `blobs`, except those that are archived and so can't be read.
    fn readable_keys(&self, blobs: Vec<BlobItem>) -> Vec<String> {
        let mut keys = Vec::new();
        for blob in blobs {
            let BlobItem { name: Some(name), properties: Some(properties), .. } = blob else { continue };
            if !self.is_key(&name) || !properties.content_length.is_some_and(may_be_record) {
                continue;
            }
            if properties.access_tier == Some(AccessTier::Archive) {
                self.store.skipped.note_archived(&name);
            } else {
                keys.push(name);
            }
        }
        keys
    }

    async fn list_blobs(&self, marker: Option<String>) -> Answer<Option<ListBlobsResponse>> {
        let prefix = Some(self.root.clone());
        let maxresults = Some(PAGE_SIZE);
        let options = BlobContainerClientListBlobsOptions { prefix, maxresults, marker, ..Default::default() };
        let page = self.container().list_blobs(Some(options))?.into_pages().try_next().await;
        page.transpose().map(|page| require_service_reply(page)?.into_model()).transpose()
    }

    /// A reader needs an Entra ID token, but no container.
    async fn set_up_reads(&self) -> Result<()> {
        if self.store.lacks_token() { setup::prepare(&self.store).await } else { Ok(()) }
    }

    fn setup_for_writes(&self) -> Option<BoxFuture<'_, Result<()>>> {
        if self.store.is_ready() { None } else { Some(Box::pin(setup::prepare(&self.store))) }
    }
}

/// The protocol would take an empty blob for a free lock, and overwrite it.
fn may_be_record(size: u64) -> bool {
    (1..MAX_BYTES).contains(&size)
}

fn is_conflict(error: &SdkError) -> bool {
    failure::is_changed(error) || failure::has_code(error, &["BlobAlreadyExists", "BlobNotFound"])
}

impl pilotman_store::Store for EtagStore {
    type Version = Etag;

    fn settings(&self) -> Settings {
        let mut settings = Settings::new("azure");
        // Each request costs money.
        settings.poll = Some((Duration::from_millis(250), Duration::from_secs(1)));
        settings.turn = Duration::from_millis(400);
        settings.default_lease = options::DEFAULT_LEASE;
        settings.can_delete = true;
        settings.physical_names = true;
        settings.unverified = Some(options::UNVERIFIED);
        settings
    }

    fn key(&self, name: &Name, family: Family) -> Result<String> {
        let text = name.as_str();
        let root = &self.root;
        if !name.is_physical() {
            Ok(format!("{root}{}/{}.json", family.as_str(), names::strict(text)))
        } else if self.is_key(text) {
            Ok(text.to_owned())
        } else {
            Err(Error::invalid_name(format!("this is not the blob of a lock under {root}")))
        }
    }

    fn identity(&self) -> Option<String> {
        // The query may contain a SAS.
        let url = self.container().url();
        Some(format!("{}{}/{}", url.origin().ascii_serialization(), url.path(), self.root))
    }

    fn start(&self, environment: &Environment) {
        self.store.start(environment.clone());
    }

    fn ready(&self, purpose: Purpose) -> Option<BoxFuture<'_, Result<()>>> {
        match purpose {
            Purpose::Read => Some(Box::pin(self.set_up_reads())),
            Purpose::Hold => self.setup_for_writes(),
        }
    }

    async fn get(&self, key: &str) -> Result<Snapshot<Etag>> {
        let (object, headers) = self.download(key).await.map_err(|error| self.error("can't read the lock", &error))?;
        if object.as_ref().is_some_and(|object| !may_be_record(object.body.len() as u64)) {
            return Err(Error::misconfigured(format!("'{key}' holds something that is not a lock"))
                .with_advice("use another name or prefix, or remove it"));
        }
        let undated =
            || Error::misconfigured("the service's response has no date").with_advice("let proxies pass on `Date`");
        Ok(Snapshot { object, now: service_time(&headers).ok_or_else(undated)?.into() })
    }

    async fn put(&self, key: &str, put: Put<'_, Etag>) -> Result<PutOutcome<Etag>> {
        let options = BlobClientUploadOptions {
            if_match: put.expected.cloned(),
            if_none_match: put.expected.is_none().then(|| Etag::from("*")),
            blob_content_type: Some("application/json".to_owned()),
            ..Default::default()
        };
        let content: RequestContent<Bytes, _> = RequestContent::from(put.body.as_bytes().to_vec());
        let written = self.container().blob_client(key).upload(content, Some(options)).await;
        let time = written.as_ref().ok().and_then(|written| service_time(written.raw_response.headers()));
        match require_upload(written.map(|written| written.etag)) {
            Ok(etag) => Ok(PutOutcome::Written { version: etag.into(), time: time.map(SystemTime::from) }),
            Err(cause) if is_conflict(&cause) => Ok(PutOutcome::Conflict),
            Err(cause) if failure::has_code(&cause, &["LeaseIdMissing"]) => {
                Err(Error::misconfigured(format!("can't write the lock: another program has a lease on '{key}'"))
                    .with_advice("use another name or prefix, or end that lease"))
            }
            Err(cause) => {
                let error = self.error("can't write the lock", &cause);
                // The error describes only the last try.
                Err(if self.store.has_supplied_client() { error.with_effect(Effect::Unknown) } else { error })
            }
        }
    }

    async fn delete(&self, key: &str, expected: &Etag) -> Result<bool> {
        let options = BlobClientDeleteOptions { if_match: Some(expected.clone()), ..Default::default() };
        match require_service_reply(self.container().blob_client(key).delete(Some(options)).await) {
            Ok(_) => Ok(true),
            Err(cause) if is_conflict(&cause) || failure::has_code(&cause, &["LeaseIdMissing"]) => Ok(false),
            Err(cause) if failure::has_code(&cause, &["SnapshotsPresent"]) => {
                self.store.skipped.note_snapshot(key);
                Ok(false)
            }
            Err(cause) => Err(self.error("can't delete an unused blob", &cause)),
        }
    }

    async fn list(&self, cursor: Option<String>, _: Option<TextFilter>) -> Result<KeyPage<Etag>> {
        let page = match self.list_blobs(cursor).await {
            Err(cause) if self.store.will_create_container(&cause) => None,
            page => page.map_err(|cause| self.error("can't list the locks", &cause))?,
        };
        let ListBlobsResponse { blob_items, next_marker, .. } = page.unwrap_or_default();
        let keys = self.readable_keys(blob_items);
        let read = |key: String| async move { self.get(&key).await.map(|snapshot| (key, snapshot)) };
        let locks = stream::iter(keys).map(read).buffered(CONCURRENT_READS).try_collect().await?;
        Ok(Page::new(locks, next_marker.filter(|marker| !marker.is_empty())))
    }

    fn warnings(&self) -> Vec<Finding> {
        self.store.skipped.warnings()
    }

    async fn diagnose(&self) -> Result<Vec<Finding>> {
        with_timeout(&self.store, LIST_TIMEOUT, doctor::diagnose(&self.store)).await
    }
}

impl fmt::Debug for EtagStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}
