//! Backend options: container location, credentials and blob settings.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use azure_core::base64;
use azure_core::credentials::{Secret, TokenCredential};
use azure_core::http::Url;
use azure_storage_blob::{BlobClient, BlobContainerClient};
use pilotman_connect::Source;
use pilotman_core::address::unquote;
use pilotman_core::{Error, NameRule, Result};

use crate::connection_string::ConnectionString;
use crate::sas::Sas;

// `AzureBackend` publishes and documents these.
pub(crate) const SHORTEST_LEASE: Duration = Duration::from_secs(15);
pub(crate) const LONGEST_LEASE: Duration = Duration::from_secs(60);
pub(crate) const DEFAULT_LEASE: Duration = Duration::from_secs(30);

pub(crate) const UNVERIFIED: &str = "Azure itself, including soft delete, immutability policies, failovers and Entra \
                                     ID tokens. Tested only with Azurite 3.38.";

/// The emulator's well-known account name.
const EMULATOR_ACCOUNT: &str = "devstoreaccount1";
/// The emulator's well-known account key.
const EMULATOR_KEY: &str = "Eby8vdM02xNOcqFlqUwJPLlmEtlCDXJ1OUzFT50uSRZ6IFsuFq2UVErCz4I6tq/K1SZFPTOtr/KBHBeksoGMGw==";
/// The default endpoint of the emulator.
const EMULATOR_ENDPOINT: &str = "http://127.0.0.1:10000/devstoreaccount1";
/// The maximum length of a prefix. A blob name has at most 1024 characters.
const MAX_PREFIX_LENGTH: usize = 200;

/// Configures the Azure backend: the container, the credential and the lock settings.
///
/// ```
/// use pilotman_azure::AzureBlob;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let azure = AzureBlob::account("contoso", "locks")?.account_key("c2VjcmV0")?.create_container(true);
/// # let _ = azure;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct AzureBlob {
    pub(crate) location: BlobLocation,
    pub(crate) access: Access,
    pub(crate) uses_etags: bool,
    pub(crate) names: Option<NameRule>,
    pub(crate) prefix: String,
    pub(crate) lease: Option<Duration>,
    pub(crate) create_container: bool,
    pub(crate) keep_blobs: Option<bool>,
    /// `None` unless the user has set it.
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) ca: Option<Source<Vec<u8>>>,
}

/// The location of the blobs.
#[derive(Clone)]
pub(crate) enum BlobLocation {
    /// A container of an endpoint. This crate creates the clients.
    Endpoint { endpoint: Url, account: String, container: String },
    /// A caller-supplied container client.
    Container(Arc<BlobContainerClient>),
    /// A caller-supplied single-blob client.
    Blob(Arc<BlobClient>),
}

/// How requests are authorized.
#[derive(Clone)]
pub(crate) enum Access {
    /// No credential is set. A caller-supplied client brings its own.
    None,
    Key(Source<Secret>),
    Sas(Source<Sas>),
    Identity(Arc<dyn TokenCredential>),
}

impl AzureBlob {
    /// Uses a container of this account: `https://ACCOUNT.blob.core.windows.net/CONTAINER`.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the name of the account or container is invalid.
    pub fn account(account: &str, container: &str) -> Result<Self> {
        if !is_valid_account_name(account) {
            return Err(misconfigured("the name of the storage account is invalid")
                .with_advice("use 3 to 24 lower-case letters and digits"));
        }
        Self::endpoint(&format!("https://{account}.blob.core.windows.net"), container)
    }

