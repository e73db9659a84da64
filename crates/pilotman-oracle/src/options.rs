//! Backend options: connection, credentials and lock settings.

use std::fmt;
use std::time::Duration;

use pilotman_connect::Source;
use pilotman_core::{Error, NameRule, Result};
use pilotman_session::{ObjectNames, SessionOptions, option_setters};

/// The advice attached to errors about an invalid connect string.
pub(crate) const CONNECT_STRING_ADVICE: &str = "write it like db.example:1521/SERVICE, \
    tcps://db.example:2484/SERVICE or (DESCRIPTION=…), or use an alias of a tnsnames.ora";
/// The minimum heartbeat interval. A waiting session responds only when its one-second lock request returns, and
/// network latency adds to that delay.
pub(crate) const MIN_HEARTBEAT: Duration = Duration::from_secs(2);
const OBJECT_NAMES: ObjectNames = ObjectNames {
    max_length: 30,
    allows: |c| c.is_ascii_alphanumeric() || "_$#".contains(c),
    quotes: ['"', '"'],
    advice: "write it like LOCK_TOKEN or APP.LOCK_TOKEN, with only letters, digits, _, $ and #",
};

/// Configures the Oracle backend: the database, the credentials and the lock settings.
///
/// ```
/// use pilotman_oracle::Oracle;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let oracle = Oracle::new("db.example:1521/SHOP")?.user("app").password("s3cret");
/// let oracle = oracle.token_sequence("APP.LOCK_TOKEN")?;
/// # let _ = oracle;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Oracle {
    pub(crate) connect_string: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<Source<String>>,
    pub(crate) wallet: Option<String>,
    pub(crate) wallet_password: Option<Source<String>>,
    pub(crate) application_name: String,
    pub(crate) client_library: bool,
    pub(crate) connect_timeout: Duration,
    pub(crate) names: NameRule,
    pub(crate) prefix: String,
    pub(crate) dotnet_rw: bool,
    pub(crate) token_sequence: String,
    record_table: Option<String>,
    pub(crate) sessions: SessionOptions,
}

/// Returns the error for a pooled server.
pub(crate) fn pooled_server_error() -> Error {
    Error::misconfigured("the connect string requests a pooled server (DRCP)").with_advice(
        "use a dedicated server, because a pooled session can pass to another client or end, with its locks",
    )
}

/// Returns the error for a wallet on a connection that wouldn't use it.
pub(crate) fn wallet_without_tls_error() -> Error {
    Error::misconfigured("a wallet is set, but the connection would have no TLS")
        .with_advice("remove the wallet, or use TLS: tls=true, tcps://, or PROTOCOL=TCPS in a descriptor")
}

impl Oracle {
    /// Uses the database of this connect string: `host:port/service` (Easy Connect, also `tcps://host:port/service`), a
    /// descriptor `(DESCRIPTION=…)`, or an alias from the `tnsnames.ora` in the `TNS_ADMIN` directory. It must contain
    /// neither user nor password. `Debug` doesn't show it.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the connect string is empty, contains control characters or what looks like a
    /// password, or requests transparent failover (`FAILOVER_MODE`) or a pooled server (`SERVER=POOLED`, `:pooled`).
    /// Transparent failover would switch to a new session, which doesn't have the old session's locks. The error
    /// doesn't quote the connect string.
    pub fn new(connect_string: impl Into<String>) -> Result<Self> {
        // Descriptors that are copied from a tnsnames.ora span several lines, and may start with a byte-order mark.
        let connect_string =
            connect_string.into().trim_start_matches('\u{feff}').trim().replace(['\r', '\n', '\t'], " ");
        let bad =
            |why: &str| Error::misconfigured(format!("the connect string {why}")).with_advice(CONNECT_STRING_ADVICE);
        let characters = connect_string.chars().filter(|c| !c.is_whitespace());
        let upper = characters.map(|c| c.to_ascii_uppercase()).collect::<String>();
        if upper.is_empty() {
            return Err(bad("is empty"));
        }
        if connect_string.contains(|c: char| c.is_control()) {
            return Err(bad("contains control characters"));
        }
        // A descriptor may contain an @. Anywhere else it indicates the `user/password@host` form of Oracle's tools.
        if connect_string.contains('@') && !upper.starts_with('(') {
            return Err(bad("contains an @: set the user and password with options of their own"));
        }
        if upper.contains("FAILOVER_MODE") {
            return Err(Error::misconfigured("the connect string requests transparent failover (FAILOVER_MODE)")
                .with_advice(
                    "remove FAILOVER_MODE, because after a failover the locks of the session are lost without an error",
                ));
        }
        if upper.contains("SERVER=POOLED") || upper.contains(":POOLED") {
            return Err(pooled_server_error());
        }
        Ok(Self {
            connect_string,
            user: None,
            password: None,
            wallet: None,
            wallet_password: None,
            application_name: "pilotman".to_owned(),
            client_library: cfg!(not(feature = "thin")),
            connect_timeout: Duration::from_secs(5),
            names: NameRule::default(),
            prefix: String::new(),
            dotnet_rw: false,
            token_sequence: "\"PILOTMAN_FENCING_TOKEN\"".to_owned(),
            record_table: None,
            sessions: SessionOptions::default(),
        })
    }

