//! Parses `mysql://` and `mariadb://` URLs.

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD};
use pilotman_core::address::{Address, Query, UrlFormat, UrlOption, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};
use pilotman_session::{SESSION_OPTIONS, database_in_path, take_sessions};

use crate::{MySql, Scope, TlsMode};

const TABLE_SCHEME: &str = "mysql+table";

/// The forms and options of `mysql://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "mysql",
    schemes: &["mysql", "mariadb", TABLE_SCHEME],
    forms: &[
        (
            "mysql://[USER[:PASSWORD]@]HOST[:PORT],…[/DATABASE]",
            "The server among these that accepts writes. `mariadb://` is an alias.",
        ),
        ("mysql:///DATABASE?socket=PATH", "A server on a Unix socket."),
        ("mysql+table://…", "The same as `mysql://…` with `scope=lease`."),
    ],
    options: &[LOGIN_OPTIONS, OPTIONS, SESSION_OPTIONS],
    parse: Address::parse_with_hosts,
    create: |address| read(address)?.into_backend(),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The path of a Unix socket, instead of hosts.
    SOCKET = "socket" | "unix_socket";
    /// `disabled`, `preferred`, `required`, `verify-ca` or `verify-identity`. Without `ca-file`, `verify-ca` means
    /// `verify-identity`.
    SSL_MODE = "ssl-mode" | "ssl_mode" | "sslMode" | "sslmode", default "`preferred`; `verify-ca` with a `ca-file`";
    /// From Prisma: `strict` means `ssl-mode=verify-identity`, and `accept_invalid_certs` means `required`. Beside this
    /// option, `sslcert` is the `ca-file`.
    SSL_ACCEPT = "sslaccept";
    /// From Node's mysql2: only `{"rejectUnauthorized":true}`, which means `ssl-mode=verify-identity`.
    NODE_SSL = "ssl";
    /// The file with the trusted certificate authorities or the server's own certificate, in PEM or DER.
    /// The TLS files are read for each session.
    CA_FILE = "ca-file" | "ssl-ca" | "ssl_ca" | "sslca", default "the system's";
    /// The file with the client's certificate.
    CERT_FILE = "cert-file" | "ssl-cert" | "ssl_cert" | "sslcert";
    /// The file with the key of that certificate.
    KEY_FILE = "key-file" | "ssl-key" | "ssl_key" | "sslkey";
    /// The name that the server's certificate must have.
    SERVER_NAME = "server-name" | "tls-name", default "the host";
    /// The time limit for connecting to one host, including TLS and login.
    /// The default excludes DNS lookups, which get 7.5 s each.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// What owns a hold on the server: `session`, or a `lease` in a table.
    SCOPE = "scope", default "`session`";
    /// `session`: accepts a proxy that gives each connection its own session, always on the same server.
    PROXY = "proxy";
    /// The `program_name` of the sessions.
    APPLICATION_NAME = "application-name", default "`pilotman`";
    /// How lock names become `GET_LOCK` names: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// A prefix for all lock names. All databases of a server share its locks.
    PREFIX = "prefix";
    /// The table of the fencing tokens: `name` or `database.name`.
    TOKEN_TABLE = "token-table", default "`pilotman_fencing_token`";
    /// The table with the records of elections and jobs: `name` or `database.name`.
    RECORD_TABLE = "record-table", default "`pilotman_record`";
    /// The table of `scope=lease`: `name` or `database.name`.
    LOCK_TABLE = "lock-table", default "`pilotman_lock`";
    /// From other clients: accepted but ignored, because they don't affect locks.
    IGNORED = "charset" | "collation" | "characterEncoding" | "useUnicode" | "parseTime" | "loc" | "timezone" |
        "serverTimezone" | "time-zone" | "statement-cache-capacity";
}

