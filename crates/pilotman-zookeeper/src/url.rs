//! Parses `zookeeper://` URLs.

use std::sync::Arc;

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD};
use pilotman_core::address::{Address, Query, UrlFormat, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};

use crate::{AccessControl, Layout, ZooKeeper, ZooKeeperBackend};

/// The forms and options of `zookeeper://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "zookeeper",
    schemes: &["zookeeper", "zookeeper+tls"],
    forms: &[
        (
            "zookeeper://[USER:PASSWORD@]HOST[:PORT],…[/CHROOT]",
            "The members of an ensemble; one of them must be reachable. The default port is 2181. The node `CHROOT` \
             must exist.",
        ),
        (
            "zookeeper+tls://…",
            "The same with TLS. The certificate must come from a trusted authority and match the host name.",
        ),
    ],
    options: &[LOGIN_OPTIONS, OPTIONS],
    parse: Address::parse_with_hosts,
    create: |address| Ok(Arc::new(ZooKeeperBackend::new(read(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// How the user logs in: `digest` or `sasl-digest-md5`. With SASL, access control lists name the user as
    /// `sasl:user`.
    AUTH = "auth", default "`digest`";
    /// The file with the trusted certificate authorities, in PEM or DER. The TLS files are read again whenever a
    /// connection has ended.
    CA_FILE = "ca-file" | "tls-ca", default "the system's";
    /// The file with the client's certificate.
    CERT_FILE = "cert-file" | "tls-cert";
    /// The file with the key of that certificate.
    KEY_FILE = "key-file" | "tls-key";
    /// The name in the certificates of all members.
    SERVER_NAME = "server-name", default "each host";
    /// The parent node of the locks. It is created if it is missing.
    DIRECTORY = "directory", default "`/`";
    /// The session timeout, which is also the default lease and the longest one.
    SESSION_TIMEOUT = "session-timeout", default "10 s";
    /// The time limit for opening a session.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// How long an unused session stays open.
    IDLE_TIMEOUT = "idle-timeout", default "60 s";
    /// The layout of the nodes: `dotnet` or `curator`.
    LAYOUT = "layout", default "`dotnet`";
    /// How lock names become node names: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// Assumes that the nodes of the locks exist, and neither creates nor removes them.
    ASSUME_PATH_EXISTS = "assume-path-exists", default "`false`";
    /// The access control list of all new nodes, with commas between entries: `auth::cdrwa,x509:CN=web
    /// 1,O=Contoso:cdrwa`.
    ACL = "acl", default "`world:anyone:cdrwa`";
}

impl ZooKeeper {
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

fn read(address: &mut Address) -> Result<ZooKeeper> {
    address.check_path_after_hosts()?;
    let hosts = address.hosts()?;
    if hosts == [""] {
        return Err(Error::misconfigured("this zookeeper:// URL names no host")
            .with_advice("use a URL such as zookeeper://zk1,zk2,zk3/app"));
    }
    let mut zookeeper = ZooKeeper::hosts(hosts)?;
    let segments = address.segments()?;
    if !segments.is_empty() {
        zookeeper = zookeeper.chroot(format!("/{}", segments.join("/")))?;
    }
    let user = address.username()?;
    let password = address.password()?;
    let is_encrypted = address.url.scheme() == "zookeeper+tls";
    let query = &mut address.query;
    let user = secret::take_username(query, user)?;
    let is_sasl = match query.take_word(AUTH).as_deref() {
        None | Some("digest") => false,
        Some("sasl-digest-md5") => true,
        Some(_) => return Err(Error::misconfigured("the option 'auth' must be digest or sasl-digest-md5")),
    };
    match (user, secret::find(query, PASSWORD, password)?) {
        (Some(user), Some(password)) => {
            // Report an unreadable password file or variable now, not at the first connection.
            password.read()?;
            let password = move || password.read();
            zookeeper = if is_sasl {
                zookeeper.sasl_digest_md5_with(user, password)
            } else {
                zookeeper.digest_with(&user, password)
            };
        }
        (None, None) if is_sasl => {
            return Err(Error::misconfigured("SASL needs a user and a password")
                .with_advice("use a URL such as zookeeper://user:password@zk1,zk2?auth=sasl-digest-md5"));
        }
        (None, None) => {}
        _ => {
            return Err(Error::misconfigured("user and password must be set together")
                .with_advice("use a URL such as zookeeper://user:password@zk1,zk2, or set password-file"));
        }
    }
    if let Some(directory) = query.take(DIRECTORY) {
        zookeeper = zookeeper.directory(directory)?;
    }
    if let Some(timeout) = query.take_duration(SESSION_TIMEOUT)? {
        zookeeper = zookeeper.session_timeout(timeout);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        zookeeper = zookeeper.connect_timeout(limit);
    }
    if let Some(limit) = query.take_duration(IDLE_TIMEOUT)? {
        zookeeper = zookeeper.idle_timeout(limit);
    }
    if let Some(rule) = query.take_names(NAMES)? {
        zookeeper = zookeeper.names(rule);
    }
    if let Some(assume) = query.take_bool(ASSUME_PATH_EXISTS)? {
        zookeeper = zookeeper.assume_path_exists(assume);
    }
    match query.take_word(LAYOUT).as_deref() {
        None => {}
        Some("dotnet") => zookeeper = zookeeper.layout(Layout::DotNet),
        Some("curator") => zookeeper = zookeeper.layout(Layout::Curator),
        Some(_) => return Err(Error::misconfigured("the option 'layout' must be dotnet or curator")),
    }
    if let Some(entries) = query.take(ACL) {
        zookeeper = zookeeper.acl(AccessControl::parse_list(&entries)?)?;
    }
    with_tls(zookeeper, query, is_encrypted)
}

fn with_tls(mut zookeeper: ZooKeeper, query: &mut Query, is_encrypted: bool) -> Result<ZooKeeper> {
    let server_name = query.take(SERVER_NAME);
    let ca = tls::authorities(query, CA_FILE)?;
    let identity = tls::identity(query, CERT_FILE, KEY_FILE)?;
    if !is_encrypted {
        return match (ca, identity, server_name) {
            (None, None, None) => Ok(zookeeper),
            _ => Err(Error::misconfigured("this URL has TLS options, but its scheme doesn't use TLS")
                .with_advice("write zookeeper+tls:// instead of zookeeper://")),
        };
    }
    zookeeper = zookeeper.tls();
    if let Some(name) = server_name {
        zookeeper = zookeeper.server_name(name);
    }
    if let Some(ca) = ca {
        zookeeper = zookeeper.ca_from(move || ca.read());
    }
    Ok(match identity {
        Some(identity) => zookeeper.client_certificate_from(move || identity.read()),
        None => zookeeper,
    })
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let scheme = address.url.scheme().to_owned();
    let mut location = address.location(&scheme, &[LAYOUT, SERVER_NAME]);
    location.user.clear();
    Ok(location.identity([]))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn parsed(text: &str) -> Result<String> {
        let zookeeper = ZooKeeper::from_url(text)?;
        Ok(format!("{zookeeper:?}"))
    }

    #[track_caller]
    fn assert_parses(text: &str, zookeeper: ZooKeeper) {
        assert_eq!(parsed(text).unwrap(), format!("{zookeeper:?}"), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let host = |host: &str| ZooKeeper::host(host).unwrap();
        assert_parses("zookeeper://h", host("h"));
        assert_parses("zookeeper://h/", host("h"));
        assert_parses(
            "zookeeper://a:1,b,[::1]:3/x/y",
            ZooKeeper::hosts(["a:1", "b", "[::1]:3"]).unwrap().chroot("/x/y").unwrap(),
        );
        assert_parses("zookeeper://me:p%40ss@h", host("h").digest("me", "x"));
        assert_parses("zookeeper://me:p%40ss@h?auth=digest", host("h").digest("me", "x"));
        assert_parses("zookeeper://me:p%40ss@h?auth=sasl-digest-md5", host("h").sasl_digest_md5("me", "x"));
        assert_parses(
            "zookeeper://h?username=me&password=x&auth=SASL_DIGEST_MD5",
            host("h").sasl_digest_md5("me", "x"),
        );
        assert_parses("ZooKeeper+TLS://h", host("h").tls());
        assert_parses("zookeeper+tls://h?server-name=zk", host("h").server_name("zk"));
        assert_parses(
            "zookeeper://h?session-timeout=20s&connect-timeout=1s&directory=/l&layout=curator&acl=auth::cdrwa&idle-timeout=5m",
            host("h")
                .session_timeout(Duration::from_secs(20))
                .connect_timeout(Duration::from_secs(1))
                .idle_timeout(Duration::from_secs(300))
                .directory("/l")
                .unwrap()
                .layout(Layout::Curator)
                .acl([AccessControl::creator()])
                .unwrap(),
        );
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (text, expected) in [
            ("zookeeper://", "names no host"),
            ("zookeeper://h//a", "chroot"),
            ("zookeeper://me@h", "must be set together"),
            ("zookeeper://h?layout=x", "dotnet or curator"),
            ("zookeeper://me:hunter2@h?auth=kerberos", "digest or sasl-digest-md5"),
            ("zookeeper://h?auth=sasl-digest-md5", "a user and a password"),
            ("zookeeper://h?acl=hunter2", "scheme:id:permissions"),
            ("zookeeper://h?directory=x", "/app/locks"),
            ("zookeeper://h?tls-ca=/nowhere/x", "tls-ca"),
            ("zookeeper+tls://h?ca-file=/nowhere/x", "ca-file"),
            ("zookeeper+tls://h?tls-key=/nowhere/x", "tls-cert and tls-key must be set together"),
            ("zookeeper+tls://h?cert-file=/nowhere/x", "cert-file and key-file must be set together"),
            ("zookeeper://h?session-timeout=x", "duration"),
            ("zookeeper://h?server-name=x", "zookeeper+tls://"),
            ("zookeeper://h?chroot=/x", "session-timeout"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("hunter2"), "{text}: {error}");
        }
        assert!(
            URL_FORMAT.open("zookeeper://h?session-timeout=1ms").unwrap_err().to_string().contains("session timeout")
        );
    }
}