    /// Returns the connect string.
    pub fn connect_string(&self) -> &str {
        &self.connect_string
    }

    option_setters! {
        /// Sets the user. Default: none. Without a user, the operating system or a wallet must authenticate the
        /// session, which only the client library supports.
        user,
        /// Sets the name of the sessions in the database (`MODULE` in `V$SESSION`, at most 48 bytes). Default: `pilotman`.
        application_name,
        /// Sets the time limit for connecting, including the login. Default: 5 s.
        connect_timeout,
        /// Sets how lock names become `DBMS_LOCK` names. Default: [`NameRule::DotNet`].
        names,
        /// Sets a prefix that is added to each lock name before the name is mapped. All users of a database share one
        /// namespace for locks. Default: none.
        prefix,
        /// Gives reader-writer locks the same names as the .NET library does, so that pilotman and .NET clients exclude
        /// each other. In .NET, a mutex and a reader-writer lock with the same name are one lock. Default: `false`.
        dotnet_rw,
        /// Sets the session options. The heartbeat interval must be at least 2 s. Regardless of that interval, a
        /// session that holds locks is checked four times a second. Each session has its own thread.
        sessions,
    }

    /// Sets the password. Default: none.
    pub fn password(mut self, password: impl AsRef<str>) -> Self {
        self.password = Some(Source::given(password.as_ref().into()));
        self
    }

    /// Sets a function that returns the current password. It is called for each new session, on a thread where
    /// blocking is safe.
    pub fn password_from(mut self, source: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.password = Some(Source::asked(source));
        self
    }

    /// Sets the directory of a wallet (`ewallet.pem`) for TLS. The wallet contains either additional certificate
    /// authorities, or a client certificate with its key. If it has a key, the driver trusts none of its certificates.
    /// Default: none. The public certificate authorities are always trusted.
    ///
    /// A wallet turns TLS on, and a connect string that asks for plain TCP is then an error.
    /// With Oracle's client library, this option is an error: set the wallet in that library's own configuration.
    pub fn wallet(mut self, directory: impl Into<String>) -> Self {
        self.wallet = Some(directory.into());
        self
    }

    /// Sets the password of the wallet. Default: none.
    pub fn wallet_password(mut self, password: impl AsRef<str>) -> Self {
        self.wallet_password = Some(Source::given(password.as_ref().into()));
        self
    }

    /// Sets whether to use Oracle's client library (feature `odpi`) instead of the thin driver (feature `thin`).
    /// Default: `false` if `thin` is built in.
    pub fn client_library(mut self, enabled: bool) -> Self {
        self.client_library = enabled;
        self
    }

    /// Sets the sequence for fencing tokens, as `NAME` or `SCHEMA.NAME`. Write it in upper case, unless the sequence
    /// was created with a quoted name. The backend creates the sequence on first use. Tokens are ordered only among
    /// clients of the same sequence, so include the schema if several users share locks. Default:
    /// `PILOTMAN_FENCING_TOKEN` in the schema of the user.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the name is invalid.
    pub fn token_sequence(mut self, name: impl AsRef<str>) -> Result<Self> {
        self.token_sequence = OBJECT_NAMES.quote(&OBJECT_NAMES.check("sequence", name.as_ref().to_owned())?);
        Ok(self)
    }

