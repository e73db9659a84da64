//! Tests with an intermediary that intercepts some requests, while the others reach the service.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_azure::azure_core::error::ErrorKind as SdkKind;
use pilotman_azure::azure_core::http::headers::{HeaderName, Headers};
use pilotman_azure::azure_core::http::policies::{Policy, PolicyResult};
use pilotman_azure::azure_core::http::{
    AsyncRawResponse, ClientOptions, Context, FixedRetryOptions, Method, Request, RequestContent, RetryOptions,
    StatusCode, Url,
};
use pilotman_azure::azure_core::time::OffsetDateTime;
use pilotman_azure::azure_storage_blob::models::{
    BlobClientBreakLeaseOptions, BlobClientUploadOptions, EncryptionAlgorithmType,
};
use pilotman_azure::azure_storage_blob::{BlobClient, BlobContainerClient, BlobContainerClientOptions};
use pilotman_azure::{AzureBlob, fence};
use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Fence, Primitive};
use tokio::sync::Notify;

use crate::common::{azurite, clock, locks_with, locks_with_clock, new_container, wait_until};

/// A job repeats a failed write of its record for the length of its lease.
const SHORTEST_LEASE: Duration = Duration::from_secs(15);

/// Intercepts each `PUT` whose path ends with `suffix`, and responds with `status` and the error code `code`.
#[derive(Debug)]
struct Middlebox {
    suffix: &'static str,
    status: StatusCode,
    code: &'static str,
    intercept_count: AtomicUsize,
}

impl Middlebox {
    fn new(suffix: &'static str, status: StatusCode, code: &'static str) -> Arc<Self> {
        Arc::new(Self { suffix, status, code, intercept_count: AtomicUsize::new(0) })
    }

    fn in_front_of(self: Arc<Self>, container: &BlobContainerClient) -> BlobContainerClient {
        with_policy(container, self)
    }
}

/// Returns a client for the same container whose requests pass through `policy`.
pub(crate) fn with_policy(container: &BlobContainerClient, policy: Arc<dyn Policy>) -> BlobContainerClient {
    with_retries(container, policy, RetryOptions::none())
}

fn with_retries(container: &BlobContainerClient, policy: Arc<dyn Policy>, retry: RetryOptions) -> BlobContainerClient {
    let client_options = ClientOptions { per_try_policies: vec![policy], retry, ..Default::default() };
    let options = BlobContainerClientOptions { client_options, ..Default::default() };
    BlobContainerClient::new(container.url().clone(), None, Some(options)).unwrap()
}

// `send` must elide the same lifetimes as its declaration in the trait.
#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Middlebox {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        if request.method() != Method::Put || !request.url().path().ends_with(self.suffix) {
            return next[0].send(ctx, request, &next[1..]).await;
        }
        self.intercept_count.fetch_add(1, Ordering::SeqCst);
        let mut headers = Headers::new();
        headers.insert("x-ms-error-code", self.code);
        if self.status == StatusCode::ServiceUnavailable {
            // No call has time for this pause, so it fails at once.
            headers.insert("retry-after", "3600");
        }
        Ok(AsyncRawResponse::from_bytes(self.status, headers, Vec::new()))
    }
}

