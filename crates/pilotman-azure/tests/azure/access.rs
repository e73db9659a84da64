//! Tests credentials and `doctor` findings.

use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use pilotman_azure::azure_core::Result;
use pilotman_azure::azure_core::base64::encode_url_safe;
use pilotman_azure::azure_core::credentials::{AccessToken, TokenCredential, TokenRequestOptions};
use pilotman_azure::azure_core::http::RequestContent;
use pilotman_azure::azure_core::time::OffsetDateTime;
use pilotman_azure::azure_storage_blob::BlobServiceClient;
use pilotman_azure::azure_storage_blob::models::{BlobServiceProperties, LeaseState, RetentionPolicy};
use pilotman_azure::{AzureBackend, AzureBlob};
use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, HoldState, Release};
use pilotman_testkit::findings::assert_all_findings_listed;
use pilotman_testkit::servers::azurite::{ACCOUNT, Azurite, KEY, Mode};

use crate::common::{azurite, key_options, lease_state, locks_with, new_container, options, sas_options, unique};
use crate::faults::{port_of, proxy_in_front_of, with_port};
use crate::front::StubProxy;
use crate::shared::account_sas;

#[tokio::test]
async fn connection_string_with_key_or_sas_works() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "strings").await;
    let sas = account_sas("rwdl", Duration::from_secs(3600));
    let with_key =
        format!("DefaultEndpointsProtocol=http;AccountName={ACCOUNT};AccountKey={KEY};BlobEndpoint={endpoint};");
    for text in [with_key, format!("BlobEndpoint={endpoint};SharedAccessSignature={sas}")] {
        let locks = locks_with(AzureBlob::connection_string(&text, &name).unwrap());
        locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    }
}

#[test]
fn emulator_connection_string_can_name_its_endpoint() {
    let text = "UseDevelopmentStorage=true;BlobEndpoint=http://azurite:10001/devstoreaccount1";
    let azure = format!("{:?}", AzureBlob::connection_string(text, "locks").unwrap());
    assert!(azure.contains("http://azurite:10001/") && azure.contains("account key"), "{azure}");
}

#[tokio::test]
async fn container_that_is_not_created_yet_has_no_holders() {
    let locks = locks_with(options(&azurite(), &unique("later")));
    assert!(locks.inspect("a", pilotman_core::Primitive::Mutex).await.unwrap().holders.is_empty());
    assert!(locks.list().await.unwrap().is_empty());
}

#[tokio::test]
async fn user_delegation_sas_expires_with_its_key() {
    let azure = AzureBlob::endpoint(&azurite(), "locks").unwrap();
    let sas = "sv=2019-12-12&sr=c&sp=rwd&se=2100-01-01&ske=2020-01-01T00:00:00Z&sig=x";
    let error = locks_with(azure.sas(sas).unwrap()).check().await.unwrap_err();
    assert!(error.to_string().contains("the SAS has expired"), "{error}");
}

#[tokio::test]
async fn endpoint_with_sas_works() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "brings").await;
    let sas = account_sas("rwdl", Duration::from_secs(3600));
    let locks = locks_with(AzureBlob::endpoint(&format!("{endpoint}?{sas}"), &name).unwrap());
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
}

/// A shared access signature (SAS) expires, so a program must be able to replace it while it holds a lock.
#[tokio::test]
async fn sas_can_change_during_a_hold() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "changed").await;
    let current_sas = Arc::new(Mutex::new(account_sas("rwdl", Duration::from_secs(3600))));
    let source = current_sas.clone();
    let azure = AzureBlob::endpoint(&endpoint, &name).unwrap();
    let locks = locks_with(azure.sas_from(move || Ok(source.lock().unwrap().clone())));
    let guard = locks.mutex("a").acquire().await.unwrap();
    *current_sas.lock().unwrap() = "sv=1&sig=refused".to_owned();
    assert!(locks.mutex("b").try_acquire().await.is_err());
    *current_sas.lock().unwrap() = account_sas("rwdl", Duration::from_secs(7200));
    locks.mutex("b").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// A credential that returns an unsigned token with Entra ID claims.
#[derive(Debug)]
struct UnsignedCredential;

