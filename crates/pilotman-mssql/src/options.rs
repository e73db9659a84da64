//! The options of the SQL Server backend.

use std::fmt;
use std::sync::Arc;

use pilotman_connect::{Certificates, ConnectTimeout, Source, host_and_port};
use pilotman_core::backend::BoxFuture;
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::{ObjectNames, SessionOptions, option_setters};

use crate::names::Naming;

/// The default port of SQL Server.
const DEFAULT_PORT: u16 = 1433;
const OBJECT_NAMES: ObjectNames = ObjectNames {
    max_length: 128,
    allows: |c| c.is_ascii_alphanumeric() || "_$-".contains(c),
    quotes: ['[', ']'],
    advice: "use only letters, digits, _, $ and -, such as locks or app.locks",
};

/// Options for a [`MsSqlBackend`](crate::MsSqlBackend): the server, and how to use it.
///
/// ```
/// # fn main() -> pilotman_core::Result<()> {
/// use pilotman_mssql::{MsSql, TlsMode};
///
/// let mssql = MsSql::host("db.example")?.login("app", "…").database("shop").tls(TlsMode::VerifyFull);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct MsSql {
    pub(crate) host: Host,
    pub(crate) login: Login,
    pub(crate) database: Option<String>,
    pub(crate) application_name: String,
    pub(crate) tls: TlsMode,
    pub(crate) tls_name: Option<String>,
    pub(crate) certificates: Certificates,
    pub(crate) connect_timeout: ConnectTimeout,
    pub(crate) naming: Naming,
    pub(crate) token_sequence: String,
    pub(crate) record_table: String,
    pub(crate) sessions: SessionOptions,
}

/// How connections are encrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
#[non_exhaustive]
pub enum TlsMode {
    /// No encryption, not even for the password. Use it only for a server on the same machine.
    Disable,
    /// Encrypts only the login, unless the server requires more. Checks the certificate as [`Self::Require`] does.
    LoginOnly,
    /// Encrypts the connection. Any server certificate is accepted, unless a [certificate authority](MsSql::ca) is set;
    /// then the certificate is checked as in [`Self::VerifyFull`].
    Require,
    /// Encrypts the connection, and requires a trusted certificate for the host. This is the default, as in Microsoft's
    /// drivers.
    #[default]
    VerifyFull,
    /// Like [`Self::VerifyFull`], but encrypts from the first byte on (TDS 8, SQL Server 2022 and later).
    Strict,
}

type TokenSource = Arc<dyn Fn() -> BoxFuture<'static, Result<String>> + Send + Sync>;
type LoginSource = Arc<dyn Fn() -> BoxFuture<'static, Result<(String, String)>> + Send + Sync>;

/// The login method.
#[derive(Clone, Default)]
pub(crate) enum Login {
    #[default]
    Missing,
    /// A SQL Server user name and password.
    Password(String, Source<String>),
    /// A function that returns the user and password.
    From(LoginSource),
    /// A function that returns a Microsoft Entra token.
    Token(TokenSource),
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Missing => f.write_str("none"),
            Self::Password(user, password) => f.debug_tuple("Password").field(user).field(password).finish(),
            Self::From(_) => f.write_str("From(…)"),
            Self::Token(_) => f.write_str("Token(…)"),
        }
    }
}

/// The address of the server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Host {
    pub(crate) name: String,
    /// `None` means the default port, or the port of the named instance.
    pub(crate) port: Option<u16>,
    /// The named instance. If no port is set, the SQL Server Browser service supplies one.
    pub(crate) instance: Option<String>,
}

fn bad_host(why: &str) -> Error {
    // Don't quote the host, because it may contain a misplaced password.
    Error::misconfigured(format!("the SQL Server host {why}"))
        .with_advice(r"write it as in db.example, db.example:1433, [::1]:1433 or db.example\INSTANCE")
}

impl Host {
    pub(crate) fn new(name: &str, port: Option<u16>, instance: Option<&str>) -> Result<Self> {
        let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || "/@?#,;\\".contains(c);
        if name.is_empty() || name.contains(is_forbidden) {
            return Err(bad_host("is not a valid host name"));
        }
        if instance
            .is_some_and(|instance| instance.is_empty() || instance.len() > 255 || instance.contains(is_forbidden))
        {
            return Err(bad_host("has an invalid instance name"));
        }
        if port == Some(0) {
            return Err(bad_host("has an invalid port"));
        }
        Ok(Self { name: name.to_owned(), port, instance: instance.map(str::to_owned) })
    }

