//! Parses `etcd://` URLs.

use std::sync::Arc;

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD};
use pilotman_core::address::{Address, UrlFormat, tls};
use pilotman_core::{Error, Result};

use crate::{Etcd, EtcdBackend};

/// The forms and options of `etcd://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "etcd",
    schemes: &["etcd", "etcds"],
    forms: &[
        (
            "etcd://[USER:PASSWORD@]HOST[:PORT],…[/PREFIX]",
            "The members of one cluster. The default port is 2379. All keys start with `/PREFIX/`.",
        ),
        ("etcds://…", "The same with TLS. The certificate must come from a trusted authority and match the host name."),
    ],
    options: &[LOGIN_OPTIONS, OPTIONS],
    parse: Address::parse_with_hosts,
    create: |address| Ok(Arc::new(EtcdBackend::new(read(address)?))),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The file with the trusted certificate authorities, in PEM or DER. The TLS files are read again for each
    /// connection.
    CA_FILE = "ca-file", default "the system's";
    /// The file with the client's certificate.
    CERT_FILE = "cert-file";
    /// The file with the key of that certificate.
    KEY_FILE = "key-file";
    /// The name in the certificates of all members.
    SERVER_NAME = "server-name", default "each host";
    /// The time limit for connecting to one member.
    /// The default excludes DNS lookups, which get 7.5 s each.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
}

impl Etcd {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or an option such as `lease` that configures the locks
    /// rather than the backend.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<Etcd> {
    let hosts = address.hosts()?;
    if hosts == [""] {
        return Err(Error::misconfigured("this etcd:// URL names no host")
            .with_advice("use a URL such as etcd://etcd1,etcd2,etcd3/app"));
    }
    let mut etcd = Etcd::hosts(&hosts)?;
    address.check_path_after_hosts()?;
    let segments = address.segments()?;
    if !segments.is_empty() {
        etcd = etcd.prefix(format!("/{}/", segments.join("/")));
    }
    if address.url.scheme() == "etcds" {
        etcd = etcd.tls();
    }
    let user = address.username()?;
    let password = address.password()?;
    let query = &mut address.query;
    match (secret::take_username(query, user)?, secret::find(query, PASSWORD, password)?) {
        (Some(user), Some(password)) => {
            // Report an unreadable password file or variable now, not at the first connection.
            password.read()?;
            etcd = etcd.login_with(user, move || password.read());
        }
        (None, None) => {}
        _ => {
            return Err(Error::misconfigured("user and password must be set together")
                .with_advice("use a URL such as etcd://user:password@etcd1,etcd2, or set password-file"));
        }
    }
    match query.take_duration(CONNECT_TIMEOUT)? {
        Some(limit) if limit.is_zero() => {
            return Err(Error::misconfigured("connect-timeout must be greater than zero"));
        }
        Some(limit) => etcd = etcd.connect_timeout(limit),
        None => {}
    }

    let is_encrypted = etcd.tls.is_some();
    if let Some(name) = query.take(SERVER_NAME) {
        etcd = etcd.server_name(name);
    }
    if let Some(authorities) = tls::authorities(query, CA_FILE)? {
        etcd = etcd.ca_from(move || authorities.read());
    }
    if let Some(identity) = tls::identity(query, CERT_FILE, KEY_FILE)? {
        etcd = etcd.client_certificate_from(move || identity.read());
    }
    if etcd.tls.is_some() && !is_encrypted {
        return Err(Error::misconfigured("this URL has TLS options, but its scheme doesn't use TLS")
            .with_advice("write etcds:// instead of etcd://"));
    }
    Ok(etcd)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn urls_match_typed_options() {
        let host = || Etcd::hosts(["h:2379"]).unwrap();
        for (url, etcd) in [
            ("etcd://h/", host()),
            ("etcd://a:1,b,[::1]:3/x/y", Etcd::hosts(["a:1", "b", "[::1]:3"]).unwrap().prefix("/x/y/")),
            ("etcd://me:hunter2@h/x/", host().prefix("/x/").login("me", "")),
            ("ETCDS://h?connect-timeout=1s", host().tls().connect_timeout(Duration::from_secs(1))),
            ("etcds://h?server-name=etcd", host().server_name("etcd")),
        ] {
            assert_eq!(format!("{:?}", Etcd::from_url(url).unwrap()), format!("{etcd:?}"), "{url}");
        }
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (url, expected) in [
            ("etcd://", "names no host"),
            ("etcd://me@h", "must be set together"),
            ("etcd://me:hunter2@h?server-name=x", "etcds://"),
            ("etcds://h?ca-file=/nowhere/x", "ca-file"),
            ("etcds://h?cert-file=/nowhere/x", "cert-file and key-file must be set together"),
            ("etcd://h?connect-timeout=0s", "greater than zero"),
        ] {
            let error = Etcd::from_url(url).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{url}: {error}");
        }
    }
}
