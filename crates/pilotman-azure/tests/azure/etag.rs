//! Tests `locking=etag`, and its blobs beside those of leases.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use pilotman_azure::azure_core::error::ErrorKind as SdkKind;
use pilotman_azure::azure_core::http::policies::{Policy, PolicyResult};
use pilotman_azure::azure_core::http::{Context, Method, Request, RequestContent};
use pilotman_azure::azure_storage_blob::BlobContainerClient;
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_core::backend::Severity;
use pilotman_core::unstable::LocksExt;
use pilotman_core::{ErrorKind, Locks, NameRule, Primitive, Release};
use pilotman_testkit::client::keep_defaults;

use crate::common::{
    azurite, key_options, locks_with, new_container, options, sas_options, sdk, unique, wait_until, with_timeout,
};
use crate::faults::{port_of, proxy_in_front_of, with_port};
use crate::front::StubProxy;
use crate::middlebox::with_policy;
use crate::records::{job_runs, run_brief_job};

/// The blob of the mutex `a`.
const BLOB: &str = "pilotman-etag/mutex/a.json";

fn etag_locks(azure: AzureBlob) -> Locks {
    locks_with(azure.etag_locking(true))
}

async fn blob_names(container: &BlobContainerClient) -> Vec<String> {
    container.list_blobs(None).unwrap().map_ok(|blob| blob.name.unwrap()).try_collect().await.unwrap()
}

async fn listed(locks: &Locks) -> Vec<String> {
    locks.list().await.unwrap().into_iter().map(|lock| lock.physical).collect()
}

#[test]
fn stored_names_are_stable() {
    let locks = etag_locks(AzureBlob::emulator("locks").unwrap().prefix("app/").unwrap());
    let name = |name, primitive| locks.physical_name(name, primitive).unwrap();
    assert_eq!(name("Nightly.1", Primitive::Mutex), "app/pilotman-etag/mutex/Nightly.1.json");
    assert_eq!(name("a", Primitive::Permit(NonZeroU32::MIN)), "app/pilotman-etag/semaphore/a.json");
    let hashed = name("x/y", Primitive::Read);
    assert!(hashed.starts_with("app/pilotman-etag/rw/x_y~bd3c9047d6816c3172f52ddb42bf77c7"), "{hashed}");
    let physical = |name: &str| locks.with_physical_names().physical_name(name, Primitive::Read);
    assert_eq!(physical(&hashed).unwrap(), hashed);
    for other in ["a", "app/data.json", "app/pilotman-etag/rw/../../a.json", "pilotman-etag/rw/a.json"] {
        assert_eq!(physical(other).unwrap_err().kind(), ErrorKind::InvalidName, "{other}");
    }
}

#[test]
fn options_for_leases_are_refused() {
    let azure = || AzureBlob::emulator("locks").unwrap();
    let one_blob = sdk("http://127.0.0.1:1/locker", "locks").blob_client("a");
    for (azure, expected) in [
        (azure().names(NameRule::DotNet), "'names'"),
        (azure().keep_blobs(false), "'keep-blobs'"),
        (azure().infinite_lease(), "'infinite-lease'"),
        (AzureBlob::blob_client(one_blob), "a client for the container"),
    ] {
        let error = AzureBackend::new(azure.etag_locking(true)).unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn default_lease_comes_from_the_options() {
    let locks = etag_locks(AzureBlob::emulator("locks").unwrap().lease(Duration::from_secs(45)).unwrap());
    assert_eq!(locks.capabilities().lease.unwrap().default, Some(Duration::from_secs(45)));
}

#[test]
fn identity_tells_the_two_ways_apart_and_has_no_secret() {
    let identity = |options: &str| {
        let url = format!("azblob://locks?endpoint=http://127.0.0.1:1/locker&{options}");
        locks_with(AzureBlob::from_url(&url).unwrap()).identity(&url).unwrap()
    };
    let sas = "sas=sv%3D1%26sig%3Dhunter2";
    let (lease, etag) = (identity(sas), identity(&format!("{sas}&locking=etag")));
    assert!(!etag.servers.is_empty() && etag.servers.iter().all(|server| !lease.servers.contains(server)), "{etag:?}");
    assert_eq!(identity(&format!("{sas}&locking=lease")), lease);
    assert_eq!(identity("locking=etag&account-key=c2VjcmV0"), etag);
}

#[tokio::test]
async fn leases_and_etags_neither_exclude_nor_list_nor_prune_each_other() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "both").await;
    let azure = || key_options(&endpoint, &name).prefix("app/").unwrap();
    let (leases, etags) = (locks_with(azure()), etag_locks(azure()));
    for locks in [&leases, &etags] {
        run_brief_job(locks, "job").await;
        assert!(!job_runs(locks, "job").await);
    }
    let lease = leases.mutex("a").try_acquire().await.unwrap().unwrap();
    let etag = etags.mutex("a").try_acquire().await.unwrap().unwrap();
    let records = ["app/pilotman-etag/mutex/a.json", "app/pilotman-etag/mutex/job.json"];
    assert_eq!(listed(&leases).await, ["app/a", "app/job"]);
    assert_eq!(listed(&etags).await, records);
    assert_eq!((leases.jobs().await.unwrap().len(), etags.jobs().await.unwrap().len()), (1, 1));

    wait_until("the lease's record is old", async || !leases.prunable(Duration::ZERO).await.unwrap().is_empty()).await;
    wait_until("a record is pruned", async || !etags.prune(Duration::ZERO).await.unwrap().is_empty()).await;
    assert_eq!(blob_names(&container).await, ["app/a", "app/job", "app/job.pm-job", records[0]]);
    assert_eq!(etag.release().await.unwrap(), Release::Released);
    wait_until("the free record is old", async || !etags.prunable(Duration::from_secs(2)).await.unwrap().is_empty())
        .await;
    leases.prune(Duration::ZERO).await.unwrap();
    assert_eq!(blob_names(&container).await, ["app/a", records[0]]);
    assert_eq!(lease.release().await.unwrap(), Release::Released);
}