    fn parse(text: &str) -> Result<Self> {
        let (text, instance) = match text.split_once('\\') {
            Some((host, instance)) => (host, Some(instance)),
            None => (text, None),
        };
        // If there is an instance name, the port comes after it.
        let (instance, port_after_instance) = match instance.and_then(|instance| instance.split_once(':')) {
            Some((instance, port)) => (Some(instance), Some(port)),
            None => (instance, None),
        };
        let (host, port) = host_and_port(text, 0).map_err(bad_host)?;
        // An invalid port after the instance becomes 0, which is refused.
        let port = port_after_instance.map(|port| port.parse().unwrap_or(0)).or((port > 0).then_some(port));
        Self::new(host, port, instance)
    }

    /// Returns the port, if it is known without querying the SQL Server Browser.
    pub(crate) fn known_port(&self) -> Option<u16> {
        self.port.or(self.instance.is_none().then_some(DEFAULT_PORT))
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.name.contains(':') {
            write!(f, "[{}]", self.name)?;
        } else {
            f.write_str(&self.name)?;
        }
        if let Some(instance) = &self.instance {
            write!(f, "\\{instance}")?;
        }
        match self.known_port() {
            Some(port) => write!(f, ":{port}"),
            None => Ok(()),
        }
    }
}

impl MsSql {
    /// Returns options for the server on this host: `db.example`, `db.example:1433`, `[::1]:1433` or
    /// `db.example\INSTANCE`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the host is invalid.
    pub fn host(host: impl AsRef<str>) -> Result<Self> {
        Ok(Self::from_host(Host::parse(host.as_ref())?))
    }

    pub(crate) fn from_host(host: Host) -> Self {
        let mut certificates = Certificates::default();
        certificates.with_system = true;
        Self {
            host,
            login: Login::default(),
            database: None,
            application_name: "pilotman".to_owned(),
            tls: TlsMode::default(),
            tls_name: None,
            certificates,
            connect_timeout: ConnectTimeout::default(),
            naming: Naming { rule: NameRule::default(), prefix: String::new(), dotnet_rw: false },
            token_sequence: "dbo.pilotman_fencing_token".to_owned(),
            record_table: "dbo.pilotman_record".to_owned(),
            sessions: SessionOptions::default(),
        }
    }

    /// Sets the user and password of a SQL Server login. There is no default, and connecting needs a login.
    pub fn login(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.login = Login::Password(user.into(), Source::given(password.into()));
        self
    }

    /// Sets a function that returns the user and password of a SQL Server login. It is called for each new session, so
    /// a changed password takes effect at once.
    ///
    /// ```
    /// # fn main() -> pilotman_core::Result<()> {
    /// use pilotman_core::Error;
    /// use pilotman_mssql::MsSql;
    ///
    /// let mssql = MsSql::host("db.example")?.login_from(|| {
    ///     Box::pin(async {
    ///         let password = std::fs::read_to_string("/run/secrets/db")
    ///             .map_err(|error| Error::misconfigured("the password can't be read").with_source(error))?;
    ///         Ok(("app".to_owned(), password.trim_end().to_owned()))
    ///     })
    /// });
    /// # let _ = mssql;
    /// # Ok(())
    /// # }
    /// ```
    pub fn login_from(
        mut self,
        source: impl Fn() -> BoxFuture<'static, Result<(String, String)>> + Send + Sync + 'static,
    ) -> Self {
        self.login = Login::From(Arc::new(source));
        self
    }

    /// Sets a Microsoft Entra (Azure Active Directory) token for `https://database.windows.net/`, instead of a
    /// password. New sessions fail after it expires; use [`Self::entra_token_from`] to renew it.
    pub fn entra_token(self, token: impl Into<String>) -> Self {
        let token: String = token.into();
        self.entra_token_from(move || {
            let token = token.clone();
            Box::pin(async move { Ok(token) })
        })
    }

    /// Sets a function that returns a Microsoft Entra token. It is called for each new session.
    pub fn entra_token_from(
        mut self,
        source: impl Fn() -> BoxFuture<'static, Result<String>> + Send + Sync + 'static,
    ) -> Self {
        self.login = Login::Token(Arc::new(source));
        self
    }

    option_setters! {
        /// Sets the database. Each database has its own locks. Default: the login's default database.
        database,
        /// Sets the name that the server shows for the sessions (`program_name`). Default: `pilotman`.
        application_name,
        /// Sets how connections are encrypted. Default: [`TlsMode::VerifyFull`].
        tls,
        /// Sets the name that the server's certificate must have. Default: the host.
        tls_name,
        /// Adds trusted certificate authorities, in PEM or DER, to those of the system. A server whose own certificate
        /// is in this list is accepted, whatever its name.
        ca,
        /// Sets a function that returns the authorities for [`Self::ca`]. It is called for each new connection, and
        /// must not block for long.
        ca_from,
        /// Sets the time limit for connecting, including TLS and login.
        /// Default: 5 s, plus up to 7.5 s for a DNS lookup. A limit that you set includes the lookup.
        connect_timeout,
        /// Sets the session limits and timeouts.
        sessions,
    }

