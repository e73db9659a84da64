//! Parses Redis and Valkey URLs.

mod connection_string;
mod redlock;

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::address::secret::{self, LOGIN_OPTIONS, PASSWORD};
use pilotman_core::address::{Address, EndpointList, Location, Query, UrlFormat, tls};
use pilotman_core::backend::Identity;
use pilotman_core::{Error, Result};

pub use self::redlock::REDLOCK_URL_FORMAT;
pub(crate) use self::redlock::identity as quorum_identity;
use crate::{RedisBackend, RedisNode};

/// How long replicas may take to acknowledge a write.
const DEFAULT_REPLICA_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a write may take to reach the disk. By default, servers sync once a second, and the sync takes time too.
const DEFAULT_DISK_TIMEOUT: Duration = Duration::from_millis(1800);

/// The forms and options of `redis://` URLs.
pub const URL_FORMAT: UrlFormat = UrlFormat {
    kind: "redis",
    schemes: &[
        "redis",
        "rediss",
        "redis-sentinel",
        "rediss-sentinel",
        "redis-cluster",
        "rediss-cluster",
        "redis+unix",
        "valkey",
        "valkeys",
    ],
    forms: &[
        (
            "redis://[[USER]:PASSWORD@]HOST[:PORT][/DB]",
            "One server. `rediss://` uses TLS. `valkey://` and `valkeys://` are aliases.",
        ),
        ("redis://HOST[:PORT],HOST[:PORT],…[/DB]", "The primary among these servers."),
        (
            "redis-sentinel://HOST[:PORT],…/SERVICE[/DB]",
            "The primary of `SERVICE`, which these Sentinels name. `rediss-sentinel://` uses TLS.",
        ),
        (
            "redis-cluster://HOST[:PORT],…",
            "A cluster of Redis 7 or newer, found through some of its nodes. `rediss-cluster://` uses TLS.",
        ),
        ("redis+unix:///PATH/OF/SOCKET", "One server on this machine."),
        ("HOST:PORT,…", "The same as `redis://HOST:PORT,…`."),
        (
            "contoso.redis.cache.windows.net:6380,password=…,ssl=True",
            "A connection string of StackExchange.Redis, with `password`, `user`, `ssl`, `sslHost`, `name`, \
             `defaultDatabase`, `connectTimeout`, `syncTimeout`, `asyncTimeout`, `serviceName`, `sentinelUser` and \
             `sentinelPassword`. Options that only tune that library, such as `abortConnect`, have no effect.",
        ),
    ],
    options: &[LOGIN_OPTIONS, SENTINEL_OPTIONS, NODE_OPTIONS],
    parse,
    create: |address| Ok(Arc::new(RedisBackend::new(node(address)?)?)),
};

pilotman_core::url_options! {
    const SENTINEL_OPTIONS;
    /// The user for the Sentinels.
    SENTINEL_USERNAME = "sentinel-username";
    /// The password for the Sentinels, or the variable or file that contains it.
    SENTINEL_PASSWORD = "sentinel-password" | "sentinel-password-env" | "sentinel-password-file";
}

