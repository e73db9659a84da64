//! Parses `postgres://` URLs.

use std::time::Duration;

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD};
use pilotman_core::address::{Address, Query, UrlFormat, UrlOption, split_scheme, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};
use pilotman_session::{SESSION_OPTIONS, database_in_path, take_sessions};

use crate::{Postgres, Scope, TlsMode};

const TABLE_SCHEME: &str = "postgres+table";

/// The forms and options of `postgres://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "postgres",
    schemes: &["postgres", "postgresql", TABLE_SCHEME],
    forms: &[
        (
            "postgres://[USER[:PASSWORD]@]HOST[:PORT],…[/DATABASE]",
            "The primary among these servers. Name the user, the database or both. `postgresql://` is an alias.",
        ),
        ("postgres:///DATABASE?host=DIRECTORY", "A server on a Unix socket."),
        ("postgres+table://…", "The same as `postgres://…` with `scope=lease`."),
    ],
    options: &[LOGIN_OPTIONS, OPTIONS, SESSION_OPTIONS, LIBPQ_OPTIONS, PRISMA_OPTIONS],
    parse,
    create: |address| read(address)?.into_backend(),
};

pilotman_core::url_options! {
    const OPTIONS;
    /// The database, instead of the path.
    DATABASE = "database" | "dbname", default "the user's name";
    /// The directory of a Unix socket, instead of hosts.
    HOST = "host";
    /// From libpq: one port for all hosts, or a comma-separated list with one for each.
    PORT = "port";
    /// `disable`, `prefer` (also `allow`), `require`, `verify-ca` or `verify-full`. Without `ca-file`, `verify-ca`
    /// means `verify-full`.
    SSLMODE = "sslmode" | "ssl-mode", default "`prefer`, or `verify-ca` with a `ca-file`; a stricter `PGSSLMODE` wins";
    /// The file with the trusted certificate authorities, in PEM or DER. The TLS files are read for each session.
    /// `sslrootcert=system` selects the default, and implies `sslmode=verify-full`.
    CA_FILE = "ca-file" | "sslrootcert" | "ssl-root-cert" | "ssl-ca", default "the system's";
    /// The file with the client's certificate.
    CERT_FILE = "cert-file" | "sslcert" | "ssl-cert";
    /// The file with the key of that certificate.
    KEY_FILE = "key-file" | "sslkey" | "ssl-key";
    /// The name that the server's certificate must have.
    SERVER_NAME = "server-name", default "the host";
    /// The time limit for connecting to one host. The next address is tried after 250 ms, the next host after a second.
    /// The default excludes DNS lookups, which get 7.5 s each.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// What owns a hold on the server: `session`, `transaction`, or a `lease` in a table. The last two work behind a
    /// transaction pooler.
    SCOPE = "scope", default "`session`";
    /// `session`: accepts a pooler that gives each connection its own session.
    POOLER = "pooler";
    /// The name of the sessions in `pg_stat_activity`.
    APPLICATION_NAME = "application-name" | "application_name", default "`pilotman`";
    /// Command-line options for the server, such as `-c search_path=app`. As in sqlx, `options[search_path]=app`
    /// means the same. Can be repeated.
    SERVER_OPTIONS = "options";
    /// How lock names become keys: `dotnet`, `strict` or `exact`.
    NAMES = "names", default "`dotnet`";
    /// A prefix for all lock names. All schemas of a database share its locks and records.
    PREFIX = "prefix";
    /// `dotnet`: reader-writer locks use the layout of the .NET library.
    RW = "rw";
    /// The sequence of the fencing tokens: `name` or `schema.name`.
    TOKEN_SEQUENCE = "token-sequence", default "`public.pilotman_fencing_token`";
    /// The table with the records of elections and jobs: `name` or `schema.name`.
    RECORD_TABLE = "record-table", default "`public.pilotman_record`";
    /// The table of `scope=lease`: `name` or `schema.name`.
    LOCK_TABLE = "lock-table", default "`public.pilotman_lock`";
}