#[tokio::test]
async fn fenced_upload_fails_if_an_intermediary_reports_success() {
    let (container, _) = new_container(&azurite(), "upload").await;
    let blob = Middlebox::new("/a", StatusCode::Created, "").in_front_of(&container).blob_client("a");
    let error = fence::upload(&blob, &Fence::new("m", "redis/mutex", 1).unwrap(), "1", None).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

/// The first request may have broken the lease, so a retry could break the next holder's lease.
#[tokio::test]
async fn force_release_with_unknown_outcome_is_not_repeated() {
    let (container, _) = new_container(&azurite(), "break").await;
    let blob = container.blob_client("a");
    blob.upload(RequestContent::from(b"data".to_vec()), None).await.unwrap();
    blob.acquire_lease(-1, None).await.unwrap();
    let gateway = Middlebox::new("/a", StatusCode::GatewayTimeout, "");
    let admin = locks_with(AzureBlob::container_client(gateway.clone().in_front_of(&container)));
    assert!(!admin.force_release("a", Primitive::Mutex).await.unwrap_err().has_no_effect());
    assert_eq!(gateway.intercept_count.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn error_for_a_failed_record_write_includes_the_cause() {
    let (container, _) = new_container(&azurite(), "record").await;
    for (status, code, kind) in [
        (StatusCode::Conflict, "BlobImmutableDueToPolicy", ErrorKind::Misconfigured),
        (StatusCode::BadRequest, "InvalidHeaderValue", ErrorKind::Misconfigured),
        (StatusCode::Conflict, "BlobArchived", ErrorKind::Misconfigured),
        (StatusCode::ServiceUnavailable, "ServerBusy", ErrorKind::Unavailable),
    ] {
        let locks =
            locks_with(AzureBlob::container_client(Middlebox::new(".pm-job", status, code).in_front_of(&container)));
        let job = locks.mutex(crate::common::unique("m")).lease(SHORTEST_LEASE).job().at_least(Duration::from_secs(60));
        let error = job.run(async |_| Ok::<_, std::io::Error>(())).await.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(code), "{error}");
    }
}

#[tokio::test]
async fn diagnose_fails_while_the_service_is_busy() {
    let (container, _) = new_container(&azurite(), "doctor").await;
    let client = Middlebox::new("", StatusCode::ServiceUnavailable, "ServerBusy").in_front_of(&container);
    let error = locks_with(AzureBlob::container_client(client)).diagnose().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

/// An account's secondary endpoint allows reads, and refuses writes whatever the credential.
#[tokio::test]
async fn read_only_account_is_not_blamed_on_the_credential() {
    let (container, _) = new_container(&azurite(), "secondary").await;
    let secondary = Middlebox::new("", StatusCode::Forbidden, "InsufficientAccountPermissions");
    let locks = locks_with(AzureBlob::container_client(secondary.in_front_of(&container)));
    let error = locks.mutex("a").acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("primary endpoint"), "{error}");
    let findings = locks.diagnose().await.unwrap();
    let rights = findings.iter().find(|finding| finding.about == "rights").unwrap();
    assert!(rights.severity == Severity::Problem && rights.to_string().contains("primary endpoint"), "{rights}");
}

#[tokio::test]
async fn conflict_that_only_an_administrator_can_resolve_is_misconfigured() {
    let (container, _) = new_container(&azurite(), "conflict").await;
    for (code, advice) in [("PublicAccessNotPermitted", "credential"), ("ContainerDisabled", "enabled")] {
        let client = Middlebox::new("/a", StatusCode::Conflict, code).in_front_of(&container);
        let error = locks_with(AzureBlob::container_client(client)).mutex("a").acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(advice), "{error}");
    }
}

#[tokio::test]
async fn upload_with_an_unmet_tag_condition_is_not_repeated() {
    let (container, _) = new_container(&azurite(), "tags").await;
    let service = Middlebox::new("/a", StatusCode::PreconditionFailed, "ConditionNotMet");
    let blob = service.clone().in_front_of(&container).blob_client("a");
    let options = BlobClientUploadOptions { if_tags: Some("state = 'open'".to_owned()), ..Default::default() };
    let error = fence::upload(&blob, &Fence::new("m", "redis/mutex", 1).unwrap(), "1", Some(options)).await;
    assert!(error.as_ref().is_err_and(|error| error.to_string().contains("conditions")), "{error:?}");
    assert_eq!(service.intercept_count.load(Ordering::SeqCst), 1);
}

/// Removes `Content-Length` from responses. reqwest does that for a blob with `Content-Encoding: gzip` if any crate of
/// the program enables its `gzip` feature, as the SDK's default features do.
#[derive(Debug)]
struct Decompressor;

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Decompressor {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let (status, mut headers, body) = next[0].send(ctx, request, &next[1..]).await?.deconstruct();
        headers.remove("content-length");
        Ok(AsyncRawResponse::from_bytes(status, headers, body.collect().await?))
    }
}

