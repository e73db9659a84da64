//! SDK clients for the container, and the state that its locks share.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use azure_core::Error as SdkError;
use azure_core::credentials::TokenCredential;
use azure_core::http::{ClientOptions, RetryOptions, Transport, Url};
use azure_storage_blob::{
    BlobClient, BlobContainerClient, BlobContainerClientOptions, BlobServiceClient, BlobServiceClientOptions,
};
use pilotman_core::backend::{BackendError, Effect, Environment};
use pilotman_core::clock::Time;
use pilotman_core::unstable::{lock, logs};
use pilotman_core::{Error, Name, Result};

use crate::bearer::Bearer;
use crate::blob::{Blob, Properties};
use crate::names::Naming;
use crate::options::{Access, AzureBlob, BlobLocation};
use crate::sas::Signer;
use crate::shared_key::SharedKey;
use crate::skipped::Skipped;
use crate::unsettled::Unsettled;
use crate::{failure, http, rejection};

/// The default of `connect-timeout`.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Replaces that until there is an Entra ID token. Outside Azure, the managed identity uses up 3 s, and `az` then needs
/// up to 15 s (Azure/azure-cli#29871).
const FIRST_TOKEN_TIMEOUT: Duration = Duration::from_secs(20);

/// The maximum number of blobs whose properties are cached.
const MAX_CACHED: usize = 1000;
/// How long to suspend deletions after one is denied. An administrator may grant the permission while the program runs.
const DELETE_RETRY_PAUSE: Duration = Duration::from_secs(5 * 60);

/// The clients and shared state of one container.
pub(crate) struct Store {
    pub(crate) options: AzureBlob,
    pub(crate) naming: Naming,
    pub(crate) unsettled: Unsettled,
    pub(crate) skipped: Skipped,
    clients: Clients,
    environment: OnceLock<Environment>,
    /// The Entra ID token cache, if Entra ID is used.
    bearer: Option<Arc<Bearer>>,
    /// Whether the initial setup is done.
    pub(crate) is_prepared: AtomicBool,
    /// Whether a fencing token counter decreased while this client used it.
    pub(crate) has_lost_tokens: AtomicBool,
    /// When to try deletions again, after one was denied.
    no_deletes_until: Mutex<Option<Time>>,
    cached_properties: Mutex<HashMap<String, Properties>>,
}

/// The SDK clients.
enum Clients {
    /// A container client. `service` is `Some` only if this crate created the clients.
    Container {
        container: Arc<BlobContainerClient>,
        service: Option<BlobServiceClient>,
    },
    SingleBlob {
        blob: Arc<BlobClient>,
        name: String,
    },
}

impl Store {
    /// Creates the SDK clients, or wraps the one that the caller supplied. Sends no request.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for contradictory options.
    pub(crate) fn new(options: AzureBlob) -> Result<Self> {
        let bearer = match &options.access {
            Access::Identity(credential) => Some(Bearer::new(credential.clone(), options.connect_timeout)),
            _ => None,
        };
        let (clients, url) = match &options.location {
            BlobLocation::Endpoint { endpoint, account, container } => {
                create_clients(&options, bearer.clone(), endpoint, account, container)?
            }
            location => {
                if !matches!(options.access, Access::None) || options.ca.is_some() {
                    return Err(Error::misconfigured(
                        "credentials and CA certificates can't be combined with a caller-supplied client",
                    ));
                }
                wrap_supplied_client(location, &options)?
            }
        };
        Ok(Self {
            naming: Naming::new(options.names.unwrap_or_default(), &options.prefix, &url),
            unsettled: Unsettled::default(),
            clients,
            environment: OnceLock::new(),
            bearer,
            is_prepared: AtomicBool::new(!options.needs_preparation()),
            skipped: Skipped::default(),
            has_lost_tokens: AtomicBool::new(false),
            no_deletes_until: Mutex::default(),
            cached_properties: Mutex::default(),
            options,
        })
    }

    pub(crate) fn start(&self, environment: Environment) {
        // A backend belongs to one engine, so ignore a second call.
        let _ = self.environment.set(environment);
    }

    pub(crate) fn environment(&self) -> Option<&Environment> {
        self.environment.get()
    }

    pub(crate) fn now(&self) -> Time {
        self.environment().map_or(Time::ZERO, |environment| environment.clock.now())
    }

    /// Returns the description of this process for blob metadata.
    pub(crate) fn owner(&self) -> String {
        self.environment.get().map_or_else(String::new, Environment::process)
    }