pilotman_core::url_options! {
    const LIBPQ_OPTIONS;
    /// From libpq: `connect-timeout` in whole seconds. Zero keeps the default.
    CONNECT_TIMEOUT_SECONDS = "connect_timeout";
    /// From libpq: only `any`, `read-write` or `primary`. `read-write` also skips a primary that is read-only.
    TARGET_SESSION_ATTRS = "target_session_attrs";
    /// From libpq: `require` binds the login to the server's certificate. `disable` and `prefer` don't.
    CHANNEL_BINDING = "channel_binding";
    /// From libpq: only `disable` or `prefer`.
    GSSENCMODE = "gssencmode";
    /// From libpq: only `postgres`.
    SSLNEGOTIATION = "sslnegotiation";
    /// From libpq: only `disable`.
    LOAD_BALANCE_HOSTS = "load_balance_hosts";
    /// From libpq: only `auto` or `UTF8`.
    CLIENT_ENCODING = "client_encoding";
    /// From libpq: accepted but ignored. The backend keeps its sessions alive itself.
    IGNORED = "keepalives" | "keepalives_idle" | "keepalives_interval" | "keepalives_count" | "tcp_user_timeout" |
        "sslsni" | "sslcompression" | "fallback_application_name";
    /// From sqlx: accepted but ignored.
    STATEMENT_CACHE_CAPACITY = "statement-cache-capacity";
}

pilotman_core::url_options! {
    const PRISMA_OPTIONS;
    /// From Prisma: `true` means `scope=transaction`, unless the URL sets `scope` or `pooler`.
    PGBOUNCER = "pgbouncer";
    /// From Prisma: accepted but ignored. `max-sessions` limits the sessions.
    CONNECTION_LIMIT = "connection_limit";
}

impl Postgres {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists its forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, read)
    }
}

/// Stands in for the missing host in `app@:5432/db?host=/run`, which libpq accepts but a standard URL can't express.
const NO_HOST: &str = "no-host.invalid";

fn parse(text: &str) -> Result<Address> {
    if let Some((scheme, rest)) = split_scheme(text) {
        let (authority, after) = rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len()));
        let (user, hosts) = authority.split_at(authority.rfind('@').map_or(0, |at| at + 1));
        let lacks_host = !authority.is_empty() && (hosts.is_empty() || hosts.starts_with(':'));
        if lacks_host && after.contains("host=") {
            return Address::parse_with_hosts(&format!("{scheme}://{user}{NO_HOST}{hosts}{after}"));
        }
    }
    Address::parse_with_hosts(text)
}