pilotman_core::url_options! {
    const NODE_OPTIONS;
    /// The number of the database, instead of the path.
    DB = "db", default "0";
    /// `true` turns on TLS, as `rediss://` does.
    SSL = "ssl", default "by the scheme";
    /// The file with the trusted certificate authorities, or with the server's own certificate, in PEM or DER. The TLS
    /// files are read for each new connection.
    CA_FILE = "ca-file", default "the system's";
    /// The file with the client's certificate.
    CERT_FILE = "cert-file";
    /// The file with the key of that certificate.
    KEY_FILE = "key-file";
    /// The name that the server's certificate must have. It applies to all servers and Sentinels.
    SERVER_NAME = "server-name", default "the host";
    /// How lock names become keys. RedLock.net uses `redlock:{}`. With any format, even `{}`, every string with an expiry
    /// counts as another program's lock.
    KEY_FORMAT = "key-format", default "`{}`";
    /// A text before all keys, such as `app:`. The keys are those of `key-format=app:{}`.
    PREFIX = "prefix";
    /// The share of time for which a contended mutex stays free for programs that poll, such as `20%`.
    LEAVE_FREE = "leave-free", default "0";
    /// `dotnet`: reader-writer locks use the layout of the .NET library.
    RW = "rw";
    /// `dotnet`: semaphores use the layout of the .NET library.
    SEMAPHORE = "semaphore";
    /// `no-expiry`: treats a string without an expiry as the lock of another program.
    FOREIGN = "foreign";
    /// The time limit for connecting.
    /// The default excludes DNS lookups, which get 7.5 s each.
    CONNECT_TIMEOUT = "connect-timeout", default "5 s";
    /// A shorter time limit for this server's answers.
    RESPONSE_TIMEOUT = "response-timeout", default "`operation-timeout`";
    /// The name in `CLIENT LIST`.
    CLIENT_NAME = "client-name", default "`pilotman`";
    /// How many replicas must acknowledge a lock before it counts.
    WAIT_REPLICAS = "wait-replicas", default "0";
    /// Requires the lock to be on disk, on the primary and on those replicas.
    WAIT_ON_DISK = "wait-on-disk", default "`false`";
    /// How long to wait for replicas and disks: at most `operation-timeout`.
    WAIT_TIMEOUT = "wait-timeout", default "1 s; 1.8 s for the disk";
    /// Accepted but ignored.
    NAMES = "names";
    /// `resp2`, `resp3`, `2` or `3`, as in URLs for the `redis` crate. Accepted but ignored: locks use RESP3.
    PROTOCOL = "protocol";
}

impl RedisNode {
    /// Returns the options that a URL sets. [`URL_FORMAT`] lists the URL forms and options.
    ///
    /// # Errors
    ///
    /// `Misconfigured` for an invalid URL, an unknown option, or a lock option such as `lease`.
    pub fn from_url(url: &str) -> Result<Self> {
        URL_FORMAT.read(url, node)
    }
}

fn parse(text: &str) -> Result<Address> {
    match EndpointList::parse(text) {
        Some(list) => connection_string::read(&list),
        None => Address::parse_with_hosts(text),
    }
}

/// Returns the node that an address describes.
fn node(address: &mut Address) -> Result<RedisNode> {
    let (mut node, path_db) = topology(address)?;
    node.resembles_connection_string = connection_string::is_in_login(address);
    let scheme = address.url.scheme();
    let is_tls = scheme.starts_with("rediss") || scheme == "valkeys";
    with_options(node, address, path_db, is_tls)
}

/// Applies the login and the options of an address to a node.
fn with_options(
    mut node: RedisNode,
    address: &mut Address,
    path_db: Option<String>,
    is_tls: bool,
) -> Result<RedisNode> {
    let username = address.username()?;
    let password = address.password()?;
    let query = &mut address.query;
    // Ignored, because all naming rules produce the same key on Redis.
    query.take_names(NAMES)?;
    if query.take(PROTOCOL).is_some_and(|version| !["2", "3", "resp2", "resp3"].contains(&version.as_str())) {
        return Err(Error::misconfigured("the option 'protocol' has an unknown value")
            .with_advice("use resp2, resp3, 2 or 3, or remove the option"));
    }

    let username = secret::take_username(query, username)?;
    match (username, secret::find(query, PASSWORD, password)?) {
        (Some(_), None) => {
            return Err(Error::misconfigured("this address has a user name but no password").with_advice(
                "write user:password@host, or :password@host for a password alone; a user without a password \
                 accepts any",
            ));
        }
        (username, Some(password)) => {
            password.read()?;
            node = match password {
                secret::Secret::Given(password) => node.password(password),
                // Read it again for each connection, because a password file may change.
                password => node.password_from(move || password.read()),
            };
            if let Some(username) = username {
                node = node.username(username);
            }
        }
        (None, None) => {}
    }
    if let Some(db) = query.take_or(DB, path_db, "number of the database")? {
        let number = db.parse().map_err(|_| {
            Error::misconfigured("the database is not a number").with_advice("write it as in redis://host/3 or ?db=3")
        })?;
        node = node.database(number);
    }
    if let Some(limit) = query.take_duration(CONNECT_TIMEOUT)? {
        node = node.connect_timeout(limit);
    }
    if let Some(limit) = query.take_duration(RESPONSE_TIMEOUT)? {
        node = node.response_timeout(limit);
    }
    if let Some(name) = query.take(CLIENT_NAME) {
        node = node.client_name(name)?;
    }
    node = with_tls(node, is_tls, query)?;
    node = with_foreign_locks(with_key_format(node, query)?, query)?;
    if query.take_dotnet(RW)? {
        node = node.dotnet_rw(true);
    }
    if query.take_dotnet(SEMAPHORE)? {
        node = node.dotnet_semaphore(true);
    }
    if let Some(percent) = query.take_share(LEAVE_FREE)? {
        node = node.leave_free(percent);
    }
    with_confirmation(node, query)
}

