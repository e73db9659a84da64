//! The options of a Redis node.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use pilotman_connect::{Certificates, ConnectTimeout, Source};
use pilotman_core::backend::FreeTurns;
use pilotman_core::{Error, Result};
use redis::ConnectionAddr;

use crate::incident::Incident;
use crate::keys::KeyFormat;

mod address;
mod existing;

use address::parse_all;
pub(crate) use existing::Existing;

/// The maximum length of a client name.
const MAX_CLIENT_NAME_LENGTH: usize = 64;

/// Where the primary is found.
#[derive(Clone)]
pub(crate) enum Topology {
    /// A list of servers, usually just one, that includes the primary.
    Endpoints(Vec<ConnectionAddr>),
    Sentinel {
        sentinels: Vec<ConnectionAddr>,
        service: String,
        username: Option<String>,
        password: Option<Password>,
    },
    Cluster(Vec<ConnectionAddr>),
    Client(Box<redis::Client>),
    ClusterClient(Box<redis::cluster::ClusterClient>),
    Existing(Existing),
}

/// One Redis or Valkey deployment: a server, a primary with its replicas, or a cluster. It has one vote in a quorum.
///
/// ```
/// use pilotman_redis::RedisNode;
///
/// # fn main() -> pilotman_core::Result<()> {
/// let one = RedisNode::endpoint("127.0.0.1:6379")?;
/// let azure = RedisNode::endpoint("contoso.redis.cache.windows.net:6380")?.password("access key").tls(true);
/// let followed = RedisNode::sentinel(["10.0.0.1:26379", "10.0.0.2:26379", "10.0.0.3:26379"], "mymaster")?;
/// let cluster = RedisNode::cluster(["10.0.1.1:6379", "10.0.1.2:6379"])?.prefix("locks:")?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use]
pub struct RedisNode {
    pub(crate) topology: Topology,
    pub(crate) username: Option<String>,
    pub(crate) password: Option<Password>,
    pub(crate) tls: Option<Tls>,
    pub(crate) database: Option<i64>,
    pub(crate) connect_timeout: ConnectTimeout,
    pub(crate) response_timeout: Option<Duration>,
    pub(crate) client_name: Option<String>,
    pub(crate) key_format: KeyFormat,
    /// Whether an option says that other programs lock the same keys; see [`crate::common::foreign`].
    pub(crate) shares_keys: bool,
    pub(crate) confirm: Option<Confirm>,
    pub(crate) observer: Option<Observer>,
    pub(crate) foreign_without_expiry: bool,
    /// The percentage of time for which a contended mutex is left free.
    pub(crate) leave_free: u32,
    pub(crate) dotnet_rw: bool,
    pub(crate) dotnet_semaphore: bool,
    /// Whether the URL has `,password=` before its `@`. Its host may then be the end of that password.
    pub(crate) resembles_connection_string: bool,
}

/// A password that is fixed, or read again for each connection.
#[derive(Clone)]
pub(crate) enum Password {
    Fixed(String),
    Rotating(Source<String>),
}

impl Password {
    pub(crate) fn read(&self) -> Result<String> {
        match self {
            Self::Fixed(password) => Ok(password.clone()),
            Self::Rotating(source) => source.read(),
        }
    }
}

/// The TLS settings.
#[derive(Clone, Default)]
pub(crate) struct Tls {
    pub(crate) certificates: Certificates,
    pub(crate) server_name: Option<String>,
}

/// The durability that a write needs before it counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Confirm {
    /// The number of replicas that must acknowledge the write.
    pub(crate) replicas: u32,
    /// Whether the write must be on disk, on the primary and on those replicas.
    pub(crate) on_disk: bool,
    /// The time limit for the confirmation.
    pub(crate) within: Duration,
}

/// The user's callback for incidents.
#[derive(Clone)]
pub(crate) struct Observer(pub(crate) Arc<dyn Fn(&Incident) + Send + Sync>);

impl RedisNode {
    fn new(topology: Topology) -> Self {
        Self {
            topology,
            username: None,
            password: None,
            tls: None,
            database: None,
            connect_timeout: ConnectTimeout::default(),
            response_timeout: None,
            client_name: None,
            key_format: KeyFormat::default(),
            shares_keys: false,
            confirm: None,
            observer: None,
            foreign_without_expiry: false,
            leave_free: 0,
            dotnet_rw: false,
            dotnet_semaphore: false,
            resembles_connection_string: false,
        }
    }