#[async_trait::async_trait]
impl TokenCredential for UnsignedCredential {
    async fn get_token(&self, scopes: &[&str], _options: Option<TokenRequestOptions<'_>>) -> Result<AccessToken> {
        assert_eq!(scopes, ["https://storage.azure.com/.default"]);
        let now = OffsetDateTime::now_utc().unix_timestamp();
        let part = |json: String| encode_url_safe(json).trim_end_matches('=').to_owned();
        let header = part(r#"{"alg":"RS256","typ":"JWT"}"#.to_owned());
        let claims = part(format!(
            r#"{{"aud":"https://storage.azure.com","iss":"https://sts.windows.net/ab1f708d-50f6-404c-a006-d71b2ac7a606/","iat":{},"nbf":{},"exp":{}}}"#,
            now - 60,
            now - 60,
            now + 3600
        ));
        let end = OffsetDateTime::from_unix_timestamp(now + 3600).unwrap();
        Ok(AccessToken::new(format!("{header}.{claims}.{}", part("x".to_owned())), end))
    }
}

#[tokio::test]
async fn entra_tokens_work_over_tls() {
    let server = Azurite::start(Mode::Tokens).unwrap();
    let ca = std::fs::read(server.certificates().unwrap().ca).unwrap();
    let azure = || AzureBlob::endpoint(&server.endpoint(), "locks").unwrap().credential(Arc::new(UnsignedCredential));
    let locks = locks_with(azure().ca(&ca).create_container(true));
    let guard = locks.mutex("a").acquire().await.unwrap();
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();

    // Even without `create_container`, the token is fetched before the first attempt.
    for uses_etags in [false, true] {
        let locks = locks_with(azure().ca(&ca).etag_locking(uses_etags));
        locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    }

    let error = locks_with(azure().connect_timeout(Duration::from_secs(5))).mutex("a").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("certificate") && error.to_string().contains("ca-file"), "{error}");
}

#[tokio::test]
async fn ca_is_reloaded_per_connection_and_can_pin_server_cert() {
    let server = Azurite::start(Mode::Tokens).unwrap();
    let files = server.certificates().unwrap();
    for trusted in [&files.ca, &files.server] {
        let file = Arc::new(Mutex::new(files.client.clone()));
        let source = file.clone();
        let azure = AzureBlob::endpoint(&server.endpoint(), "locks").unwrap().credential(Arc::new(UnsignedCredential));
        let locks = locks_with(
            azure.create_container(true).ca_from(move || Ok(std::fs::read(&*source.lock().unwrap()).unwrap())),
        );
        let error = locks.mutex("a").acquire().await.unwrap_err();
        assert!(error.to_string().contains("not trusted"), "{error}");
        file.lock().unwrap().clone_from(trusted);
        locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
    }
}

/// Returns one token, and hangs on every later call. The token is valid for less than five minutes, so it is due for a
/// refresh at once.
#[derive(Debug, Default)]
struct OneShotCredential(AtomicUsize);

#[async_trait::async_trait]
impl TokenCredential for OneShotCredential {
    async fn get_token(&self, scopes: &[&str], options: Option<TokenRequestOptions<'_>>) -> Result<AccessToken> {
        if self.0.fetch_add(1, Ordering::SeqCst) > 0 {
            std::future::pending::<()>().await;
        }
        let mut token = UnsignedCredential.get_token(scopes, options).await?;
        token.expires_on = OffsetDateTime::now_utc() + Duration::from_secs(240);
        Ok(token)
    }
}

#[tokio::test]
#[ignore = "long: runs for a full lease and several renewals"]
async fn slow_token_refresh_loses_no_hold() {
    let server = Azurite::start(Mode::Tokens).unwrap();
    let ca = std::fs::read(server.certificates().unwrap().ca).unwrap();
    let credential = Arc::new(OneShotCredential::default());
    let azure = AzureBlob::endpoint(&server.endpoint(), "locks").unwrap().credential(credential.clone()).ca(&ca);
    let locks = locks_with(azure.create_container(true).lease(AzureBackend::SHORTEST_LEASE).unwrap());
    let guard = locks.mutex("a").acquire().await.unwrap();
    let start = Instant::now();
    // Hold the lock for longer than the lease, while the token is constantly due for a refresh.
    while start.elapsed() < AzureBackend::SHORTEST_LEASE + Duration::from_secs(3) {
        assert_ne!(guard.state(), HoldState::Lost, "after {:?}", start.elapsed());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(credential.0.load(Ordering::SeqCst) > 1, "a token refresh should have started");
    assert!(guard.renewals() >= 2, "{}", guard.renewals());
    locks.mutex("b").acquire().await.unwrap().release().await.unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

#[tokio::test]
async fn existing_container_works_without_permission_to_create() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "there").await;
    let locks = locks_with(sas_options(&endpoint, &name, "rwd").create_container(true));
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
}

