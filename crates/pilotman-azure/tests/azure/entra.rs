//! Tests how `auth=entra` gets its tokens. Each test that reads the environment runs itself in a child process, whose
//! environment contains no addresses other than loopback ones.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use pilotman_azure::AzureBlob;
use pilotman_azure::azure_core::Result;
use pilotman_azure::azure_core::credentials::{AccessToken, TokenCredential, TokenRequestOptions};
use pilotman_core::ErrorKind;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::azurite::{Azurite, Mode};

use crate::common::{azurite, key_options, locks_with};
use crate::faults::port_of;
use crate::front::{StubProxy, error_response};

/// The variable that gives a child process the endpoint of Azurite.
const ENDPOINT_VARIABLE: &str = "PILOTMAN_ENTRA_ENDPOINT";

/// Runs a test in a child process that has these variables, no system CA certificates and no developer tools.
async fn run_in_child(test: &str, variables: &[(&str, &str)]) {
    let empty = tempfile::tempdir().unwrap();
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg(test).env_clear().envs(variables.iter().copied()).env(ENDPOINT_VARIABLE, azurite());
    child.envs(["SSL_CERT_DIR", "PATH"].map(|name| (name, empty.path())));
    let output = tokio::task::spawn_blocking(move || child.output()).await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

/// Returns options that use TLS with an endpoint that doesn't support it. A request gets its token before it connects,
/// so a failed handshake proves that the token arrived.
fn tls_options(endpoint: &str, ca: &str) -> AzureBlob {
    key_options(&endpoint.replace("http:", "https:"), "locks").ca(ca)
}

/// Returns a new CA certificate in PEM.
fn some_ca() -> String {
    let directory = tempfile::tempdir().unwrap();
    std::fs::read_to_string(Certificates::make(directory.path()).unwrap().ca).unwrap()
}

#[tokio::test]
async fn client_secret_without_system_certificates_is_misconfigured() {
    if let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) {
        let error = key_options(&endpoint, "locks").entra().unwrap_err();
        return assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("SSL_CERT"), "{error}");
    }
    let variables = ["AZURE_TENANT_ID", "AZURE_CLIENT_ID", "AZURE_CLIENT_SECRET"].map(|name| (name, "a"));
    run_in_child("client_secret_without_system_certificates_is_misconfigured", &variables).await;
}

/// This happens behind a proxy that inspects TLS, if the system doesn't know the proxy's authority.
#[tokio::test]
async fn untrusted_certificate_of_entra_id_is_misconfigured() {
    if let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) {
        let azure = tls_options(&endpoint, &std::env::var("CA").unwrap());
        let error = locks_with(azure.entra().unwrap()).check().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("not trusted"), "{error}");
        return assert!(error.to_string().contains("SSL_CERT_FILE"), "{error}");
    }
    // Any TLS server can stand in for Entra ID, because the handshake fails.
    let (login, directory) = (Azurite::start(Mode::Tokens).unwrap(), tempfile::tempdir().unwrap());
    let other_ca = Certificates::make(directory.path()).unwrap().ca;
    let variables = [
        ("AZURE_AUTHORITY_HOST", &*format!("https://127.0.0.1:{}", login.port())),
        ("AZURE_TENANT_ID", "a"),
        ("AZURE_CLIENT_ID", "a"),
        ("AZURE_CLIENT_SECRET", "a"),
        ("SSL_CERT_FILE", other_ca.to_str().unwrap()),
        ("CA", &some_ca()),
    ];
    run_in_child("untrusted_certificate_of_entra_id_is_misconfigured", &variables).await;
}