    /// One server, as `host:port`, `host` (port 6379), `[::1]:6379`, or the path of a Unix socket.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the address is invalid.
    pub fn endpoint(address: impl AsRef<str>) -> Result<Self> {
        Self::endpoints([address])
    }

    /// Uses whichever of these servers is the primary, and follows promotions. Together they have one vote.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the list is empty, or an address is invalid or repeated.
    pub fn endpoints(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        Ok(Self::new(Topology::Endpoints(parse_all(addresses, 6379, "endpoint")?)))
    }

    /// Uses the primary that these Sentinels report for `service`, and follows failovers. The default port is 26379.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the list or the service name is empty, or an address is invalid or repeated.
    pub fn sentinel(sentinels: impl IntoIterator<Item = impl AsRef<str>>, service: impl Into<String>) -> Result<Self> {
        let service = service.into();
        if service.is_empty() {
            return Err(Error::misconfigured("the name of the Sentinel service is empty")
                .with_advice("write it after the hosts, as in redis-sentinel://h1,h2,h3/mymaster"));
        }
        let sentinels = parse_all(sentinels, 26379, "Sentinel")?;
        Ok(Self::new(Topology::Sentinel { sentinels, service, username: None, password: None }))
    }

    /// Uses a Redis Cluster, discovered through these seed nodes. Needs Redis 7 (for sharded channels).
    ///
    /// # Errors
    ///
    /// `Misconfigured` if the list is empty, or an address is invalid or repeated.
    pub fn cluster(addresses: impl IntoIterator<Item = impl AsRef<str>>) -> Result<Self> {
        Ok(Self::new(Topology::Cluster(parse_all(addresses, 6379, "cluster node")?)))
    }

    /// Uses the address, credentials and TLS settings of an existing client. The backend opens its own RESP3 connection
    /// to receive notifications, and never closes the client's connections.
    pub fn client(client: redis::Client) -> Self {
        Self::new(Topology::Client(Box::new(client)))
    }

    /// Uses an existing cluster client, through which the backend opens its own connections.
    ///
    /// The client should use RESP3. Otherwise waiters get no notifications and poll every second.
    pub fn cluster_client(client: redis::cluster::ClusterClient) -> Self {
        Self::new(Topology::ClusterClient(Box::new(client)))
    }

    /// Sets the ACL user name. Default: the default user.
    pub fn username(mut self, username: impl Into<String>) -> Self {
        self.username = Some(username.into());
        self
    }

    /// Sets the password, or the access key of a managed cache. Default: none.
    pub fn password(mut self, password: impl Into<String>) -> Self {
        self.password = Some(Password::Fixed(password.into()));
        self
    }

    /// Sets a function that returns the password for each new connection, so that the password can be rotated while
    /// locks are in use. The function must not block for long.
    pub fn password_from(mut self, read: impl Fn() -> Result<String> + Send + Sync + 'static) -> Self {
        self.password = Some(Password::Rotating(Source::asked(read)));
        self
    }

    /// Sets the user name and password for the Sentinels. Default: none.
    pub fn sentinel_credentials(mut self, user: Option<String>, secret: impl Into<String>) -> Self {
        if let Topology::Sentinel { username, password, .. } = &mut self.topology {
            *username = user;
            *password = Some(Password::Fixed(secret.into()));
        }
        self
    }

    /// Sets the user name for the Sentinels, and a function that returns their password for each new connection.
    pub fn sentinel_credentials_from(
        mut self,
        user: Option<String>,
        read: impl Fn() -> Result<String> + Send + Sync + 'static,
    ) -> Self {
        if let Topology::Sentinel { username, password, .. } = &mut self.topology {
            *username = user;
            *password = Some(Password::Rotating(Source::asked(read)));
        }
        self
    }

    /// Sets whether connections use TLS. Default: `false`. Certificates are checked against the system's authorities
    /// unless [`Self::ca`] is set.
    pub fn tls(mut self, tls: bool) -> Self {
        self.tls = tls.then(|| self.tls.take().unwrap_or_default());
        self
    }

    fn tls_mut(&mut self) -> &mut Tls {
        self.tls.get_or_insert_default()
    }

    /// Sets the trusted certificate authorities, in PEM, replacing those of the system. Turns TLS on.
    ///
    /// A server whose own certificate is listed here is accepted, whatever its name, issuer and expiry.
    pub fn ca(mut self, pem: impl Into<Vec<u8>>) -> Self {
        self.tls_mut().certificates.authorities = Some(Source::given(pem.into()));
        self
    }