/// Appends the ports to the hosts. `ports` is one port for all hosts, or a list with one for each.
fn with_ports(hosts: Vec<String>, ports: Option<&str>) -> Result<Vec<String>> {
    let Some(ports) = ports else { return Ok(hosts) };
    let ports = ports.split(',').map(|port| port.trim().parse().ok()).collect::<Option<Vec<u16>>>();
    let ports = ports
        .filter(|ports| ports.len() == 1 || ports.len() == hosts.len())
        .ok_or_else(|| Error::misconfigured("the option 'port' must be a number, or a list with one for each host"))?;
    let with_port = |(host, port): (&String, &u16)| {
        if host.contains(':') && !host.starts_with(['/', '[']) {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    };
    Ok(hosts.iter().zip(ports.iter().cycle()).map(with_port).collect())
}

fn read(address: &mut Address) -> Result<Postgres> {
    address.check_path_after_hosts()?;
    let mut hosts = address.hosts()?;
    let path_database = database_in_path(address)?;
    let url_user = address.username()?;
    let password = address.password()?;
    let is_table = address.url.scheme() == TABLE_SCHEME;
    let query = &mut address.query;
    let user = secret::take_username(query, url_user)?;
    let database = query.take_or(DATABASE, path_database, "database")?;
    let mut ports = query.take(PORT);
    // The colons inside brackets belong to an IPv6 address.
    if ports.is_some() && hosts.iter().any(|host| host.rsplit(']').next().is_some_and(|rest| rest.contains(':'))) {
        return Err(Error::misconfigured("the port is given twice, in the URL and as an option"));
    }
    if let [host] = &hosts[..]
        && let Some(port) = host.strip_prefix(NO_HOST).filter(|rest| rest.is_empty() || rest.starts_with(':'))
    {
        ports = port.strip_prefix(':').map(str::to_owned).or(ports);
        hosts = vec![String::new()];
    }
    // libpq also takes hosts, or the directory of a socket, from the option `host`.
    let hosts = match (hosts == [""], query.take(HOST)) {
        (true, Some(directory)) if directory.starts_with('/') => vec![directory],
        (true, Some(hosts)) => hosts.split(',').map(str::to_owned).collect(),
        (false, None) => hosts,
        (true, None) => {
            return Err(Error::misconfigured("this postgres:// URL names no host").with_advice(
                "write it as in postgres://user@127.0.0.1/shop, or with a socket's directory: \
                 postgres:///shop?host=/run/postgresql",
            ));
        }
        (false, Some(_)) => return Err(Error::misconfigured("the host is given twice, in the URL and as an option")),
    };
    let mut postgres = Postgres::hosts(with_ports(hosts, ports.as_deref())?)?;
    if let Some(user) = user {
        postgres = postgres.user(user);
    }
    if let Some(password) = secret::find(query, PASSWORD, password)? {
        password.read()?;
        // Read the password again for each session, because its file may change.
        postgres = postgres.password_from(move || password.read());
    }
    if let Some(database) = database {
        postgres = postgres.database(database);
    }
    if let Some(name) = query.take(APPLICATION_NAME) {
        postgres = postgres.application_name(name);
    }
    if let Some(seconds) = query.take_number(CONNECT_TIMEOUT_SECONDS)?.filter(|seconds| *seconds > 0) {
        postgres = postgres.connect_timeout(Duration::from_secs(seconds.into()));
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        postgres = postgres.connect_timeout(limit);
    }
    if let Some(rule) = query.take_names(NAMES)? {
        postgres = postgres.names(rule);
    }
    if let Some(prefix) = query.take(PREFIX) {
        postgres = postgres.prefix(prefix);
    }
    if query.take_dotnet(RW)? {
        postgres = postgres.dotnet_rw(true);
    }
    if let Some(sequence) = query.take(TOKEN_SEQUENCE) {
        postgres = postgres.token_sequence(sequence)?;
    }
    if let Some(table) = query.take(LOCK_TABLE) {
        postgres = postgres.lock_table(table)?;
    }
    if let Some(table) = query.take(RECORD_TABLE) {
        postgres = postgres.record_table(table)?;
    }
    let options: Vec<_> = query.take_keyed(SERVER_OPTIONS).into_iter().map(server_option).collect();
    if !options.is_empty() {
        postgres = postgres.options(options.join(" "));
    }
    query.take(STATEMENT_CACHE_CAPACITY);
    query.take(CONNECTION_LIMIT);
    postgres.skips_read_only = query.take_exact("target_session_attrs", "read-write");
    take_libpq_options(query)?;
    postgres = with_tls(postgres, query)?;
    postgres = with_channel_binding(postgres, query)?;
    postgres = with_scope_and_pooler(postgres, query, is_table)?;
    Ok(postgres.sessions(take_sessions(query)?))
}

/// Converts `options=text` or `options[key]=text` into command-line options for the server.
fn server_option((key, text): (Option<String>, String)) -> String {
    let Some(key) = key else { return text };
    // The server splits the options at unescaped spaces.
    format!("-c {}", format!("{key}={text}").replace('\\', "\\\\").replace(' ', "\\ "))
}

/// Accepts a libpq option only if its value matches what the backend does anyway.
fn take_libpq_options(query: &mut Query) -> Result<()> {
    const ACCEPTED: [(UrlOption, &[&str], &str); 5] = [
        (TARGET_SESSION_ATTRS, &["any", "read-write", "primary"], "locks live on the primary"),
        (GSSENCMODE, &["disable", "prefer"], "GSSAPI is not supported; use TLS (sslmode)"),
        (SSLNEGOTIATION, &["postgres"], "direct TLS is not supported"),
        (LOAD_BALANCE_HOSTS, &["disable"], "all clients must lock on the same server"),
        (CLIENT_ENCODING, &["auto", "utf8", "UTF8", "utf-8", "UTF-8"], "the encoding is always UTF-8"),
    ];
    for (option, values, why) in ACCEPTED {
        if query.take(option).is_some_and(|value| !values.contains(&value.as_str())) {
            return Err(Error::misconfigured(format!(
                "{} can only be {}: {why}",
                option.names[0],
                values.join(" or ")
            )));
        }
    }
    // The names in `IGNORED` are separate options, not aliases, so a URL can contain several of them.
    for names in IGNORED.names.chunks(1) {
        query.take(UrlOption { names, ..IGNORED });
    }
    Ok(())
}

fn with_tls(mut postgres: Postgres, query: &mut Query) -> Result<Postgres> {
    let mode = match query.take_word(SSLMODE).as_deref() {
        None => None,
        Some("disable") => Some(TlsMode::Disable),
        Some("prefer" | "allow") => Some(TlsMode::Prefer),
        Some("require") => Some(TlsMode::Require),
        Some("verify-ca") => Some(TlsMode::VerifyCa),
        Some("verify-full") => Some(TlsMode::VerifyFull),
        Some(_) => {
            return Err(Error::misconfigured("unknown sslmode")
                .with_advice("use disable, prefer, require, verify-ca or verify-full"));
        }
    };
    if let Some(mode) = mode {
        postgres = postgres.tls(mode);
    }
    if let Some(name) = query.take(SERVER_NAME) {
        postgres = postgres.server_name(name);
    }
    if query.take_exact("sslrootcert", "system") {
        // Anybody can get a certificate from a public authority, so only the host name in the certificate identifies
        // the server.
        if mode.is_some_and(|mode| mode != TlsMode::VerifyFull) {
            return Err(Error::misconfigured("this sslmode is too weak for sslrootcert=system")
                .with_advice("set sslmode=verify-full"));
        }
        postgres = postgres.tls(TlsMode::VerifyFull);
    } else if let Some(ca) = tls::authorities(query, CA_FILE)? {
        postgres = postgres.ca_from(move || ca.read());
    }
    Ok(match tls::identity(query, CERT_FILE, KEY_FILE)? {
        Some(identity) => postgres.client_certificate_from(move || identity.read()),
        None => postgres,
    })
}

fn with_channel_binding(postgres: Postgres, query: &mut Query) -> Result<Postgres> {
    match query.take_word(CHANNEL_BINDING).as_deref() {
        None | Some("disable" | "prefer") => Ok(postgres),
        Some("require") if postgres.tls == TlsMode::Disable => {
            Err(Error::misconfigured("channel_binding=require needs TLS").with_advice("remove sslmode=disable"))
        }
        Some("require") => Ok(postgres.require_channel_binding(true)),
        Some(_) => Err(Error::misconfigured("the option 'channel_binding' must be disable, prefer or require")),
    }
}

fn with_scope_and_pooler(postgres: Postgres, query: &mut Query, is_table: bool) -> Result<Postgres> {
    let pooler = query.take_word(POOLER);
    let has_transaction_pooler = query.take_bool(PGBOUNCER)? == Some(true) && pooler.is_none();
    let postgres = match query.take_word(SCOPE).as_deref().or(is_table.then_some("lease")) {
        Some("lease") => postgres.scope(Scope::Lease),
        _ if is_table => {
            return Err(Error::misconfigured("postgres+table:// means scope=lease")
                .with_advice("remove the option 'scope', or start the URL with postgres://"));
        }
        // Unlike the table, this scope has the same locks as the server's direct URL.
        None if has_transaction_pooler => postgres.scope(Scope::Transaction),
        None => postgres,
        Some("session") => postgres.scope(Scope::Session),
        Some("transaction") => postgres.scope(Scope::Transaction),
        Some(_) => {
            return Err(Error::misconfigured("the option 'scope' must be session, transaction or lease"));
        }
    };
    match pooler.as_deref() {
        None => Ok(postgres),
        Some("session") => Ok(postgres.trust_pooler(true)),
        Some(_) => Err(Error::misconfigured("pooler can only be session, for a pooler in session mode")
            .with_advice("for a pooler in transaction mode, use scope=transaction")),
    }
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    let mut address = URL_FORMAT.address(url)?;
    let mut location = address.location("postgres", &[PREFIX, RW, SERVER_NAME]);
    location.hosts[0] = location.hosts[0].replace(NO_HOST, "");
    let query = &mut address.query;
    // If the URL names no database, the server uses the one that is named after the user.
    let user = secret::take_username(query, None)?.filter(|_| location.path.len() <= 1);
    Ok(location.identity([
        ("database", query.take(DATABASE).or(user)),
        ("host", query.take(HOST)),
        ("port", query.take(PORT).filter(|port| port != "5432")),
    ]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SessionOptions;

    fn parsed(text: &str) -> Result<String> {
        let postgres = Postgres::from_url(text)?;
        Ok(format!("{postgres:?}"))
    }

    #[track_caller]
    fn assert_parses(text: &str, postgres: Postgres) {
        assert_eq!(parsed(text).unwrap(), format!("{postgres:?}"), "{text}");
    }

    #[test]
    fn urls_match_typed_options() {
        let host = |host: &str| Postgres::host(host).unwrap();
        assert_parses("postgres://h", host("h"));
        assert_parses("postgresql://u@h:1/db", host("h:1").user("u").database("db"));
        assert_parses(
            "postgres://us%2Fer:p%40ss@[::1]:7/a%20b",
            host("[::1]:7").user("us/er").password("x").database("a b"),
        );
        assert_parses("postgres://a:1,b/db", Postgres::hosts(["a:1", "b"]).unwrap().database("db"));
        assert_parses("postgres:///db?host=/run/pg&port=6", host("/run/pg:6").database("db"));
        assert_parses("postgres:///db?host=::1&port=6", host("[::1]:6").database("db"));
        assert_parses("postgres:///db?host=/run/pg", host("/run/pg").database("db"));
        assert_parses(
            "postgres://h?sslmode=verify-full&scope=transaction",
            host("h").tls(TlsMode::VerifyFull).scope(Scope::Transaction),
        );
        assert_parses(
            "postgres://h?username=u&password=x&database=db",
            host("h").user("u").password("x").database("db"),
        );
        assert_parses(
            "postgres://h?user=u&dbname=db&keepalives=1&target_session_attrs=read-write&channel_binding=prefer",
            host("h").user("u").database("db"),
        );
        let mut sessions = SessionOptions::default();
        sessions.max_sessions = 5;
        assert_parses("postgres://h?pgbouncer=true", host("h").scope(Scope::Transaction));
        for explicit in ["scope=session", "pooler=session"] {
            assert_parses(&format!("postgres://h?pgbouncer=true&{explicit}"), host("h"));
        }
        assert_parses("postgres://h?rw=dotnet", host("h").dotnet_rw(true));
        assert_parses("postgres://h?max-sessions=5", host("h").sessions(sessions));
    }

    #[test]
    fn libpq_options_are_applied() {
        let postgres =
            Postgres::from_url("postgres://h?connect_timeout=7&application_name=app&options=-c%20a%3Db").unwrap();
        assert_eq!(postgres.connect_timeout, Duration::from_secs(7));
        assert_eq!((&*postgres.application_name, postgres.startup_options.as_deref()), ("app", Some("-c a=b")));
    }

    #[test]
    fn sqlx_options_are_applied() {
        let url = "postgres://h/db?ssl-mode=require&statement-cache-capacity=0&options[search_path]=app,%20public\
                   &options=-c%20a%3Db&options%5Bx.y%5D=c%5Cd";
        let postgres = Postgres::from_url(url).unwrap();
        assert_eq!(postgres.tls, TlsMode::Require);
        assert_eq!(postgres.startup_options.unwrap(), r"-c search_path=app,\ public -c a=b -c x.y=c\\d");
        for files in ["ssl-root-cert=/nowhere", "ssl-ca=/nowhere", "ssl-cert=/nowhere&ssl-key=/nowhere"] {
            let error = parsed(&format!("postgres://h?{files}")).unwrap_err().to_string();
            assert!(error.contains("' names "), "{files}: {error}");
        }
        for invalid in ["options[]=a", "options[a=b", "sslmode=require&ssl-mode=disable"] {
            assert!(parsed(&format!("postgres://h?{invalid}")).is_err(), "{invalid}");
        }
    }

    #[test]
    fn system_authorities_imply_verify_full() {
        for mode in ["", "&sslmode=verify-full"] {
            let postgres = Postgres::from_url(&format!("postgres://h?sslrootcert=system{mode}")).unwrap();
            assert_eq!(postgres.tls, TlsMode::VerifyFull);
        }
        let error = parsed("postgres://h?sslrootcert=system&sslmode=require").unwrap_err();
        assert!(error.to_string().contains("verify-full"), "{error}");
    }

    #[test]
    fn invalid_urls_are_explained() {
        for (text, expected) in [
            ("postgres://", "names no host"),
            ("postgres://h/a/b", "too many path segments"),
            ("postgres://h?host=/run", "twice"),
            ("postgres://h?sslmode=yes", "verify-full"),
            ("postgres://h?scope=x", "transaction"),
            ("postgres://h?rw=x", "dotnet"),
            ("postgres://h?pooler=transaction", "scope=transaction"),
            ("postgres://h?sslcert=/nowhere/x", "sslcert"),
            ("postgres://h?sslmod=disable", "sslmode"),
            ("postgres://h?token-sequence=a.b.c", "sequence"),
            ("postgres://u@h?user=v", "user name is given twice"),
            ("postgres://h?target_session_attrs=standby", "primary"),
            ("postgres://h?channel_binding=yes", "prefer or require"),
        ] {
            let error = parsed(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