/// Returns the servers, and the database that the path names.
fn topology(address: &mut Address) -> Result<(RedisNode, Option<String>)> {
    let scheme = address.url.scheme().to_owned();
    if scheme == "redis+unix" {
        return Ok((socket(address)?, None));
    }
    address.check_path_after_hosts()?;
    let hosts = address.hosts()?;
    let mut path = address.segments()?.into_iter();
    if hosts == [""] {
        return Err(Error::misconfigured(format!("this {scheme}:// URL names no host"))
            .with_advice("write it as in redis://127.0.0.1:6379"));
    }
    let node = match scheme.as_str() {
        "redis-sentinel" | "rediss-sentinel" => {
            let node = RedisNode::sentinel(hosts, path.next().unwrap_or_default())?;
            let username = address.query.take(SENTINEL_USERNAME);
            match (username, secret::find(&mut address.query, SENTINEL_PASSWORD, None)?) {
                (Some(_), None) => {
                    return Err(Error::misconfigured("this URL has a sentinel-username but no sentinel-password"));
                }
                (username, Some(password)) => {
                    password.read()?;
                    node.sentinel_credentials_from(username, move || password.read())
                }
                (None, None) => node,
            }
        }
        "redis-cluster" | "rediss-cluster" => RedisNode::cluster(hosts)?,
        _ => RedisNode::endpoints(hosts)?,
    };
    Ok((node, database(&scheme, path)?))
}

/// Returns the database, which must be the last segment of the path.
fn database(scheme: &str, mut path: impl Iterator<Item = String>) -> Result<Option<String>> {
    let db = path.next();
    match path.next() {
        Some(_) => Err(Error::misconfigured(format!("this {scheme}:// URL has too many path segments"))
            .with_advice(format!("end it with the number of the database, as in {scheme}://host/3"))),
        None => Ok(db),
    }
}

fn socket(address: &Address) -> Result<RedisNode> {
    let path = address.path()?;
    match address.url.host_str() {
        None | Some("") if path.len() > 1 && path.starts_with('/') => RedisNode::endpoint(path),
        _ => Err(Error::misconfigured("a redis+unix:// URL needs the absolute path of a socket, and no host")
            .with_advice("write three slashes: redis+unix:///run/redis.sock")),
    }
}

