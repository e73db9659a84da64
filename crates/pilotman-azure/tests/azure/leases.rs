//! Tests infinite leases, permanent blobs and holder listings.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_azure::azure_core::http::policies::{Policy, PolicyResult};
use pilotman_azure::azure_core::http::{ClientOptions, Context, Method, Request, RequestContent, Url};
use pilotman_azure::azure_storage_blob::models::{BlobClientBreakLeaseOptions, LeaseState};
use pilotman_azure::azure_storage_blob::{BlobContainerClient, BlobContainerClientOptions};
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, HoldState, Locks, LossReason, Primitive, Release};

use crate::common::{azurite, key_options, lease_state, locks_with, new_container, wait_until, with_timeout};
use crate::shared::account_sas;

#[tokio::test]
async fn loss_of_infinite_lease_is_reported() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "infinite").await;
    let (locks, blob) = (locks_with(key_options(&endpoint, &name).infinite_lease()), container.blob_client("a"));
    let guard = locks.mutex("a").acquire().await.unwrap();
    assert_eq!(guard.remaining(), None);
    let inspection = locks.inspect("a", Primitive::Mutex).await.unwrap();
    assert!(inspection.holders[0].owner.contains("without an end"), "{inspection:?}");
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(lease_state(&blob).await, None);

    // A broken lease is reported.
    let guard = locks.mutex("a").acquire().await.unwrap();
    let options = BlobClientBreakLeaseOptions { break_period: Some(0), ..Default::default() };
    blob.break_lease(Some(options)).await.unwrap();
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::Gone);
    assert_eq!(guard.state(), HoldState::Lost);
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone)));
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn kept_blobs_are_reused_and_listed() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "stay").await;
    let (locks, blob) = (locks_with(key_options(&endpoint, &name).keep_blobs(true)), container.blob_client("a"));
    for _ in 0..3 {
        let guard = locks.mutex("a").acquire().await.unwrap();
        assert_eq!(lease_state(&blob).await, Some(LeaseState::Leased));
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        assert_eq!(lease_state(&blob).await, Some(LeaseState::Available));
    }
    // A client without `keep_blobs` doesn't delete this blob either.
    locks_with(key_options(&endpoint, &name)).mutex("a").acquire().await.unwrap().release().await.unwrap();
    assert!(blob.exists().await.unwrap());
    let listed = locks.list().await.unwrap();
    assert_eq!(listed.len(), 1);
    assert_eq!((listed[0].name.as_deref(), listed[0].physical.as_str()), (Some("a"), "a"));
}

#[tokio::test]
async fn release_reports_a_lost_hold() {
    let endpoint = azurite();
    let (_container, name) = new_container(&endpoint, "told").await;
    for infinite in [false, true] {
        let azure = key_options(&endpoint, &name);
        let locks = locks_with(if infinite { azure.infinite_lease() } else { azure });
        let guard = locks.mutex("a").acquire().await.unwrap();
        assert_eq!(locks.force_release("a", Primitive::Mutex).await.unwrap().len(), 1);
        assert_eq!(guard.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
        // The next holder reuses the blob.
        let guard = locks.mutex("a").acquire().await.unwrap();
        guard.release().await.unwrap();
    }
}

#[tokio::test]
async fn list_shows_only_locks_with_prefix() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "prefix").await;
    let locks = locks_with(key_options(&endpoint, &name).prefix("app/").unwrap());
    let other = locks_with(key_options(&endpoint, &name));
    let (guard, outside) = (locks.mutex("a").acquire().await.unwrap(), other.mutex("a").acquire().await.unwrap());
    assert_eq!(lease_state(&container.blob_client("app/a")).await, Some(LeaseState::Leased));
    let listed = locks.list().await.unwrap();
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!((listed[0].name.as_deref(), listed[0].physical.as_str()), (Some("a"), "app/a"));
    assert!(listed[0].holders[0].owner.contains("pid"), "{listed:?}");
    assert_eq!(other.list().await.unwrap().len(), 2);
    drop((guard, outside));
    wait_until("both locks are released", async || other.list().await.unwrap().is_empty()).await;
}