    /// Uses a container at this endpoint, such as in another cloud, on a custom domain or in an emulator. The account
    /// is the first part of the host name. But the URL's path names the account if the host is an IP address or
    /// `localhost`, or if the URL has both a port and a path.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the URL or the name of the container is invalid.
    pub fn endpoint(endpoint: &str, container: &str) -> Result<Self> {
        let invalid = |why: &str| {
            // Don't show the endpoint, which may contain a SAS.
            misconfigured(format!("the endpoint {why}"))
                .with_advice("write it like https://contoso.blob.core.windows.net")
        };
        let mut url = Url::parse(endpoint).map_err(|_| invalid("is not a URL"))?;
        if !matches!(url.scheme(), "http" | "https") || url.host_str().is_none_or(str::is_empty) {
            return Err(invalid("starts with neither https:// nor http://"));
        }
        if !url.username().is_empty() || url.password().is_some() || url.fragment().is_some() {
            return Err(invalid("has a user name, password or fragment"));
        }
        let sas = url.query().filter(|query| !query.is_empty()).map(Sas::parse).transpose()?;
        url.set_query(None);
        let path = url.path().trim_matches('/').to_owned();
        url.set_path(&path);
        let host = url.host_str().unwrap_or_default();
        let is_ip_or_localhost =
            host == "localhost" || host.starts_with('[') || host.parse::<std::net::Ipv4Addr>().is_ok();
        let account = match (is_ip_or_localhost, path.is_empty()) {
            (true, true) => {
                return Err(invalid("has no account name in its path")
                    .with_advice(format!("write it like {EMULATOR_ENDPOINT}")));
            }
            (true, false) if !path.contains('/') => path,
            // An emulator with a host name, such as in a Docker network.
            (false, false) if url.port().is_some() && !path.contains('/') => path,
            // Drop a routing suffix (-secondary, -ipv6, -internetrouting). Account names contain no dash.
            (false, true) => host.split(['.', '-']).next().unwrap_or_default().to_owned(),
            _ => return Err(invalid("has an unexpected path")),
        };
        check_container(container)?;
        let location = BlobLocation::Endpoint { endpoint: url, account, container: container.to_owned() };
        Ok(Self {
            access: sas.map_or(Access::None, |sas| Access::Sas(Source::given(sas))),
            ..Self::with_location(location)
        })
    }

    /// Uses a container of the account that a connection string names. The string is one from the Azure portal, with a
    /// key (`DefaultEndpointsProtocol=https;AccountName=…;AccountKey=…`) or with `SharedAccessSignature=…`, or it is
    /// `UseDevelopmentStorage=true`. The last form can include a `BlobEndpoint` for an emulator at another address.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the connection string is invalid or incomplete.
    pub fn connection_string(text: &str, container: &str) -> Result<Self> {
        let parsed = ConnectionString::parse(text)?;
        if parsed.emulator {
            return Self::emulator_at(parsed.blob_endpoint.as_deref().unwrap_or(EMULATOR_ENDPOINT), container);
        }
        let mut azure = Self::endpoint(&parsed.endpoint()?, container)?;
        if let Some(account) = &parsed.account {
            azure = azure.account_name(account);
        }
        match (parsed.key, parsed.sas) {
            (Some(key), _) => azure.account_key(key),
            (None, Some(sas)) => azure.sas(sas),
            (None, None) => Ok(azure),
        }
    }

    /// Reads the connection string from the environment variable `AZURE_STORAGE_CONNECTION_STRING`. See
    /// [`Self::connection_string`].
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the variable is not set, or its value is invalid.
    pub fn from_env(container: &str) -> Result<Self> {
        match std::env::var(crate::connection_string::VARIABLE) {
            Ok(text) if !text.trim().is_empty() => Self::connection_string(&text, container),
            _ => Err(misconfigured("no storage account is configured").with_advice(format!(
                "set the account, the endpoint, a connection string or {}",
                crate::connection_string::VARIABLE
            ))),
        }
    }

    /// Uses a container of an emulator (Azurite) on the default port of this machine, with the default key.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the name of the container is invalid.
    pub fn emulator(container: &str) -> Result<Self> {
        Self::emulator_at(EMULATOR_ENDPOINT, container)
    }

    fn emulator_at(endpoint: &str, container: &str) -> Result<Self> {
        Self::endpoint(endpoint, container)?.account_name(EMULATOR_ACCOUNT).account_key(EMULATOR_KEY)
    }

    /// Uses an existing client, with its own credential, transport and retries. By default, the SDK retries for up to a
    /// minute, but this crate cancels each request after the operation timeout of 2 s.
    ///
    /// Prefer a client with `RetryOptions::none()`. After a lost response, the SDK's retry can make a successful
    /// release report a lost hold. With any supplied client, a force release keeps a blob lease unavailable for 3 s, so
    /// that a retried request can't break the next holder's lease. This period ends early if the old holder releases.
    pub fn container_client(client: BlobContainerClient) -> Self {
        Self::with_location(BlobLocation::Container(Arc::new(client)))
    }

    /// Uses an existing client for one blob. It provides a single lock, named after the blob. The blob can have any
    /// type. If it doesn't exist, it is created as an empty block blob.
    pub fn blob_client(client: BlobClient) -> Self {
        Self { names: Some(NameRule::Exact), ..Self::with_location(BlobLocation::Blob(Arc::new(client))) }
    }

