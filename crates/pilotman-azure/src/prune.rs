//! Deletes the old records and token counters of free locks, and the blobs that dead holders leave behind.
//!
//! Without its counter, a lock's next token is at least the start of the service's current second. So a counter is
//! deleted only if it is below that.

use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Result;
use pilotman_core::backend::Leftover;
use pilotman_core::unstable::{is_job_record_needed, logs};

use crate::blob::{CREATED_KEY, MARKER_KEY, OWNER_KEY, Properties, RECORD_KEY, TOKEN_KEY};
use crate::inspect::{INSPECT_TIMEOUT, LIST_TIMEOUT, list_blobs, properties};
use crate::records::parse_record;
use crate::retry::retry;
use crate::store::{Store, with_timeout};
use crate::tokens::MICROS_PER_SECOND;
use crate::{failure, names};

/// The number of blobs that are pruned at once.
const BATCH_SIZE: usize = 8;

pub(crate) async fn prune(store: &Store, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
    let candidate = |name: String, found: Properties| {
        let is_old = age_of(&found).is_some_and(|age| age >= older_than);
        (is_old && lock_of(&name, &found).is_some()).then_some(name)
    };
    let blobs = with_timeout(store, LIST_TIMEOUT, list_blobs(store, candidate)).await?;
    let mut leftovers = Vec::new();
    for batch in blobs.chunks(BATCH_SIZE) {
        let prune = |name| with_timeout(store, INSPECT_TIMEOUT, prune_blob(store, name, older_than, is_dry_run));
        leftovers.extend(try_join_all(batch.iter().map(String::as_str).map(prune)).await?.into_iter().flatten());
    }
    Ok(leftovers)
}

/// Returns the name of the lock's blob, if the blob `name` may be a leftover.
fn lock_of<'a>(name: &'a str, found: &Properties) -> Option<&'a str> {
    match found.value(RECORD_KEY) {
        _ if found.is_leased() || found.size != 0 => None,
        Some(_) => names::lock_of_record(name),
        None if has_other_metadata(found) => None,
        // A user's own empty blob also gets a counter if it is locked.
        None if found.value(TOKEN_KEY).is_some() => found.value(CREATED_KEY).map(|_| name),
        None => found.is_disposable().then_some(name),
    }
}

/// Returns whether a lock's blob also stores something else, such as a user's entry or the fences in `fenced_by`.
fn has_other_metadata(found: &Properties) -> bool {
    const LOCK_KEYS: [&str; 4] = [CREATED_KEY, MARKER_KEY, OWNER_KEY, TOKEN_KEY];
    let is_lock_key = |key: &String| LOCK_KEYS.iter().any(|own| key.eq_ignore_ascii_case(own));
    !found.metadata.keys().all(is_lock_key)
}

/// Returns the time since the blob's last change, or since the time in its counter if that is later. Returns `None`
/// if either is unknown, or isn't before the service's current second.
fn age_of(found: &Properties) -> Option<Duration> {
    let modified = Some(found.modified).filter(|modified| *modified > 0)?;
    let counter: u64 = found.value(TOKEN_KEY).map_or(Ok(0), str::parse).ok()?;
    let last_used = modified.max(counter / MICROS_PER_SECOND);
    // The service reports whole seconds. Round the use up, so that the age is never too high.
    found.reported_at.checked_sub(last_used + 1).map(Duration::from_secs)
}

async fn prune_blob(store: &Store, name: &str, older_than: Duration, is_dry_run: bool) -> Result<Option<Leftover>> {
    let Some(blob) = store.blob_by_raw_name(name.to_owned()) else { return Ok(None) };
    // The listing may be old by now.
    let Some(found) = properties(store, &blob).await? else { return Ok(None) };
    let Some(age) = age_of(&found).filter(|age| *age >= older_than) else { return Ok(None) };
    let Some(lock) = lock_of(name, &found) else { return Ok(None) };
    if parse_record(&found).is_some_and(|record| is_job_record_needed(&record.value, age)) {
        return Ok(None);
    }
    let Some(lock_blob) = store.blob_by_raw_name(lock.to_owned()) else { return Ok(None) };
    if lock != name && properties(store, &lock_blob).await?.is_some_and(|lock| lock.is_leased()) {
        return Ok(None);
    }
    // A holder that arrives now leases the lock's blob, and rewrites the counter or the record. Each makes the
    // deletion fail.
    if !is_dry_run && let Err(error) = retry(store, || blob.delete(None, &found.etag)).await.answer {
        if failure::has_code(&error, &["SnapshotsPresent"]) {
            store.skipped.note_snapshot(name);
            return Ok(None);
        }
        // Fenced locks never delete their blobs, so their users may lack that permission.
        if found.value(TOKEN_KEY).is_some() && failure::has_code(&error, &["AuthorizationPermissionMismatch"]) {
            logs::debug!(lock.backend = "azure", "skipped the blob of a token, which this client may not delete");
            return Ok(None);
        }
        let is_in_use = failure::is_changed(&error) || failure::has_code(&error, &["LeaseIdMissing"]);
        return if is_in_use || failure::is_missing_blob(&error) {
            Ok(None)
        } else {
            Err(store.request_error("can't delete an unused blob", &error))
        };
    }
    Ok(Some(Leftover::new(store.naming.lock_name(lock), name.to_owned(), age)))
}
