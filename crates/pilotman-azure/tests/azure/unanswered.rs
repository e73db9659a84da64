//! Tests with lease requests that are throttled, arrive late or get no response.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_azure::AzureBlob;
use pilotman_azure::azure_core::http::headers::Headers;
use pilotman_azure::azure_core::http::policies::{Policy, PolicyResult};
use pilotman_azure::azure_core::http::{AsyncRawResponse, Context, Request, StatusCode};
use pilotman_azure::azure_storage_blob::BlobContainerClient;
use pilotman_core::Locks;
use pilotman_testkit::client::keep_defaults;
use tokio::sync::Notify;

use crate::common::{azurite, locks, locks_with, new_container, wait_until, with_timeout};
use crate::middlebox::with_policy;

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// A status and a `Retry-After`.
    Refuse(u16, &'static str),
    LoseResponse,
    /// The request waits for `deliver`, and its response is lost.
    Late,
}

/// Applies one fault to each acquire, from the last fault to the first.
#[derive(Debug)]
struct Gateway {
    faults: Mutex<Vec<Fault>>,
    deliver: Notify,
    delivered: Notify,
}

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Gateway {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let is_acquire = request.headers().get_optional_str(&"x-ms-proposed-lease-id".into()).is_some();
        let fault = self.faults.lock().unwrap().pop_if(|_| is_acquire);
        match fault {
            None => return next[0].send(ctx, request, &next[1..]).await,
            Some(Fault::Refuse(status, pause)) => {
                let mut headers = Headers::new();
                headers.insert("retry-after", pause);
                return Ok(AsyncRawResponse::from_bytes(StatusCode::from(status), headers, Vec::new()));
            }
            Some(Fault::Late) => self.deliver.notified().await,
            Some(Fault::LoseResponse) => {}
        }
        assert_eq!(next[0].send(ctx, request, &next[1..]).await?.status(), StatusCode::Created);
        self.delivered.notify_one();
        std::future::pending().await
    }
}

fn behind_gateway(container: &BlobContainerClient, faults: &[Fault]) -> (Locks, Arc<Gateway>) {
    let gateway =
        Arc::new(Gateway { faults: faults.to_vec().into(), deliver: Notify::new(), delivered: Notify::new() });
    // No lease ends by itself, so only the client can free the lock.
    (locks_with(AzureBlob::container_client(with_policy(container, gateway.clone())).infinite_lease()), gateway)
}

#[tokio::test]
async fn acquire_is_repeated_after_each_transient_status_and_its_pause() {
    let (container, _) = new_container(&azurite(), "transient").await;
    let (locks, _) = behind_gateway(&container, &[429, 500, 502, 503, 504].map(|status| Fault::Refuse(status, "0")));
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_some());
    let ((locks, _), start) = (behind_gateway(&container, &[Fault::Refuse(429, "1")]), Instant::now());
    assert!(locks.mutex("b").try_acquire().await.unwrap().is_some());
    assert!(start.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn grant_without_a_response_is_released_in_real_time() {
    keep_defaults();
    let (container, _) = new_container(&azurite(), "silent").await;
    for fault in [Fault::LoseResponse, Fault::Late] {
        let (locks, gateway) = behind_gateway(&container, &[fault]);
        locks.mutex("a").try_acquire().await.unwrap_err();
        // The first undo comes before the late request.
        tokio::time::sleep(Duration::from_millis(300)).await;
        gateway.deliver.notify_one();
        with_timeout("the request arrives", gateway.delivered.notified()).await;
        wait_until("the blob is deleted", async || !container.blob_client("a").exists().await.unwrap()).await;
        assert!(locks.close_and_report(Duration::from_secs(5)).await.is_empty(), "{fault:?}");
    }
}

#[tokio::test]
async fn lost_request_hides_no_rival_and_is_reported_at_the_close_in_real_time() {
    keep_defaults();
    let (container, name) = new_container(&azurite(), "lost").await;
    let (ours, _) = behind_gateway(&container, &[Fault::Late]);
    let _rival = locks(&azurite(), &name).mutex("a").acquire().await.unwrap();
    ours.mutex("a").try_acquire().await.unwrap_err();
    assert!(ours.mutex("a").try_acquire().await.unwrap().is_none());
    assert_eq!(ours.close_and_report(Duration::from_millis(300)).await, ["a"]);
}