    fn with_location(location: BlobLocation) -> Self {
        Self {
            location,
            access: Access::None,
            uses_etags: false,
            names: None,
            prefix: String::new(),
            lease: Some(DEFAULT_LEASE),
            create_container: false,
            keep_blobs: None,
            connect_timeout: None,
            ca: None,
        }
    }

    /// Sets the name of the account if the endpoint doesn't contain it, such as with a custom domain. The name is
    /// needed only to sign requests with an [account key](Self::account_key).
    pub fn account_name(mut self, name: &str) -> Self {
        if let BlobLocation::Endpoint { account, .. } = &mut self.location {
            name.clone_into(account);
        }
        self
    }

    /// Signs requests with an account key.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the key is not in base 64.
    pub fn account_key(mut self, key: impl Into<String>) -> Result<Self> {
        self.access = Access::Key(Source::given(read_key(&key.into())?));
        Ok(self)
    }

    /// Signs requests with an account key that may change. `source` is called for each request, and must not block for
    /// long.
    pub fn account_key_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.access = Access::Key(Source::asked(move || read_key(&source()?)));
        self
    }

    /// Adds a shared access signature to each request. Locks need the permissions `rwdl` (read, write, delete and list)
    /// on the blobs of the container. Without `l`, locks can't be listed.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the signature is invalid.
    pub fn sas(mut self, token: impl AsRef<str>) -> Result<Self> {
        self.access = Access::Sas(Source::given(Sas::parse(token.as_ref())?));
        Ok(self)
    }

    /// Adds a shared access signature that can be rotated before it expires. `source` is called for each request, and
    /// must not block for long.
    pub fn sas_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.access = Access::Sas(Source::asked(move || Sas::parse(&source()?)));
        self
    }

    /// Uses Entra ID tokens from this credential, which can come from [`azure_identity`] or be your own. Requires TLS.
    pub fn credential(mut self, credential: Arc<dyn TokenCredential>) -> Self {
        self.access = Access::Identity(credential);
        self
    }

    /// Uses Entra ID with the first credential available in the environment: a Kubernetes workload identity
    /// (`AZURE_FEDERATED_TOKEN_FILE`); a client secret (`AZURE_TENANT_ID`, `AZURE_CLIENT_ID`, `AZURE_CLIENT_SECRET`);
    /// this machine's managed identity (selected by `AZURE_CLIENT_ID`, if set); the developer tools login.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the variables are invalid or incomplete, or if the login needs CA certificates and
    /// the system has none.
    pub fn entra(self) -> Result<Self> {
        Ok(self.credential(crate::identity::from_environment()?))
    }

    /// Sets whether each lock is the content of a blob, which is replaced only if its ETag is unchanged. That adds
    /// reader-writer locks, semaphores and [detached holds](pilotman_core::Guard::detach). In a URL, this is
    /// `locking=etag`. Default: `false`, so a lock is a blob lease.
    ///
    /// **The two kinds of lock don't exclude each other**, so all clients must use the same kind.
    ///
    /// [`names`](Self::names), [`keep_blobs`](Self::keep_blobs), [`infinite_lease`](Self::infinite_lease) and
    /// [`blob_client`](Self::blob_client) are only for blob leases. With ETags, creating the backend refuses them.
    pub fn etag_locking(mut self, uses_etags: bool) -> Self {
        self.uses_etags = uses_etags;
        self
    }

    /// Sets how lock names become blob names. Default: [`NameRule::DotNet`].
    pub fn names(mut self, rule: NameRule) -> Self {
        self.names = Some(rule);
        self
    }

    /// Sets the prefix of all blob names, such as `locks/`. Default: none.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the prefix contains characters other than letters, digits and `-_./`, is longer than
    /// 200 characters, starts with a slash, contains `//`, or has a segment that ends with a dot.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Result<Self> {
        let prefix = prefix.into();
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
        let ends_with_dot = |part: &str| part.ends_with('.');
        if prefix.len() > MAX_PREFIX_LENGTH
            || prefix.starts_with('/')
            || !prefix.chars().all(is_allowed)
            || prefix.split('/').any(ends_with_dot)
            || prefix.contains("//")
        {
            return Err(misconfigured("the prefix of blob names is invalid")
                .with_advice("use letters, digits, dashes and slashes, such as locks/"));
        }
        self.prefix = prefix;
        Ok(self)
    }

    /// Sets the default lease duration: 15 s to 60 s. Requests to Azure round it up to whole seconds. Default: 30 s.
    /// With [ETags](Self::etag_locking), the options of a lock can set any lease from 1 s to 24 h.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if Azure doesn't support this lease.
    pub fn lease(mut self, lease: Duration) -> Result<Self> {
        let min = SHORTEST_LEASE;
        let max = LONGEST_LEASE;
        if lease < min || lease > max {
            let lease = pilotman_core::unstable::spell_duration(lease);
            return Err(misconfigured(format!("a lease of {lease} is outside {min:?} … {max:?}")));
        }
        self.lease = Some(lease);
        Ok(self)
    }

    /// Makes the default lease infinite. Then only [`force_release`](pilotman_core::Locks::force_release) frees the
    /// lock of a dead process, and a loss is noticed only while [`lost`](pilotman_core::Guard::lost) is awaited.
    pub fn infinite_lease(mut self) -> Self {
        self.lease = None;
        self
    }

    /// Sets whether to create a missing container. Default: `false`.
    pub fn create_container(mut self, create: bool) -> Self {
        self.create_container = create;
        self
    }

    /// Sets whether to keep the blobs of released locks for the next holder. That saves creating them again, and
    /// avoids the cost of deleted blobs in an account with soft delete. But the blobs then stay forever. Default:
    /// `false`, so a release deletes the blob that was created for the lock, as in the .NET library.
    pub fn keep_blobs(mut self, keep: bool) -> Self {
        self.keep_blobs = Some(keep);
        self
    }

    /// Sets the timeout for connecting and for the initial setup: creating the container and fetching an Entra ID
    /// token. Default: 5 s, and 20 s until the first token has arrived. An attempt or a renewal still times out after
    /// 2 s, including any new connection.
    pub fn connect_timeout(mut self, limit: Duration) -> Self {
        self.connect_timeout = Some(limit);
        self
    }

    /// Trusts these PEM certificates instead of the system CAs. If the service's own certificate is among them, it is
    /// accepted for any host name.
    pub fn ca(self, pem: impl AsRef<[u8]>) -> Self {
        let pem = pem.as_ref().to_vec();
        self.ca_from(move || Ok(pem.clone()))
    }

    /// Loads the PEM CA certificates from `source`, when the backend is created and for each new connection. If a later
    /// call fails, the previous certificates stay in use. `source` must not block for long.
    pub fn ca_from(mut self, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        self.ca = Some(Source::asked(source));
        self
    }
}

