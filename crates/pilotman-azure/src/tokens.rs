//! Issues fencing tokens from a counter in the blob's metadata, which is written under the lease.

use pilotman_core::{Error, ErrorKind, LossReason, Result};

use crate::blob::{Blob, MARK, OWNER, Properties, TOKEN};
use crate::failure;
use crate::hold::BlobLease;
use crate::retry::{RetryResult, retry};
use crate::store::Store;

/// The maximum number of tries when the holder concurrently writes the blob under the same lease.
const MAX_TRIES: u32 = 3;

/// Returns the next token of a held lease. Takes one request, or two if the properties of the blob are unknown.
pub(crate) async fn next(store: &Store, blob: &Blob, id: &str, lease: &BlobLease) -> Result<u64> {
    let mut known = lease.properties().clone();
    for _ in 0..MAX_TRIES {
        let mut properties = match known.take() {
            Some(properties) => properties,
            None => properties(store, blob).await?,
        };
        let token = next_value(&properties)?;
        let is_other = |name: &String| ![MARK, TOKEN, OWNER].iter().any(|ours| name.eq_ignore_ascii_case(ours));
        properties.metadata.retain(|name, _| is_other(name));
        properties.metadata.insert(TOKEN.to_owned(), token.to_string());
        properties.metadata.insert(OWNER.to_owned(), store.owner());
        let RetryResult { answer, is_uncertain } =
            retry(store.environment(), || blob.write(Some(id), &properties.etag, &properties.metadata)).await;
        match answer {
            Ok(etag) => {
                let properties = Properties { etag, ..properties };
                store.cache_properties(&blob.name, &properties);
                *lease.properties() = Some(properties);
                return Ok(token);
            }
            Err(error) if failure::is_lease_lost(&error) => return Err(Error::lost(LossReason::Gone)),
            // An earlier try or the holder changed the blob. Retrying may skip a token that was never issued.
            Err(error) if failure::is_changed(&error) => {
                tracing::trace!(is_uncertain, "the blob was changed under the lease")
            }
            Err(error) => return Err(store.failed("can't write the fencing token", &error)),
        }
    }
    Err(Error::unavailable("can't write the fencing token: the blob keeps changing under the lease"))
}

async fn properties(store: &Store, blob: &Blob) -> Result<Properties> {
    match retry(store.environment(), || blob.properties()).await.answer {
        Ok(properties) => Ok(properties),
        Err(error) if failure::is_missing_blob(&error) => Err(Error::lost(LossReason::Gone)),
        Err(error) => Err(store.failed("can't read the fencing token", &error)),
    }
}

/// Returns the counter plus one.
fn next_value(properties: &Properties) -> Result<u64> {
    let Some(text) = properties.value(TOKEN) else { return Ok(1) };
    let last: Option<u64> = text.parse().ok();
    last.and_then(|last| last.checked_add(1)).ok_or_else(|| {
        Error::new(ErrorKind::Misconfigured, format!("the metadata {TOKEN} of the blob are not a valid counter"))
            .with_advice("set them to a number above all tokens that were issued, and find out what changed them")
    })
}

/// Returns the last token of a lock, if it has one.
pub(crate) fn last(properties: &Properties) -> Option<u64> {
    properties.value(TOKEN)?.parse().ok().filter(|token| *token > 0)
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
        assert_eq!(last(&with_counter("41")), Some(41));
        assert_eq!((last(&with_counter("0")), last(&Properties::default())), (None, None));
        for bad in ["", "x", "-1", &u64::MAX.to_string(), "1 2"] {
            assert_eq!(next_value(&with_counter(bad)).unwrap_err().kind(), ErrorKind::Misconfigured, "{bad}");
        }
    }
}
