//! Where the database is, and how its locks are used.

use std::fmt;
use std::time::Duration;

use pilotman_core::{Error, NameRule, Result};
use pilotman_session::{
    CertificateCheck, Certificates, Host, ObjectNames, SessionOptions, Source, host_and_port, option_setters,
};

/// The port of PostgreSQL.
const PORT: u16 = 5432;
const OBJECT_NAMES: ObjectNames = ObjectNames {
    max_length: 63,
    allows: |c| !['\0', '"', '\\'].contains(&c),
    quotes: ['"', '"'],
    advice: "write it as in locks or app.locks, without double quotes and backslashes",
};

/// Whether connections are encrypted, and what is checked: the words of `sslmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TlsMode {
    /// Never.
    Disable,
    /// Where the server can; nothing is checked.
    #[default]
    Prefer,
    /// Always; nothing is checked, unless a certificate authority is given: then as [`Self::VerifyCa`].
    Require,
    /// Always; the certificate must be of a known authority.
    VerifyCa,
    /// Always; the certificate must also be for this host.
    VerifyFull,
}

/// What a hold lives on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Scope {
    /// A session. One carries many holds.
    #[default]
    Session,
    /// A transaction of our own, one for each hold: for connections through a pooler that gives transactions to servers.
    Transaction,
}

/// A PostgreSQL database, and how its locks are used.
///
/// ```
/// use pilotman_postgres::{Postgres, TlsMode};
///
/// # fn main() -> pilotman_core::Result<()> {
/// let postgres = Postgres::hosts(["db1.example:5432", "db2.example"])?.user("app").password("s3cret").database("shop");
/// let postgres = postgres.tls(TlsMode::VerifyFull);
/// # let _ = postgres;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Postgres {
    pub(crate) hosts: Vec<Host>,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Source<Vec<u8>>>,
    pub(crate) database: Option<String>,
    pub(crate) application_name: String,
    pub(crate) tls: TlsMode,
    pub(crate) server_name: Option<String>,
    pub(crate) startup_options: Option<String>,
    pub(crate) certificates: Certificates,
    pub(crate) connect_timeout: Duration,
    pub(crate) scope: Scope,
    pub(crate) trusts_pooler: bool,
    pub(crate) names: NameRule,
    pub(crate) dotnet_rw: bool,
    pub(crate) token_sequence: String,
    pub(crate) record_table: String,
    pub(crate) sessions: SessionOptions,
}

fn parse_host(text: &str) -> Result<Host> {
    let bad = |why: &str| {
        // What stands there may be anything, also a password in the wrong place.
        Error::misconfigured(format!("a PostgreSQL host {why}"))
            .with_advice("write it as in db.example, db.example:5432, [::1]:5432, or as the directory of a socket")
    };
    if text.starts_with('/') {
        let numbered = text.rsplit_once(':').map(|(directory, port)| (directory, port.parse().unwrap_or(0)));
        return match numbered.unwrap_or((text, PORT)) {
            (_, 0) => Err(bad("has a port that is no port")),
            (directory, port) => Ok(Host::Unix(format!("{directory}/.s.PGSQL.{port}"))),
        };
    }
    let (host, port) = host_and_port(text, PORT).map_err(bad)?;
    Ok(Host::Tcp(host.to_owned(), port))
}

impl Postgres {
    /// The server of this host: `db.example`, `db.example:5432`, `[::1]:5432`, or the directory of a Unix socket.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if it is no host.
    pub fn host(host: impl AsRef<str>) -> Result<Self> {
        Self::hosts([host])
    }

    /// Several servers of which one is the primary: each is tried in turn, and those that take no writes are passed over.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if there is none, or one is no host.
    pub fn hosts(hosts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let hosts = hosts.into_iter().map(|host| parse_host(host.as_ref())).collect::<Result<Vec<_>>>()?;
        if hosts.is_empty() {
            return Err(Error::misconfigured("no PostgreSQL host is given"));
        }
        Ok(Self {
            hosts,
            user: None,
            password: None,
            database: None,
            application_name: "pilotman".to_owned(),
            tls: TlsMode::default(),
            server_name: None,
            startup_options: None,
            certificates: Certificates::default(),
            connect_timeout: Duration::from_secs(5),
            scope: Scope::default(),
            trusts_pooler: false,
            names: NameRule::default(),
            dotnet_rw: false,
            token_sequence: "public.pilotman_fencing_token".to_owned(),
            record_table: "public.pilotman_record".to_owned(),
            sessions: SessionOptions::default(),
        })
    }