    /// Sets a function that returns the authorities for [`Self::ca`]. It is called for each new connection, and must
    /// not block for long.
    pub fn ca_from(mut self, read: impl Fn() -> Result<Vec<u8>> + Send + Sync + 'static) -> Self {
        self.tls_mut().certificates.authorities = Some(Source::asked(read));
        self
    }

    /// Sets the client's certificate and private key, in PEM. Turns TLS on.
    pub fn client_certificate(mut self, certificate: impl Into<Vec<u8>>, key: impl Into<Vec<u8>>) -> Self {
        self.tls_mut().certificates.client = Some(Source::given((certificate.into(), key.into())));
        self
    }

    /// Sets a function that returns the certificate and key for [`Self::client_certificate`]. It is called for each new
    /// connection, and must not block for long.
    pub fn client_certificate_from(
        mut self,
        read: impl Fn() -> Result<(Vec<u8>, Vec<u8>)> + Send + Sync + 'static,
    ) -> Self {
        self.tls_mut().certificates.client = Some(Source::asked(read));
        self
    }

    /// The name that the server's certificate must have and that is sent as SNI. Default: the host of the address.
    /// Turns TLS on.
    pub fn server_name(mut self, name: impl Into<String>) -> Self {
        self.tls_mut().server_name = Some(name.into());
        self
    }

    /// Sets the database number. Default: 0, the only database of a cluster. Ignored with [`Self::client`].
    pub fn database(mut self, number: u32) -> Self {
        self.database = Some(i64::from(number));
        self
    }

    /// Sets the time limit for connecting.
    /// Default: 5 s, plus up to 7.5 s for a DNS lookup. A limit that you set includes the lookup.
    pub fn connect_timeout(mut self, limit: Duration) -> Self {
        self.connect_timeout = limit.into();
        self
    }

    /// Sets the time limit for one reply. Default: the operation timeout. A longer limit has no effect.
    pub fn response_timeout(mut self, limit: Duration) -> Self {
        self.response_timeout = Some(limit);
        self
    }