#[tokio::test]
async fn blob_of_unknown_size_is_not_deleted() {
    let (container, _) = new_container(&azurite(), "gzip").await;
    let blob = container.blob_client("a");
    // An earlier holder wrote to the lock's blob, and kept its metadata.
    let metadata = Some([("__DistributedLock".to_owned(), "1".to_owned())].into());
    let options = BlobClientUploadOptions { metadata, ..Default::default() };
    blob.upload(RequestContent::from(b"data".to_vec()), Some(options)).await.unwrap();
    let locks = locks_with(AzureBlob::container_client(with_policy(&container, Arc::new(Decompressor))));
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    assert!(blob.exists().await.unwrap());
}

/// Denies requests outside the folder `app/`. This simulates a directory-scoped SAS, or a role with a condition.
#[derive(Debug)]
struct OneFolder;

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for OneFolder {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        if request.url().as_str().contains("app%2F") {
            return next[0].send(ctx, request, &next[1..]).await;
        }
        let mut headers = Headers::new();
        headers.insert("x-ms-error-code", "AuthorizationPermissionMismatch");
        Ok(AsyncRawResponse::from_bytes(StatusCode::Forbidden, headers, Vec::new()))
    }
}

#[tokio::test]
async fn doctor_needs_no_permission_outside_the_prefix() {
    let (container, _) = new_container(&azurite(), "folder").await;
    let azure = AzureBlob::container_client(with_policy(&container, Arc::new(OneFolder))).prefix("app/").unwrap();
    let findings = locks_with(azure).diagnose().await.unwrap();
    let is_fine = |about| findings.iter().any(|finding| finding.about == about && finding.severity == Severity::Fine);
    assert!(["use", "rights", "list"].into_iter().all(is_fine), "{findings:?}");
}

/// Lets a newer holder write the blob just before each upload. Also checks that each write has only one
/// condition. Azure enforces that rule, but Azurite doesn't.
#[derive(Debug)]
struct NewerHolder(Url);

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for NewerHolder {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        if request.method() == Method::Put {
            assert_eq!(request.headers().iter().filter(|(name, _)| name.as_str().starts_with("if-")).count(), 1);
            let blob = BlobClient::new(self.0.clone(), None, None).unwrap();
            fence::upload(&blob, &Fence::new("m", "redis/mutex", 2).unwrap(), "newer", None).await.unwrap();
        }
        next[0].send(ctx, request, &next[1..]).await
    }
}

#[tokio::test]
async fn conditions_of_the_caller_do_not_weaken_the_fence() {
    let (container, _) = new_container(&azurite(), "conditions").await;
    let older = Fence::new("m", "redis/mutex", 1).unwrap();
    let now = OffsetDateTime::now_utc();
    let cases = [
        BlobClientUploadOptions { if_match: Some("*".into()), ..Default::default() },
        BlobClientUploadOptions { if_none_match: Some("*".into()), ..Default::default() },
        BlobClientUploadOptions { if_none_match: Some("\"0x1\"".into()), ..Default::default() },
        BlobClientUploadOptions { if_modified_since: Some(now - Duration::from_secs(3600)), ..Default::default() },
        BlobClientUploadOptions { if_unmodified_since: Some(now - Duration::from_secs(3600)), ..Default::default() },
    ];
    for options in cases {
        for exists in [true, false] {
            let name = crate::common::unique("a");
            let direct = container.blob_client(&name);
            if exists {
                fence::upload(&direct, &older, "first", None).await.unwrap();
            }
            let blob = with_policy(&container, Arc::new(NewerHolder(direct.url().clone()))).blob_client(&name);
            let error = fence::upload(&blob, &older, "late", Some(options.clone())).await.unwrap_err();
            assert_eq!(error.advice(), Some("read the blob again"), "{error}");
        }
    }
}

/// Forwards the first request with this method whose path ends with `suffix`, and loses its response. From then on,
/// that path is unreachable.
#[derive(Debug)]
struct GoesDown {
    method: Method,
    suffix: &'static str,
    is_down: AtomicBool,
}

impl GoesDown {
    fn after(method: Method, suffix: &'static str) -> Arc<Self> {
        Arc::new(Self { method, suffix, is_down: AtomicBool::new(false) })
    }
}

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for GoesDown {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let is_affected = request.url().path().ends_with(self.suffix);
        if is_affected && self.is_down.load(Ordering::SeqCst) {
            return Err(SdkKind::Connection.into_error());
        }
        let response = next[0].send(ctx, request, &next[1..]).await;
        if is_affected && request.method() == self.method {
            self.is_down.store(true, Ordering::SeqCst);
            return Err(SdkKind::Io.into_error());
        }
        response
    }
}

