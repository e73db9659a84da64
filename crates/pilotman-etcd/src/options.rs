//! The typed options.

use std::time::Duration;

use pilotman_connect::{Certificates, ConnectTimeout, Host, Source, host_and_port};
use pilotman_core::{Error, Result};

const DEFAULT_PORT: u16 = 2379;

/// The members of an etcd cluster, and how to connect to them.
///
/// ```
/// use pilotman_etcd::Etcd;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let etcd = Etcd::hosts(["etcd1", "etcd2", "etcd3:2379"])?.prefix("/shop/").tls();
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Etcd {
    pub(crate) hosts: Vec<Host>,
    pub(crate) prefix: String,
    pub(crate) login: Option<(String, Source<String>)>,
    pub(crate) tls: Option<Certificates>,
    pub(crate) server_name: Option<String>,
    pub(crate) connect_timeout: ConnectTimeout,
}

impl Etcd {
    /// Uses these members of one cluster, each as `host` or `host:port`. The default port is 2379.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if there is no host, or an invalid one.
    pub fn hosts(hosts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let parse = |text: &str| match host_and_port(text, DEFAULT_PORT) {
            Ok((host, port)) => Ok(Host::Tcp(host.to_owned(), port)),
            Err(fault) => Err(Error::misconfigured(format!("a host of the etcd cluster {fault}"))
                .with_advice("write each member as host or host:port, without http://")),
        };
        let hosts = hosts.into_iter().map(|host| parse(host.as_ref())).collect::<Result<Vec<_>>>()?;
        if hosts.is_empty() {
            return Err(Error::misconfigured("no member of the etcd cluster is set"));
        }
        Ok(Self {
            hosts,
            prefix: String::new(),
            login: None,
            tls: None,
            server_name: None,
            connect_timeout: ConnectTimeout::default(),
        })
    }

    /// Puts `prefix` in front of all keys, exactly as it is written. The URL's path `/shop` means `/shop/`. Default:
    /// none.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Logs in as this user. Without TLS, the password is sent in plain text.
    pub fn login(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.login = Some((user.into(), Source::given(password.into())));
        self
    }

    /// Logs in as this user, and calls `password` for each login. The function must not block for long.
    pub fn login_with(
        mut self,
        user: impl Into<String>,
        password: impl Fn() -> Result<String> + Send + Sync + 'static,
    ) -> Self {
        self.login = Some((user.into(), Source::asked(password)));
        self
    }

    /// Enables TLS. A member's certificate must match its host name, and come from an authority that the system trusts.
    pub fn tls(mut self) -> Self {
        self.tls.get_or_insert_default();
        self
    }

    /// Enables TLS, and trusts the PEM certificates that `source` returns instead of the system's. It is called for
    /// each new connection, and must not block for long.
    pub fn ca_from(mut self, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        self.tls.get_or_insert_default().authorities = Some(Source::asked(source));
        self
    }

    /// Enables TLS, and presents the certificate and the key that `source` returns, both in PEM. It is called for each
    /// new connection, and must not block for long.
    pub fn client_certificate_from(
        mut self,
        source: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
    ) -> Self {
        self.tls.get_or_insert_default().client = Some(Source::asked(source));
        self
    }

    /// Enables TLS, and expects this name in each member's certificate instead of its host name.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self.tls()
    }

    /// Sets the time limit for connecting to one member, including the login.
    /// Default: 5 s, plus up to 7.5 s for a DNS lookup. A limit that you set includes the lookup.
    pub fn connect_timeout(mut self, limit: Duration) -> Self {
        self.connect_timeout = limit.into();
        self
    }

    /// Returns a key that checks read. It is never written.
    pub(crate) fn probe_key(&self) -> String {
        format!("{}pilotman:", self.prefix)
    }
}