/// Returns a service SAS, which covers the blobs of a container but not the container itself. Its signature has a
/// `+` that is not percent-encoded, as in the output of some tools.
fn container_sas(container: &str) -> String {
    let sign = |year| {
        let end = format!("{year}-01-01T00:00:00Z");
        let text = format!("rwd\n\n{end}\n/blob/{ACCOUNT}/{container}\n\n\n\n2019-12-12\nc\n\n\n\n\n\n");
        let signature = pilotman_azure::azure_core::hmac::hmac_sha256(&text, &KEY.into()).unwrap();
        format!("sv=2019-12-12&sr=c&sp=rwd&se={end}&sig={signature}")
    };
    // Try expiry years until the signature contains a `+`.
    (2100..2200).map(sign).find(|sas| sas.contains('+')).unwrap()
}

#[tokio::test]
async fn container_sas_works_with_create_container() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "service").await;
    let locks = locks_with(options(&endpoint, &name).sas(container_sas(&name).replace('+', "%2B")).unwrap());
    locks.mutex("a").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn secrets_work_with_quotes_and_unencoded_plus() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "saved").await;
    let (azure, sas) = (|| key_options(&endpoint, &name), container_sas(&name));
    for azure in [
        azure().sas(&sas),
        azure().sas(format!("\"{sas}\"\n")),
        azure().account_key(format!("\"{KEY}\"\n")),
        AzureBlob::connection_string(&format!("\"BlobEndpoint={endpoint};AccountKey={KEY}\""), &name),
    ] {
        locks_with(azure.unwrap()).check().await.unwrap();
    }
}

#[tokio::test]
async fn secret_in_connection_string_file_can_change() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "rotated").await;
    let file = tempfile::NamedTempFile::new().unwrap();
    let save = |secret: &str| std::fs::write(&file, format!("BlobEndpoint={endpoint};{secret}")).unwrap();
    let url = format!("azblob://{name}?connection-string-file={}", file.path().display());
    let sas = account_sas("rwd", Duration::from_secs(3600));
    for (part, old, new) in [("AccountKey", "b2xk", KEY), ("SharedAccessSignature", "sv=1&sig=old", &sas)] {
        save(&format!("{part}={old}"));
        let locks = locks_with(AzureBlob::from_url(&url).unwrap());
        locks.check().await.unwrap_err();
        save(&format!("{part}={new}"));
        locks.check().await.unwrap();
        std::fs::remove_file(&file).unwrap();
        locks.check().await.expect("the last secret stays in use");
    }
}

#[tokio::test]
async fn doctor_needs_no_delete_permission_for_kept_blobs() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "advice").await;
    let found = locks_with(sas_options(&endpoint, &name, "rw").keep_blobs(true)).diagnose().await.unwrap();
    assert_eq!(finding(&found, "rights").severity, Severity::Fine);
}

fn finding<'a>(findings: &'a [Finding], about: &str) -> &'a Finding {
    findings.iter().find(|finding| finding.about == about).unwrap_or_else(|| panic!("{about}: {findings:?}"))
}

#[tokio::test]
async fn doctor_reports_findings_and_changes_nothing() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "doctor").await;
    let found = locks_with(key_options(&endpoint, &name)).diagnose().await.unwrap();
    for about in ["use", "clock", "immutability", "soft delete", "rights", "list", "lease"] {
        assert_eq!(finding(&found, about).severity, Severity::Fine, "{}", finding(&found, about));
    }
    assert_eq!(finding(&found, "transport").severity, Severity::Warning);
    let found = locks_with(sas_options(&endpoint, &name, "rw")).diagnose().await.unwrap();
    assert_eq!(finding(&found, "sas").severity, Severity::Warning, "the SAS expires within a week");
    assert_eq!(finding(&found, "rights").severity, Severity::Warning, "{}", finding(&found, "rights"));
    let found = locks_with(sas_options(&endpoint, &name, "r").infinite_lease()).diagnose().await.unwrap();
    assert!(
        found.iter().any(|finding| finding.about == "rights" && finding.severity == Severity::Problem),
        "{found:?}"
    );
    assert_eq!(finding(&found, "list").severity, Severity::Note);
    assert_eq!(finding(&found, "lease").severity, Severity::Warning);
    assert!(locks_with(key_options(&endpoint, &name)).list().await.unwrap().is_empty());
    assert!(container.exists().await.unwrap());
    let error = locks_with(key_options(&endpoint, &unique("none"))).diagnose().await.unwrap_err();
    assert!(error.to_string().contains("create-container"), "{error}");
}