impl MySql {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<MySql> {
    address.check_path_after_hosts()?;
    let hosts = address.hosts()?;
    let database = database_in_path(address)?;
    let user = address.username()?;
    let password = address.password()?;
    let is_table = address.url.scheme() == TABLE_SCHEME;
    let query = &mut address.query;
    // Other clients write `localhost` with a socket, and ignore its port.
    let is_local = matches!(&hosts[..], [host] if host.is_empty() || host.split(':').next() == Some("localhost"));
    let mut mysql = match (hosts == [""], query.take(SOCKET)) {
        // `MySql::host` would treat a relative path as a host name.
        (_, Some(socket)) if !socket.starts_with('/') => {
            return Err(Error::misconfigured("the socket option is not an absolute path")
                .with_advice("write it as in socket=/run/mysqld/mysqld.sock"));
        }
        (_, Some(socket)) if is_local => MySql::host(socket)?,
        (false, None) => MySql::hosts(hosts)?,
        (true, None) => {
            return Err(Error::misconfigured("this mysql:// URL names no host").with_advice(
                "write it as in mysql://user@127.0.0.1/shop, or with a socket: \
                 mysql:///shop?socket=/run/mysqld/mysqld.sock",
            ));
        }
        (_, Some(_)) => return Err(Error::misconfigured("this mysql:// URL has both a host and a socket")),
    };
    if let Some(user) = secret::take_username(query, user)? {
        mysql = mysql.user(user);
    }
    if let Some(password) = secret::find(query, PASSWORD, password)? {
        // Read the password now to fail early, and again for each session, because a password file may change.
        password.read()?;
        mysql = mysql.password_from(move || password.read());
    }
    if let Some(database) = database {
        mysql = mysql.database(database);
    }
    if let Some(name) = query.take(APPLICATION_NAME) {
        mysql = mysql.application_name(name);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        mysql = mysql.connect_timeout(limit);
    }
    if let Some(rule) = query.take_names(NAMES)? {
        mysql = mysql.names(rule);
    }
    if let Some(prefix) = query.take(PREFIX) {
        mysql = mysql.prefix(prefix);
    }
    if let Some(table) = query.take(TOKEN_TABLE) {
        mysql = mysql.token_table(table)?;
    }
    if let Some(table) = query.take(LOCK_TABLE) {
        mysql = mysql.lock_table(table)?;
    }
    if let Some(table) = query.take(RECORD_TABLE) {
        mysql = mysql.record_table(table)?;
    }
    match query.take_word(SCOPE).as_deref().or(is_table.then_some("lease")) {
        Some("lease") => mysql = mysql.scope(Scope::Lease),
        _ if is_table => {
            return Err(Error::misconfigured("mysql+table:// means scope=lease")
                .with_advice("remove the option 'scope', or start the URL with mysql://"));
        }
        None => {}
        Some("session") => mysql = mysql.scope(Scope::Session),
        Some(_) => return Err(Error::misconfigured("the option 'scope' must be session or lease")),
    }
    match query.take_word(PROXY).as_deref() {
        None => {}
        Some("session") => mysql = mysql.trust_proxy(true),
        Some(_) => {
            return Err(Error::misconfigured(
                "proxy can only be session, for a proxy that gives each connection its own session",
            ));
        }
    }
    query.take_all(IGNORED);
    mysql = with_tls(mysql, query)?;
    let sessions = take_sessions(query)?;
    Ok(mysql.sessions(sessions))
}

/// Takes the option `ssl-mode`.
fn take_mode(query: &mut Query) -> Result<Option<TlsMode>> {
    Ok(match query.take_word(SSL_MODE).as_deref() {
        None => None,
        Some("disabled") => Some(TlsMode::Disable),
        Some("preferred") => Some(TlsMode::Prefer),
        Some("required") => Some(TlsMode::Require),
        Some("verify-identity") => Some(TlsMode::VerifyFull),
        Some("verify-ca") => Some(TlsMode::VerifyCa),
        Some(_) => {
            return Err(Error::misconfigured("unknown ssl-mode")
                .with_advice("use disabled, preferred, required, verify-ca or verify-identity"));
        }
    })
}

fn take_prisma_mode(query: &mut Query) -> Result<Option<TlsMode>> {
    match query.take_word(SSL_ACCEPT).as_deref() {
        None => Ok(None),
        Some("strict") => Ok(Some(TlsMode::VerifyFull)),
        Some("accept-invalid-certs") => Ok(Some(TlsMode::Require)),
        Some(_) => Err(Error::misconfigured("unknown sslaccept").with_advice("use strict or accept_invalid_certs")),
    }
}

fn take_node_mode(query: &mut Query) -> Result<Option<TlsMode>> {
    match query.take(NODE_SSL).as_deref() {
        None => Ok(None),
        Some(r#"{"rejectUnauthorized":true}"#) => Ok(Some(TlsMode::VerifyFull)),
        Some(_) => Err(Error::misconfigured("this value of the option 'ssl' is not supported").with_advice(
            "replace it with ssl-mode=verify-identity, or with ssl-mode=required to check no certificate",
        )),
    }
}

fn with_tls(mut mysql: MySql, query: &mut Query) -> Result<MySql> {
    let prisma_mode = take_prisma_mode(query)?;
    let mut modes = [take_mode(query)?, prisma_mode, take_node_mode(query)?].into_iter().flatten();
    if let Some(mode) = modes.next() {
        // Choosing one could drop a check that the other asks for.
        if modes.any(|other| other != mode) {
            return Err(Error::misconfigured("the options ssl-mode, sslaccept and ssl ask for different checks")
                .with_advice("keep only ssl-mode; verify-identity makes all checks"));
        }
        mysql = mysql.tls(mode);
    }
    if let Some(name) = query.take(SERVER_NAME) {
        mysql = mysql.tls_name(name);
    }
    let mut ca = tls::authorities(query, CA_FILE)?;
    if ca.is_none() && prisma_mode.is_some() {
        ca = tls::authorities(query, UrlOption { names: &["sslcert"], ..CA_FILE })?;
    }
    if let Some(ca) = ca {
        mysql = mysql.ca_from(move || ca.read());
    }
    Ok(match tls::identity(query, CERT_FILE, KEY_FILE)? {
        Some(identity) => mysql.client_certificate_from(move || identity.read()),
        None => mysql,
    })
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let mut location = address.location("mysql", &[PREFIX, SERVER_NAME]);
    // All databases of a server share its locks.
    location.path.clear();
    Ok(location.identity([("socket", address.query.take(SOCKET))]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String> {
        let mysql = MySql::from_url(text)?;
        Ok(format!("{mysql:?}"))
    }

    #[track_caller]
    fn assert_parses(text: &str, mysql: MySql) {
        assert_eq!(parsed(text).unwrap(), format!("{mysql:?}"), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let host = |host: &str| MySql::host(host).unwrap();
        assert_parses("mysql://h", host("h"));
        assert_parses("mysql://h?ssl-mode=DISABLED", host("h").tls(TlsMode::Disable));
        assert_parses("mysql://u@h:1/db", host("h:1").user("u").database("db"));
        assert_parses("mariadb://us%2Fer:p%40ss@[::1]:7/a", host("[::1]:7").user("us/er").password("x").database("a"));
        assert_parses("mysql://a:1,b/db", MySql::hosts(["a:1", "b"]).unwrap().database("db"));
        assert_parses("mysql:///db?socket=/run/m.sock", host("/run/m.sock").database("db"));
        assert_parses("mysql://h?ssl-mode=verify-identity", host("h").tls(TlsMode::VerifyFull));
        assert_parses("mysql://h?ssl-mode=VERIFY_IDENTITY&username=u", host("h").tls(TlsMode::VerifyFull).user("u"));
    }

    #[test]
    fn sqlx_options_are_accepted() {
        let url = "mysql://h/db?sslmode=REQUIRED&charset=utf8mb4&statement-cache-capacity=100&time-zone=%2B00:00";
        assert_parses(url, MySql::host("h").unwrap().database("db").tls(TlsMode::Require));
        for files in ["sslca=/nowhere", "sslcert=/nowhere&sslkey=/nowhere"] {
            let error = parsed(&format!("mysql://h?{files}")).unwrap_err().to_string();
            assert!(error.contains("' names "), "{files}: {error}");
        }
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (text, expected) in [
            ("mysql://", "names no host"),
            ("mysql://h/a/b", "too many path segments"),
            ("mysql://h?socket=/run", "socket"),
            ("mysql:///db?socket=mysql.sock", "absolute path"),
            ("mysql://h?ssl-mode=yes", "verify-identity"),
            ("mysql://u@h?username=v", "given twice"),
            ("mysql://h?ca-file=/nowhere/x", "ca-file"),
            ("mysql://h?proxy=x", "proxy"),
            ("mysql://h?ssl-cert=/nowhere/x", "ssl-cert"),
            ("mysql://h?sslmode=disable", "ssl-mode"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
