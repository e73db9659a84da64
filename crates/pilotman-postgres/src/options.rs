//! The options of the PostgreSQL backend.

use std::fmt;

use pilotman_connect::{Certificates, ConnectTimeout, Host, Source, host_and_port};
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::{ObjectNames, SessionOptions, option_setters};

use crate::tls::TlsOrigin;

/// The default port of PostgreSQL.
pub(crate) const DEFAULT_PORT: u16 = 5432;
const OBJECT_NAMES: ObjectNames = pilotman_session::unstable::table::POSTGRES.names;

/// How connections are encrypted, and how the server's certificate is checked. The values are those of `sslmode`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum TlsMode {
    /// No encryption.
    Disable,
    /// Encrypts if the server supports it, and accepts any certificate.
    #[default]
    Prefer,
    /// Requires encryption, and accepts any certificate. If a certificate authority is set, checks the certificate as
    /// [`Self::VerifyCa`] does.
    Require,
    /// Requires encryption, and a certificate issued by an authority in [`Postgres::ca`]. Without one, this is
    /// [`Self::VerifyFull`], because anybody can get a certificate from the authorities that the system trusts.
    VerifyCa,
    /// Requires encryption, and a certificate issued by a trusted authority for this host.
    VerifyFull,
}

/// What owns a hold on the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Scope {
    /// A session, which carries many holds.
    #[default]
    Session,
    /// A separate transaction for each hold. Use it behind a pooler in transaction mode.
    Transaction,
    /// A lease in a table, which occupies no connection and survives a restart. These locks don't exclude those of
    /// another scope.
    Lease,
}

/// Options for a [`PostgresBackend`](crate::PostgresBackend): the database, and how to use it.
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
    pub(crate) tls_origin: TlsOrigin,
    pub(crate) requires_channel_binding: bool,
    pub(crate) server_name: Option<String>,
    pub(crate) startup_options: Option<String>,
    pub(crate) certificates: Certificates,
    pub(crate) connect_timeout: ConnectTimeout,
    pub(crate) scope: Scope,
    pub(crate) has_chosen_scope: bool,
    pub(crate) trusts_pooler: bool,
    /// Whether to skip a primary whose transactions are read-only by default (`target_session_attrs=read-write`).
    pub(crate) skips_read_only: bool,
    pub(crate) names: NameRule,
    pub(crate) prefix: String,
    pub(crate) dotnet_rw: bool,
    pub(crate) token_sequence: String,
    pub(crate) record_table: String,
    pub(crate) lock_table: Option<String>,
    pub(crate) sessions: SessionOptions,
}

fn parse_host(text: &str) -> Result<Host> {
    let invalid = |why: &str| {
        // Don't quote the text, which may be a misplaced password.
        Error::misconfigured(format!("the PostgreSQL host {why}"))
            .with_advice("write it as in db.example, db.example:5432, [::1]:5432, or as the directory of a socket")
    };
    if text.starts_with('/') {
        // The directory's own name may contain colons.
        let with_port = text
            .rsplit_once(':')
            .filter(|(_, port)| port.bytes().all(|byte| byte.is_ascii_digit()))
            .map(|(directory, port)| (directory, port.parse().unwrap_or(0)));
        return match with_port.unwrap_or((text, DEFAULT_PORT)) {
            (_, 0) => Err(invalid("has an invalid port")),
            (directory, port) => Ok(Host::Unix(format!("{directory}/.s.PGSQL.{port}"))),
        };
    }
    let (host, port) = host_and_port(text, DEFAULT_PORT).map_err(invalid)?;
    Ok(Host::Tcp(host.to_owned(), port))
}

impl Postgres {
    /// Returns options for the server on this host: `db.example`, `db.example:5432`, `[::1]:5432` or the directory of a
    /// Unix socket.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the host is invalid.
    pub fn host(host: impl AsRef<str>) -> Result<Self> {
        Self::hosts([host])
    }

    /// Returns options for several servers of which one is the primary. They are tried in turn, and standbys are
    /// skipped.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if there is no host, or one is invalid.
    pub fn hosts(hosts: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        let hosts = hosts.into_iter().map(|host| parse_host(host.as_ref())).collect::<Result<Vec<_>>>()?;
        if hosts.is_empty() {
            return Err(Error::misconfigured("no PostgreSQL host is set"));
        }
        Ok(Self {
            hosts,
            user: None,
            password: None,
            database: None,
            application_name: "pilotman".to_owned(),
            tls: TlsMode::default(),
            tls_origin: TlsOrigin::Default,
            requires_channel_binding: false,
            server_name: None,
            startup_options: None,
            certificates: Certificates::default(),
            connect_timeout: ConnectTimeout::default(),
            scope: Scope::default(),
            has_chosen_scope: false,
            trusts_pooler: false,
            skips_read_only: false,
            names: NameRule::default(),
            prefix: String::new(),
            dotnet_rw: false,
            token_sequence: "public.pilotman_fencing_token".to_owned(),
            record_table: "public.pilotman_record".to_owned(),
            lock_table: None,
            sessions: SessionOptions::default(),
        })
    }