#[tokio::test]
async fn doctor_warns_about_soft_delete() {
    let server = Azurite::start(Mode::Plain).unwrap();
    let mut url = pilotman_azure::azure_core::http::Url::parse(&server.endpoint()).unwrap();
    url.set_query(Some(&account_sas("rwdlac", Duration::from_secs(3600))));
    let service = BlobServiceClient::new(url, None, None).unwrap();
    let properties = BlobServiceProperties {
        delete_retention_policy: Some(RetentionPolicy { enabled: Some(true), days: Some(7), ..Default::default() }),
        ..Default::default()
    };
    service.set_properties(properties.try_into().unwrap(), None).await.unwrap();
    let found = locks_with(options(&server.endpoint(), "locks")).diagnose().await.unwrap();
    let soft = finding(&found, "soft delete");
    assert!(soft.severity == Severity::Warning && soft.to_string().contains("7 days"), "{soft}");
    let found = locks_with(options(&server.endpoint(), "locks").keep_blobs(true)).diagnose().await.unwrap();
    assert_eq!(finding(&found, "soft delete").severity, Severity::Fine);
    let found = locks_with(options(&server.endpoint(), "locks").etag_locking(true)).diagnose().await.unwrap();
    let soft = finding(&found, "soft delete");
    assert!(soft.severity == Severity::Warning && soft.to_string().contains("each write"), "{soft}");
}

/// Collects the log.
#[derive(Debug, Clone, Default)]
struct Log(Arc<Mutex<Vec<u8>>>);

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn no_secret_is_logged() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "logged").await;
    let log = Log::default();
    let writer = log.clone();
    let subscriber = tracing_subscriber::fmt()
        .with_max_level(tracing_subscriber::filter::LevelFilter::TRACE)
        .with_ansi(false)
        .with_writer(move || writer.clone())
        .finish();
    // The subscriber is global, so this also sees the log of other tests.
    tracing::subscriber::set_global_default(subscriber).expect("no other subscriber is set");
    let sas = account_sas("rwdl", Duration::from_secs(3600));
    let signature = sas.split("sig=").nth(1).unwrap().to_owned();
    let decoded = signature.replace("%2B", "+").replace("%2F", "/").replace("%3D", "=");
    let by_sas = || AzureBlob::endpoint(&endpoint, &name).unwrap().sas(&sas).unwrap();
    for azure in [key_options(&endpoint, &name), by_sas(), by_sas().etag_locking(true)] {
        let locks = locks_with(azure);
        locks.mutex("a").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
        locks.list().await.unwrap();
        locks.diagnose().await.unwrap();
        locks.close().await;
    }
    // Exercise the error paths too, since they log more detail.
    let unreachable = AzureBlob::endpoint("http://127.0.0.1:1/locker", &name).unwrap().sas(&sas).unwrap();
    locks_with(unreachable).mutex("a").acquire().await.unwrap_err();
    let wrong = "aHVudGVyMmh1bnRlcjJodW50ZXIyaHVudGVyMg==";
    let wrong_key = AzureBlob::endpoint(&endpoint, &name).unwrap().account_key(wrong).unwrap();
    locks_with(wrong_key).mutex("a").acquire().await.unwrap_err();
    let text = String::from_utf8_lossy(&log.0.lock().unwrap()).into_owned();
    assert!(text.contains("azure") && text.len() > 1000, "too little was logged: {}", text.len());
    for secret in [&signature, &decoded, KEY, wrong, "SharedKey locker:"] {
        let at = text.find(secret);
        let text_before = at.map(|at| text[at.saturating_sub(200)..at].to_owned());
        assert!(at.is_none(), "a secret is logged after: {text_before:?}");
    }
}