fn with_tls(mut node: RedisNode, has_tls_scheme: bool, query: &mut Query) -> Result<RedisNode> {
    let is_tls = query.take_bool(SSL)?.unwrap_or(has_tls_scheme);
    if has_tls_scheme && !is_tls {
        return Err(Error::misconfigured("this URL's scheme turns TLS on, but ssl=false turns it off")
            .with_advice("remove ssl=false, or use a scheme without TLS, such as redis://"));
    }
    node = node.tls(is_tls);
    let ca = tls::authorities(query, CA_FILE)?;
    let identity = tls::identity(query, CERT_FILE, KEY_FILE)?;
    let server_name = query.take(SERVER_NAME);
    if !is_tls && (ca.is_some() || identity.is_some() || server_name.is_some()) {
        return Err(Error::misconfigured(
            "ca-file, cert-file, key-file and server-name are for TLS, which is off here",
        )
        .with_advice("turn it on with rediss://, rediss-sentinel:// or rediss-cluster://"));
    }
    if let Some(ca) = ca {
        node = node.ca_from(move || ca.read());
    }
    if let Some(identity) = identity {
        node = node.client_certificate_from(move || identity.read());
    }
    Ok(match server_name {
        Some(name) => node.server_name(name),
        None => node,
    })
}

fn with_key_format(node: RedisNode, query: &mut Query) -> Result<RedisNode> {
    match (query.take(KEY_FORMAT), query.take(PREFIX)) {
        (Some(_), Some(_)) => Err(Error::misconfigured("key-format and prefix are both given")
            .with_advice("prefix=app: gives the same keys as key-format=app:{}")),
        (Some(format), None) => node.key_format(format),
        (None, Some(prefix)) => node.prefix(prefix),
        (None, None) => Ok(node),
    }
}

/// Sets which keys count as locks of other programs.
fn with_foreign_locks(node: RedisNode, query: &mut Query) -> Result<RedisNode> {
    match query.take(FOREIGN).as_deref() {
        None => Ok(node),
        Some("no-expiry") => Ok(node.foreign_without_expiry(true)),
        Some(_) => Err(Error::misconfigured("the option 'foreign' has an unknown value")
            .with_advice("use foreign=no-expiry to treat a string without an expiry as another program's lock")),
    }
}

/// Applies the `wait-*` options, which make a grant wait for replicas or the disk.
fn with_confirmation(node: RedisNode, query: &mut Query) -> Result<RedisNode> {
    let replicas = query.take_number(WAIT_REPLICAS)?.unwrap_or(0);
    let on_disk = query.take_bool(WAIT_ON_DISK)?.unwrap_or(false);
    let explicit_timeout = query.take_duration(WAIT_TIMEOUT)?;
    let limit = explicit_timeout.unwrap_or(if on_disk { DEFAULT_DISK_TIMEOUT } else { DEFAULT_REPLICA_TIMEOUT });
    match (on_disk, replicas) {
        (true, replicas) => Ok(node.wait_on_disk(replicas, limit)),
        (false, 0) if explicit_timeout.is_some() => Err(Error::misconfigured("wait-timeout has no effect by itself")
            .with_advice("add wait-replicas=N or wait-on-disk=true")),
        (false, 0) => Ok(node),
        (false, replicas) => Ok(node.wait_replicas(replicas, limit)),
    }
}

/// Returns where the locks of a URL are.
pub(crate) fn identity(url: &str) -> Result<Identity> {
    if let Some(list) = EndpointList::parse(url) {
        return Ok(connection_string::identity(&list));
    }
    let mut address = URL_FORMAT.address(url)?;
    let mut location = location(&mut address);
    location.path.truncate(location.path.strip_suffix("/0").map_or(location.path.len(), str::len));
    Ok(location.identity([database_option(&mut address)]))
}

fn location(address: &mut Address) -> Location {
    let scheme = address.url.scheme().replace("valkey", "redis");
    let mut location = address.location(&scheme, &[KEY_FORMAT, PREFIX, RW, SEMAPHORE, SERVER_NAME]);
    location.user.clear();
    location
}

