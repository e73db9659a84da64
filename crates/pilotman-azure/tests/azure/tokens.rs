//! Tests the fencing token counter, and the operations that must leave it intact.

use pilotman_azure::azure_storage_blob::models::{
    BlobClientGetPropertiesResultHeaders, BlobClientSetMetadataOptions, LeaseState,
};
use pilotman_core::{ErrorKind, Locks};
use pilotman_testkit::servers::azurite::{Azurite, Mode};

use crate::common::{azurite, key_options, lease_state, locks, locks_with, new_container};

#[tokio::test]
async fn blob_with_counter_is_not_deleted() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "kept").await;
    let (one, other) = (locks_with(key_options(&endpoint, &name)), locks_with(key_options(&endpoint, &name)));
    let blob = container.blob_client("a");
    let mut last = 0;
    for locks in [&one, &other, &one] {
        let guard = locks.mutex("a").fenced().unwrap().acquire().await.unwrap();
        assert!(guard.token() > last, "{} should be greater than {last}", guard.token());
        last = guard.token();
        guard.release().await.unwrap();
        assert_eq!(lease_state(&blob).await, Some(LeaseState::Available));
        // A holder without a token doesn't change the counter.
        other.mutex("a").acquire().await.unwrap().release().await.unwrap();
    }
    let inspection = one.inspect("a", pilotman_core::Primitive::Mutex).await.unwrap();
    assert_eq!(inspection.token, Some(last));
}

#[tokio::test]
async fn first_token_removes_the_delete_on_release_marker() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "mark").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let blob = container.blob_client("a");
    let metadata = [("__DistributedLock".to_owned(), "x".to_owned()), ("theirs".to_owned(), "stays".to_owned())].into();
    let marked = pilotman_azure::azure_storage_blob::models::BlobClientUploadOptions {
        metadata: Some(metadata),
        ..Default::default()
    };
    let empty = pilotman_azure::azure_core::http::RequestContent::from(Vec::new());
    blob.upload(empty, Some(marked)).await.unwrap();
    let guard = locks.mutex("a").fenced().unwrap().acquire().await.unwrap();
    let found = blob.get_properties(None).await.unwrap().metadata().unwrap();
    assert!(!found.keys().any(|key| key.eq_ignore_ascii_case("__DistributedLock")), "{found:?}");
    assert_eq!(found.get("theirs").map(String::as_str), Some("stays"));
    guard.release().await.unwrap();
    assert!(blob.exists().await.unwrap());
}

#[tokio::test]
async fn metadata_written_by_holder_survives_the_next_token() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "between").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let blob = container.blob_client("a");
    let mutex = locks.mutex("a").fenced().unwrap();
    let guard = mutex.acquire().await.unwrap();
    let (first_token, lease_id) = (guard.token(), guard.lease_id());
    // The waiter joins the queue before the hold is released.
    let mut waiter = Box::pin(mutex.acquire());
    assert!(futures_util::poll!(waiter.as_mut()).is_pending());
    let mut metadata = blob.get_properties(None).await.unwrap().metadata().unwrap();
    metadata.insert("mine".to_owned(), "1".to_owned());
    let options = BlobClientSetMetadataOptions { lease_id: lease_id.clone(), ..Default::default() };
    blob.set_metadata(&metadata, Some(options)).await.unwrap();
    guard.release().await.unwrap();
    let next = crate::common::with_timeout("the lock is handed off", waiter).await.unwrap();
    assert!(lease_id.is_some() && next.lease_id() == lease_id, "the hand-off within a process keeps the lease");
    assert_eq!(next.token(), first_token + 1);
    let found = blob.get_properties(None).await.unwrap().metadata().unwrap();
    assert_eq!(found.get("mine").map(String::as_str), Some("1"), "the holder's metadata should be preserved");
    assert_eq!(found.get("pilotman_token").cloned(), Some(next.token().to_string()));
    next.release().await.unwrap();
}

#[tokio::test]
async fn invalid_counter_is_an_error() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "broken").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let blob = container.blob_client("a");
    let empty = pilotman_azure::azure_core::http::RequestContent::from(Vec::new());
    blob.upload(empty, None).await.unwrap();
    blob.set_metadata(&[("pilotman_token".to_owned(), "many".to_owned())].into(), None).await.unwrap();
    let infinite = locks_with(key_options(&endpoint, &name).infinite_lease());
    for locks in [&locks, &infinite] {
        let error = locks.mutex("a").fenced().unwrap().acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        assert!(error.to_string().contains("pilotman_token") && error.has_no_effect(), "{error}");
        assert_eq!(
            lease_state(&blob).await,
            Some(LeaseState::Available),
            "the lease is released before the error is returned"
        );
    }
}

/// Acquires and releases the lock, and returns the fencing token of that hold.
pub(crate) async fn token_of(locks: &Locks, name: &str) -> u64 {
    let guard = locks.mutex(name).fenced().unwrap().acquire().await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

#[tokio::test]
#[ignore = "long: it restarts a server"]
async fn tokens_increase_after_server_is_killed_and_loses_its_data() {
    let mut server = Azurite::start(Mode::Plain).unwrap();
    let before = token_of(&locks(&server.endpoint(), "locks"), "a").await;
    server.kill().unwrap();
    server.restart().unwrap();
    assert!(token_of(&locks(&server.endpoint(), "locks"), "a").await > before);
}

#[tokio::test]
async fn tokens_increase_after_counter_is_deleted_or_rolled_back() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "back").await;
    let (blob, ours) = (container.blob_client("a"), locks(&endpoint, &name));
    let set_counter = async |value: u64| {
        blob.set_metadata(&[("pilotman_token".to_owned(), value.to_string())].into(), None).await.unwrap();
    };
    let doctor_reports_tokens = async || ours.diagnose().await.unwrap().iter().any(|finding| finding.about == "tokens");
    let first = token_of(&ours, "a").await;
    set_counter(0).await;
    assert!(token_of(&locks(&endpoint, &name), "a").await > first);
    // A lost counter restarts from the service's clock. If the counter was ahead of that clock, tokens keep increasing
    // only because the client remembers its last token.
    set_counter(first * 2).await;
    let ahead = token_of(&ours, "a").await;
    assert!(!doctor_reports_tokens().await);
    blob.delete(None).await.unwrap();
    assert!(token_of(&ours, "a").await > ahead);
    assert!(doctor_reports_tokens().await);
}