/// Each actionable finding: its name, what triggers it, and what clears it. They are tested here on Azurite, or in unit
/// tests with documented Azure responses.
const FINDINGS: [(&str, &str, &str); 13] = [
    ("access", "the account's key", "a SAS"),
    ("client", "a client that the program supplies", "an endpoint"),
    ("clock", "a response whose date differs from the local time", "one whose date agrees"),
    ("container", "a client for one blob", "one for the container"),
    ("failover", "always a note", "never"),
    ("immutability", "a response with a policy or a legal hold", "one without"),
    ("lease", "infinite leases", "finite leases"),
    ("list", "a SAS without the list permission (l)", "one with it"),
    ("rights", "a SAS without the delete (d) or write (w) permission", "one with rwdl"),
    ("sas", "a SAS that expires soon, has expired, is not valid yet, or is for one blob", "one valid for a year"),
    ("soft delete", "a retention policy of the account", "keep-blobs=true, or no such policy"),
    ("tokens", "a counter that was deleted while in use", "one that is intact"),
    ("transport", "http", "https"),
];

#[test]
fn each_finding_has_a_test() {
    assert_all_findings_listed(env!("CARGO_MANIFEST_DIR"), &["doctor", "rejection"], &FINDINGS);
}

#[tokio::test]
async fn lease_is_released_even_if_its_blob_is_unreadable() {
    let endpoint = azurite();
    let (container, name) = new_container(&endpoint, "unreadable").await;
    let blob = container.blob_client("a");
    blob.upload(RequestContent::from(b"data".to_vec()), None).await.unwrap();
    let locks = locks_with(sas_options(&endpoint, &name, "w"));
    assert_eq!(locks.mutex("a").acquire().await.unwrap().release().await.unwrap(), Release::Released);
    // This attempt gets the lease, but no token.
    locks.mutex("a").fenced().unwrap().acquire().await.unwrap_err();
    assert_eq!(lease_state(&blob).await, Some(LeaseState::Available));
}

#[tokio::test]
async fn container_sas_with_create_container_survives_a_lost_response() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "probe").await, proxy_in_front_of(&endpoint));
    proxy.lose_reply("pilotman-check", 0);
    let azure = options(&with_port(&endpoint, proxy.port()), &name).sas(container_sas(&name)).unwrap();
    locks_with(azure).check().await.unwrap();
    assert_eq!(proxy.lost_replies(), 1);
}

#[tokio::test]
async fn doctor_survives_a_lost_response() {
    let endpoint = azurite();
    let ((_, name), proxy) = (new_container(&endpoint, "retry").await, proxy_in_front_of(&endpoint));
    proxy.lose_reply("x-ms-lease-action: release", 0);
    locks_with(key_options(&with_port(&endpoint, proxy.port()), &name)).diagnose().await.unwrap();
    assert_eq!(proxy.lost_replies(), 1);
}

#[tokio::test]
async fn doctor_finds_no_fault_with_a_container_sas_and_checks_the_clock() {
    let endpoint = azurite();
    let (_, name) = new_container(&endpoint, "scope").await;
    let found = locks_with(key_options(&endpoint, &name).sas(container_sas(&name)).unwrap()).diagnose().await.unwrap();
    for about in ["immutability", "soft delete"] {
        assert!(finding(&found, about).what.contains("the credential doesn't cover"), "{}", finding(&found, about));
    }
    finding(&found, "clock");
}

#[tokio::test]
async fn sas_is_judged_by_the_clock_of_the_service() {
    let endpoint = azurite();
    let front = StubProxy::in_front_of(port_of(&endpoint));
    let respond_in_2000 = |status: &str, code: &str| {
        let rest = "date: Sat, 01 Jan 2000 00:00:00 GMT\r\ncontent-length: 0\r\n\r\n";
        front.respond_with(format!("HTTP/1.1 {status}\r\nx-ms-error-code: {code}\r\n{rest}").into());
    };
    let locks = |sas| locks_with(key_options(&with_port(&endpoint, front.port), "locks").sas(sas).unwrap());
    respond_in_2000("404 Not Found", "BlobNotFound");
    let found = locks("sv=1&se=2010-01-01&sig=x").diagnose().await.unwrap();
    assert_eq!(finding(&found, "sas").severity, Severity::Fine);
    respond_in_2000("403 Forbidden", "AuthenticationFailed");
    let error = locks("sv=1&st=2010-01-01&se=2100-01-01&sig=x").check().await.unwrap_err();
    assert!(error.to_string().contains("not valid yet"), "{error}");
}
