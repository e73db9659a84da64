//! The options of the MySQL backend.

use std::fmt;

use pilotman_connect::{Certificates, ConnectTimeout, Host, Source, host_and_port};
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::{ObjectNames, SessionOptions, option_setters};

/// The default port of MySQL and MariaDB.
const DEFAULT_PORT: u16 = 3306;
const OBJECT_NAMES: ObjectNames = pilotman_session::unstable::table::MYSQL.names;

/// How connections are encrypted, and what is checked. Unix sockets are never encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TlsMode {
    /// No encryption.
    Disable,
    /// Encrypts if the server supports it, and accepts any certificate.
    #[default]
    Prefer,
    /// Requires encryption. If a certificate authority is set, checks the certificate as [`Self::VerifyFull`] does.
    /// Otherwise accepts any certificate.
    Require,
    /// Requires encryption, and a certificate issued by a trusted authority for this host or [`MySql::tls_name`].
    VerifyFull,
    /// Requires encryption, and a certificate issued by an authority in [`MySql::ca`]. On Unix, the host name in the
    /// certificate is not checked. Without such an authority, this is [`Self::VerifyFull`].
    VerifyCa,
}

/// What owns a hold on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Scope {
    /// A session, which carries many holds.
    #[default]
    Session,
    /// A lease in a table, which occupies no connection and survives a restart. These locks don't exclude those of
    /// another scope.
    Lease,
}

/// Options for a [`MySqlBackend`](crate::MySqlBackend): the servers, and how to use them.
///
/// ```
/// use pilotman_mysql::{MySql, TlsMode};
///
/// # fn main() -> pilotman_core::Result<()> {
/// let mysql = MySql::hosts(["db1.example:3306", "db2.example"])?.user("app").password("s3cret").database("shop");
/// let mysql = mysql.tls(TlsMode::VerifyFull);
/// # let _ = mysql;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct MySql {
    pub(crate) hosts: Vec<Host>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Source<String>>,
    pub(crate) database: Option<String>,
    pub(crate) application_name: String,
    pub(crate) tls: TlsMode,
    /// Whether the user has set `tls`. If not, an authority implies a mode.
    has_tls_mode: bool,
    pub(crate) tls_name: Option<String>,
    pub(crate) certificates: Certificates,
    pub(crate) connect_timeout: ConnectTimeout,
    pub(crate) scope: Scope,
    pub(crate) has_chosen_scope: bool,
    pub(crate) trusts_proxy: bool,
    pub(crate) names: NameRule,
    pub(crate) prefix: String,
    pub(crate) token_table: String,
    pub(crate) record_table: String,
    pub(crate) lock_table: Option<String>,
    pub(crate) sessions: SessionOptions,
}

fn parse_host(text: &str) -> Result<Host> {
    let invalid = |why: &str| {
        // Don't quote the text, which may be a misplaced password.
        Error::misconfigured(format!("the MySQL host {why}"))
            .with_advice("write it as in db.example, db.example:3306, [::1]:3306, or as the path of a socket")
    };
    if text.starts_with('/') {
        return if text.contains('\0') {
            Err(invalid("is not a valid socket path"))
        } else {
            Ok(Host::Unix(text.to_owned()))
        };
    }
    let (host, port) = host_and_port(text, DEFAULT_PORT).map_err(invalid)?;
    Ok(Host::Tcp(host.to_owned(), port))
}

impl MySql {
    /// Returns options for the server on this host: `db.example`, `db.example:3306`, `[::1]:3306` or the path of a Unix
    /// socket.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the host is invalid.
    pub fn host(host: impl AsRef<str>) -> Result<Self> {
        Self::hosts([host])
    }

    /// Returns options for several servers, one of which accepts writes. They are tried in turn, and read-only ones are
    /// skipped. Each server has its own locks, so there must never be two that accept writes.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if there is no host, or one is invalid.
    pub fn hosts(hosts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let hosts = hosts.into_iter().map(|host| parse_host(host.as_ref())).collect::<Result<Vec<_>>>()?;
        if hosts.is_empty() {
            return Err(Error::misconfigured("no MySQL host is set"));
        }
        Ok(Self {
            hosts,
            user: None,
            password: None,
            database: None,
            application_name: "pilotman".to_owned(),
            tls: TlsMode::default(),
            has_tls_mode: false,
            tls_name: None,
            certificates: Certificates::default(),
            connect_timeout: ConnectTimeout::default(),
            scope: Scope::default(),
            has_chosen_scope: false,
            trusts_proxy: false,
            names: NameRule::default(),
            prefix: String::new(),
            token_table: "pilotman_fencing_token".to_owned(),
            record_table: "pilotman_record".to_owned(),
            lock_table: None,
            sessions: SessionOptions::default(),
        })
    }

    option_setters! {
        /// Sets the user. Default: the environment variable `USER` or `LOGNAME`, or `root` if neither is set.
        user,
        /// Sets the database that contains the fencing token table. Locks don't depend on it: they belong to the whole
        /// server. Default: none.
        database,
        /// Sets the name that the server shows for the sessions (`program_name` in
        /// `performance_schema.session_connect_attrs`). Default: `pilotman`. Servers see the name only on connections
        /// without TLS, because the driver sends it too late on encrypted connections.
        application_name,
        /// Sets the name that the server's certificate must have. Default: the host.
        tls_name,
        /// Sets the client's certificate and its key, in PEM.
        client_certificate,
        /// Sets a function that returns the certificate and key for [`Self::client_certificate`]. It is called for each
        /// new connection, and must not block for long.
        client_certificate_from,
        /// Sets the time limit for connecting to one host, including all its addresses, TLS and login.
        /// Default: 5 s, plus up to 7.5 s for a DNS lookup. A limit that you set includes the lookup.
        connect_timeout,
        /// Sets how names are mapped to `GET_LOCK` names. Default: [`NameRule::DotNet`].
        names,
        /// Sets a prefix for all names, which is added before they are mapped. Use it to separate applications, because
        /// all databases of a server share its locks. Default: none.
        prefix,
        /// Sets the session limits and timeouts. Sessions with holds are checked four times a second regardless of the
        /// heartbeat, because the driver doesn't report a closed connection by itself.
        sessions,
    }

