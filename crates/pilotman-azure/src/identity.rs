//! Selects an Entra ID credential based on the environment.
//!
//! The workarounds here are for `azure_identity` 1.0.0 and `azure_core` 1.1.0.

use std::env;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use azure_core::credentials::{AccessToken, Secret, TokenCredential, TokenRequestOptions};
use azure_core::http::policies::{Policy, PolicyResult};
use azure_core::http::{ClientOptions, Context, Request, Transport};
use azure_identity::{
    ClientAssertionCredentialOptions, ClientSecretCredential, ClientSecretCredentialOptions, DeveloperToolsCredential,
    ManagedIdentityCredential, ManagedIdentityCredentialOptions, UserAssignedId, WorkloadIdentityCredential,
    WorkloadIdentityCredentialOptions,
};
use pilotman_connect::{Certificates, crypto_provider, install_crypto_provider};
use pilotman_core::address::unquote;
use pilotman_core::{Error, Result};

use crate::failure;

/// How long to wait for the managed identity before falling back to the developer login.
const MANAGED_IDENTITY_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for connecting to a token endpoint, as in the SDK's default client.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the credential that the environment configures; see [`AzureBlob::entra`](crate::AzureBlob::entra).
pub(crate) fn from_environment() -> Result<Arc<dyn TokenCredential>> {
    let read_var =
        |name: &str| env::var(name).ok().map(|value| unquote(&value).to_owned()).filter(|value| !value.is_empty());
    let credential =
        match (read_var("AZURE_FEDERATED_TOKEN_FILE"), read_var("AZURE_CLIENT_SECRET"), read_var("AZURE_CLIENT_ID")) {
            (Some(token_file), _, client_id) => {
                let options = WorkloadIdentityCredentialOptions {
                    client_id,
                    tenant_id: read_var("AZURE_TENANT_ID"),
                    token_file_path: Some(token_file.into()),
                    credential_options: ClientAssertionCredentialOptions { client_options: login_options()? },
                };
                WorkloadIdentityCredential::new(Some(options)).map(|credential| credential as Arc<dyn TokenCredential>)
            }
            (None, Some(secret), Some(client)) => {
                let tenant = read_var("AZURE_TENANT_ID")
                    .ok_or_else(|| Error::misconfigured("AZURE_CLIENT_SECRET is set, but AZURE_TENANT_ID is not"))?;
                let options = ClientSecretCredentialOptions { client_options: login_options()? };
                ClientSecretCredential::new(&tenant, client, Secret::new(secret), Some(options))
                    .map(|credential| credential as Arc<dyn TokenCredential>)
            }
            (None, Some(_), None) => {
                return Err(Error::misconfigured("AZURE_CLIENT_SECRET is set, but AZURE_CLIENT_ID is not"));
            }
            (None, None, client) => managed_or_developer(client, managed_identity_options()?),
        };
    credential.map_err(|error| {
        let invalid = Error::misconfigured("the AZURE_… variables contain no valid credential").with_advice(
            "check AZURE_TENANT_ID and AZURE_CLIENT_ID, and that the file in AZURE_FEDERATED_TOKEN_FILE is readable",
        );
        // Keep only the system's error code, because the original error may quote environment variables.
        let mut causes = std::iter::successors(Some(&error as &dyn std::error::Error), |cause| cause.source());
        match causes.find_map(|cause| cause.downcast_ref::<std::io::Error>()?.raw_os_error()) {
            Some(code) => invalid.with_source(std::io::Error::from_raw_os_error(code)),
            None => invalid,
        }
    })
}

/// Returns the options for requests to Entra ID.
fn login_options() -> Result<ClientOptions> {
    Ok(ClientOptions {
        per_try_policies: vec![Arc::new(FailOnTlsProblem)],
        ..client_options(reqwest::Client::builder())?
    })
}

/// Ends a login at a TLS failure that a retry can't fix. The SDK would retry for a minute, so the caller would see only
/// a timeout.
#[derive(Debug)]
struct FailOnTlsProblem;

// `send` must elide the same lifetimes as its declaration in the trait.
#[allow(elided_lifetimes_in_paths)]
#[async_trait::async_trait]
impl Policy for FailOnTlsProblem {
    async fn send(&self, ctx: &Context, request: &mut Request, next: &[Arc<dyn Policy>]) -> PolicyResult {
        next[0].send(ctx, request, &next[1..]).await.map_err(|error| {
            let Some((why, _)) = failure::tls_problem(&error) else { return error };
            failure::not_signed(Error::misconfigured(format!("can't log in to Entra ID: {why}")).with_advice(
                "if a proxy inspects TLS, add its certificate authority to the system's or to SSL_CERT_FILE (ca-file \
                 doesn't apply); check AZURE_AUTHORITY_HOST if it is set",
            ))
        })
    }
}

/// Returns the options for requests to the managed identity's endpoint. That endpoint is local, so a proxy can't reach
/// it. Azure serves the endpoint without TLS, so the client needs no CA certificates.
fn managed_identity_options() -> Result<ClientOptions> {
    let direct = || reqwest::Client::builder().no_proxy();
    client_options(direct()).or_else(|_| client_options(direct().tls_certs_only([])))
}