    /// Sets the table for the records of elections and jobs, as `NAME` or `SCHEMA.NAME`. Write it in upper case, unless
    /// the table was created with a quoted name. The backend creates the table on the first write. Users who share an
    /// election or a job must use the same table and the same [sequence](Self::token_sequence). A table without a
    /// schema is in the schema of that sequence. Default: `PILOTMAN_RECORD`.
    ///
    /// # Errors
    ///
    /// Returns `Misconfigured` if the name is invalid.
    pub fn record_table(mut self, name: impl AsRef<str>) -> Result<Self> {
        self.record_table = Some(OBJECT_NAMES.quote(&OBJECT_NAMES.check("table", name.as_ref().to_owned())?));
        Ok(self)
    }

    pub(crate) fn quoted_record_table(&self) -> String {
        let table = self.record_table.as_deref().unwrap_or("\"PILOTMAN_RECORD\"");
        // Users who share a sequence share locks. With a table each, each of them would run the same job.
        let schema = self.token_sequence.find('.').map_or("", |dot| &self.token_sequence[..=dot]);
        if table.contains('.') { table.to_owned() } else { format!("{schema}{table}") }
    }

    /// Returns the application name, replacing characters that Oracle's network names don't allow.
    #[cfg(feature = "thin")]
    pub(crate) fn program(&self) -> String {
        let sanitize = |c: char| if c.is_ascii_alphanumeric() || "-_.".contains(c) { c } else { '_' };
        self.application_name.chars().take(48).map(sanitize).collect()
    }
}

impl fmt::Debug for Oracle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Oracle")
            // The connect string may contain a password by mistake.
            .field("connect_string", &format_args!("…"))
            .field("user", &self.user)
            .field("password", &self.password)
            .field("wallet", &self.wallet)
            .field("names", &self.names)
            .field("dotnet_rw", &self.dotnet_rw)
            .field("token_sequence", &self.token_sequence)
            .field("record_table", &self.record_table)
            .field("client_library", &self.client_library)
            .field("sessions", &self.sessions)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_strings_are_checked() {
        for good in [
            "h/S",
            "h:1521/S",
            "h:1521/S:dedicated",
            "tcps://h:2484/S",
            "(DESCRIPTION=(ADDRESS=(PROTOCOL=TCP)(HOST=h)(PORT=1)))",
            " (DESCRIPTION=(SECURITY=(SSL_SERVER_CERT_DN=\"CN=h,EMAIL=a@b\")))",
            "ALIAS",
        ] {
            assert!(Oracle::new(good).is_ok(), "{good}");
        }
        for (bad, expected) in [
            ("", "empty"),
            (" ", "empty"),
            ("h/\u{1}", "control"),
            ("scott/tiger@h/S", "options of their own"),
            ("scott/tiger@(DESCRIPTION=(ADDRESS=(HOST=h)))", "options of their own"),
            ("scott/ti(ger@h/S", "options of their own"),
            ("(DESCRIPTION=(CONNECT_DATA=(SERVER = pooled)(SERVICE_NAME=S)))", "pooled server"),
            ("h:1521/S:pooled", "pooled server"),
            ("h/S:POOLED/INSTANCE", "pooled server"),
            ("(DESCRIPTION=(CONNECT_DATA=(failover_mode=(TYPE=select))))", "transparent failover"),
        ] {
            let error = Oracle::new(bad).unwrap_err();
            let error = format!("{error} {error:?}");
            assert!(error.contains(expected), "{bad}: {error}");
            assert!(!error.contains("tiger") && !error.contains("ti(ger"), "{error}");
        }
    }

    #[test]
    fn debug_output_hides_passwords() {
        let oracle = Oracle::new("h/S").unwrap().password("hunter2").wallet_password("hunter3");
        assert!(!format!("{oracle:?}").contains("hunter"));
        // `Debug` hides the connect string too: `a/b` could be a host and a service, or a user and a password.
        assert!(!format!("{:?}", Oracle::new("scott/tiger").unwrap()).contains("tiger"));
    }

    #[test]
    fn sequence_name_is_validated_and_quoted() {
        let named = |name: &str| Oracle::new("h/S").unwrap().token_sequence(name);
        assert_eq!(named("A.B_c").unwrap().token_sequence, "\"A\".\"B_c\"");
        for bad in ["", "A.", "A.B.C", "A\"B", "A\0", "ä", "A B", "A-B", &"x".repeat(31)] {
            assert!(named(bad).is_err(), "{bad}");
        }
    }
}
