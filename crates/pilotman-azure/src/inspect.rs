//! Inspects, lists and force-releases locks. Azure reports that a blob is leased, but not by whom or for how long.

use std::time::Duration;

use azure_core::error::ErrorKind as SdkKind;
use azure_storage_blob::BlobContainerClient;
use azure_storage_blob::models::{
    BlobContainerClientListBlobsOptions, BlobItem, LeaseDuration, LeaseState, ListBlobsIncludeItem,
};
use futures_util::{FutureExt, TryStreamExt};
use pilotman_core::backend::{BackendError, Effect, Holder, Inspection};
use pilotman_core::clock::Sleep;
use pilotman_core::{Error, Result, Target};

use crate::answer::{reclassify_proxy_error, require_service_reply};
use crate::blob::{Answer, Blob, OWNER_KEY, Properties, header_time};
use crate::retry::retry;
use crate::store::{Store, with_timeout, within};
use crate::{failure, setup, tokens};

/// The time limit for `check`, for inspecting or force-releasing one lock, and for one page of a list.
pub(crate) const INSPECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for listing locks and for `diagnose`.
pub(crate) const LIST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a caller-supplied client may take to break a lease, including its own retries.
const BREAK_TIMEOUT: Duration = Duration::from_secs(2);
/// The break period that we request when we break a lease through a caller-supplied client. The service refuses new
/// leases during this period. It exceeds [`BREAK_TIMEOUT`], so that the client's retries can't break the next holder's
/// lease. That protection ends early if the old holder releases its lease.
const BREAK_PERIOD: Duration = Duration::from_secs(3);
const BREAK_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Checks that the container is reachable and usable.
pub(crate) async fn check(store: &Store) -> Result<()> {
    if !store.is_ready() {
        setup::prepare(store).await?;
    }
    // Query a nonexistent blob. Every credential that can acquire locks is allowed to do that, whereas some
    // credentials are not allowed to read the container's properties.
    let name = store.single_blob_name().map_or_else(|| store.probe_blob_name(), str::to_owned);
    let blob = store.blob_by_raw_name(name.clone()).map_or_else(|| store.blob(&name), Ok)?;
    match retry(store, || blob.properties()).await.answer {
        Ok(_) => Ok(()),
        Err(error) if failure::is_missing_blob(&error) => check_container(store, &error).await,
        Err(error) => Err(store.request_error("can't use the container", &error)),
    }
}

/// Checks that the container exists. A `HEAD` response has no body, so a 404 without an error code header could refer
/// to either the blob or the container.
async fn check_container(store: &Store, missing: &azure_core::Error) -> Result<()> {
    let container_exists = failure::has_code(missing, &["BlobNotFound"]);
    let Some(container) = store.container().filter(|_| !container_exists) else { return Ok(()) };
    match retry(store, || container.get_properties(None).map(require_service_reply)).await.answer {
        Err(error) if failure::service_error(&error).is_some_and(|response| response.status == 404) => {
            Err(Error::misconfigured("the container doesn't exist")
                .with_advice("create it, or set create-container=true"))
        }
        _ => Ok(()),
    }
}

/// Returns the state of one lock.
pub(crate) async fn inspect(store: &Store, target: &Target, blob: &Blob) -> Result<Inspection> {
    let mut inspection = match properties(store, blob).await? {
        Some(properties) => inspection(store, &blob.name, &properties),
        None => Inspection::default(),
    };
    inspection.name = Some(target.name.as_str().to_owned());
    inspection.physical.clone_from(&blob.name);
    Ok(inspection)
}

pub(crate) async fn properties(store: &Store, blob: &Blob) -> Result<Option<Properties>> {
    match retry(store, || blob.properties()).await.answer {
        Ok(properties) => Ok(Some(properties)),
        Err(error) if failure::is_missing_blob(&error) || store.will_create_container(&error) => Ok(None),
        Err(error) => Err(store.request_error("can't read the state of the lock", &error)),
    }
}

fn inspection(store: &Store, blob: &str, properties: &Properties) -> Inspection {
    let mut inspection = Inspection::default();
    inspection.name = store.naming.lock_name(blob);
    blob.clone_into(&mut inspection.physical);
    inspection.token = tokens::last_token(properties);
    inspection.holders = properties.is_leased().then(|| holder(properties)).into_iter().collect();
    inspection
}

fn holder(properties: &Properties) -> Holder {
    let mut holder = Holder::default();
    let lease = if properties.is_infinite { "a lease without an end" } else { "a lease" };
    holder.owner = match properties.value(OWNER_KEY) {
        // The recorded owner may be stale: other libraries and older pilotman versions take the lease without
        // updating it.
        Some(owner) => format!("{lease}; the blob was last written by {}", failure::printable(owner)),
        None if properties.size > 0 && !properties.is_lock() => {
            format!("{lease} on a blob with data, which may not be a lock; Azure doesn't report the holder")
        }
        None => format!("{lease}; Azure doesn't report the holder"),
    };
    holder.set_process(&failure::printable(properties.value(OWNER_KEY).unwrap_or_default()));
    // If holders write their names to the blob, each holder has a different ETag. Otherwise the ETag changes only with
    // the content, so it can't tell holders apart.
    holder.owner += &match (properties.records_owner(), tokens::last_token(properties)) {
        (true, _) => format!("; ETag {}", failure::printable(properties.etag.trim_matches('"'))),
        (false, Some(token)) => {
            format!("; last token {token}; this holder can't be told apart from a later one that has no token")
        }
        (false, None) => "; this holder can't be told apart from a later one".to_owned(),
    };
    holder.is_anonymous = !properties.records_owner();
    holder.primitive = Some("mutex");
    holder
}

