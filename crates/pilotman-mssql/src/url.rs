//! Parses `mssql://` and `sqlserver://` URLs.

use std::sync::Arc;

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD, Secret};
use pilotman_core::address::{Address, Query, UrlFormat, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};
use pilotman_session::{SESSION_OPTIONS, database_in_path, take_sessions};

use crate::{MsSql, MsSqlBackend, TlsMode};

/// The forms and options of `mssql://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "mssql",
    schemes: &["mssql", "sqlserver"],
    forms: &[(
        "mssql://[USER[:PASSWORD]@]HOST[:PORT][/DATABASE]",
        "A database of SQL Server or Azure SQL. `sqlserver://` is an alias.",
    )],
    options: &[LOGIN_OPTIONS, OPTIONS, SESSION_OPTIONS],
    parse: Address::parse,
    create: |address| Ok(Arc::new(MsSqlBackend::new(read(address)?)?)),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// A Microsoft Entra token instead of a login, or the variable or file that contains it. A file is read for each
    /// session.
    ENTRA_TOKEN = "entra-token" | "entra-token-env" | "entra-token-file";
    /// The named instance. If the URL has no port, the SQL Server Browser service supplies one.
    INSTANCE = "instance";
    /// `disable`, `login`, `require`, `verify-full` or `strict`.
    TLS = "tls", default "`verify-full`";
    /// The file with certificate authorities to trust in addition to the system's. It is read for each session.
    CA_FILE = "ca-file" | "ca";
    /// The name that the server's certificate must have.
    SERVER_NAME = "server-name" | "tls-name", default "the host";
    /// The time limit for connecting, including TLS and login.
    /// The default excludes DNS lookups, which get 7.5 s each.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// The `program_name` of the sessions.
    APPLICATION_NAME = "application-name", default "`pilotman`";
    /// How lock names become resources: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// A prefix for all lock names.
    PREFIX = "prefix";
    /// `dotnet`: reader-writer locks use the layout of the .NET library.
    RW = "rw";
    /// The sequence of the fencing tokens: `name` or `schema.name`.
    TOKEN_SEQUENCE = "token-sequence", default "`dbo.pilotman_fencing_token`";
    /// The table with the records of elections and jobs: `name` or `schema.name`.
    RECORD_TABLE = "record-table", default "`dbo.pilotman_record`";
}