#[tokio::test]
async fn abandoned_waiters_leave_no_lease() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "waiters").await;
    let (one, other) =
        (locks_with(key_options(&endpoint, &name)), locks_with(key_options(&endpoint, &name).infinite_lease()));
    let guard = one.mutex("a").acquire().await.unwrap();
    for millis in [1, 5, 20, 100, 300] {
        let waiting = other.mutex("a");
        match waiting.try_acquire_for(Duration::from_millis(millis)).await {
            Ok(guard) => assert!(guard.is_none()),
            // The service did not respond in time.
            Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
        }
    }
    // Cancel attempts at various points.
    for millis in 0..20 {
        let mutex = other.mutex(format!("b{millis}"));
        let _ = tokio::time::timeout(Duration::from_millis(millis), mutex.acquire()).await;
    }
    guard.release().await.unwrap();
    with_timeout("the backend closes", other.close()).await;
    // These leases are infinite, so a leaked one would keep its blob forever.
    wait_until("no blob is left", async || one.list().await.unwrap().is_empty()).await;
    assert!(!container.blob_client("a").exists().await.unwrap());
}

/// Counts all requests, and those that delete blobs.
#[derive(Debug, Clone, Default)]
struct RequestCounter {
    all: Arc<AtomicUsize>,
    deletions: Arc<AtomicUsize>,
}

// `send` must elide the same lifetimes as its declaration in the trait.
#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for RequestCounter {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        self.all.fetch_add(1, Ordering::SeqCst);
        if request.method() == Method::Delete {
            self.deletions.fetch_add(1, Ordering::SeqCst);
        }
        next[0].send(ctx, request, &next[1..]).await
    }
}

impl RequestCounter {
    /// Returns the number of all requests, and resets it.
    fn take_count(&self) -> usize {
        self.all.swap(0, Ordering::SeqCst)
    }

    /// Returns options whose container client counts its requests.
    fn client(&self, mut url: Url, sas: Option<&str>) -> AzureBlob {
        let client_options =
            ClientOptions { per_try_policies: vec![Arc::new(self.clone())], ..ClientOptions::default() };
        let options = BlobContainerClientOptions { client_options, ..BlobContainerClientOptions::default() };
        if sas.is_some() {
            url.set_query(sas);
        }
        AzureBlob::container_client(BlobContainerClient::new(url, None, Some(options)).unwrap())
    }
}

#[tokio::test]
async fn denied_deletion_is_retried_after_a_pause() {
    let endpoint = azurite();
    let (container, _) = new_container(&endpoint, "barred").await;
    let (counter, clock) = (RequestCounter::default(), ManualClock::new());
    let sas = account_sas("rw", Duration::from_secs(3600));
    let azure = counter.client(container.url().clone(), Some(&sas));
    let locks = Locks::builder(AzureBackend::new(azure).unwrap()).clock(clock.clone()).build();
    // The SAS doesn't allow deletions. After a denial, the client tries none for 300 s. `deletions` is a running total.
    for (pause, deletions) in [(0, 1), (0, 1), (299, 1), (2, 2), (0, 2)] {
        clock.advance(Duration::from_secs(pause));
        let guard = with_timeout("the lock is free", locks.mutex("a").acquire()).await.unwrap();
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        assert_eq!(counter.deletions.load(Ordering::SeqCst), deletions, "after {pause} s more");
    }
    assert_eq!(lease_state(&container.blob_client("a")).await, Some(LeaseState::Available));
}