    /// Returns the blob of a lock. A physical name is used as the blob's name; any other name is mapped.
    pub(crate) fn blob_of(&self, name: &Name) -> Result<Blob> {
        match &self.clients {
            Clients::Container { container, .. } if name.is_physical() => {
                let name = self.naming.physical(name.as_str())?;
                Ok(Blob::new(Arc::new(container.blob_client(&name)), name))
            }
            _ => self.blob(name.as_str()),
        }
    }

    /// Maps a lock name to its blob, applying the prefix and the name rule.
    pub(crate) fn blob(&self, name: &str) -> Result<Blob> {
        match &self.clients {
            Clients::Container { container, .. } => {
                let name = self.naming.blob(name)?;
                Ok(Blob::new(Arc::new(container.blob_client(&name)), name))
            }
            Clients::SingleBlob { blob, name: only } if name == only => Ok(Blob::new(blob.clone(), only.clone())),
            Clients::SingleBlob { name: only, .. } => {
                Err(Error::invalid_name(format!("this client's only lock is called '{}'", failure::printable(only)))
                    .with_advice("use a container client to lock other names"))
            }
        }
    }

    /// Returns the blob with this name in the container, or `None` if this is a single-blob client.
    pub(crate) fn blob_by_raw_name(&self, name: String) -> Option<Blob> {
        match &self.clients {
            Clients::Container { container, .. } => Some(Blob::new(Arc::new(container.blob_client(&name)), name)),
            Clients::SingleBlob { .. } => None,
        }
    }

    /// Returns the name of a blob that is queried to check the container. The blob need not exist. Its name starts with
    /// the configured prefix, because the credential might be valid only for blobs with that prefix.
    pub(crate) fn probe_blob_name(&self) -> String {
        format!("{}pilotman-check", self.naming.prefix())
    }

    /// Returns whether the error means that the container is missing, and that the next attempt will create it.
    pub(crate) fn will_create_container(&self, error: &SdkError) -> bool {
        self.options.create_container && failure::has_code(error, &["ContainerNotFound"])
    }

    /// Returns the blob name if this is a single-blob client.
    pub(crate) fn single_blob_name(&self) -> Option<&str> {
        match &self.clients {
            Clients::SingleBlob { name, .. } => Some(name),
            Clients::Container { .. } => None,
        }
    }

    pub(crate) fn container(&self) -> Option<&BlobContainerClient> {
        match &self.clients {
            Clients::Container { container, .. } => Some(container),
            Clients::SingleBlob { .. } => None,
        }
    }

    pub(crate) fn service(&self) -> Option<&BlobServiceClient> {
        match &self.clients {
            Clients::Container { service, .. } => service.as_ref(),
            Clients::SingleBlob { .. } => None,
        }
    }

    /// Returns whether the caller supplied the client. Such a client might silently retry any request.
    pub(crate) fn has_supplied_client(&self) -> bool {
        self.service().is_none()
    }

    pub(crate) fn keeps_blobs(&self) -> bool {
        self.options.keep_blobs == Some(true)
    }

    /// Returns whether to try to delete a blob that was created for a lock.
    pub(crate) fn may_delete_blobs(&self) -> bool {
        let no_deletes_until = lock(&self.no_deletes_until);
        match (*no_deletes_until, self.environment()) {
            _ if self.keeps_blobs() => false,
            (Some(until), Some(environment)) => until <= environment.clock.now(),
            _ => true,
        }
    }

    /// Suspends deletions, and logs why. Call it if a deletion was denied but the release of the lease succeeded, which
    /// shows that only the permission to delete is missing.
    pub(crate) fn note_delete_denied(&self, error: &SdkError) {
        let Some(environment) = self.environment() else { return };
        let until = environment.clock.now().after(DELETE_RETRY_PAUSE);
        let before = lock(&self.no_deletes_until).replace(until);
        let error = failure::error("can't delete the blob of a lock", error);
        match before {
            None => logs::warn!(%error, lock.backend = "azure", "the blobs of released locks remain"),
            Some(_) => logs::debug!(%error, lock.backend = "azure", "the blobs of released locks still remain"),
        }
    }

