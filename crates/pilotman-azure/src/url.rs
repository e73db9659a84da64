//! Parses `azblob://` URLs.

use std::sync::Arc;

use pilotman_core::address::{Address, Query, UrlFormat, secret, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};

use crate::connection_string::ConnectionString;
use crate::{AzureBackend, AzureBlob};

/// The forms and options of `azblob://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "azure",
    schemes: &["azblob"],
    forms: &[
        ("azblob://CONTAINER?account=ACCOUNT", "A container of this account. Add `auth=entra`, a key or a signature."),
        ("azblob://CONTAINER", "A container of the account in `AZURE_STORAGE_CONNECTION_STRING`."),
    ],
    options: &[OPTIONS],
    parse: Address::parse,
    create: |address| Ok(Arc::new(AzureBackend::new(read(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The storage account.
    ACCOUNT = "account";
    /// The URL of the account in another cloud, on a custom domain or in an emulator, such as
    /// `https://contoso.blob.core.usgovcloudapi.net`.
    ENDPOINT = "endpoint";
    /// A connection string, or the variable or file that contains it. Its key or signature is read for each request.
    /// If that fails, the last one stays in use.
    CONNECTION_STRING = "connection-string" | "connection-string-env" | "connection-string-file";
    /// Uses Azurite on its default port, with its default key.
    EMULATOR = "emulator", default "`false`";
    /// `entra`: logs in with Entra ID. It tries a workload identity, a client secret from the environment, a managed
    /// identity, then the developer tools.
    AUTH = "auth";
    /// The shared key, or the variable or file that contains it. It is read for each request.
    ACCOUNT_KEY = "account-key" | "account-key-env" | "account-key-file";
    /// A shared access signature, or the variable or file that contains it. It is read for each request.
    SAS = "sas" | "sas-env" | "sas-file";
    /// The file with the trusted certificate authorities. It is read for each connection.
    CA_FILE = "ca-file", default "the system's";
    /// The time limit for connecting, creating the container and getting an Entra token. Unless it is set, the first
    /// token gets 20 s.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// `lease`: a lock is a blob lease. `etag`: a lock is the content of a blob, which adds reader-writer locks,
    /// semaphores and holds across steps. The two don't exclude each other.
    LOCKING = "locking", default "`lease`";
    /// How lock names become blob names: `dotnet`, `strict` or `exact`. Not with `locking=etag`.
    NAMES = "names", default "`dotnet`";
    /// A prefix for all blob names, such as `locks/`.
    PREFIX = "prefix";
    /// Makes the default lease infinite. Then only a force release frees the lock of a dead process. Not with
    /// `locking=etag`.
    INFINITE_LEASE = "infinite-lease", default "`false`";
    /// Creates the container if it is missing.
    CREATE_CONTAINER = "create-container", default "`false`";
    /// Keeps the blobs of released locks, so that the next holder doesn't have to create them. Not with `locking=etag`.
    KEEP_BLOBS = "keep-blobs", default "`false`";
}

impl AzureBlob {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists the accepted forms and options.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<AzureBlob> {
    if !address.segments()?.is_empty() {
        return Err(Error::misconfigured("this azblob:// URL has a path")
            .with_advice("name only the container, and write a folder as a prefix: azblob://locks?prefix=app/"));
    }
    if address.url.port().is_some() || address.username()?.is_some() || address.password()?.is_some() {
        return Err(Error::misconfigured("this azblob:// URL has a port, a user or a password")
            .with_advice("use a URL such as azblob://locks?account=contoso, and name another server with endpoint=…"));
    }
    let container = address.hosts()?.pop().unwrap_or_default();
    if container.is_empty() {
        return Err(Error::misconfigured("this azblob:// URL names no container")
            .with_advice("use a URL such as azblob://locks?account=contoso"));
    }
    let query = &mut address.query;
    let advice = "leave it out, and name the host of the certificate in endpoint=…";
    query.refuse(&["cert-file", "key-file", "server-name"], "Azure Storage uses only the host name for TLS", advice)?;
    let advice = "give the account and its key (account, account-key-file), or use auth=entra";
    query.refuse(
        &["username", "password", "password-env", "password-file"],
        "an account has a key, not a password",
        advice,
    )?;
    let mut azure = with_credential(location(&container, query)?, query)?;
    match query.take_word(LOCKING).as_deref() {
        Some("etag") => azure = azure.etag_locking(true),
        Some("lease") | None => {}
        Some(_) => return Err(Error::misconfigured("the option 'locking' must be lease or etag")),
    }
    if let Some(rule) = query.take_names(NAMES)? {
        azure = azure.names(rule);
    }
    if let Some(prefix) = query.take(PREFIX) {
        azure = azure.prefix(prefix)?;
    }
    if query.take_bool(INFINITE_LEASE)?.unwrap_or(false) {
        azure = azure.infinite_lease();
    }
    if let Some(create) = query.take_bool(CREATE_CONTAINER)? {
        azure = azure.create_container(create);
    }
    if let Some(keep) = query.take_bool(KEEP_BLOBS)? {
        azure = azure.keep_blobs(keep);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        azure = azure.connect_timeout(limit);
    }
    if let Some(ca) = tls::authorities(query, CA_FILE)? {
        azure = azure.ca_from(move || ca.read());
    }
    Ok(azure)
}

/// Removes the options that locate the container from `query`, and returns settings for that container.
fn location(container: &str, query: &mut Query) -> Result<AzureBlob> {
    let account = query.take(ACCOUNT);
    let endpoint = query.take(ENDPOINT);
    let connection_string = secret::find(query, CONNECTION_STRING, None)?;
    let emulator = query.take_bool(EMULATOR)?.unwrap_or(false);
    match (connection_string, endpoint, account, emulator) {
        (Some(source), None, None, false) => from_connection_string(source, container),
        (None, Some(endpoint), account, false) => {
            let azure = AzureBlob::endpoint(&endpoint, container)?;
            Ok(match account {
                Some(account) => azure.account_name(&account),
                None => azure,
            })
        }
        (None, None, Some(account), false) => AzureBlob::account(&account, container),
        (None, None, None, true) => AzureBlob::emulator(container),
        (None, None, None, false) => AzureBlob::from_env(container),
        _ => Err(Error::misconfigured("the container's location is given more than once").with_advice(
            "give one of account, endpoint, connection-string and emulator (only account and endpoint can be combined)",
        )),
    }
}

/// Returns the settings from a connection string. The location is read only once, but the key or signature is reread
/// for each request.
fn from_connection_string(source: secret::Secret, container: &str) -> Result<AzureBlob> {
    let text = source.read()?;
    let azure = AzureBlob::connection_string(&text, container)?;
    let current = move || ConnectionString::parse(&source.read()?);
    let missing = |part| Error::misconfigured(format!("the connection string no longer contains {part}"));
    Ok(match ConnectionString::parse(&text)? {
        ConnectionString { emulator: false, key: Some(_), .. } => {
            azure.account_key_from(move || current()?.key.ok_or_else(|| missing("AccountKey")))
        }
        ConnectionString { emulator: false, sas: Some(_), .. } => {
            azure.sas_from(move || current()?.sas.ok_or_else(|| missing("SharedAccessSignature")))
        }
        _ => azure,
    })
}

/// Removes the account key, the signature or `auth=entra` from `query`, and sets it as the credential.
fn with_credential(azure: AzureBlob, query: &mut Query) -> Result<AzureBlob> {
    let key = secret::find(query, ACCOUNT_KEY, None)?;
    let sas = secret::find(query, SAS, None)?;
    let auth = query.take_word(AUTH);
    match (key, sas, auth.as_deref()) {
        // Validate the secret now, then read it again for each request, because its file may change.
        (Some(key), None, None) => Ok(azure.account_key(key.read()?)?.account_key_from(move || key.read())),
        (None, Some(sas), None) => Ok(azure.sas(sas.read()?)?.sas_from(move || sas.read())),
        (None, None, Some("entra")) => azure.entra(),
        (None, None, None) => Ok(azure),
        (None, None, Some(_)) => Err(Error::misconfigured("the option 'auth' must be entra")),
        _ => Err(Error::misconfigured("the credential is given more than once")
            .with_advice("give one of account-key, sas and auth=entra")),
    }
}

/// Returns where the leases of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let location = address.location("azblob", &[PREFIX]);
    let query = &mut address.query;
    let mut options = vec![
        ("account", query.take(ACCOUNT)),
        ("endpoint", query.take(ENDPOINT)),
        ("emulator", (query.take_bool(EMULATOR)? == Some(true)).then(String::new)),
    ];
    for (name, mut value) in query.take_all(CONNECTION_STRING) {
        if name == "connection-string" {
            // Keep the parts that name the account. The others may be secret.
            let names_account = |part: &&str| part.starts_with("accountname=") || part.starts_with("blobendpoint=");
            value = value.to_lowercase().split(';').map(str::trim).filter(names_account).collect();
        }
        options.push((name, Some(value)));
    }
    Ok(location.identity(options))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "aHVudGVyMg==";

    fn parsed(text: &str) -> Result<String> {
        let azure = AzureBlob::from_url(text)?;
        Ok(format!("{azure:?}"))
    }

    #[track_caller]
    fn assert_parses(text: &str, azure: Result<AzureBlob>) {
        assert_eq!(parsed(text).unwrap(), format!("{:?}", azure.unwrap()), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let account = || AzureBlob::account("contoso", "locks").unwrap();
        assert_parses("azblob://locks?account=contoso", Ok(account()));
        assert_parses(&format!("azblob://locks?account=contoso&account-key={KEY}"), account().account_key(KEY));
        assert_parses(
            "azblob://locks?account=contoso&sas=sv%3D1%26sp%3Drwd%26sig%3Dx",
            account().sas("sv=1&sp=rwd&sig=x"),
        );
        assert_parses("azblob://locks?account=contoso&locking=lease", Ok(account()));
        assert_parses("azblob://locks?account=contoso&locking=etag", Ok(account().etag_locking(true)));
        assert_parses("azblob://locks?emulator=true", AzureBlob::emulator("locks"));
        let endpoint = AzureBlob::endpoint("http://127.0.0.1:1/acc", "locks");
        assert_parses("azblob://locks?endpoint=http://127.0.0.1:1/acc", endpoint.clone());
        assert_parses(
            "azblob://locks?endpoint=http://127.0.0.1:1/acc&account=x",
            endpoint.map(|azure| azure.account_name("x")),
        );
        let text = format!("AccountName%3Dcontoso%3BAccountKey%3D{}", KEY.replace('=', "%3D"));
        assert_parses(&format!("azblob://locks?connection-string={text}"), account().account_key(KEY));
        assert_parses(
            "azblob://locks?account=contoso&prefix=a/&names=strict&keep-blobs=true&create-container=true&infinite-lease=true",
            account().prefix("a/").map(|azure| {
                azure.names(pilotman_core::NameRule::Strict).keep_blobs(true).create_container(true).infinite_lease()
            }),
        );
    }

    #[test]
    fn invalid_urls_are_explained_without_secrets() {
        for (text, expected) in [
            ("azblob://?account=contoso", "names no container"),
            ("azblob://locks/folder?account=contoso", "prefix"),
            ("azblob://Locks?account=contoso", "container"),
            ("azblob://contoso:hunter2@locks", "endpoint="),
            ("azblob://locks:10000?account=contoso", "endpoint="),
            ("azblob://locks?account=con-toso", "account"),
            ("azblob://locks?account=contoso&endpoint=hunter2", "not a URL"),
            ("azblob://locks?account=contoso&emulator=true", "more than once"),
            ("azblob://locks?account=contoso&account-key=hunter2!", "base 64"),
            ("azblob://locks?account=contoso&account-key=aHVudGVyMg==&sas=sv%3D1%26sig%3Dhunter2", "more than once"),
            ("azblob://locks?account=contoso&sas=hunter2", "shared access signature"),
            ("azblob://locks?account=contoso&auth=hunter2", "entra"),
            ("azblob://locks?account=contoso&locking=hunter2", "lease or etag"),
            ("azblob://locks?account=contoso&password=hunter2", "account-key-file"),
            ("azblob://locks?account=contoso&server-name=x", "endpoint"),
            ("azblob://locks?account=contoso&acount-key=hunter2", "account-key"),
            ("azblob://locks?account=contoso&prefix=/hunter2", "prefix"),
            ("azblob://locks?account=contoso&account-key-file=/nowhere/x", "account-key-file"),
            ("azblob://locks?connection-string=AccountName%3Dcontoso%3BAccountKey%3Dhunter2!", "base 64"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
            assert!(!error.contains("hunter2") && !error.contains("aHVudGVyMg"), "{error}");
        }
    }
}
