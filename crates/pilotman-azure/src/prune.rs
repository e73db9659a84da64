//! Deletes the old records of free locks, and the blobs that dead holders leave behind.
//!
//! A blob with a token counter stays: without it, version 0.1.0 would start the lock's tokens at 1 again.

use std::time::Duration;

use futures_util::future::try_join_all;
use pilotman_core::Result;
use pilotman_core::backend::Leftover;
use pilotman_core::unstable::is_job_record_needed;

use crate::blob::{Properties, RECORD_KEY};
use crate::inspect::{INSPECT_TIMEOUT, LIST_TIMEOUT, list_blobs, properties};
use crate::records::parse_record;
use crate::retry::retry;
use crate::store::{Store, with_timeout};
use crate::{failure, names};

/// The number of blobs that are pruned at once.
const BATCH_SIZE: usize = 8;

pub(crate) async fn prune(store: &Store, older_than: Duration, is_dry_run: bool) -> Result<Vec<Leftover>> {
    let candidate = |name: String, found: Properties| lock_of(&name, &found).is_some().then_some(name);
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
        None => found.is_disposable().then_some(name),
    }
}

async fn prune_blob(store: &Store, name: &str, older_than: Duration, is_dry_run: bool) -> Result<Option<Leftover>> {
    let Some(blob) = store.blob_by_raw_name(name.to_owned()) else { return Ok(None) };
    // The listing may be old by now.
    let Some(found) = properties(store, &blob).await?.filter(|found| found.modified > 0) else { return Ok(None) };
    // The service reports whole seconds. Round the change up, so that the age is never too high.
    let age = found.reported_at.checked_sub(found.modified + 1).map(Duration::from_secs);
    let Some((age, lock)) = age.filter(|age| *age >= older_than).zip(lock_of(name, &found)) else { return Ok(None) };
    if parse_record(&found).is_some_and(|record| is_job_record_needed(&record.value, age)) {
        return Ok(None);
    }
    let Some(lock_blob) = store.blob_by_raw_name(lock.to_owned()) else { return Ok(None) };
    if lock != name && properties(store, &lock_blob).await?.is_some_and(|lock| lock.is_leased()) {
        return Ok(None);
    }
    // A holder that arrives now leases the lock's blob and rewrites the record. Either makes the deletion fail.
    if !is_dry_run && let Err(error) = retry(store, || blob.delete(None, &found.etag)).await.answer {
        if failure::has_code(&error, &["SnapshotsPresent"]) {
            store.skipped.note_snapshot(name);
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
