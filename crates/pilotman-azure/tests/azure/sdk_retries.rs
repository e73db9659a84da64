//! Tests caller-supplied clients. By default, the SDK silently retries a request whose response was lost.

use std::time::Duration;

use pilotman_azure::azure_core::http::{ClientOptions, RequestContent, RetryOptions};
use pilotman_azure::azure_storage_blob::models::{BlobClientUploadOptions, LeaseState};
use pilotman_azure::azure_storage_blob::{BlobContainerClient, BlobContainerClientOptions};
use pilotman_azure::{AzureBlob, fence};
use pilotman_core::{Fence, Primitive, Release};
use pilotman_testkit::client::keep_defaults;

use crate::common::{azurite, lease_state, locks_with, new_container, sdk, wait_until};
use crate::faults::{proxy_in_front_of, with_port};

#[tokio::test]
async fn slow_release_still_reports_that_the_lease_was_lost() {
    let endpoint = azurite();
    let ((container, name), proxy) = (new_container(&endpoint, "slow").await, proxy_in_front_of(&endpoint));
    let locks = locks_with(AzureBlob::container_client(sdk(&with_port(&endpoint, proxy.port()), &name)));
    let blob = container.blob_client("a");
    blob.upload(RequestContent::from(b"data".to_vec()), None).await.unwrap();
    let guard = locks.mutex("a").acquire().await.unwrap();
    let admin = crate::common::locks(&endpoint, &name);
    admin.force_release("a", Primitive::Mutex).await.unwrap();
    blob.acquire_lease(-1, None).await.unwrap();
    // The delay exceeds the SDK's shortest pause before a retry (400 ms), so it could be mistaken for a hidden retry.
    proxy.delay(Duration::ZERO, Duration::from_millis(410));
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
}

#[tokio::test]
async fn release_retried_by_the_backend_instead_of_the_sdk_reports_no_loss() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "release").await, proxy_in_front_of(&endpoint));
    let url = sdk(&with_port(&endpoint, proxy.port()), &name).url().clone();
    let client_options = ClientOptions { retry: RetryOptions::none(), ..Default::default() };
    let options = BlobContainerClientOptions { client_options, ..Default::default() };
    let locks = locks_with(AzureBlob::container_client(BlobContainerClient::new(url, None, Some(options)).unwrap()));
    let guard = locks.mutex("a").acquire().await.unwrap();
    proxy.lose_reply("DELETE /", 0);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(proxy.lost_replies(), 1);
}

#[tokio::test]
#[ignore = "long: waits for the break period of a lease to end"]
async fn sdk_retry_of_a_force_release_spares_the_next_holder() {
    keep_defaults();
    let endpoint = azurite();
    let ((container, name), proxy) = (new_container(&endpoint, "break").await, proxy_in_front_of(&endpoint));
    let admin = locks_with(AzureBlob::container_client(sdk(&with_port(&endpoint, proxy.port()), &name)));
    let blob = container.blob_client("a");
    blob.upload(RequestContent::from(b"data".to_vec()), None).await.unwrap();
    blob.acquire_lease(-1, None).await.unwrap();
    proxy.lose_reply("x-ms-lease-action: break", 0);
    let next = wait_until("the next holder has the lease", async || blob.acquire_lease(-1, None).await.is_ok());
    let (broken, ()) = tokio::join!(admin.force_release("a", Primitive::Mutex), next);
    assert_eq!((broken.unwrap().len(), proxy.lost_replies()), (1, 1));
    assert_eq!(lease_state(&blob).await, Some(LeaseState::Leased));
    // A second force release removes the new holder, and returns only once the lease is broken.
    admin.force_release("a", Primitive::Mutex).await.unwrap();
    assert_eq!(lease_state(&blob).await, Some(LeaseState::Broken));
}

/// If the retried upload reported an error, the caller would read the blob again and apply its change twice.
#[tokio::test]
async fn sdk_retry_of_a_conditional_upload_recognizes_its_success() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "upload").await, proxy_in_front_of(&endpoint));
    let blob = sdk(&with_port(&endpoint, proxy.port()), &name).blob_client("a");
    let if_match = blob.upload(RequestContent::from(b"1".to_vec()), None).await.unwrap().etag;
    let options = BlobClientUploadOptions { if_match, ..Default::default() };
    let fence = Fence::new("m", "redis/mutex", 1).unwrap();
    proxy.lose_reply("PUT /", 0);
    fence::upload(&blob, &fence, "2", Some(options.clone())).await.unwrap();
    assert_eq!(proxy.lost_replies(), 1);
    assert!(fence::upload(&blob, &fence, "3", Some(options)).await.unwrap_err().has_no_effect());
}
