//! Tests fenced uploads. The rules common to all kinds of fenced writes are tested in the crate `pilotman`.

use std::collections::HashMap;
use std::time::Duration;

use pilotman_azure::azure_core::time::OffsetDateTime;
use pilotman_azure::azure_storage_blob::models::{BlobClientGetPropertiesResultHeaders, BlobClientUploadOptions};
use pilotman_azure::fence;
use pilotman_core::{ErrorKind, Fence};

use crate::common::{azurite, locks, new_container};

#[tokio::test]
async fn upload_keeps_metadata_and_honors_the_callers_conditions() {
    let endpoint = azurite();
    let (container, container_name) = new_container(&endpoint, "fenced").await;
    let blob = container.blob_client("invoice-42.json");
    let fence = |token| Fence::new("Größe 42", "redis/mutex", token).unwrap();
    let metadata = HashMap::from([("customer".to_owned(), "7".to_owned())]);
    let options = BlobClientUploadOptions { metadata: Some(metadata), ..Default::default() };
    fence::upload(&blob, &fence(7), "1", Some(options)).await.unwrap();

    // Another write happens between the read and the conditional upload.
    let stale_etag = blob.get_properties(None).await.unwrap().etag().unwrap();
    fence::upload(&blob, &fence(7), "2", None).await.unwrap();
    let options = || BlobClientUploadOptions { if_match: stale_etag.clone(), ..Default::default() };
    let error = fence::upload(&blob, &fence(8), "3", Some(options())).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable() && error.has_no_effect(), "{error}");
    assert_eq!(error.advice(), Some("read the blob again"));

    let metadata = blob.get_properties(None).await.unwrap().metadata().unwrap();
    assert_eq!(metadata.get("customer").map(String::as_str), Some("7"));
    let fenced_by = metadata.get("fenced_by").map(String::as_str);
    assert_eq!(fenced_by, Some("lock=Gr%C3%B6%C3%9Fe%2042&source=redis/mutex&epoch=0&token=7"));
    // The data blob must not look like a lock, or it could be listed and force-released.
    assert!(locks(&endpoint, &container_name).list().await.unwrap().is_empty());

    let error = fence::upload(&blob, &Fence::new("x".repeat(5000), "redis/mutex", 9).unwrap(), "4", None).await;
    assert_eq!(error.unwrap_err().kind(), ErrorKind::InvalidName);
}

#[tokio::test]
async fn upload_happens_only_if_its_condition_holds() {
    let (container, _) = new_container(&azurite(), "condition").await;
    let (blob, fence) = (container.blob_client("a"), Fence::new("m", "redis/mutex", 1).unwrap());
    let (now, hour) = (OffsetDateTime::now_utc(), Duration::from_secs(3600));
    let if_exists = || BlobClientUploadOptions { if_match: Some("*".into()), ..Default::default() };
    let if_missing = || BlobClientUploadOptions { if_none_match: Some("*".into()), ..Default::default() };
    let if_modified = |time| BlobClientUploadOptions { if_modified_since: Some(time), ..Default::default() };
    let if_unmodified = |time| BlobClientUploadOptions { if_unmodified_since: Some(time), ..Default::default() };
    let steps = [
        (if_exists(), false),
        (if_missing(), true),
        (if_missing(), false),
        (if_exists(), true),
        (if_modified(now + hour), false),
        (if_modified(now - hour), true),
        (if_unmodified(now - hour), false),
        (if_unmodified(now + hour), true),
    ];
    for (step, (options, succeeds)) in steps.into_iter().enumerate() {
        let uploaded = fence::upload(&blob, &fence, "1", Some(options)).await;
        assert_eq!(uploaded.is_ok(), succeeds, "step {step}: {uploaded:?}");
    }
}