/// Returns options with our own HTTP client, because the SDK's default client panics if the system has no CA
/// certificates.
fn client_options(builder: reqwest::ClientBuilder) -> Result<ClientOptions> {
    // With its own TLS settings, reqwest may panic if the process has no provider.
    crypto_provider()?;
    install_crypto_provider();
    let builder = builder.redirect(reqwest::redirect::Policy::none()).connect_timeout(CONNECT_TIMEOUT);
    let client = builder.build().map_err(|error| {
        // The error doesn't say if the certificates couldn't be read for lack of descriptors.
        if let Some(shortage) = Certificates::default().trusted().err().filter(Error::is_retryable) {
            return shortage;
        }
        Error::misconfigured("can't create an HTTP client for Entra ID")
            .with_source(error.without_url())
            .with_advice("install the system's CA certificates, or name a file with them in SSL_CERT_FILE")
    })?;
    Ok(ClientOptions { transport: Some(Transport::new(Arc::new(client))), ..ClientOptions::default() })
}

fn managed_or_developer(
    client_id: Option<String>,
    client_options: ClientOptions,
) -> azure_core::Result<Arc<dyn TokenCredential>> {
    let options =
        ManagedIdentityCredentialOptions { user_assigned_id: client_id.map(UserAssignedId::ClientId), client_options };
    let managed =
        ManagedIdentityCredential::new(Some(options)).map(|credential| credential as Arc<dyn TokenCredential>);
    let developer = DeveloperToolsCredential::new(None).map(|credential| credential as Arc<dyn TokenCredential>);
    // App Service and Container Apps name their identity's endpoint. If it is slow or down, the identity still exists.
    // The SDK uses that endpoint only if both variables are set.
    let has_endpoint = ["IDENTITY_ENDPOINT", "IDENTITY_HEADER"].iter().all(|name| env::var(name).is_ok());
    let timeout = if has_endpoint { Duration::MAX } else { MANAGED_IDENTITY_TIMEOUT };
    match (managed, developer) {
        (Ok(managed), Ok(developer)) => {
            Ok(Arc::new(FirstWorking { managed, developer, chosen: OnceLock::new(), timeout }))
        }
        // The SDK doesn't support the managed identities of some Azure services.
        (managed, developer) => managed.or(developer),
    }
}

/// Tries the managed identity, then the developer login. The first to return a token is used from then on, so that a
/// slow response can't switch identities.
#[derive(Debug)]
struct FirstWorking {
    managed: Arc<dyn TokenCredential>,
    developer: Arc<dyn TokenCredential>,
    chosen: OnceLock<Arc<dyn TokenCredential>>,
    timeout: Duration,
}

#[async_trait::async_trait]
impl TokenCredential for FirstWorking {
    async fn get_token(
        &self,
        scopes: &[&str],
        options: Option<TokenRequestOptions<'_>>,
    ) -> azure_core::Result<AccessToken> {
        if let Some(chosen) = self.chosen.get() {
            return chosen.get_token(scopes, options).await;
        }
        // Outside Azure, the managed identity endpoint never responds.
        let result = tokio::time::timeout(self.timeout, self.managed.get_token(scopes, options.clone())).await;
        let (outcome, source) = match result {
            Ok(Ok(token)) => (Ok(token), &self.managed),
            Ok(Err(error)) => (self.developer.get_token(scopes, options).await.map_err(|_| error), &self.developer),
            Err(_) => (self.developer.get_token(scopes, options).await, &self.developer),
        };
        if outcome.is_ok() {
            self.chosen.get_or_init(|| source.clone());
        }
        outcome
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use azure_core::time::OffsetDateTime;

    use super::*;

    const SHORT_TIMEOUT: Duration = Duration::from_millis(50);

    /// A credential that hangs on some calls. Its fields are its token, the indices of those calls, and a call counter.
    #[derive(Debug)]
    struct Slow(&'static str, std::ops::Range<usize>, AtomicUsize);

    #[async_trait::async_trait]
    impl TokenCredential for Slow {
        async fn get_token(&self, _: &[&str], _: Option<TokenRequestOptions<'_>>) -> azure_core::Result<AccessToken> {
            let Self(token, hangs, count) = self;
            if hangs.contains(&count.fetch_add(1, Ordering::SeqCst)) {
                pending::<()>().await;
            }
            Ok(AccessToken::new(*token, OffsetDateTime::now_utc()))
        }
    }

    fn managed_or_developer(hanging_managed_calls: std::ops::Range<usize>) -> FirstWorking {
        let slow = |name, hangs| Arc::new(Slow(name, hangs, AtomicUsize::new(0)));
        let managed = slow("managed", hanging_managed_calls);
        let developer = slow("developer", 0..0);
        FirstWorking { managed, developer, chosen: OnceLock::new(), timeout: SHORT_TIMEOUT }
    }

    #[tokio::test]
    async fn first_working_credential_is_kept() {
        let fetch_token =
            async |credential: &FirstWorking| credential.get_token(&[], None).await.unwrap().token.secret().to_owned();
        let outside_azure = managed_or_developer(0..1);
        assert_eq!(
            (fetch_token(&outside_azure).await, fetch_token(&outside_azure).await),
            ("developer".into(), "developer".into())
        );
        // Use a long timeout, so that the managed identity supplies the first token even on a busy machine.
        let in_azure = FirstWorking { timeout: SHORT_TIMEOUT * 200, ..managed_or_developer(1..2) };
        assert_eq!(fetch_token(&in_azure).await, "managed");
        let in_azure = FirstWorking { timeout: SHORT_TIMEOUT, ..in_azure };
        let slow = tokio::time::timeout(SHORT_TIMEOUT * 10, fetch_token(&in_azure)).await;
        assert!(slow.is_err(), "the chosen credential must not be replaced: {slow:?}");
        assert_eq!(fetch_token(&in_azure).await, "managed");
    }
}