fn database_option(address: &mut Address) -> (&'static str, Option<String>) {
    ("database", address.query.take(DB).filter(|number| number != "0"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<RedisNode> {
        RedisNode::from_url(text)
    }

    /// Asserts that the options parsed from `text` have the same `Debug` output as `node`.
    #[track_caller]
    fn assert_parses(text: &str, node: Result<RedisNode>) {
        let read = read(text).unwrap();
        let node = node.unwrap();
        assert_eq!(format!("{read:?}"), format!("{node:?}"), "{text}");
    }

    #[test]
    fn urls_of_one_server_match_typed_options() {
        let local = || RedisNode::endpoint("127.0.0.1:6379");
        for text in ["redis://127.0.0.1:6379", "redis://127.0.0.1", "redis://127.0.0.1/", "127.0.0.1:6379"] {
            assert_parses(text, local());
        }
        assert_parses("localhost:1", RedisNode::endpoint("localhost:1"));
        assert_parses("[::1]:7000", RedisNode::endpoint("[::1]:7000"));
        assert_parses("redis://[::1]:7000", RedisNode::endpoint("[::1]:7000"));
        assert_parses("redis://h/3", RedisNode::endpoint("h").map(|node| node.database(3)));
        assert_parses("redis://h?db=3&names=exact", RedisNode::endpoint("h").map(|node| node.database(3)));
        assert_parses("rediss://h:6380", RedisNode::endpoint("h:6380").map(|node| node.tls(true)));
        assert_parses("valkey://h/3", RedisNode::endpoint("h").map(|node| node.database(3)));
        assert_parses("valkeys://h:6380", RedisNode::endpoint("h:6380").map(|node| node.tls(true)));
        assert_parses(
            "redis://h?foreign=no-expiry",
            RedisNode::endpoint("h").map(|node| node.foreign_without_expiry(true)),
        );
        for text in ["leave-free=20%", "leave-free=20%&db=0", "leave-free=20%25", "leave-free=20"] {
            let node = read(&format!("redis://h?{text}")).unwrap();
            assert!(format!("{node:?}").contains("leave_free: 20"), "{text}: {node:?}");
        }
        for bad in ["0.2", "-1", "x%", "%"] {
            let error = read(&format!("redis://h?leave-free={bad}")).unwrap_err().to_string();
            assert!(error.contains("leave-free") && error.contains("20%"), "{error}");
        }
        assert!(read("redis://h?foreign=all").unwrap_err().advice().unwrap().contains("no-expiry"));
        let credentials = || RedisNode::endpoint("h").map(|node| node.username("us/er").password("x"));
        assert_parses("redis://us%2Fer:p%40ss@h", credentials());
        assert_parses("redis://h?username=us/er&password=x", credentials());
        let dotnet = |node: RedisNode| node.dotnet_rw(true).dotnet_semaphore(true);
        assert_parses("redis://h?rw=dotnet&semaphore=dotnet", RedisNode::endpoint("h").map(dotnet));
        assert_parses("redis://h?prefix=app:", RedisNode::endpoint("h").and_then(|node| node.key_format("app:{}")));
        assert_parses(
            "redis://h?key-format=app:{0}",
            RedisNode::endpoint("h").and_then(|node| node.key_format("app:{}")),
        );
    }

    #[test]
    fn protocol_is_accepted_as_in_the_redis_crate() {
        for version in ["2", "3", "resp2", "resp3", "4", "RESP3", "resp", ""] {
            let url = format!("redis://h/1?protocol={version}");
            let is_valid = redis::Client::open(url.as_str()).is_ok();
            assert_eq!(read(&url).is_ok(), is_valid, "{url}");
            assert_eq!(crate::Redlock::from_url(&format!("redlock://a,b,c?protocol={version}")).is_ok(), is_valid);
        }
        assert_parses("redis://h?protocol=resp3", RedisNode::endpoint("h"));
    }

    #[test]
    fn secrets_are_decoded() {
        let secrets = |text: &str| {
            let password = password_of(text);
            password.unwrap().unwrap()
        };
        assert_eq!(secrets("redis://:p%40s%2Fs%25@h"), "p@s/s%");
        assert_eq!(secrets("redis://:a+b%2B@h"), "a+b+");
        assert_eq!(secrets("redis://h?password=a+b%2B/=="), "a+b+/==");
        assert_eq!(secrets("h:1,password=a+b/%41=="), "a+b/%41==");
        assert!(password_of("redis://:%FF@h").is_err());
    }

    fn password_of(text: &str) -> Result<Option<String>> {
        let mut address = parse(text)?;
        let in_url = address.password()?;
        secret::take(&mut address.query, PASSWORD, in_url)
    }

    #[test]
    fn urls_of_several_servers_match_typed_options() {
        assert_parses(
            "redis://a:1,b,[::1]:3/2",
            RedisNode::endpoints(["a:1", "b", "[::1]:3"]).map(|node| node.database(2)),
        );
        assert_parses("a:1,b:2", RedisNode::endpoints(["a:1", "b:2"]));
        assert_parses(
            "rediss://u:p@a:1,b:2?connect-timeout=1s",
            RedisNode::endpoints(["a:1", "b:2"]).map(|node| node.username("u").password("p").tls(true)),
        );
        let sentinels = || RedisNode::sentinel(["a:1", "b", "c:3"], "my master");
        assert_parses("redis-sentinel://a:1,b,c:3/my%20master", sentinels());
        assert_parses("rediss-sentinel://a:1,b,c:3/my%20master/5", sentinels().map(|node| node.tls(true).database(5)));
        assert_parses("redis-cluster://a,b:2", RedisNode::cluster(["a", "b:2"]));
        assert_parses("rediss-cluster://a", RedisNode::cluster(["a"]).map(|node| node.tls(true)));
    }

    #[cfg(unix)]
    #[test]
    fn socket_urls_need_an_absolute_path() {
        let socket = |path: &str| RedisNode::endpoint(path);
        assert_parses("redis+unix:///run/redis.sock", socket("/run/redis.sock"));
        assert_parses("redis+unix:///run/my%20redis,1?db=1", socket("/run/my redis,1").map(|node| node.database(1)));
        for bad in ["redis+unix://run/redis.sock", "redis+unix://", "redis+unix:///"] {
            assert!(read(bad).unwrap_err().to_string().contains("three slashes"), "{bad}");
        }
    }

    #[test]
    fn connection_strings_match_typed_options() {
        let azure =
            RedisNode::endpoint("contoso.redis.cache.windows.net:6380").map(|node| node.password("x").tls(true));
        assert_parses("contoso.redis.cache.windows.net:6380,password=a=,ssl=True,abortConnect=False", azure.clone());
        assert_parses("contoso.redis.cache.windows.net, Password=a, SSL=true ,", azure);
        assert_parses("a:1,b,keepAlive=60", RedisNode::endpoints(["a:1", "b:6379"]));
        assert_parses(
            "a,user=u,password=x,defaultDatabase=2,name=me,connectTimeout=1000,syncTimeout=500,asyncTimeout=700",
            RedisNode::endpoint("a").map(|node| node.username("u").password("x").database(2)),
        );
        assert_parses("a,b,serviceName=my/master", RedisNode::sentinel(["a", "b"], "my/master"));
        assert_parses("a:1,user=,password=,ssl=False", RedisNode::endpoint("a:1"));
        assert_parses("a:1,ssl=yes,sslHost=b", RedisNode::endpoint("a:1").map(|node| node.server_name("b")));
    }

    #[test]
    fn wait_options_have_default_timeouts() {
        let node = || RedisNode::endpoint("h").unwrap();
        assert_parses("redis://h?wait-replicas=2", Ok(node().wait_replicas(2, DEFAULT_REPLICA_TIMEOUT)));
        assert_parses("redis://h?wait-replicas=0", Ok(node()));
        let limit = Duration::from_millis(300);
        assert_parses(
            "redis://h?wait-replicas=1&wait-on-disk=true&wait-timeout=300ms",
            Ok(node().wait_on_disk(1, limit)),
        );
        assert_parses("redis://h?wait-on-disk", Ok(node().wait_on_disk(0, DEFAULT_DISK_TIMEOUT)));
    }
}
