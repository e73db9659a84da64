//! Parses `oracle://` URLs.

use std::sync::Arc;

use pilotman_connect::Source;
use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD, Secret};
use pilotman_core::address::{Address, Query, UrlFormat};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};
use pilotman_session::{SESSION_OPTIONS, take_sessions};

use crate::options::wallet_without_tls_error;
use crate::{Oracle, OracleBackend};

/// The forms and options of `oracle://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "oracle",
    schemes: &["oracle"],
    forms: &[
        ("oracle://[USER[:PASSWORD]@]HOST[:PORT],…/SERVICE", "A service on one or several hosts."),
        ("oracle:///?connect-string=ALIAS&user=USER", "The database of a connect string."),
    ],
    options: &[LOGIN_OPTIONS, OPTIONS, SESSION_OPTIONS],
    parse: Address::parse_with_hosts,
    create: |address| Ok(Arc::new(OracleBackend::new(read(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// A percent-encoded descriptor or an alias from `tnsnames.ora`, instead of hosts, service and `tls`.
    CONNECT_STRING = "connect-string";
    /// Connects with `tcps://`.
    TLS = "tls", default "`true` with a `wallet`, else `false`";
    /// The directory of `ewallet.pem`, which has either certificate authorities or a client certificate with its key.
    WALLET = "wallet";
    /// The wallet's password, or the variable or file that contains it. A file is read for each session.
    WALLET_PASSWORD = "wallet-password" | "wallet-password-env" | "wallet-password-file";
    /// `thin` is the driver in Rust. `odpi` uses Oracle's client library and needs the feature `oracle-odpi`.
    DRIVER = "driver", default "`thin`";
    /// The time limit for connecting, including the login.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// The `MODULE` of the sessions in `V$SESSION`.
    APPLICATION_NAME = "application-name", default "`pilotman`";
    /// How lock names become `DBMS_LOCK` names: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// A prefix for all lock names. All users of a database share its locks.
    PREFIX = "prefix";
    /// `dotnet`: reader-writer locks use the layout of the .NET library.
    RW = "rw";
    /// The sequence of the fencing tokens: `NAME` or `SCHEMA.NAME`.
    TOKEN_SEQUENCE = "token-sequence", default "`PILOTMAN_FENCING_TOKEN`";
    /// The table for elections and jobs: `NAME` or `SCHEMA.NAME`. A `NAME` alone is in the sequence's schema.
    RECORD_TABLE = "record-table", default "`PILOTMAN_RECORD`";
}

impl Oracle {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<Oracle> {
    address.check_path_after_hosts()?;
    let hosts = address.hosts()?;
    let path = address.segments()?;
    let user = address.username()?;
    let password = address.password()?;
    let query = &mut address.query;
    let advice = "put the certificates into ewallet.pem, and set the option wallet to its directory";
    query.refuse(&["ca-file", "cert-file", "key-file"], "Oracle's drivers read certificates from a wallet", advice)?;
    let advice = "connect by the name that is in the certificate";
    query.refuse(&["server-name"], "Oracle's drivers check the certificate against the host name", advice)?;
    let tls = query.take_bool(TLS)?;
    let mut oracle = Oracle::new(connect_string(hosts, &path, tls, query)?)?;
    if let Some(user) = secret::take_username(query, user)? {
        oracle = oracle.user(user);
    }
    if let Some(password) = secret::find(query, PASSWORD, password)? {
        oracle.password = Some(source(password)?);
    }
    if let Some(directory) = query.take(WALLET) {
        if tls == Some(false) {
            return Err(wallet_without_tls_error());
        }
        oracle = oracle.wallet(directory);
    }
    if let Some(password) = secret::find(query, WALLET_PASSWORD, None)? {
        oracle.wallet_password = Some(source(password)?);
    }
    if let Some(name) = query.take(APPLICATION_NAME) {
        oracle = oracle.application_name(name);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        oracle = oracle.connect_timeout(limit);
    }
    if let Some(rule) = query.take_names(NAMES)? {
        oracle = oracle.names(rule);
    }
    if let Some(prefix) = query.take(PREFIX) {
        oracle = oracle.prefix(prefix);
    }
    if query.take_dotnet(RW)? {
        oracle = oracle.dotnet_rw(true);
    }
    if let Some(sequence) = query.take(TOKEN_SEQUENCE) {
        oracle = oracle.token_sequence(sequence)?;
    }
    if let Some(table) = query.take(RECORD_TABLE) {
        oracle = oracle.record_table(table)?;
    }
    match query.take_word(DRIVER).as_deref() {
        None => {}
        Some("thin") => oracle = oracle.client_library(false),
        Some("odpi") => oracle = oracle.client_library(true),
        Some(_) => {
            return Err(Error::misconfigured("the option 'driver' must be thin or odpi"));
        }
    }
    let sessions = take_sessions(query)?;
    Ok(oracle.sessions(sessions))
}

/// Returns the source of a secret. A file is read now, to report errors early, and again for each session, because its
/// contents can change.
fn source(secret: Secret) -> Result<Source<String>> {
    let value = secret.read()?;
    Ok(match secret {
        Secret::File(..) => Source::asked(move || secret.read()),
        _ => Source::given(value),
    })
}

/// Returns the option `connect-string`, or an Easy Connect string for the hosts and the service.
fn connect_string(hosts: Vec<String>, path: &[String], tls: Option<bool>, query: &mut Query) -> Result<String> {
    let explicit = query.take(CONNECT_STRING);
    let has_no_host = hosts.iter().all(String::is_empty);
    match (explicit, path) {
        (Some(explicit), []) if has_no_host && tls.is_none() => Ok(explicit),
        (Some(_), _) => Err(Error::misconfigured("connect-string can't be combined with a host, a service or tls")
            .with_advice("write it as in oracle:///?connect-string=ALIAS&user=app, and percent-encode ( and =")),
        (None, [service]) if !has_no_host => {
            let protocol = if tls == Some(true) { "tcps://" } else { "" };
            Ok(format!("{protocol}{}/{service}", hosts.join(",")))
        }
        _ => Err(Error::misconfigured("this oracle:// URL names no host or no service")
            .with_advice("write it as in oracle://app@db.example:1521/SHOP")),
    }
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let location = address.location("oracle", &[PREFIX, RW, WALLET]);
    Ok(location.identity([("connect-string", address.query.take(CONNECT_STRING))]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String> {
        let oracle = Oracle::from_url(text)?;
        Ok(describe(&oracle))
    }

    /// Formats the options with the connect string, which `Debug` hides.
    fn describe(oracle: &Oracle) -> String {
        format!("{} {oracle:?}", oracle.connect_string())
    }

    #[track_caller]
    fn assert_parses(text: &str, oracle: Oracle) {
        assert_eq!(parsed(text).unwrap(), describe(&oracle), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let oracle = |connect_string: &str| Oracle::new(connect_string).unwrap();
        assert_parses("oracle://h/S", oracle("h/S"));
        assert_parses("oracle://u@h:1/S", oracle("h:1/S").user("u"));
        assert_parses(
            "oracle://us%2Fer:p%40ss@h1:1,h2:2/s.example",
            oracle("h1:1,h2:2/s.example").user("us/er").password("x"),
        );
        assert_parses("oracle://u@h/S?tls=true&wallet=/w", oracle("tcps://h/S").user("u").wallet("/w"));
        assert_parses("oracle:///?connect-string=(DESCRIPTION%3D(X))&user=u", oracle("(DESCRIPTION=(X))").user("u"));
        assert_parses("oracle://h/S?rw=dotnet&driver=odpi", oracle("h/S").dotnet_rw(true).client_library(true));
        assert_parses("oracle://h/S?token-sequence=APP.T", oracle("h/S").token_sequence("APP.T").unwrap());
        assert_parses("oracle://h/S?record-table=T", oracle("h/S").record_table("T").unwrap());
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (text, expected) in [
            ("oracle://", "no host or no service"),
            ("oracle://h", "no host or no service"),
            ("oracle://h/a/b", "no host or no service"),
            ("oracle://h/S?connect-string=X", "can't be combined"),
            ("oracle:///?connect-string=a/b@c", "options of their own"),
            ("oracle://u@h/S?user=v", "given twice"),
            ("oracle://h/S?rw=x", "dotnet"),
            ("oracle://h/S?driver=oci", "odpi"),
            ("oracle://h/S?token-sequence=a%22b", "sequence"),
            ("oracle://h/S?record-table=a%27b", "invalid table name"),
            ("oracle://h/S?service=x", "connect-string"),
            ("oracle://h/S?ca-file=/x", "ewallet.pem"),
            ("oracle://h/S?server-name=x", "name that is in the certificate"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