#[tokio::test]
async fn number_of_requests_matches_the_documentation() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "requests").await;
    let counter = RequestCounter::default();
    let client = || counter.client(crate::common::sdk(&endpoint, &name).url().clone(), None);
    let (locks, kept) = (locks_with(client()), locks_with(client().keep_blobs(true)));
    let other = locks_with(client().keep_blobs(true));
    container.blob_client("there").upload(RequestContent::from(b"x".to_vec()), None).await.unwrap();
    kept.mutex("kept").acquire().await.unwrap().release().await.unwrap();
    counter.take_count();
    // The blobs `made` and `fenced` don't exist yet; `there` and `kept` were created above.
    // `requests` is the cost of one acquire and its release.
    for (locks, name, fenced, requests) in [
        (&locks, "made", false, 3),
        (&locks, "made", false, 3),
        (&locks, "there", false, 4),
        (&locks, "there", false, 2),
        (&kept, "kept", false, 2),
        (&other, "kept", false, 4),
        (&other, "kept", false, 2),
        (&kept, "kept", true, 4),
        (&kept, "kept", true, 3),
        (&locks, "fenced", true, 5),
        (&locks, "fenced", true, 3),
    ] {
        let mutex = locks.mutex(name);
        if fenced {
            mutex.fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
        } else {
            mutex.acquire().await.unwrap().release().await.unwrap();
        };
        assert_eq!(counter.take_count(), requests, "{name}, fenced: {fenced}");
    }
}

/// Both holders are in one process and have the same name, so only the blob's ETag tells them apart.
#[tokio::test]
async fn force_release_spares_holder_that_was_not_shown() {
    let endpoint = azurite();
    let (_container, name) = new_container(&endpoint, "shown").await;
    let [one, other, admin] = [(); 3].map(|()| locks_with(key_options(&endpoint, &name)));
    let first = one.mutex("m").acquire().await.unwrap();
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(shown.len(), 1);
    first.release().await.unwrap();
    let second = other.mutex("m").acquire().await.unwrap();
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap(), []);
    let shown = admin.inspect("m", Primitive::Mutex).await.unwrap().holders;
    assert_eq!(admin.force_release_of("m", Primitive::Mutex, &shown).await.unwrap().len(), 1);
    assert_eq!(second.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
}

#[tokio::test]
async fn force_release_spares_later_holder_of_a_permanent_blob() {
    let endpoint = azurite();
    let (_container, name) = new_container(&endpoint, "stays").await;
    // A blob outlives its holder if `keep_blobs` is set, if it stores a token counter, or after a force release.
    for lock in ["kept", "counter", "abandoned"] {
        let [one, other, admin] =
            [(); 3].map(|()| locks_with(key_options(&endpoint, &name).keep_blobs(lock == "kept")));
        if lock == "counter" {
            other.mutex(lock).fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
        }
        let first = one.mutex(lock).acquire().await.unwrap();
        let shown = admin.inspect(lock, Primitive::Mutex).await.unwrap().holders;
        if lock == "abandoned" {
            assert_eq!(admin.force_release_of(lock, Primitive::Mutex, &shown).await.unwrap(), shown);
        }
        first.release().await.unwrap();
        let second = other.mutex(lock).acquire().await.unwrap();
        assert_eq!(admin.force_release_of(lock, Primitive::Mutex, &shown).await.unwrap(), [], "{lock}");
        assert_eq!(second.release().await.unwrap(), Release::Released, "{lock}");
    }
}

#[tokio::test]
async fn foreign_blob_is_not_written_and_its_holder_is_shown_as_uncertain() {
    use pilotman_azure::azure_storage_blob::models::BlobClientGetPropertiesResultHeaders;
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "foreign").await;
    let (locks, blob) = (locks_with(key_options(&endpoint, &name)), container.blob_client("a"));
    for content in ["", "data"] {
        let etag = blob.upload(RequestContent::from(content.as_bytes().to_vec()), None).await.unwrap().etag;
        let guard = locks.mutex("a").acquire().await.unwrap();
        let shown = locks.inspect("a", Primitive::Mutex).await.unwrap().holders;
        assert!(shown[0].owner.contains("this holder can't be told apart from a later one"), "{shown:?}");
        guard.release().await.unwrap();
        assert_eq!(blob.get_properties(None).await.unwrap().etag().unwrap(), etag);
    }
}
