//! Backend options: hosts, timeouts, authentication and TLS.

pub(crate) mod acl;
pub(crate) mod host;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use pilotman_connect::{Certificates, Source};
use pilotman_core::{Error, NameRule, Result};
use rustls::pki_types::ServerName;
use zookeeper_client::TlsDynamicCerts;

use crate::naming::layout::Layout;
use crate::naming::path;
use crate::options::acl::AccessControl;
use crate::options::host::Host;

/// The address of a ZooKeeper ensemble, and the options of its locks.
///
/// ```
/// use std::time::Duration;
/// use pilotman_zookeeper::ZooKeeper;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let zookeeper = ZooKeeper::hosts(["zk1.example", "zk2.example", "zk3.example:2181"])?.chroot("/app")?;
/// let zookeeper = zookeeper.session_timeout(Duration::from_secs(10)).digest("app", "s3cret");
/// # let _ = zookeeper;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct ZooKeeper {
    pub(crate) hosts: Vec<Host>,
    pub(crate) chroot: Option<String>,
    pub(crate) directory: String,
    pub(crate) session_timeout: Duration,
    pub(crate) connect_timeout: Duration,
    pub(crate) idle_timeout: Duration,
    pub(crate) layout: Layout,
    pub(crate) names: NameRule,
    pub(crate) assume_path_exists: bool,
    pub(crate) auth: Vec<(String, Source<Vec<u8>>)>,
    pub(crate) sasl: Option<(String, Source<Vec<u8>>)>,
    pub(crate) acl: Vec<AccessControl>,
    pub(crate) tls: Option<Tls>,
}

/// The options for TLS.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tls {
    pub(crate) certificates: Certificates,
    /// The name to verify each member's certificate against, instead of its host name.
    pub(crate) server_name: Option<String>,
    /// The driver's copy of the certificates, reloaded while it is disconnected.
    pub(crate) driver_certificates: Arc<OnceLock<TlsDynamicCerts>>,
}

impl Tls {
    /// Returns the name that the certificate of this member must have.
    pub(crate) fn name_of(&self, host: &Host) -> Result<ServerName<'static>> {
        ServerName::try_from(self.server_name.as_ref().unwrap_or(&host.name).clone()).map_err(|_| {
            Error::misconfigured("the name of the server is not valid for TLS")
                .with_advice("set server-name to a host name or address in its certificate")
        })
    }
}

impl ZooKeeper {
    /// The shortest lease. A shorter one leaves no time for renewals on a real network.
    pub const SHORTEST_LEASE: Duration = Duration::from_millis(100);
    /// The shortest session timeout.
    pub const SHORTEST_SESSION: Duration = Duration::from_millis(500);
    /// The longest session timeout.
    pub const LONGEST_SESSION: Duration = Duration::from_secs(24 * 60 * 60);

    /// Uses one server: `zk.example`, `zk.example:2181` or `[::1]:2181`.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an invalid host.
    pub fn host(host: impl AsRef<str>) -> Result<Self> {
        Self::hosts([host])
    }

    /// Uses the members of an ensemble. At least one must be reachable.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an empty list or an invalid host.
    pub fn hosts(hosts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let hosts = hosts.into_iter().map(|host| Host::parse(host.as_ref())).collect::<Result<Vec<_>>>()?;
        if hosts.is_empty() {
            return Err(Error::misconfigured("the list of ZooKeeper hosts is empty"));
        }
        Ok(Self {
            hosts,
            chroot: None,
            directory: "/".to_owned(),
            session_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(60),
            layout: Layout::default(),
            names: NameRule::default(),
            assume_path_exists: false,
            auth: Vec::new(),
            sasl: None,
            acl: vec![AccessControl::everybody()],
            tls: None,
        })
    }

    /// Sets the root of all paths, such as `/app`. The node must exist. Default: none.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an invalid path, or one with a comma.
    pub fn chroot(mut self, path: impl Into<String>) -> Result<Self> {
        let path = path::checked(path.into(), "chroot")?;
        // The driver splits its connection string at each comma, and would take a part of the path for a host.
        if path.contains(',') {
            return Err(Error::misconfigured("the ZooKeeper chroot must not contain a comma")
                .with_advice("write the chroot once, after the last host: zk1,zk2,zk3/app"));
        }
        self.chroot = (path != "/").then_some(path);
        Ok(self)
    }