#[tokio::test]
async fn foreign_blob_is_left_alone() {
    let endpoint = azurite();
    for content in [Vec::new(), b"invoice,total".to_vec(), b"{}".to_vec(), vec![0xff; 2 << 20]] {
        let (container, name) = new_container(&endpoint, "foreign").await;
        let (blob, locks) = (container.blob_client(BLOB), etag_locks(key_options(&endpoint, &name)));
        let etag = blob.upload(RequestContent::from(content), None).await.unwrap().etag;
        for error in [
            locks.mutex("a").try_acquire().await.unwrap_err(),
            locks.force_release("a", Primitive::Mutex).await.unwrap_err(),
        ] {
            assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("not a lock"), "{error}");
        }
        assert!(locks.list().await.unwrap().is_empty() && locks.prune(Duration::ZERO).await.unwrap().is_empty());
        assert_eq!(blob.download(None).await.unwrap().properties.etag, etag);
    }
}

#[tokio::test]
async fn lease_on_a_record_is_an_error_and_not_contention() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "leased").await;
    let locks = etag_locks(key_options(&endpoint, &name));
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    container.blob_client(BLOB).acquire_lease(-1, None).await.unwrap();
    let error = locks.mutex("a").try_acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("has a lease"), "{error}");
}

#[tokio::test]
async fn missing_container_and_wrong_key_are_explained() {
    let (endpoint, key) = (azurite(), "aHVudGVyMmh1bnRlcjJodW50ZXIyaHVudGVyMg==");
    let (_, name) = new_container(&endpoint, "mistakes").await;
    for (azure, expected) in [
        (key_options(&endpoint, &unique("none")), "create-container=true"),
        (key_options(&endpoint, &name).account_key(key).unwrap(), "403"),
    ] {
        let locks = etag_locks(azure);
        for error in [
            locks.mutex("a").acquire().await.unwrap_err(),
            locks.inspect("a", Primitive::Mutex).await.unwrap_err(),
            locks.check().await.unwrap_err(),
            locks.list().await.unwrap_err(),
            locks.diagnose().await.unwrap_err(),
        ] {
            let text = format!("{error} {error:?}");
            assert!(error.kind() == ErrorKind::Misconfigured && text.contains(expected), "{text}");
            assert!(!text.contains(key), "{text}");
        }
    }
}

#[tokio::test]
async fn only_a_writer_creates_the_container_and_does_so_again_after_its_deletion() {
    let (endpoint, name) = (azurite(), unique("later"));
    let (container, locks) = (sdk(&endpoint, &name), etag_locks(options(&endpoint, &name)));
    assert!(locks.inspect("a", Primitive::Mutex).await.unwrap().holders.is_empty() && listed(&locks).await.is_empty());
    assert!(!container.exists().await.unwrap());
    let guard = locks.mutex("a").acquire().await.unwrap();
    container.delete(None).await.unwrap();
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
    with_timeout("the lock works again", locks.mutex("a").acquire()).await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn locks_need_only_the_permissions_to_read_and_write() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "rights").await;
    let locks = |rights| etag_locks(sas_options(&endpoint, &name, rights));
    locks("rw").mutex("a").acquire().await.unwrap().finish().await.unwrap();
    wait_until("the record is old", async || !locks("rl").prunable(Duration::ZERO).await.unwrap().is_empty()).await;
    for error in [
        locks("rl").mutex("a").acquire().await.unwrap_err(),
        locks("w").mutex("a").acquire().await.unwrap_err(),
        locks("rw").list().await.unwrap_err(),
        locks("rwl").prune(Duration::ZERO).await.unwrap_err(),
    ] {
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("permission"), "{error}");
    }
    for (rights, about, severity) in
        [("r", "use", Severity::Problem), ("rw", "prune", Severity::Note), ("rw", "list", Severity::Note)]
    {
        let findings = locks(rights).diagnose().await.unwrap();
        let found = findings.iter().find(|finding| finding.about == about);
        assert_eq!(found.map(|finding| finding.severity), Some(severity), "{rights}: {findings:?}");
    }
}