    /// Sets how connections are encrypted. Default: [`TlsMode::VerifyCa`] if an [authority](Self::ca) is set, and
    /// otherwise [`TlsMode::Prefer`].
    pub fn tls(mut self, mode: TlsMode) -> Self {
        self.tls = mode;
        self.has_tls_mode = true;
        self
    }

    /// Sets the trusted certificate authorities, in PEM. They replace those of the system. On Unix, a server whose own
    /// certificate is among them is trusted, whatever its name and issuer.
    pub fn ca(self, pem: impl AsRef<[u8]>) -> Self {
        self.with_authorities(Source::given(pem.as_ref().to_vec()))
    }

    /// Sets a function that returns the authorities for [`Self::ca`]. It is called for each new connection, and must
    /// not block for long.
    pub fn ca_from(self, source: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        self.with_authorities(Source::asked(source))
    }

    fn with_authorities(mut self, authorities: Source<Vec<u8>>) -> Self {
        self.certificates.authorities = Some(authorities);
        // A user who names an authority expects a check, as from the `mysql` client.
        if !self.has_tls_mode {
            self.tls = TlsMode::VerifyCa;
        }
        self
    }

    /// Sets the password, in UTF-8. Default: none.
    pub fn password(mut self, password: impl AsRef<str>) -> Self {
        self.password = Some(Source::given(password.as_ref().to_owned()));
        self
    }

    /// Sets a function that returns the password. It is called for each new session, so the password can be rotated
    /// without losing locks. It must not block for long.
    pub fn password_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.password = Some(Source::asked(source));
        self
    }

    /// Sets what owns a hold on the server. Default: [`Scope::Session`], but the first grant then fails if somebody
    /// holds its name on the lock table.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self.has_chosen_scope = true;
        self
    }

    /// Sets whether to accept a proxy. The proxy must give each connection its own server session, always on the same
    /// server. By default, a proxy is rejected if it is detected.
    pub fn trust_proxy(mut self, trust: bool) -> Self {
        self.trusts_proxy = trust;
        self
    }

    /// Sets the fencing token table, as `table` or `database.table`. The backend creates it on first use. Default:
    /// `pilotman_fencing_token`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn token_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.token_table = OBJECT_NAMES.check("table", name.into())?;
        Ok(self)
    }

    /// Sets the table that stores election and scheduled job records, as `name` or `database.name`. The backend creates
    /// it on the first write. All participants of an election or a job must use the same table. Default:
    /// `pilotman_record`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn record_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.record_table = OBJECT_NAMES.check("table", name.into())?;
        Ok(self)
    }

    /// Sets the table of [`Scope::Lease`], as `name` or `database.name`. The first write creates it. All users of a lock
    /// must use the same table. Default: `pilotman_lock`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn lock_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.lock_table = Some(OBJECT_NAMES.check("table", name.into())?);
        Ok(self)
    }

    /// Returns the user name for the login.
    pub(crate) fn user_name(&self) -> String {
        let os_user = || ["USER", "LOGNAME"].iter().find_map(|name| std::env::var(name).ok());
        self.user.clone().or_else(os_user).unwrap_or_else(|| "root".to_owned())
    }

    /// Returns the quoted name of the token table for SQL.
    pub(crate) fn quoted_token_table(&self) -> String {
        OBJECT_NAMES.quote(&self.token_table)
    }

    /// Returns the quoted name of the record table for SQL.
    pub(crate) fn quoted_record_table(&self) -> String {
        OBJECT_NAMES.quote(&self.record_table)
    }
}

impl fmt::Debug for MySql {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MySql")
            .field("hosts", &self.hosts)
            .field("user", &self.user)
            .field("password", &self.password)
            .field("database", &self.database)
            .field("tls", &self.tls)
            .field("scope", &self.scope)
            .field("names", &self.names)
            .field("sessions", &self.sessions)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read() {
        let tcp = |host: &str, port| Host::Tcp(host.to_owned(), port);
        for (text, host) in [
            ("h", tcp("h", 3306)),
            ("h:1", tcp("h", 1)),
            ("[::1]:7", tcp("::1", 7)),
            ("::1", tcp("::1", 3306)),
            ("/run/mysqld/mysqld.sock", Host::Unix("/run/mysqld/mysqld.sock".into())),
        ] {
            assert_eq!(parse_host(text).unwrap(), host, "{text}");
        }
        for invalid in ["", ":1", "h:", "h:x", "h:0", "h:70000", "[::1]x", "u@h", "a b", "h/db", "/a\0"] {
            let error = parse_host(invalid).unwrap_err();
            assert!(error.to_string().contains("write it as in"), "{invalid}: {error}");
        }
    }

    #[test]
    fn password_is_not_shown() {
        let mysql = MySql::host("h").unwrap().password("hunter2");
        assert!(!format!("{mysql:?}").contains("hunter2"));
    }

    #[test]
    fn table_names_are_quoted_or_refused() {
        let named = |name: &str| MySql::host("h").unwrap().token_table(name);
        assert_eq!(named("a.b-c").unwrap().quoted_token_table(), "`a`.`b-c`");
        for invalid in ["", "a.", "a.b.c", "a`b", "a\0", "ä", "a b"] {
            assert!(named(invalid).is_err(), "{invalid}");
        }
    }
}
