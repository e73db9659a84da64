//! Issues fencing tokens from a counter in the blob's metadata. Only the holder of the lease writes the counter.
//!
//! A prune, an upload or a failover can remove the counter or roll it back. To keep tokens increasing even then, the
//! counter is raised to the time at which the service granted the lease, in microseconds since 1970.

use std::sync::atomic::Ordering;

use azure_core::time::OffsetDateTime;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, LossReason, Result};

use crate::blob::{Blob, CREATED_KEY, MARKER_KEY, Properties, TOKEN_KEY};
use crate::failure;
use crate::lease::BlobLease;
use crate::retry::retry;
use crate::store::Store;

/// The maximum number of tries to write a token. A try fails if the application writes the blob under the same lease
/// meanwhile.
const MAX_TRIES: u32 = 3;
pub(crate) const MICROS_PER_SECOND: u64 = 1_000_000;
/// A missing counter counts as pruned if it is an hour old. Uploads and failovers lose younger ones.
const PRUNED_AFTER_SECONDS: u64 = 3600;

/// Returns the next token of a held lease. Takes one request, or two if the properties of the blob are unknown.
pub(crate) async fn next_token(store: &Store, blob: &Blob, id: &str, lease: &BlobLease) -> Result<u64> {
    let mut known_properties = lease.properties().clone();
    for _ in 0..MAX_TRIES {
        let mut properties = match known_properties.take() {
            Some(properties) => properties,
            None => read_properties(store, blob).await?,
        };
        let mut token = next_value(&properties)?;
        let seen = store.cached_properties(&blob.name).as_ref().and_then(last_token);
        let is_old = |seen: u64| seen / MICROS_PER_SECOND + PRUNED_AFTER_SECONDS < lease.granted_at;
        let is_pruned = last_token(&properties).is_none() && seen.is_some_and(is_old);
        if let Some(seen) = seen.filter(|seen| *seen >= token && !is_pruned) {
            logs::warn!(seen, lock.backend = "azure", "the fencing token counter went back; raising it");
            store.has_lost_tokens.store(true, Ordering::Relaxed);
            token = seen.saturating_add(1);
        }
        let local_micros = u64::try_from(OffsetDateTime::now_utc().unix_timestamp_nanos() / 1000).unwrap_or(0);
        let token = raise_to_clock(token, lease.granted_at, local_micros);
        if let Some(created) = properties.value(MARKER_KEY).map(str::to_owned) {
            properties.set(MARKER_KEY, None);
            properties.set(CREATED_KEY, Some(created));
        }
        properties.set(TOKEN_KEY, Some(token.to_string()));
        match lease.write(store, blob, id, properties).await {
            Ok(()) => return Ok(token),
            Err(error) if failure::is_lease_lost(&error) => return Err(Error::lost(LossReason::Gone)),
            // The blob was changed by the application, or by an earlier try whose response was lost. Retrying may leave
            // a gap in the tokens.
            Err(error) if failure::is_changed(&error) => {
                logs::trace!("the blob was changed under the lease")
            }
            Err(error) => return Err(store.request_error("can't write the fencing token", &error)),
        }
    }
    Err(Error::unavailable("can't write the fencing token: the blob keeps changing under the lease"))
}

async fn read_properties(store: &Store, blob: &Blob) -> Result<Properties> {
    match retry(store, || blob.properties()).await.answer {
        Ok(properties) => Ok(properties),
        Err(error) if failure::is_missing_blob(&error) => Err(Error::lost(LossReason::Gone)),
        Err(error) => Err(store.request_error("can't read the fencing token", &error)),
    }
}

/// Returns `token`, or the service's time in microseconds if the token is not ahead of it. The service reports whole
/// seconds, so the local clock supplies the fraction.
fn raise_to_clock(token: u64, service_seconds: u64, local_micros: u64) -> u64 {
    let second_start = service_seconds * MICROS_PER_SECOND;
    if token > second_start { token } else { local_micros.clamp(second_start, second_start + MICROS_PER_SECOND - 1) }
}

/// Returns the counter plus one.
fn next_value(properties: &Properties) -> Result<u64> {
    let Some(text) = properties.value(TOKEN_KEY) else { return Ok(1) };
    let last: Option<u64> = text.parse().ok();
    last.and_then(|last| last.checked_add(1)).ok_or_else(|| {
        Error::new(ErrorKind::Misconfigured, format!("the blob's metadata entry {TOKEN_KEY} is not a valid counter"))
            .with_advice("set it to a number above all issued tokens, and find out what changed it")
    })
}

/// Returns the last token of a lock, if it has one.
pub(crate) fn last_token(properties: &Properties) -> Option<u64> {
    properties.value(TOKEN_KEY)?.parse().ok().filter(|token| *token > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_counter(value: &str) -> Properties {
        Properties { metadata: [("PILOTMAN_token".to_owned(), value.to_owned())].into(), ..Properties::default() }
    }

    #[test]
    fn tokens_increase_by_one() {
        assert_eq!(next_value(&Properties::default()).unwrap(), 1);
        assert_eq!(next_value(&with_counter("41")).unwrap(), 42);
        assert_eq!(last_token(&with_counter("41")), Some(41));
        assert_eq!((last_token(&with_counter("0")), last_token(&Properties::default())), (None, None));
        for bad in ["", "x", "-1", &u64::MAX.to_string(), "1 2"] {
            assert_eq!(next_value(&with_counter(bad)).unwrap_err().kind(), ErrorKind::Misconfigured, "{bad}");
        }
    }
}