    option_setters! {
        /// The role. Default: the name of the operating system's user.
        user,
        /// The database. Locks of different databases have nothing to do with each other. Default: the one named as the role.
        database,
        /// What `pg_stat_activity` calls the sessions. Default: `pilotman`.
        application_name,
        /// Whether connections are encrypted. Default: [`TlsMode::Prefer`].
        tls,
        /// Certificate authorities in PEM, instead of the system's; or the server's own certificate, which is trusted as it is.
        ca,
        /// As [`Self::ca`], read by this function for each new connection, so that they can change while locks are in use. The
        /// function must not block for long.
        ca_from,
        /// A certificate of the client and its key, in PEM.
        client_certificate,
        /// As [`Self::client_certificate`], both read by this function for each new connection. It must not block for long.
        client_certificate_from,
        /// How long connecting to one host may take, whatever addresses it has, with TLS and login. Default: 5 s.
        connect_timeout,
        /// How names become keys. Default: [`NameRule::DotNet`].
        names,
        /// Has a mutex and a reader-writer lock of one name be one lock, as in the .NET library DistributedLock, and so shares
        /// reader-writer locks with it. Default: they are two locks.
        dotnet_rw,
        /// How many sessions there are, and how they are kept.
        sessions,
    }

    /// The password. Default: none.
    pub fn password(mut self, password: impl AsRef<[u8]>) -> Self {
        self.password = Some(Source::given(password.as_ref().to_vec()));
        self
    }

    /// Asks for the password each time a session is opened: one that changes costs no lock then. The function must not block for
    /// long.
    pub fn password_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.password = Some(Source::asked(move || source().map(String::into_bytes)));
        self
    }

    /// The name that the server's certificate is for, where that is not the host's.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Options of the server's command line for each session, such as `-c search_path=app`. What a session needs for its locks is
    /// set after them.
    pub fn options(mut self, options: impl Into<String>) -> Self {
        self.startup_options = Some(options.into());
        self
    }

    /// What a hold lives on. Default: [`Scope::Session`].
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self
    }

    /// Says that what stands between here and the server gives each connection a server session of its own, as PgBouncer does
    /// with `pool_mode=session`. Without it [`Scope::Session`] is refused wherever something stands between.
    pub fn trust_pooler(mut self, trust: bool) -> Self {
        self.trusts_pooler = trust;
        self
    }

    /// The sequence that fencing tokens come from, `name` or `schema.name`. It is made when the first token is asked for.
    /// All who lock the same names must use the same one. Default: `public.pilotman_fencing_token`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if that is no name of a sequence.
    pub fn token_sequence(mut self, name: impl Into<String>) -> Result<Self> {
        self.token_sequence = OBJECT_NAMES.check("sequence", name.into())?;
        Ok(self)
    }

    /// The table that elections and scheduled jobs are recorded in, `name` or `schema.name`. It is made when the first record is
    /// written. All who share an election or a job must use the same one. Default: `public.pilotman_record`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if that is no name of a table.
    pub fn record_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.record_table = OBJECT_NAMES.check("table", name.into())?;
        Ok(self)
    }

    /// What is checked of the server's certificate.
    pub(crate) fn check(&self) -> CertificateCheck {
        match self.tls {
            TlsMode::Disable | TlsMode::Prefer => CertificateCheck::Nothing,
            TlsMode::Require if self.certificates.authorities.is_none() => CertificateCheck::Nothing,
            TlsMode::Require | TlsMode::VerifyCa => CertificateCheck::Authority,
            TlsMode::VerifyFull => CertificateCheck::AuthorityAndName,
        }
    }

    /// The sequence as it is written in SQL.
    pub(crate) fn quoted_sequence(&self) -> String {
        OBJECT_NAMES.quote(&self.token_sequence)
    }

    /// The table of records as it is written in SQL.
    pub(crate) fn quoted_records(&self) -> String {
        OBJECT_NAMES.quote(&self.record_table)
    }
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres")
            .field("hosts", &self.hosts)
            .field("user", &self.user)
            .field("password", &self.password)
            .field("database", &self.database)
            .field("tls", &self.tls)
            .field("scope", &self.scope)
            .field("dotnet_rw", &self.dotnet_rw)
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
            ("h", tcp("h", 5432)),
            ("h:1", tcp("h", 1)),
            ("[::1]:7", tcp("::1", 7)),
            ("::1", tcp("::1", 5432)),
            ("/run/pg", Host::Unix("/run/pg/.s.PGSQL.5432".into())),
            ("/run/pg:6", Host::Unix("/run/pg/.s.PGSQL.6".into())),
        ] {
            assert_eq!(parse_host(text).unwrap(), host, "{text}");
        }
        for bad in ["", ":1", "h:", "h:x", "h:0", "h:70000", "[::1]x", "u@h", "a b", "h/db"] {
            let error = parse_host(bad).unwrap_err();
            assert!(error.to_string().contains("write it as in"), "{bad}: {error}");
        }
    }

    #[test]
    fn a_password_is_not_shown() {
        let postgres = Postgres::host("h").unwrap().password("hunter2");
        assert!(!format!("{postgres:?}").contains("hunter2"));
    }

    #[test]
    fn a_sequence_is_quoted_and_nothing_else() {
        let named = |name: &str| Postgres::host("h").unwrap().token_sequence(name);
        assert_eq!(named("a.B c").unwrap().quoted_sequence(), "\"a\".\"B c\"");
        for bad in ["", "a.", "a.b.c", "a\"b", "a\0", "a\\b"] {
            assert!(named(bad).is_err(), "{bad}");
        }
    }
}