    /// Sets how lock names are mapped to `sp_getapplock` resource names. Default: [`NameRule::DotNet`].
    pub fn names(mut self, rule: NameRule) -> Self {
        self.naming.rule = rule;
        self
    }

    /// Sets a prefix that is added to each lock name before the name is mapped. Default: none.
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.naming.prefix = prefix.into();
        self
    }

    /// Sets whether reader-writer locks use the resource names of the .NET library DistributedLock. If so, a mutex and
    /// a reader-writer lock of the same name are the same lock. Default: `false`.
    pub fn dotnet_rw(mut self, shared: bool) -> Self {
        self.naming.dotnet_rw = shared;
        self
    }

    /// Sets the name of the sequence that generates fencing tokens, as `sequence` or `schema.sequence`. The first
    /// request for a token creates the sequence. Default: `dbo.pilotman_fencing_token`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn token_sequence(mut self, name: impl Into<String>) -> Result<Self> {
        self.token_sequence = OBJECT_NAMES.check("sequence", name.into())?;
        Ok(self)
    }

    /// Sets the table with the records of elections and jobs, as `table` or `schema.table`. The first write creates it.
    /// All participants of an election or a job must use the same table. Default: `dbo.pilotman_record`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn record_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.record_table = OBJECT_NAMES.check("table", name.into())?;
        Ok(self)
    }

    /// Returns the name of the record table, quoted for use in SQL.
    pub(crate) fn quoted_record_table(&self) -> String {
        OBJECT_NAMES.quote(&self.record_table)
    }

    /// Returns the schema of the sequence, if its name includes one.
    pub(crate) fn sequence_schema(&self) -> Option<&str> {
        self.token_sequence.split_once('.').map(|(schema, _)| schema)
    }

    /// Returns the name of the sequence, quoted for use in SQL.
    pub(crate) fn quoted_sequence(&self) -> String {
        OBJECT_NAMES.quote(&self.token_sequence)
    }
}

impl fmt::Debug for MsSql {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MsSql")
            .field("host", &self.host)
            .field("login", &self.login)
            .field("database", &self.database)
            .field("application_name", &self.application_name)
            .field("tls", &self.tls)
            .field("tls_name", &self.tls_name)
            .field("connect_timeout", &self.connect_timeout)
            .field("naming", &self.naming)
            .field("token_sequence", &self.token_sequence)
            .field("record_table", &self.record_table)
            .field("sessions", &self.sessions)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_read() {
        for (text, name, port, instance, shown) in [
            ("h", "h", None, None, "h:1433"),
            ("h:1", "h", Some(1), None, "h:1"),
            ("[::1]:7", "::1", Some(7), None, "[::1]:7"),
            ("::1", "::1", None, None, "[::1]:1433"),
            (r"h\I", "h", None, Some("I"), r"h\I"),
            (r"h\I:9", "h", Some(9), Some("I"), r"h\I:9"),
        ] {
            let host = Host::parse(text).unwrap();
            assert_eq!(host, Host::new(name, port, instance).unwrap(), "{text}");
            assert_eq!(host.to_string(), shown);
        }
        for bad in ["", ":1", "h:", "h:x", "h:0", "h:70000", "[::1]x", "u@h", "a b", "h/db", "h\\", "h\\a b", "a,1"] {
            let error = Host::parse(bad).unwrap_err();
            assert!(error.to_string().contains("write it as in"), "{bad}: {error}");
        }
    }

    #[test]
    fn secrets_are_not_shown() {
        let mssql = MsSql::host("h").unwrap();
        for mssql in [mssql.clone().login("u", "hunter2"), mssql.entra_token("hunter2")] {
            assert!(!format!("{mssql:?}").contains("hunter2"));
        }
    }

    #[test]
    fn sequence_names_are_quoted_or_refused() {
        let named = |name: &str| MsSql::host("h").unwrap().token_sequence(name);
        assert_eq!(named("a.b-c").unwrap().quoted_sequence(), "[a].[b-c]");
        for bad in ["", "a.", "a.b.c", "a]b", "a\0", "ä", "a b"] {
            assert!(named(bad).is_err(), "{bad}");
        }
    }
}