/// Returns the locks in the container, held or not.
pub(crate) async fn list(store: &Store) -> Result<Vec<Inspection>> {
    let is_listed = |properties: &Properties| properties.is_lock() || properties.is_leased();
    list_blobs(store, |name, properties| is_listed(&properties).then(|| inspection(store, &name, &properties))).await
}

/// Returns what `select` makes of the name and the properties of each blob under the prefix.
pub(crate) async fn list_blobs<T: Send>(
    store: &Store,
    select: impl Fn(String, Properties) -> Option<T> + Send + Sync,
) -> Result<Vec<T>> {
    let Some(container) = store.container() else {
        return Err(Error::unsupported("a client for one blob can't list locks"));
    };
    match retry(store, || list_once(store, container, &select)).await.answer {
        Err(error) if store.will_create_container(&error) => Ok(Vec::new()),
        answer => answer.map_err(|error| store.request_error("can't list the locks", &error))?,
    }
}

/// Returns the options that list the blobs under the configured prefix, with their metadata.
pub(crate) fn list_options(store: &Store) -> BlobContainerClientListBlobsOptions<'static> {
    BlobContainerClientListBlobsOptions {
        include: Some(vec![ListBlobsIncludeItem::Metadata]),
        prefix: Some(store.naming.prefix().to_owned()).filter(|prefix| !prefix.is_empty()),
        ..Default::default()
    }
}

/// Reads all pages. The inner error is the timeout of a page, which must not cause a retry.
async fn list_once<T: Send>(
    store: &Store,
    container: &BlobContainerClient,
    select: &(impl Fn(String, Properties) -> Option<T> + Sync),
) -> Answer<Result<Vec<T>>> {
    let mut pages = container.list_blobs(Some(list_options(store)))?.into_pages();
    let mut found = Vec::new();
    loop {
        let answer = match with_timeout(store, INSPECT_TIMEOUT, async { Ok(pages.try_next().await) }).await {
            Ok(answer) => answer,
            Err(timeout) => return Ok(Err(timeout)),
        };
        let Some(page) = answer.map_err(reclassify_proxy_error)? else { return Ok(Ok(found)) };
        let page = require_service_reply(Ok(page))?;
        let reported_at = header_time(page.headers(), "date");
        let items = page.into_model()?.blob_items.into_iter().filter_map(|item| read_item(item, reported_at));
        found.extend(items.filter_map(|(name, found)| select(name, found)));
    }
}

pub(crate) fn read_item(item: BlobItem, reported_at: u64) -> Option<(String, Properties)> {
    let name = item.name?;
    let properties = item.properties.unwrap_or_default();
    let properties = Properties {
        metadata: item.metadata.and_then(|metadata| metadata.values).unwrap_or_default(),
        lease: properties.lease_state.or(Some(LeaseState::Available)),
        is_infinite: properties.lease_duration == Some(LeaseDuration::Infinite),
        etag: properties.etag.map(String::from).unwrap_or_default(),
        size: properties.content_length.unwrap_or(0),
        modified: properties.last_modified.and_then(|time| time.unix_timestamp().try_into().ok()).unwrap_or(0),
        reported_at,
        ..Properties::default()
    };
    Some((name, properties))
}

/// Breaks a lock's lease and returns its holder. Does nothing if the blob is recreated meanwhile, or if `selected` is
/// given and doesn't include the current holder.
pub(crate) async fn force_release(store: &Store, blob: &Blob, selected: Option<&[Holder]>) -> Result<Vec<Holder>> {
    let Some(before) = properties(store, blob).await?.filter(Properties::is_leased) else { return Ok(Vec::new()) };
    let old_holder = holder(&before);
    if selected.is_some_and(|selected| !old_holder.is_among(selected)) {
        return Ok(Vec::new());
    }
    let answer = break_lease(store, blob, &before.etag).await;
    // With a caller-supplied client, the lease ends only after `BREAK_PERIOD`. Wait for that.
    let is_breaking = |current: Properties| current.lease == Some(LeaseState::Breaking);
    while store.has_supplied_client()
        && let Some(environment) = store.environment()
        && properties(store, blob).await.map_err(|error| error.with_effect(Effect::Unknown))?.is_some_and(is_breaking)
    {
        Sleep::new(environment.clock.clone(), BREAK_POLL_INTERVAL).await;
    }
    let Err(error) = answer else { return Ok(vec![old_holder]) };
    if failure::is_changed(&error) || failure::is_missing_blob(&error) || failure::is_lease_lost(&error) {
        return Ok(Vec::new());
    }
    let has_ended = |current: Option<Properties>| {
        current.is_none_or(|current| !current.is_leased() || holder(&current) != old_holder)
    };
    if failure::is_transient(&error) && properties(store, blob).await.is_ok_and(has_ended) {
        Ok(vec![old_holder])
    } else {
        Err(store.request_error("can't break the lease", &error))
    }
}

/// Sends the request that breaks a lease. Never repeat this request: it carries no lease id, so a repeat could break
/// the next holder's lease.
async fn break_lease(store: &Store, blob: &Blob, etag: &str) -> Answer<()> {
    if !store.has_supplied_client() {
        return blob.break_lease(etag, Duration::ZERO).await;
    }
    within(store.environment(), BREAK_TIMEOUT, blob.break_lease(etag, BREAK_PERIOD))
        .await
        .unwrap_or_else(|| Err(azure_core::Error::new(SdkKind::Io, "the service did not respond in time")))
}