    /// The name that `CLIENT LIST` shows for our connections. Default: `pilotman`.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if it is empty, longer than 64 bytes, or has spaces or control characters, which Redis refuses.
    pub fn client_name(mut self, name: impl Into<String>) -> Result<Self> {
        let name = name.into();
        if name.is_empty() || name.len() > MAX_CLIENT_NAME_LENGTH || !name.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(Error::misconfigured(
                "a client name must be 1 to 64 printable ASCII characters without spaces",
            ));
        }
        self.client_name = Some(name);
        Ok(self)
    }

    /// Sets the template that maps lock names to keys. It must contain one placeholder, `{}` or `{0}`. The default,
    /// `{}`, matches the .NET library DistributedLock; RedLock.net uses `redlock:{}`.
    ///
    /// Setting a format also says that other programs lock these keys. Any string with an expiry then counts as a holder,
    /// and a force release deletes it. If you only want to keep the keys apart from your data, use [`Self::prefix`].
    ///
    /// # Errors
    ///
    /// `Misconfigured` without exactly one placeholder, or with a lone brace before it.
    pub fn key_format(mut self, format: impl AsRef<str>) -> Result<Self> {
        self.key_format = KeyFormat::parse(format.as_ref())?;
        self.shares_keys = true;
        Ok(self)
    }

    /// Puts a prefix such as `app:` before all keys. Default: none.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if it has a placeholder or a lone brace.
    pub fn prefix(mut self, prefix: impl AsRef<str>) -> Result<Self> {
        self.key_format = KeyFormat::parse(&format!("{}{{}}", prefix.as_ref()))?;
        Ok(self)
    }

    /// Requires `replicas` replicas to acknowledge each grant, renewal and token (`WAIT`). A grant that isn't
    /// acknowledged in time is released, and the attempt fails as unavailable. Default: 0. Waiting costs a round trip
    /// and a second connection.
    ///
    /// Redis can still promote a replica that hasn't acknowledged the write.
    pub fn wait_replicas(mut self, replicas: u32, within: Duration) -> Self {
        self.confirm = (replicas > 0).then_some(Confirm { replicas, on_disk: false, within });
        self
    }

    /// Requires each grant, renewal and token to be on disk on the primary and on `replicas` replicas, which may be 0.
    /// Uses `WAITAOF`, which needs Redis 7.2 and append-only files. See [`Self::wait_replicas`] for failures and costs.
    pub fn wait_on_disk(mut self, replicas: u32, within: Duration) -> Self {
        self.confirm = Some(Confirm { replicas, on_disk: true, within });
        self
    }

    /// Sets whether every string key without an expiry counts as another program's lock. By default, such a key counts
    /// as a lock only if its value is 32 hexadecimal digits or a UUID. Otherwise it counts as data, and is never waited
    /// for or force-released.
    pub fn foreign_without_expiry(mut self, accept: bool) -> Self {
        self.foreign_without_expiry = accept;
        self
    }

    /// Sets the percentage of time, from 1 to 90, for which a contended mutex is left free for programs that poll.
    /// Default: 0, which means never.
    pub fn leave_free(mut self, percent: u32) -> Self {
        self.leave_free = percent;
        self
    }

    /// Shares reader-writer locks with the .NET library DistributedLock by using its key layout. Waiters then poll and
    /// are served in no particular order, and a dead reader blocks writers until all readers have left. Default:
    /// `false`.
    pub fn dotnet_rw(mut self, on: bool) -> Self {
        self.dotnet_rw = on;
        self
    }

    /// Shares semaphores with the .NET library DistributedLock by using its key layout. A semaphore and a mutex of the
    /// same name then map to the same key, so don't use one name for both. Default: `false`.
    pub fn dotnet_semaphore(mut self, shared: bool) -> Self {
        self.dotnet_semaphore = shared;
        self
    }

    /// Sets a callback for server events that can lose locks: a restart, a promotion, a flush or a clock step. The
    /// callback must not block. By default, incidents are only logged.
    pub fn on_incident(mut self, observer: impl Fn(&Incident) + Send + Sync + 'static) -> Self {
        self.observer = Some(Observer(Arc::new(observer)));
        self
    }

    /// Validates the options without connecting.
    pub(crate) fn check(&self) -> Result<()> {
        if self.connect_timeout.is_zero() {
            return Err(Error::misconfigured("a connect timeout of zero would never connect"));
        }
        if self.response_timeout.is_some_and(|limit| limit.is_zero()) {
            return Err(Error::misconfigured("a response timeout of zero would never get an answer"));
        }
        FreeTurns::with_share(self.leave_free)?;
        if let Some(existing) = self.existing() {
            return existing.check(self);
        }
        let clustered = self.is_clustered();
        if clustered && self.database.is_some_and(|number| number != 0) {
            return Err(Error::misconfigured("a Redis Cluster has database 0 only"));
        }
        if let Some(confirm) = &self.confirm {
            if clustered {
                return Err(Error::unsupported("waiting for replicas is not supported on a Redis Cluster")
                    .with_advice("use a primary with replicas, or a quorum of independent nodes"));
            }
            if confirm.within.is_zero() {
                return Err(Error::misconfigured("a wait-timeout of zero would always fail"));
            }
        }
        let has_unix_socket =
            |addresses: &[ConnectionAddr]| addresses.iter().any(|at| matches!(at, ConnectionAddr::Unix(_)));
        match &self.topology {
            Topology::Cluster(nodes) if has_unix_socket(nodes) => {
                Err(Error::misconfigured("a Redis Cluster can't be reached over a Unix socket"))
            }
            Topology::Sentinel { sentinels, .. } if has_unix_socket(sentinels) => {
                Err(Error::misconfigured("Sentinels can't be reached over a Unix socket"))
            }
            Topology::Endpoints(endpoints) if has_unix_socket(endpoints) && self.tls.is_some() => {
                Err(Error::misconfigured("a Unix socket has no TLS"))
            }
            Topology::Client(_) | Topology::ClusterClient(_)
                if self.tls.is_some() || self.username.is_some() || self.password.is_some() =>
            {
                Err(Error::misconfigured("an existing client has its own credentials and TLS settings"))
            }
            _ => Ok(()),
        }
    }

    /// Returns the node's name in messages, which is its first address.
    pub(crate) fn label(&self) -> String {
        let first = |addresses: &[ConnectionAddr]| addresses.first().map(ToString::to_string).unwrap_or_default();
        match &self.topology {
            Topology::Endpoints(endpoints) => first(endpoints),
            Topology::Sentinel { sentinels, service, .. } => format!("{service} by {}", first(sentinels)),
            Topology::Cluster(nodes) => format!("cluster {}", first(nodes)),
            Topology::Client(client) => client.get_connection_info().addr().to_string(),
            Topology::ClusterClient(_) => "cluster of a client".to_owned(),
            Topology::Existing(existing) => existing.label(),
        }
    }

    /// Returns the node's location, independent of the order of its addresses.
    pub(crate) fn canonical_address(&self) -> String {
        let all = |addresses: &[ConnectionAddr]| {
            let mut shown: Vec<_> = addresses.iter().map(|address| address.to_string().to_lowercase()).collect();
            shown.sort();
            shown.join(",")
        };
        match &self.topology {
            Topology::Endpoints(endpoints) => all(endpoints),
            Topology::Sentinel { sentinels, service, .. } => format!("{service}@{}", all(sentinels)),
            Topology::Cluster(nodes) => format!("cluster@{}", all(nodes)),
            Topology::Client(client) => client.get_connection_info().addr().to_string().to_lowercase(),
            // These don't expose their addresses.
            Topology::ClusterClient(_) | Topology::Existing(_) => self.label(),
        }
    }

    /// Returns whether the addresses show that both nodes are the same server or set of servers.
    pub(crate) fn has_same_address(&self, other: &Self) -> bool {
        let has_known_address =
            |node: &Self| !matches!(node.topology, Topology::ClusterClient(_) | Topology::Existing(_));
        has_known_address(self) && has_known_address(other) && self.canonical_address() == other.canonical_address()
    }

    /// Returns the internal key with this purpose that the locks of a slot share.
    pub(crate) fn shared_key(&self, purpose: &str, slot: u16) -> String {
        self.key_format.shared_key(purpose, self.is_clustered().then_some(slot))
    }

    pub(crate) fn is_sentinel(&self) -> bool {
        matches!(self.topology, Topology::Sentinel { .. })
    }

    pub(crate) fn is_clustered(&self) -> bool {
        matches!(self.topology, Topology::Cluster(_) | Topology::ClusterClient(_))
    }
}