#[tokio::test]
async fn doctor_tests_conditions_and_leaves_no_blob() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "doctor").await;
    let findings = etag_locks(key_options(&endpoint, &name)).diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.about == "conditions"), "{findings:?}");
    assert!(findings.iter().all(|finding| finding.severity != Severity::Problem), "{findings:?}");
    assert!(!format!("{findings:?}").contains("keep-blobs"), "{findings:?}");
    assert_eq!(blob_names(&container).await, [""; 0]);
}

#[tokio::test]
async fn response_of_a_proxy_is_an_outage_and_not_a_free_lock() {
    keep_defaults();
    let endpoint = azurite();
    for status in ["200 OK", "404 Not Found"] {
        let front = StubProxy::in_front_of(port_of(&endpoint));
        let headers = "date: Sat, 01 Jan 2000 00:00:00 GMT\r\netag: \"1\"\r\ncontent-length: 14";
        front.respond_with(format!("HTTP/1.1 {status}\r\n{headers}\r\n\r\n{{\"pilotman\":1}}").into());
        let locks = etag_locks(key_options(&with_port(&endpoint, front.port), "locks"));
        let error = locks.inspect("a", Primitive::Mutex).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
    }
}

#[tokio::test]
#[ignore = "long: creates a thousand blobs"]
async fn listing_goes_on_after_a_page_without_locks() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "pages").await;
    for number in 0..1000 {
        let blob = container.blob_client(&format!("pilotman-etag/data/{number}"));
        blob.upload(RequestContent::from(Vec::new()), None).await.unwrap();
    }
    let locks = etag_locks(key_options(&endpoint, &name));
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    assert!(locks.list_page(None).await.unwrap().next.is_some());
    assert_eq!(listed(&locks).await, [BLOB]);
}

#[tokio::test]
async fn write_that_the_sdk_repeats_is_recognized() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "repeat").await, proxy_in_front_of(&endpoint));
    let locks = etag_locks(AzureBlob::container_client(sdk(&with_port(&endpoint, proxy.port()), &name)));
    let rival = etag_locks(key_options(&endpoint, &name));
    proxy.lose_reply("PUT /", 0);
    let guard = locks.mutex("a").try_acquire().await.unwrap().unwrap();
    assert!(rival.mutex("a").try_acquire().await.unwrap().is_none());
    proxy.lose_reply("PUT /", 0);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(proxy.lost_replies(), 2);
    assert!(rival.mutex("a").try_acquire().await.unwrap().is_some());
}

/// Acts as a client whose last try finds the service unreachable, after an earlier one has written the blob.
#[derive(Debug, Default)]
struct HiddenWrite {
    is_armed: AtomicBool,
    failures: AtomicUsize,
}

// `send` must elide the same lifetimes as its declaration in the trait.
#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for HiddenWrite {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let response = next[0].send(ctx, request, &next[1..]).await;
        if request.method() == Method::Put && self.is_armed.swap(false, Ordering::SeqCst) {
            self.failures.fetch_add(1, Ordering::SeqCst);
            // Another write follows, so the record no longer has the nonce of this one.
            let container = request.url().path_segments().unwrap().nth(1).unwrap().to_owned();
            let rival = etag_locks(key_options(&azurite(), &container));
            rival.mutex("a").acquire().await.unwrap().finish().await.unwrap();
            return Err(SdkKind::Connection.into_error());
        }
        response
    }
}

#[tokio::test]
async fn release_that_a_supplied_client_reports_as_unsent_is_no_loss() {
    let ((container, _), policy) = (new_container(&azurite(), "hidden").await, Arc::new(HiddenWrite::default()));
    let locks = etag_locks(AzureBlob::container_client(with_policy(&container, policy.clone())));
    let guard = locks.mutex("a").acquire().await.unwrap();
    policy.is_armed.store(true, Ordering::SeqCst);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(policy.failures.load(Ordering::SeqCst), 1);
}