#[tokio::test]
async fn managed_identity_needs_no_system_certificates_and_uses_no_proxy() {
    if let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) {
        let azure = tls_options(&endpoint, &std::env::var("CA").unwrap());
        let error = locks_with(azure.entra().unwrap()).check().await.unwrap_err();
        return assert!(error.to_string().contains("doesn't use TLS"), "{error}");
    }
    let port = port_of(&azurite());
    let (identity, proxy) = (StubProxy::in_front_of(port), StubProxy::in_front_of(port));
    let token = r#"{"access_token":"a","expires_on":"9999999999","token_type":"Bearer","resource":"r"}"#;
    for server in [&identity, &proxy] {
        server.respond_with(format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{token}", token.len()).into());
    }
    let url = |server: &StubProxy| format!("http://127.0.0.1:{}", server.port);
    // The two IDENTITY variables select the endpoint of App Service, so the metadata service is never queried.
    let variables = [
        ("IDENTITY_ENDPOINT", &*url(&identity)),
        ("IDENTITY_HEADER", "a"),
        ("HTTP_PROXY", &url(&proxy)),
        ("CA", &some_ca()),
    ];
    run_in_child("managed_identity_needs_no_system_certificates_and_uses_no_proxy", &variables).await;
    assert_eq!((identity.answered(), proxy.answered()), (1, 0));
}

#[tokio::test]
async fn outage_of_a_configured_managed_identity_is_transient() {
    if let Ok(endpoint) = std::env::var(ENDPOINT_VARIABLE) {
        let azure = tls_options(&endpoint, &std::env::var("CA").unwrap()).connect_timeout(Duration::from_secs(4));
        let error = locks_with(azure.entra().unwrap()).check().await.unwrap_err();
        return assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable(), "{error}");
    }
    let identity = StubProxy::in_front_of(port_of(&azurite()));
    identity.respond_with(error_response("503 Service Unavailable", "Busy"));
    let url = format!("http://127.0.0.1:{}", identity.port);
    // As above, the two IDENTITY variables keep all requests on loopback.
    let variables = [("IDENTITY_ENDPOINT", &*url), ("IDENTITY_HEADER", "a"), ("CA", &some_ca())];
    run_in_child("outage_of_a_configured_managed_identity_is_transient", &variables).await;
}

/// A credential that never responds.
#[derive(Debug)]
struct SilentCredential;

#[async_trait::async_trait]
impl TokenCredential for SilentCredential {
    async fn get_token(&self, _: &[&str], _: Option<TokenRequestOptions<'_>>) -> Result<AccessToken> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn timeout_error_mentions_the_missing_token() {
    let azure = tls_options(&azurite(), &some_ca()).credential(Arc::new(SilentCredential));
    let error = locks_with(azure.connect_timeout(Duration::from_millis(50))).mutex("a").acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("Entra ID token"), "{error}");
}

/// A credential that responds after this time.
#[derive(Debug)]
struct SlowCredential(Duration);

#[async_trait::async_trait]
impl TokenCredential for SlowCredential {
    async fn get_token(&self, _: &[&str], _: Option<TokenRequestOptions<'_>>) -> Result<AccessToken> {
        tokio::time::sleep(self.0).await;
        Ok(AccessToken::new("token", azure_core::time::OffsetDateTime::now_utc() + Duration::from_secs(3600)))
    }
}

#[tokio::test]
async fn first_token_may_take_longer_unless_the_connect_timeout_is_set_in_real_time() {
    // `az` can take this long after the managed identity has timed out.
    let azure = || tls_options(&azurite(), &some_ca()).credential(Arc::new(SlowCredential(Duration::from_secs(7))));
    let error_of = async |azure| {
        let locks = pilotman_core::Locks::new(pilotman_azure::AzureBackend::new(azure).unwrap());
        locks.mutex("a").acquire().await.unwrap_err().to_string()
    };
    let (default, set) = tokio::join!(error_of(azure()), error_of(azure().connect_timeout(Duration::from_secs(5))));
    assert!(default.contains("doesn't use TLS"), "{default}");
    assert!(set.contains("no Entra ID token arrived within 5s"), "{set}");
}

#[tokio::test]
#[ignore = "long: waits for longer than a credential may take by default"]
async fn credential_gets_all_of_a_long_connect_timeout() {
    let azure = tls_options(&azurite(), &some_ca()).credential(Arc::new(SlowCredential(Duration::from_secs(22))));
    let backend = pilotman_azure::AzureBackend::new(azure.connect_timeout(Duration::from_secs(60))).unwrap();
    let error = pilotman_core::Locks::new(backend).mutex("a").acquire().await.unwrap_err();
    // The request that follows the token fails, because the emulator has no TLS.
    assert!(error.to_string().contains("doesn't use TLS"), "{error}");
}
