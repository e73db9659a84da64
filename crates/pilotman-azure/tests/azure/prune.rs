//! Tests which blobs pruning deletes.

use std::time::Duration;

use pilotman_azure::azure_core::http::RequestContent;
use pilotman_azure::azure_storage_blob::BlobContainerClient;
use pilotman_azure::azure_storage_blob::models::BlobClientUploadOptions;
use pilotman_azure::fence;
use pilotman_core::unstable::LocksExt;
use pilotman_core::{Locks, Primitive};

use crate::common::{azurite, key_options, locks_with, new_container, sas_options, wait_until};
use crate::tokens::token_of;

async fn upload(container: &BlobContainerClient, blob: &str, content: &str, metadata: &[(&str, &str)]) {
    let metadata = metadata.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    let options = BlobClientUploadOptions { metadata: Some(metadata), ..Default::default() };
    container.blob_client(blob).upload(RequestContent::from(Vec::from(content)), Some(options)).await.unwrap();
}

/// Stores the blob that a lock would have left with this counter.
async fn upload_counter(container: &BlobContainerClient, blob: &str, counter: impl ToString) {
    upload(container, blob, "", &[("pilotman_created", "x"), ("pilotman_token", &counter.to_string())]).await;
}

/// Waits until all blobs are older than an age of zero, because the service counts whole seconds. Leaves the counter of
/// the lock `last`.
async fn wait_for_next_second(locks: &Locks) {
    token_of(locks, "last").await;
    wait_until("the last counter is old", async || {
        locks.prunable(Duration::ZERO).await.unwrap().iter().any(|leftover| leftover.name.as_deref() == Some("last"))
    })
    .await;
}

async fn prune(locks: &Locks) -> Vec<String> {
    locks.prune(Duration::ZERO).await.unwrap().into_iter().map(|leftover| leftover.name.unwrap()).collect()
}

#[tokio::test]
async fn only_old_blobs_of_free_locks_with_the_prefix_are_pruned() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let client = |prefix| locks_with(key_options(&endpoint, &name).prefix(prefix).unwrap());
    let locks = client("app/");
    let plain = locks.mutex("held").acquire().await.unwrap();
    let fenced = locks.mutex("fenced").fenced().unwrap().acquire().await.unwrap();
    token_of(&client("other/"), "a").await;
    // A dead holder leaves an empty blob with this mark.
    upload(&container, "app/left", "", &[("__DistributedLock", "x")]).await;
    // A blob that was created without a token gets one later.
    upload(&container, "app/reused", "", &[("__DistributedLock", "x")]).await;
    token_of(&locks, "reused").await;
    wait_for_next_second(&locks).await;

    assert_eq!(locks.prune(Duration::from_secs(3600)).await.unwrap(), []);
    let listed = locks.prunable(Duration::ZERO).await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|found| &found.physical)), ["app/last", "app/left", "app/reused"]);
    assert_eq!(prune(&locks).await, ["last", "left", "reused"]);
    assert_eq!(locks.list().await.unwrap().len(), 2);
    assert_eq!(locks.inspect("fenced", Primitive::Mutex).await.unwrap().token, Some(fenced.token()));
    plain.finish().await.unwrap();
    fenced.finish().await.unwrap();
}

#[tokio::test]
async fn tokens_rise_after_a_prune_even_if_they_are_ahead_of_the_clock() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let client = || locks_with(key_options(&endpoint, &name));
    let locks = client();
    let behind = token_of(&locks, "behind").await;
    let ahead = behind + 3_600_000_000;
    upload_counter(&container, "ahead", ahead).await;
    wait_for_next_second(&locks).await;

    let pruned = prune(&locks).await;
    // A new client remembers no token.
    assert!(token_of(&client(), "ahead").await > ahead);
    assert!(token_of(&client(), "behind").await > behind);
    assert_eq!(pruned, ["behind", "last"]);
}

#[tokio::test]
async fn pruned_counter_is_not_reported_as_lost() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let old = token_of(&locks, "last").await - 2 * 3_600_000_000;
    upload_counter(&container, "a", old).await;
    // The client remembers the counter that it sees here.
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    wait_for_next_second(&locks).await;
    assert_eq!(prune(&locks).await, ["a", "last"]);

    assert!(token_of(&locks, "a").await > old);
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().all(|finding| finding.about != "tokens"), "{findings:?}");
}

#[tokio::test]
async fn counter_of_the_current_second_stays() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let second = token_of(&locks, "clock").await / 1_000_000 + 2;
    let counter = second * 1_000_000 + 999_999;
    upload_counter(&container, "a", counter).await;

    wait_until("the counter is pruned", async || prune(&locks).await.contains(&"a".to_owned())).await;
    assert!(token_of(&locks, "a").await > counter);
}

#[tokio::test]
async fn blobs_that_may_be_more_than_a_lock_stay() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let guard = locks.mutex("fences").fenced().unwrap().acquire().await.unwrap();
    let fence = guard.fence();
    guard.finish().await.unwrap();
    fence::upload(&container.blob_client("fences"), &fence, "", None).await.unwrap();
    upload(&container, "content", "data", &[("pilotman_created", "x")]).await;
    upload(&container, "metadata", "", &[("pilotman_created", "x"), ("theirs", "x")]).await;
    upload(&container, "theirs", "", &[]).await;
    // An upload makes a lock's blob the user's.
    token_of(&locks, "replaced").await;
    upload(&container, "replaced", "", &[]).await;
    for name in ["content", "metadata", "theirs", "replaced"] {
        token_of(&locks, name).await;
    }
    upload(&container, "empty", "", &[]).await;
    upload_counter(&container, "invalid", "many").await;
    upload(&container, "marked", "data", &[("__DistributedLock", "x")]).await;
    wait_for_next_second(&locks).await;

    assert_eq!(prune(&locks).await, ["last"]);
}

#[tokio::test]
async fn counters_are_skipped_without_the_permission_to_delete() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "prune").await;
    let locks = locks_with(sas_options(&endpoint, &name, "rwl"));
    wait_for_next_second(&locks).await;

    assert_eq!(locks.prune(Duration::ZERO).await.unwrap(), []);
    assert_eq!(locks.warnings(), []);
}