#[tokio::test]
async fn upload_with_an_unreachable_retry_may_have_taken_effect() {
    let (container, _) = new_container(&azurite(), "down").await;
    let retry = RetryOptions::fixed(FixedRetryOptions { max_retries: 1, ..Default::default() });
    let blob = with_retries(&container, GoesDown::after(Method::Put, "/a"), retry).blob_client("a");
    let error = fence::upload(&blob, &Fence::new("m", "redis/mutex", 1).unwrap(), "1", None).await.unwrap_err();
    assert!(container.blob_client("a").exists().await.unwrap() && !error.has_no_effect(), "{error}");
}

#[tokio::test]
async fn release_with_an_unreachable_retry_may_have_taken_effect() {
    let (container, _) = new_container(&azurite(), "down").await;
    let locks = locks_with(AzureBlob::container_client(with_policy(&container, GoesDown::after(Method::Delete, "/a"))));
    let error = locks.mutex("a").acquire().await.unwrap().release().await.unwrap_err();
    assert!(!error.has_no_effect(), "{error}");
}

/// A job withdraws its record only if the write may have taken effect.
#[tokio::test]
async fn record_with_an_unreachable_retry_may_have_taken_effect() {
    let (container, _) = new_container(&azurite(), "down").await;
    let client = with_policy(&container, GoesDown::after(Method::Put, ".pm-job"));
    let locks = locks_with(AzureBlob::container_client(client));
    let job = locks.mutex("a").lease(SHORTEST_LEASE).job().at_least(Duration::from_secs(60));
    let error = job.run(async |_| Ok::<_, std::io::Error>(())).await.unwrap_err();
    assert!(!error.has_no_effect(), "{error}");
}

/// Loses the response to the first upload, and lets a newer holder write the blob before the client's retry.
#[derive(Debug)]
struct Overtaken(Url, AtomicBool);

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Overtaken {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let response = next[0].send(ctx, request, &next[1..]).await?;
        if request.method() != Method::Put || self.1.swap(true, Ordering::SeqCst) {
            return Ok(response);
        }
        assert_eq!(response.status(), StatusCode::Created);
        let blob = BlobClient::new(self.0.clone(), None, None).unwrap();
        fence::upload(&blob, &Fence::new("m", "redis/mutex", 2).unwrap(), "newer", None).await.unwrap();
        Err(SdkKind::Io.into_error())
    }
}

#[tokio::test]
async fn upload_that_is_stale_only_at_its_retry_may_have_taken_effect() {
    let (container, _) = new_container(&azurite(), "overtaken").await;
    let policy = Arc::new(Overtaken(container.blob_client("a").url().clone(), AtomicBool::new(false)));
    let retry = RetryOptions::fixed(FixedRetryOptions { max_retries: 1, ..Default::default() });
    let blob = with_retries(&container, policy, retry).blob_client("a");
    let older = Fence::new("m", "redis/mutex", 1).unwrap();
    for has_no_effect in [false, true] {
        let error = fence::upload(&blob, &older, "1", None).await.unwrap_err();
        assert_eq!((error.kind(), error.has_no_effect()), (ErrorKind::Stale, has_no_effect), "{error}");
    }
}

/// Loses the response to the first upload, and refuses the client's retry as if its SAS had expired.
#[derive(Debug, Default)]
struct Expires(AtomicBool);

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for Expires {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        if self.0.fetch_or(request.method() == Method::Put, Ordering::SeqCst) {
            return Middlebox::new("", StatusCode::Forbidden, "AuthenticationFailed").send(ctx, request, next).await;
        }
        let response = next[0].send(ctx, request, &next[1..]).await;
        if request.method() == Method::Put { Err(SdkKind::Io.into_error()) } else { response }
    }
}