    option_setters! {
        /// Sets the role. Default: `$USER`, or `postgres` if that is unset or empty.
        user,
        /// Sets the database. Each database has its own locks. Default: the name of the role. Locks are refused if
        /// neither is set, or if you leave the default although `PGDATABASE` names another database.
        database,
        /// Sets the name that `pg_stat_activity` shows for the sessions. Default: `pilotman`.
        application_name,
        /// Sets the trusted certificate authorities, in PEM. They replace those of the system. A server whose own
        /// certificate is in this list is accepted, whatever its name, issuer and expiry.
        ca,
        /// Sets a function that returns the authorities for [`Self::ca`]. It is called for each new connection, and
        /// must not block for long.
        ca_from,
        /// Sets the client's certificate and its key, in PEM.
        client_certificate,
        /// Sets a function that returns the certificate and key for [`Self::client_certificate`]. It is called for each
        /// new connection, and must not block for long.
        client_certificate_from,
        /// Sets the time limit for connecting to one host, including all its addresses, TLS and login.
        /// Default: 5 s, plus up to 7.5 s for a DNS lookup. A limit that you set includes the lookup.
        connect_timeout,
        /// Sets how lock names are mapped to advisory lock keys. Default: [`NameRule::DotNet`].
        names,
        /// Sets a prefix for all names of session locks, in printable ASCII. Use it to separate tenants, because all
        /// schemas of a database share its locks and records. Default: none.
        prefix,
        /// Sets whether reader-writer locks use the keys of the .NET library DistributedLock. If they do, a mutex and
        /// a reader-writer lock of the same name are the same lock. Default: `false`.
        dotnet_rw,
        /// Sets the session limits and timeouts.
        sessions,
    }

    /// Sets how connections are encrypted. Unix sockets never are.
    ///
    /// The default is the strictest of [`TlsMode::Prefer`], the mode in `PGSSLMODE`, and [`TlsMode::VerifyCa`] if an
    /// [authority](Self::ca) is set. Unless you set a mode, the password never goes to another machine in clear text.
    pub fn tls(mut self, mode: TlsMode) -> Self {
        self.tls = mode;
        self.tls_origin = TlsOrigin::Mode;
        self
    }

    /// Sets whether the login must use SCRAM's channel binding, which proves that TLS ends at a server that knows the
    /// password. It needs TLS, but no trusted certificate. Default: `false`.
    pub fn require_channel_binding(mut self, require: bool) -> Self {
        self.requires_channel_binding = require;
        self
    }

    /// Sets the password. Default: none.
    pub fn password(mut self, password: impl AsRef<[u8]>) -> Self {
        self.password = Some(Source::given(password.as_ref().to_vec()));
        self
    }

    /// Sets a function that returns the password. It is called for each new session, so the password can be rotated
    /// without losing locks. The function must not block for long.
    pub fn password_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.password = Some(Source::asked(move || source().map(String::into_bytes)));
        self
    }

    /// Sets the name that the server's certificate must have. Default: the host.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.server_name = Some(name.into());
        self
    }

    /// Sets server command-line options for each session, such as `-c search_path=app`. The backend's own session
    /// settings take precedence.
    pub fn options(mut self, options: impl Into<String>) -> Self {
        self.startup_options = Some(options.into());
        self
    }

    /// Sets what owns a hold on the server. Default: [`Scope::Session`], but the first grant then fails if somebody
    /// holds its name on the lock table.
    pub fn scope(mut self, scope: Scope) -> Self {
        self.scope = scope;
        self.has_chosen_scope = true;
        self
    }

    /// Sets whether [`Scope::Session`] accepts a pooler. The pooler must give each connection its own server session,
    /// as PgBouncer does with `pool_mode=session`. Default: `false`.
    pub fn trust_pooler(mut self, trust: bool) -> Self {
        self.trusts_pooler = trust;
        self
    }

    /// Sets the fencing token sequence, as `name` or `schema.name`. The backend creates it on first use. All users of a
    /// lock must use the same sequence. Default: `public.pilotman_fencing_token`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn token_sequence(mut self, name: impl Into<String>) -> Result<Self> {
        self.token_sequence = OBJECT_NAMES.check("sequence", name.into())?;
        Ok(self)
    }

    /// Sets the table that stores the records of elections and scheduled jobs, as `name` or `schema.name`. The backend
    /// creates it on the first write. All participants must use the same table. Default: `public.pilotman_record`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn record_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.record_table = OBJECT_NAMES.check("table", name.into())?;
        Ok(self)
    }

    /// Sets the table of [`Scope::Lease`], as `name` or `schema.name`. The first write creates it. All users of a lock
    /// must use the same table. Default: `public.pilotman_lock`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the name is invalid.
    pub fn lock_table(mut self, name: impl Into<String>) -> Result<Self> {
        self.lock_table = Some(OBJECT_NAMES.check("table", name.into())?);
        Ok(self)
    }

    /// Returns the quoted name of the sequence for SQL.
    pub(crate) fn quoted_sequence(&self) -> String {
        OBJECT_NAMES.quote(&self.token_sequence)
    }

    /// Returns the quoted name of the record table for SQL.
    pub(crate) fn quoted_record_table(&self) -> String {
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
        for invalid in ["", ":1", "h:", "h:x", "h:0", "h:70000", "[::1]x", "u@h", "a b", "h/db"] {
            let error = parse_host(invalid).unwrap_err();
            assert!(error.to_string().contains("write it as in"), "{invalid}: {error}");
        }
    }

    #[test]
    fn password_is_not_shown() {
        let postgres = Postgres::host("h").unwrap().password("hunter2");
        assert!(!format!("{postgres:?}").contains("hunter2"));
    }

    #[test]
    fn sequence_names_are_quoted_or_refused() {
        let named = |name: &str| Postgres::host("h").unwrap().token_sequence(name);
        assert_eq!(named("a.B c").unwrap().quoted_sequence(), "\"a\".\"B c\"");
        for invalid in ["", "a.", "a.b.c", "a\"b", "a\0", "a\\b"] {
            assert!(named(invalid).is_err(), "{invalid}");
        }
    }
}