    /// Sets the parent node of the locks, below the chroot. The backend creates it, unless [`Self::assume_path_exists`]
    /// is set. Default: `/`.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an invalid path.
    pub fn directory(mut self, path: impl Into<String>) -> Result<Self> {
        self.directory = path::checked(path.into(), "directory")?;
        Ok(self)
    }

    /// Sets how long the ensemble keeps a silent session and its locks. This is also the default lease and the longest
    /// one. Servers allow 4 to 40 s unless configured otherwise. Default: 10 s.
    pub fn session_timeout(mut self, timeout: Duration) -> Self {
        // The protocol counts whole milliseconds, and the servers must not grant less than `timeout`.
        let millis = timeout.as_nanos().div_ceil(1_000_000);
        self.session_timeout = Duration::from_millis(millis.try_into().unwrap_or(u64::MAX));
        self
    }

    /// Sets the time limit for opening a session. Default: 5 s.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets how long an unused session stays open. A value below a tenth of the session timeout is raised to that
    /// tenth. After the session closes, the next acquire opens a new one. Default: 60 s.
    pub fn idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = timeout;
        self
    }

    /// Sets the layout of nodes. Default: [`Layout::DotNet`].
    pub fn layout(mut self, layout: Layout) -> Self {
        self.layout = layout;
        self
    }

    /// Sets the rule that maps lock names to node names. Default: [`NameRule::DotNet`].
    pub fn names(mut self, rule: NameRule) -> Self {
        self.names = rule;
        self
    }

    /// If `true`, the node of each lock must exist, and the backend neither creates nor deletes it. Default: `false`.
    pub fn assume_path_exists(mut self, assume: bool) -> Self {
        self.assume_path_exists = assume;
        self
    }

    /// Adds credentials for one of the servers' authentication schemes. The client sends all credentials in order.
    pub fn auth(mut self, scheme: impl Into<String>, secret: impl AsRef<[u8]>) -> Self {
        self.auth.push((scheme.into(), Source::given(secret.as_ref().to_vec())));
        self
    }

    /// Authenticates with the scheme `digest`. This scheme sends the password in plain text, so use TLS.
    pub fn digest(self, user: &str, password: &str) -> Self {
        self.auth("digest", format!("{user}:{password}"))
    }

    /// Authenticates with the scheme `digest`, and calls `password` for each new session.
    pub fn digest_with(mut self, user: &str, password: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        let user = user.to_owned();
        let secret = Source::asked(move || Ok(format!("{user}:{}", password()?).into_bytes()));
        self.auth.push(("digest".to_owned(), secret));
        self
    }

    /// Authenticates with SASL `DIGEST-MD5`, and calls `password` for each new session.
    pub fn sasl_digest_md5_with(
        mut self,
        user: impl Into<String>,
        password: impl Fn() -> Result<String> + Send + Sync + 'static,
    ) -> Self {
        self.sasl = Some((user.into(), Source::asked(move || Ok(password()?.into_bytes()))));
        self
    }

    /// Authenticates each connection with SASL `DIGEST-MD5`. The servers need a JAAS section `Server` with
    /// `DigestLoginModule`. An eavesdropper can try to guess the password, so use TLS.
    pub fn sasl_digest_md5(mut self, user: impl Into<String>, password: impl AsRef<str>) -> Self {
        self.sasl = Some((user.into(), Source::given(password.as_ref().as_bytes().to_vec())));
        self
    }

    /// Sets the access control list of new nodes. Default: [`AccessControl::everybody`].
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` for an empty list.
    pub fn acl(mut self, entries: impl IntoIterator<Item = AccessControl>) -> Result<Self> {
        self.acl = entries.into_iter().collect();
        if self.acl.is_empty() {
            Err(Error::misconfigured("the access control list is empty, so nobody could use a lock")
                .with_advice("leave it out, or give it an entry such as auth::cdrwa"))
        } else {
            Ok(self)
        }
    }

    /// Enables TLS. The server's certificate must match the host name and be issued by a CA that the system trusts.
    pub fn tls(mut self) -> Self {
        self.tls.get_or_insert_default();
        self
    }

    /// Enables TLS, and trusts these PEM certificates instead of the system CAs. If a server's own certificate is
    /// among them, its host name is not checked.
    pub fn ca(mut self, pem: impl AsRef<[u8]>) -> Self {
        self.tls.get_or_insert_default().certificates.authorities = Some(Source::given(pem.as_ref().to_vec()));
        self
    }

    /// Enables TLS, and loads the CA certificates from `source` before each new connection. `source` must not block for
    /// long.
    pub fn ca_from(mut self, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        self.tls.get_or_insert_default().certificates.authorities = Some(Source::asked(source));
        self
    }

    /// Enables TLS with this client certificate and its key, both in PEM.
    pub fn client_certificate(self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        let identity = (certificate.as_ref().to_vec(), key.as_ref().to_vec());
        self.client_certificate_from(move || Ok(identity.clone()))
    }

    /// Enables TLS, and calls `source` for the client certificate and its key before each new connection. `source`
    /// must not block for long.
    pub fn client_certificate_from(
        mut self,
        source: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
    ) -> Self {
        self.tls.get_or_insert_default().certificates.client = Some(Source::asked(source));
        self
    }

    /// Enables TLS, and verifies each member's certificate against this name instead of its host name.
    ///
    /// The driver can verify a certificate only against the host that it connects to. So with this option, the driver
    /// connects to a tunnel on a loopback port of this process, and the tunnel verifies the member's certificate.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.tls.get_or_insert_default().server_name = Some(name.into());
        self
    }

    /// Validates the options.
    pub(crate) fn check(&self) -> Result<()> {
        if self.session_timeout < Self::SHORTEST_SESSION || self.session_timeout > Self::LONGEST_SESSION {
            let [timeout, min, max] = [self.session_timeout, Self::SHORTEST_SESSION, Self::LONGEST_SESSION]
                .map(pilotman_core::unstable::spell_duration);
            return Err(Error::misconfigured(format!(
                "the session timeout of {timeout} is not between {min} and {max}"
            )));
        }
        if let Some(tls @ Tls { server_name: Some(_), .. }) = &self.tls {
            self.hosts.iter().try_for_each(|host| tls.name_of(host).map(drop))?;
        }
        if self.connect_timeout.is_zero() {
            return Err(Error::misconfigured("the connect timeout must not be zero"));
        }
        Ok(())
    }
}

impl fmt::Debug for ZooKeeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hosts: Vec<String> = self.hosts.iter().map(ToString::to_string).collect();
        let schemes: Vec<&str> = self.auth.iter().map(|(scheme, _)| scheme.as_str()).collect();
        f.debug_struct("ZooKeeper")
            .field("hosts", &hosts)
            .field("chroot", &self.chroot)
            .field("directory", &self.directory)
            .field("session_timeout", &self.session_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("idle_timeout", &self.idle_timeout)
            .field("layout", &self.layout)
            .field("names", &self.names)
            .field("assume_path_exists", &self.assume_path_exists)
            .field("auth", &schemes)
            .field("sasl", &self.sasl.is_some())
            .field("acl", &self.acl)
            .field("tls", &self.tls.is_some())
            .field("server_name", &self.tls.as_ref().and_then(|tls| tls.server_name.as_ref()))
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_shown() {
        let zookeeper = ZooKeeper::host("h").unwrap().digest("me", "hunter2").client_certificate("c", "hunter2");
        let zookeeper = zookeeper.sasl_digest_md5("me", "hunter2");
        assert!(!format!("{zookeeper:?}").contains("hunter2"));
    }

    #[test]
    fn bad_options_are_refused() {
        let host = || ZooKeeper::host("h").unwrap();
        assert!(ZooKeeper::hosts(Vec::<String>::new()).is_err());
        assert!(host().chroot("app").is_err() && host().chroot("/app/").is_err());
        assert!(host().directory("/a//b").is_err());
        assert!(host().acl([]).is_err());
        assert!(host().session_timeout(Duration::ZERO).check().is_err());
        assert!(host().session_timeout(Duration::MAX).check().is_err());
        assert!(host().connect_timeout(Duration::ZERO).check().is_err());
        assert!(host().server_name("a b").check().is_err());
        assert!(host().check().is_ok());
    }
}
