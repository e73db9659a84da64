//! Tests which blobs pruning deletes.

use std::time::Duration;

use pilotman_azure::azure_core::http::RequestContent;
use pilotman_azure::azure_storage_blob::models::BlobClientUploadOptions;

use crate::common::{azurite, key_options, locks_with, new_container, wait_until};

#[tokio::test]
async fn counters_data_and_held_blobs_stay() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prune").await;
    let locks = locks_with(key_options(&endpoint, &name));
    let guard = locks.mutex("held").acquire().await.unwrap();
    locks.mutex("counter").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    // A dead holder leaves an empty blob with this mark.
    for (blob, content) in [("data", "data"), ("left", "")] {
        let metadata = Some([("__DistributedLock".to_owned(), "x".to_owned())].into());
        let options = BlobClientUploadOptions { metadata, ..Default::default() };
        container.blob_client(blob).upload(RequestContent::from(Vec::from(content)), Some(options)).await.unwrap();
    }
    wait_until("a blob is pruned", async || !locks.prune(Duration::ZERO).await.unwrap().is_empty()).await;
    for (blob, stays) in [("held", true), ("counter", true), ("data", true), ("left", false)] {
        assert_eq!(container.blob_client(blob).exists().await.unwrap(), stays, "{blob}");
    }
    guard.release().await.unwrap();
}