#[tokio::test]
async fn upload_with_a_refused_retry_may_have_taken_effect() {
    let (container, _) = new_container(&azurite(), "expires").await;
    let retry = RetryOptions::fixed(FixedRetryOptions { max_retries: 1, ..Default::default() });
    let blob = with_retries(&container, Arc::new(Expires::default()), retry).blob_client("a");
    let error = fence::upload(&blob, &Fence::new("m", "redis/mutex", 1).unwrap(), "1", None).await.unwrap_err();
    assert!(container.blob_client("a").exists().await.unwrap() && !error.has_no_effect(), "{error}");
}

/// Simulates a blob that is encrypted with a customer-provided key, which Azurite doesn't support.
#[derive(Debug)]
struct EncryptedBlob;

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for EncryptedBlob {
    async fn send(&self, _: &Context, request: &mut Request, _: &[Arc<dyn Policy>]) -> PolicyResult {
        let key_headers = request.headers().iter().filter(|(name, _)| name.as_str().starts_with("x-ms-encryption-"));
        let (status, code) = match (key_headers.count(), request.method()) {
            (3, Method::Put) => (StatusCode::Created, ""),
            (3, _) => (StatusCode::Ok, ""),
            _ => (StatusCode::Conflict, "BlobUsesCustomerSpecifiedEncryption"),
        };
        let mut headers = Headers::new();
        for (name, value) in [("x-ms-request-id", "1"), ("etag", "\"0x1\""), ("x-ms-error-code", code)] {
            headers.insert(name, value);
        }
        Ok(AsyncRawResponse::from_bytes(status, headers, Vec::new()))
    }
}

#[tokio::test]
async fn upload_replaces_a_blob_with_a_customer_provided_key() {
    let (container, _) = new_container(&azurite(), "encrypted").await;
    let options = BlobClientUploadOptions {
        encryption_algorithm: Some(EncryptionAlgorithmType::Aes256),
        encryption_key: Some("a2V5".to_owned()),
        encryption_key_sha256: Some("aGFzaA==".to_owned()),
        ..Default::default()
    };
    let blob = with_policy(&container, Arc::new(EncryptedBlob)).blob_client("a");
    fence::upload(&blob, &Fence::new("m", "redis/mutex", 1).unwrap(), "1", Some(options)).await.unwrap();
}

/// Holds back the response to a request that has this header.
#[derive(Debug)]
struct LateResponse {
    header: HeaderName,
    held: Notify,
    deliver: Notify,
}

#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for LateResponse {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        let response = next[0].send(ctx, request, &next[1..]).await;
        if request.headers().get_optional_str(&self.header).is_some() {
            self.held.notify_one();
            self.deliver.notified().await;
        }
        response
    }
}

/// Cancels an attempt, delivers the response to its request with `header` after the engine has stopped cleaning up, and
/// waits until the blob is deleted. If the request got a lease, that has ended by then.
async fn assert_blob_is_deleted_after_late_response(header: &'static str) {
    let (container, _) = new_container(&azurite(), "late").await;
    let late = Arc::new(LateResponse { header: header.into(), held: Notify::new(), deliver: Notify::new() });
    let ((clock, skip_ahead), blob) = (clock(), container.blob_client("a"));
    let azure = AzureBlob::container_client(with_policy(&container, late.clone())).infinite_lease();
    let mutex = locks_with_clock(&clock, azure).mutex("a");
    tokio::select! {
        () = late.held.notified() => {}
        // On a busy machine, the attempt can time out first.
        _ = mutex.try_acquire() => late.held.notified().await,
    }
    for _ in 0..10 {
        skip_ahead.send(Duration::from_secs(60)).unwrap();
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    let at_once = BlobClientBreakLeaseOptions { break_period: Some(0), ..Default::default() };
    let _ = blob.break_lease(Some(at_once)).await;
    late.deliver.notify_one();
    wait_until("the blob is deleted", async || !blob.exists().await.unwrap()).await;
}

#[tokio::test]
async fn cancelled_attempt_deletes_a_blob_whose_creation_is_confirmed_late() {
    assert_blob_is_deleted_after_late_response("x-ms-blob-type").await;
}

#[tokio::test]
async fn cancelled_attempt_deletes_a_blob_whose_lease_has_ended() {
    assert_blob_is_deleted_after_late_response("x-ms-proposed-lease-id").await;
}