impl fmt::Debug for RedisNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("RedisNode");
        if self.resembles_connection_string {
            return shown.finish_non_exhaustive();
        }
        match &self.topology {
            Topology::Endpoints(endpoints) => shown.field("endpoints", &format_addresses(endpoints)),
            Topology::Sentinel { sentinels, service, .. } => {
                shown.field("sentinels", &format_addresses(sentinels)).field("service", service)
            }
            Topology::Cluster(nodes) => shown.field("cluster", &format_addresses(nodes)),
            Topology::Client(client) => shown.field("client", &client.get_connection_info().addr().to_string()),
            Topology::ClusterClient(_) => shown.field("cluster", &"caller-supplied cluster client"),
            Topology::Existing(_) => shown.field("connection", &"caller-supplied connection"),
        };
        shown
            .field("username", &self.username)
            .field("password", &self.password.as_ref().map(|_| "…"))
            .field("tls", &self.tls.is_some())
            .field("database", &self.database)
            .field("key_format", &self.key_format)
            .field("confirm", &self.confirm)
            .field("foreign_without_expiry", &self.foreign_without_expiry)
            .field("leave_free", &self.leave_free)
            .field("dotnet_rw", &self.dotnet_rw)
            .field("dotnet_semaphore", &self.dotnet_semaphore)
            .finish_non_exhaustive()
    }
}

fn format_addresses(addresses: &[ConnectionAddr]) -> Vec<String> {
    addresses.iter().map(ToString::to_string).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictions_are_refused_before_anything_is_connected() {
        let node = || RedisNode::endpoint("h").unwrap();
        assert!(node().connect_timeout(Duration::ZERO).check().is_err());
        assert!(node().response_timeout(Duration::ZERO).check().is_err());
        assert!(node().client_name("a b").is_err());
        assert!(node().leave_free(91).check().unwrap_err().advice().unwrap().contains("leave-free"));
        assert!(RedisNode::endpoints([""; 0]).is_err());
        assert!(RedisNode::endpoints(["h", "h:6379"]).is_err());
        assert!(RedisNode::sentinel(["h"], "").is_err());
        let cluster = || RedisNode::cluster(["h"]).unwrap();
        assert!(cluster().database(1).check().is_err());
        assert!(cluster().wait_replicas(1, Duration::from_secs(1)).check().is_err());
        assert!(RedisNode::endpoint("/s").unwrap().tls(true).check().is_err());
        let client = redis::Client::open("redis://h").unwrap();
        assert!(RedisNode::client(client).password("x").check().is_err());
        assert!(node().tls(true).database(3).check().is_ok());
    }

    #[test]
    fn no_secret_is_shown() {
        let node = RedisNode::sentinel(["h"], "s").unwrap().password("hunter2").sentinel_credentials(None, "hunter3");
        let shown = format!("{node:?}");
        assert!(!shown.contains("hunter"), "{shown}");
    }
}