    /// Converts a request failure to an error, and updates the state: a rejected Entra ID token will be replaced, and
    /// with `create-container`, a deleted container will be recreated.
    pub(crate) fn request_error(&self, action: &str, error: &SdkError) -> Error {
        if let (Some(bearer), Some(401)) = (&self.bearer, failure::service_error(error).map(|response| response.status))
        {
            bearer.reject_token();
        }
        if self.will_create_container(error) {
            self.is_prepared.store(false, Ordering::Release);
            return Error::rejected(format!("{action}: the container was deleted"));
        }
        let failed = failure::error(action, error);
        match rejection::explain_rejection(&self.options.access, error) {
            Some(explanation) => failed.with_advice(explanation),
            None => failed,
        }
    }

    /// Converts a release failure to an error. Even a denied release is retryable: the lock stays blocked until the
    /// lease expires, and an administrator may renew the secret or grant the permission before then.
    pub(crate) fn release_error(&self, action: &str, error: &SdkError) -> Error {
        // The error describes only the last try, and an earlier one may have released the lock.
        let failed = self.request_error(action, error).with_effect(Effect::Unknown);
        if failure::is_auth_failure(error) { failed.retryable(true) } else { failed }
    }

    /// Returns the cached properties of a *permanent* blob, one that is not deleted on release.
    pub(crate) fn cached_properties(&self, name: &str) -> Option<Properties> {
        self.cached().get(name).cloned()
    }

    /// Caches the properties of a permanent blob.
    pub(crate) fn cache_properties(&self, name: &str, properties: &Properties) {
        let mut cached_properties = self.cached();
        if properties.is_disposable() {
            cached_properties.remove(name);
            return;
        }
        if cached_properties.len() >= MAX_CACHED && !cached_properties.contains_key(name) {
            cached_properties.clear();
        }
        cached_properties.insert(name.to_owned(), properties.clone());
    }

    fn cached(&self) -> MutexGuard<'_, HashMap<String, Properties>> {
        lock(&self.cached_properties)
    }

    /// Returns whether attempts can start. With Entra ID, a token must already be cached, because fetching one can take
    /// longer than the operation timeout.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_prepared.load(Ordering::Acquire) && !self.lacks_token()
    }

    /// Returns whether Entra ID is used, but no valid token is cached.
    pub(crate) fn lacks_token(&self) -> bool {
        self.bearer.as_ref().is_some_and(|bearer| !bearer.has_token())
    }

    /// Returns the time limit for a request that may have to connect and to log in.
    pub(crate) fn setup_timeout(&self) -> Duration {
        self.options.connect_timeout.unwrap_or(if self.lacks_token() { FIRST_TOKEN_TIMEOUT } else { CONNECT_TIMEOUT })
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.options.fmt(f)
    }
}

impl AzureBlob {
    fn needs_preparation(&self) -> bool {
        !matches!(self.location, BlobLocation::Blob(_)) && self.create_container
    }
}

/// Runs `work` for at most `limit`. Returns `None` if it doesn't finish.
pub(crate) async fn within<T>(
    environment: Option<&Environment>,
    limit: Duration,
    work: impl Future<Output = T>,
) -> Option<T> {
    let Some(environment) = environment else { return Some(work.await) };
    pilotman_core::backend::within(&environment.clock, limit, work).await
}

/// Adds a timeout to operations that get none from the engine, such as inspecting locks. These may have to connect
/// first, so the timeout is the longest of `limit`, `connect-timeout` and the operation timeout.
pub(crate) async fn with_timeout<T>(
    store: &Store,
    limit: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let Some(environment) = store.environment() else { return work.await };
    environment.within(limit.max(store.setup_timeout()).max(environment.operation_timeout), work).await
}