impl MsSql {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

fn read(address: &mut Address) -> Result<MsSql> {
    let hosts = address.hosts()?;
    let database = database_in_path(address)?;
    let user = address.username()?;
    let password = address.password()?;
    let query = &mut address.query;
    let host = hosts.first().map(String::as_str).unwrap_or_default();
    if host.contains(',') {
        return Err(Error::misconfigured("an mssql:// URL can have only one host")
            .with_advice("for an availability group, use its listener"));
    }
    if host.is_empty() {
        return Err(Error::misconfigured("this mssql:// URL names no host")
            .with_advice("write it as in mssql://app@db.example/shop"));
    }
    let mut mssql = match query.take(INSTANCE) {
        // The instance goes before the port: `HOST\INSTANCE:PORT`.
        Some(instance) => match host.rsplit_once(':') {
            Some((name, port)) if !host.ends_with(']') => MsSql::host(format!("{name}\\{instance}:{port}"))?,
            _ => MsSql::host(format!("{host}\\{instance}"))?,
        },
        None => MsSql::host(host)?,
    };
    let user = secret::take_username(query, user)?;
    let token = secret::find(query, ENTRA_TOKEN, None)?;
    let password = secret::find(query, PASSWORD, password)?;
    mssql = match (user, password, token) {
        (Some(user), Some(password), None) => with_login(mssql, user, password)?,
        (Some(user), None, None) => mssql.login(user, ""),
        (None, None, None) => mssql,
        (None, Some(_), None) => return Err(Error::misconfigured("this mssql:// URL has a password and no user")),
        (None, None, Some(token)) => with_token(mssql, token)?,
        _ => return Err(Error::misconfigured("this mssql:// URL has both a login and an Entra token")),
    };
    if let Some(database) = database {
        mssql = mssql.database(database);
    }
    if let Some(name) = query.take(APPLICATION_NAME) {
        mssql = mssql.application_name(name);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        mssql = mssql.connect_timeout(limit);
    }
    if let Some(rule) = query.take_names(NAMES)? {
        mssql = mssql.names(rule);
    }
    if let Some(prefix) = query.take(PREFIX) {
        mssql = mssql.prefix(prefix);
    }
    if let Some(sequence) = query.take(TOKEN_SEQUENCE) {
        mssql = mssql.token_sequence(sequence)?;
    }
    if let Some(table) = query.take(RECORD_TABLE) {
        mssql = mssql.record_table(table)?;
    }
    if query.take_dotnet(RW)? {
        mssql = mssql.dotnet_rw(true);
    }
    mssql = with_tls(mssql, query)?;
    let sessions = take_sessions(query)?;
    Ok(mssql.sessions(sessions))
}

/// Sets the login. A password file is reread for each session, because it may have changed.
fn with_login(mssql: MsSql, user: String, password: Secret) -> Result<MsSql> {
    let current_value = password.read()?;
    Ok(match password {
        Secret::File(..) => mssql.login_from(move || {
            let login = password.read().map(|password| (user.clone(), password));
            Box::pin(async move { login })
        }),
        _ => mssql.login(user, current_value),
    })
}

fn with_token(mssql: MsSql, token: Secret) -> Result<MsSql> {
    let current_value = token.read()?;
    Ok(match token {
        Secret::File(..) => mssql.entra_token_from(move || {
            let token = token.read();
            Box::pin(async move { token })
        }),
        _ => mssql.entra_token(current_value),
    })
}

fn with_tls(mut mssql: MsSql, query: &mut Query) -> Result<MsSql> {
    let advice = "log in with a password or an Entra token";
    query.refuse(&["cert-file", "key-file"], "SQL Server doesn't use client certificates", advice)?;
    let mode = match query.take_word(TLS).as_deref() {
        None => None,
        Some("disable") => Some(TlsMode::Disable),
        Some("login") => Some(TlsMode::LoginOnly),
        Some("require") => Some(TlsMode::Require),
        Some("verify-full") => Some(TlsMode::VerifyFull),
        Some("strict") => Some(TlsMode::Strict),
        Some(_) => {
            return Err(Error::misconfigured("the option 'tls' has an unknown value")
                .with_advice("use disable, login, require, verify-full or strict"));
        }
    };
    if let Some(mode) = mode {
        mssql = mssql.tls(mode);
    }
    if let Some(name) = query.take(SERVER_NAME) {
        mssql = mssql.tls_name(name);
    }
    if let Some(ca) = tls::authorities(query, CA_FILE)? {
        mssql = mssql.ca_from(move || ca.read());
    }
    Ok(mssql)
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let location = address.location("mssql", &[PREFIX, RW, SERVER_NAME]);
    Ok(location.identity([("instance", address.query.take(INSTANCE))]))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(text: &str) -> Result<String> {
        let mssql = MsSql::from_url(text)?;
        Ok(format!("{mssql:?}"))
    }

    #[track_caller]
    fn assert_parses(text: &str, mssql: MsSql) {
        assert_eq!(parsed(text).unwrap(), format!("{mssql:?}"), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let host = |host: &str| MsSql::host(host).unwrap();
        assert_parses("mssql://h", host("h"));
        assert_parses("mssql://u:p@h:1/db", host("h:1").login("u", "p").database("db"));
        assert_parses("sqlserver://u@h", host("h").login("u", ""));
        assert_parses(r"mssql://h?instance=I", host(r"h\I"));
        assert_parses(r"mssql://h:9?instance=I", host(r"h\I:9"));
        assert_parses("mssql://h?tls=require&rw=dotnet", host("h").tls(TlsMode::Require).dotnet_rw(true));
        assert_parses("mssql://h?entra-token=t", host("h").entra_token("t"));
        assert_parses("mssql://h?token-sequence=a.b", host("h").token_sequence("a.b").unwrap());
        assert_parses("mssql://h?record-table=a.b", host("h").record_table("a.b").unwrap());
    }

    #[test]
    fn invalid_urls_are_explained_without_secrets() {
        for (text, part) in [
            ("mssql://", "names no host"),
            ("mssql://a,b", "only one host"),
            ("mssql://h/a/b", "too many path segments"),
            ("mssql://h?tls=yes", "verify-full"),
            ("mssql://h?rw=x", "rw"),
            ("mssql://h?password=hunter2", "no user"),
            ("mssql://u@h?entra-token=hunter2", "Entra token"),
            ("mssql://h?instance=a%20b", "instance"),
            ("mssql://h?sslmode=disable", "tls"),
            ("mssql://h?cert-file=/x", "client certificates"),
        ] {
            let error = parsed(text).unwrap_err();
            let text = format!("{error} {}", error.advice().unwrap_or_default());
            assert!(text.contains(part) && !text.contains("hunter2"), "{text}");
        }
    }
}
