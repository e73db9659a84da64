//! Looks for the blobs of clients with the other value of `locking`, whose locks don't exclude this client's.

use std::time::Duration;

use azure_storage_blob::BlobContainerClient;
use futures_util::{FutureExt, TryStreamExt};
use pilotman_core::backend::Finding;

use crate::blob::{Answer, Properties, RECORD_KEY};
use crate::names::{self, ETAG_FOLDER};
use crate::retry::retry;
use crate::store::{Store, with_timeout};
use crate::{failure, inspect};

/// The container may hold any number of other blobs, which must not use up the time for all checks.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// Searches only under this client's prefix, because another prefix is meant to have other locks.
pub(crate) async fn check(store: &Store) -> Option<Finding> {
    let container = store.container()?;
    let other = if store.options.uses_etags { "locking=lease" } else { "locking=etag" };
    let search = retry(store, || find_blob(store, container))
        .map(|tried| tried.answer.map_err(|error| failure::error("blobs can't be listed", &error)));
    Some(match with_timeout(store, SEARCH_TIMEOUT, search).await {
        Ok(None) => Finding::fine("locking", format!("no blob comes from a client with {other}")),
        Ok(Some(blob)) => {
            let blob = failure::printable(&blob);
            let what = format!("'{blob}' comes from a client with {other}, so two clients can hold the same lock");
            let advice = "give all clients the same locking, or each kind its own prefix; then remove the unused blobs";
            Finding::warning("locking", what).advice(advice)
        }
        Err(error) => Finding::note("locking", format!("can't check for clients with {other}: {error}")),
    })
}

/// Returns the name of the first blob of the other kind.
async fn find_blob(store: &Store, container: &BlobContainerClient) -> Answer<Option<String>> {
    let seeks_etags = !store.options.uses_etags;
    let mut options = inspect::list_options(store);
    if seeks_etags {
        options.prefix = Some(format!("{}{ETAG_FOLDER}", store.options.prefix));
    }
    let mut blobs = container.list_blobs(Some(options))?;
    while let Some(blob) = blobs.try_next().await? {
        let Some((name, found)) = inspect::read_item(blob, 0) else { continue };
        // With hierarchical namespaces, a folder is listed as an empty blob.
        let is_other_kind = if seeks_etags { found.size > 0 } else { is_for_leases(&name, &found) };
        if is_other_kind {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// A release usually deletes the lock's blob, so a record may be the only trace.
fn is_for_leases(name: &str, found: &Properties) -> bool {
    found.is_lock() || (found.value(RECORD_KEY).is_some() && names::lock_of_record(name).is_some())
}