fn read_key(key: &str) -> Result<Secret> {
    match base64::decode(unquote(key)) {
        Ok(bytes) if !bytes.is_empty() => Ok(Secret::new(unquote(key).to_owned())),
        _ => Err(misconfigured("the account key is not in base 64")
            .with_advice("copy it from the access keys of the account")),
    }
}

/// Checks the name of a container before anything is sent.
fn check_container(name: &str) -> Result<()> {
    let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    let is_valid = (3..=63).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
        && !name.contains("--");
    if is_valid || name == "$root" {
        Ok(())
    } else {
        Err(misconfigured("the name of the container is invalid")
            .with_advice("use 3 to 63 lower-case letters, digits and single dashes, as in azblob://locks"))
    }
}

fn is_valid_account_name(name: &str) -> bool {
    (3..=24).contains(&name.len()) && name.bytes().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit())
}

fn misconfigured(message: impl Into<String>) -> Error {
    Error::misconfigured(message.into())
}

impl fmt::Debug for AzureBlob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AzureBlob")
            .field("location", &self.location)
            .field("access", &self.access)
            .field("uses_etags", &self.uses_etags)
            .field("names", &self.names)
            .field("prefix", &self.prefix)
            .field("lease", &self.lease)
            .field("create_container", &self.create_container)
            .field("keep_blobs", &self.keep_blobs)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for BlobLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The query of a client's URL may contain a SAS.
        let printable = |url: &Url| format!("{}{}", url.origin().ascii_serialization(), url.path());
        match self {
            Self::Endpoint { endpoint, account, container } => {
                write!(f, "{} {account} {container}", printable(endpoint))
            }
            Self::Container(client) => f.write_str(&printable(client.url())),
            Self::Blob(client) => f.write_str(&printable(client.url())),
        }
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::None => "none",
            Self::Key(_) => "account key",
            Self::Sas(_) => "sas",
            Self::Identity(_) => "identity",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn location(azure: &AzureBlob) -> (String, String, String) {
        match &azure.location {
            BlobLocation::Endpoint { endpoint, account, container } => {
                (endpoint.to_string(), account.clone(), container.clone())
            }
            _ => unreachable!("the options contain an endpoint"),
        }
    }

    #[test]
    fn endpoints_name_their_account() {
        for (endpoint, account) in [
            ("https://contoso.blob.core.windows.net", "contoso"),
            ("https://contoso-secondary.blob.core.windows.net/", "contoso"),
            ("https://contoso-ipv6.blob.core.windows.net/", "contoso"),
            ("http://azurite:10000/devstoreaccount1", "devstoreaccount1"),
            ("http://127.0.0.1:10000/devstoreaccount1", "devstoreaccount1"),
            ("http://localhost:1/acc/", "acc"),
            ("http://[::1]:1/acc", "acc"),
        ] {
            assert_eq!(location(&AzureBlob::endpoint(endpoint, "locks").unwrap()).1, account, "{endpoint}");
        }
        for invalid_value in [
            "",
            "contoso",
            "ftp://h",
            "https://",
            "http://127.0.0.1:1",
            "http://127.0.0.1:1/a/b",
            "https://u:p@h",
            "https://h/p",
        ] {
            let error = AzureBlob::endpoint(invalid_value, "locks").unwrap_err();
            assert!(error.to_string().contains("endpoint"), "{invalid_value}: {error}");
        }
    }

    #[test]
    fn account_and_container_names_are_checked() {
        for good in ["abc", "a-b-c", "$root", &"a".repeat(63)] {
            assert!(AzureBlob::account("contoso", good).is_ok(), "{good}");
        }
        for invalid_value in ["", "ab", "Abc", "a_b", "a--b", "-ab", "ab-", "a b", &"a".repeat(64)] {
            let error = AzureBlob::account("contoso", invalid_value).unwrap_err();
            assert!(error.to_string().contains("container"), "{invalid_value}: {error}");
        }
        for invalid_value in ["", "ab", "Contoso", "con-toso", "contoso.blob", "a/b"] {
            assert!(AzureBlob::account(invalid_value, "locks").is_err(), "{invalid_value}");
        }
    }

    #[test]
    fn lease_must_be_one_that_azure_supports() {
        let azure = || AzureBlob::account("contoso", "locks").unwrap();
        for seconds in [15, 60] {
            assert!(azure().lease(Duration::from_secs(seconds)).is_ok());
        }
        for seconds in [0, 10, 14, 61, 3600] {
            let error = azure().lease(Duration::from_secs(seconds)).unwrap_err();
            assert!(error.to_string().contains("15s … 60s"), "{error}");
        }
    }

    #[test]
    fn prefix_must_start_a_valid_blob_name() {
        let azure = || AzureBlob::account("contoso", "locks").unwrap();
        for good in ["", "locks/", "a.b/c-d_", "x"] {
            assert!(azure().prefix(good).is_ok(), "{good}");
        }
        for invalid_value in ["/a", "a\\b", "a b", "ü", "../", "a/./b", "a//b", "dot.", &"x".repeat(201)] {
            assert!(azure().prefix(invalid_value).is_err(), "{invalid_value}");
        }
    }

    #[test]
    fn debug_output_and_errors_hide_secrets() {
        let key = "aHVudGVyMg==";
        let azure = AzureBlob::account("contoso", "locks").unwrap();
        let sas = azure.clone().sas("sv=1&sp=rwd&sig=hunter2").unwrap();
        let url = Url::parse("https://h.example/locks?sig=hunter2").unwrap();
        let client = AzureBlob::container_client(BlobContainerClient::new(url, None, None).unwrap());
        for shown in [format!("{:?}", azure.account_key(key).unwrap()), format!("{sas:?}"), format!("{client:?}")] {
            assert!(!shown.contains(key) && !shown.contains("hunter2"), "{shown}");
        }
        let error = AzureBlob::account("contoso", "locks").unwrap().account_key("hunter2!").unwrap_err();
        assert!(!error.to_string().contains("hunter2"));
        let error = AzureBlob::endpoint("hunter2", "locks").unwrap_err();
        assert!(!error.to_string().contains("hunter2"));
    }
}