/// Creates the SDK clients, and returns them with the container URL.
fn create_clients(
    options: &AzureBlob,
    bearer: Option<Arc<Bearer>>,
    endpoint: &Url,
    account: &str,
    container: &str,
) -> Result<(Clients, String)> {
    let mut client_options = ClientOptions {
        retry: RetryOptions::none(),
        transport: Some(Transport::new(http::client(
            endpoint,
            options.ca.clone(),
            options.connect_timeout.unwrap_or(CONNECT_TIMEOUT),
        )?)),
        ..ClientOptions::default()
    };
    let mut credential: Option<Arc<dyn TokenCredential>> = None;
    let mut url = endpoint.clone();
    let unusable = || Error::misconfigured("the endpoint is invalid");
    url.path_segments_mut().map_err(|()| unusable())?.pop_if_empty().push(container);
    let container_url = url.to_string();
    match &options.access {
        Access::Key(key) => {
            client_options.per_try_policies.push(Arc::new(SharedKey::new(account.to_owned(), key.clone())));
        }
        Access::Sas(sas) => client_options.per_try_policies.push(Arc::new(Signer(sas.clone()))),
        Access::Identity(_) if endpoint.scheme() != "https" => {
            return Err(
                Error::misconfigured("Entra ID tokens require TLS").with_advice("use an endpoint with https://")
            );
        }
        Access::Identity(_) => credential = bearer.map(|bearer| bearer as Arc<dyn TokenCredential>),
        Access::None => {
            return Err(Error::misconfigured("the options contain no credential")
                .with_advice("set an account key, a SAS, or auth=entra"));
        }
    }
    let container_options =
        BlobContainerClientOptions { client_options: client_options.clone(), ..BlobContainerClientOptions::default() };
    let service_options = BlobServiceClientOptions { client_options, ..BlobServiceClientOptions::default() };
    let container =
        BlobContainerClient::new(url, credential.clone(), Some(container_options)).map_err(|_| unusable())?;
    let service =
        BlobServiceClient::new(endpoint.clone(), credential, Some(service_options)).map_err(|_| unusable())?;
    Ok((Clients::Container { container: Arc::new(container), service: Some(service) }, container_url))
}

/// Wraps a caller-supplied client, and returns it with its URL.
fn wrap_supplied_client(location: &BlobLocation, options: &AzureBlob) -> Result<(Clients, String)> {
    match location {
        BlobLocation::Container(client) => {
            let url = client.url().to_string();
            Ok((Clients::Container { container: client.clone(), service: None }, url))
        }
        BlobLocation::Blob(client) => {
            if !options.prefix.is_empty() || options.create_container {
                return Err(Error::misconfigured(
                    "a client for one blob supports neither a prefix nor create-container",
                ));
            }
            let url = client.url();
            let name =
                blob_name(url).ok_or_else(|| Error::misconfigured("the URL of the client contains no blob name"))?;
            Ok((Clients::SingleBlob { blob: client.clone(), name }, url.to_string()))
        }
        BlobLocation::Endpoint { .. } => Err(Error::misconfigured("the program supplies no client")),
    }
}

/// Returns the blob name in a URL: the path after the container. If the host is an IP address or `localhost`, the path
/// starts with the account.
fn blob_name(url: &Url) -> Option<String> {
    let host = url.host_str()?;
    let has_account = host == "localhost" || host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok();
    let mut path = url.path().trim_start_matches('/').splitn(if has_account { 3 } else { 2 }, '/');
    let name = if has_account { path.nth(2) } else { path.nth(1) };
    let name = name.filter(|name| !name.is_empty())?;
    Some(percent_encoding::percent_decode_str(name).decode_utf8().ok()?.into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blob_name_is_parsed_from_url() {
        for (url, name) in [
            ("https://contoso.blob.core.windows.net/locks/a%2Fb/c%20d", Some("a/b/c d")),
            ("http://127.0.0.1:1/acc/locks/a", Some("a")),
            ("https://contoso.blob.core.windows.net/locks", None),
            ("https://contoso.blob.core.windows.net/locks/", None),
            ("https://contoso.blob.core.windows.net/locks/%ff", None),
        ] {
            assert_eq!(blob_name(&Url::parse(url).unwrap()).as_deref(), name, "{url}");
        }
    }

    #[test]
    fn contradictory_options_are_rejected() {
        let azure = || AzureBlob::account("contoso", "locks").unwrap();
        let error = Store::new(azure()).unwrap_err().to_string();
        assert!(error.contains("account key") && error.contains("auth=entra"), "{error}");
        let without_tls = AzureBlob::endpoint("http://contoso.example", "locks").unwrap();
        let error = Store::new(without_tls.credential(azure_identity::DeveloperToolsCredential::new(None).unwrap()))
            .unwrap_err();
        assert!(error.to_string().contains("https"), "{error}");
        let url = Url::parse("https://contoso.blob.core.windows.net/locks/a").unwrap();
        let client = || BlobClient::new(url.clone(), None, None).unwrap();
        assert!(Store::new(AzureBlob::blob_client(client()).prefix("x").unwrap()).is_err());
        let supplied = AzureBlob::blob_client(client()).account_key("c2VjcmV0").unwrap();
        assert!(Store::new(supplied).is_err());
        let store = Store::new(AzureBlob::blob_client(client())).unwrap();
        assert!(store.blob("a").is_ok());
        let error = store.blob("b").err().unwrap();
        assert!(error.to_string().contains("called 'a'"), "{error}");
    }
}
