//! A builder for configuring a backend with typed options.

use std::collections::BTreeSet;
use std::env::VarError;
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::Backend;
use pilotman_core::clock::Clock;
use pilotman_core::random::Random;
use pilotman_core::unstable::{check_lease_bounds, parse_waivers};
use pilotman_core::{Error, Labels, LockOptions, Result, Waiver};

use crate::{Locks, registry};

/// Returns the waivers in the environment variable `PILOTMAN_ALLOW`.
///
/// # Errors
///
/// `Misconfigured` for an unknown name.
pub fn waivers_from_env() -> Result<BTreeSet<Waiver>> {
    let names = std::env::var_os(crate::ALLOW_VARIABLE).unwrap_or_default();
    parse_waivers(&names.to_string_lossy(), &format!("the environment variable {}", crate::ALLOW_VARIABLE))
}

/// Sets up [`Locks`] on exactly one backend.
///
/// ```
/// use std::time::Duration;
///
/// # fn main() -> pilotman::Result<()> {
/// let locks = pilotman::Locks::builder().use_memory().hold_at_most(Duration::from_secs(60)).build()?;
/// # drop(locks);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Default)]
#[must_use]
pub struct Builder {
    backends: Vec<Result<Arc<dyn Backend>>>,
    options: LockOptions,
    clock: Option<Arc<dyn Clock>>,
    random: Option<Arc<dyn Random>>,
    runtime: Option<tokio::runtime::Handle>,
    labels: Labels,
}

impl Builder {
    /// Returns a builder without a backend.
    pub fn new() -> Self {
        Self::default()
    }

    /// Uses any backend, including one from outside this project.
    pub fn use_backend(self, backend: impl Backend) -> Self {
        self.use_result(Ok(backend))
    }

    /// Stores a backend, or defers its error until [`Self::build`].
    fn use_result(mut self, backend: Result<impl Backend>) -> Self {
        self.backends.push(backend.map(|backend| Arc::new(backend) as _));
        self
    }

    /// Uses the backend at `url`. Options set on this builder override those in the URL.
    pub fn use_url(mut self, url: &str) -> Self {
        let opened = registry::find(url).and_then(|format| format.open(url));
        let backend = opened.map(|(backend, options)| {
            let LockOptions { lease, retry, hold_at_most, token, without_token, operation_timeout, .. } = options;
            self.options.lease = self.options.lease.or(lease);
            self.options.retry = self.options.retry.or(retry);
            self.options.hold_at_most = self.options.hold_at_most.or(hold_at_most);
            self.options.operation_timeout = self.options.operation_timeout.or(operation_timeout);
            self.options.token |= token;
            self.options.without_token |= without_token;
            self.options.allow.extend(options.allow);
            backend
        });
        self.backends.push(backend);
        self
    }

    /// Uses the backend whose URL is in the environment variable `PILOTMAN_BACKEND`, and the waivers in
    /// `PILOTMAN_ALLOW`.
    pub fn use_env(mut self) -> Self {
        match waivers_from_env() {
            Ok(waivers) => self.options.allow.extend(waivers),
            Err(error) => {
                self.backends.push(Err(error));
                return self;
            }
        }
        let why = match std::env::var(crate::BACKEND_VARIABLE) {
            Ok(url) if !crate::plain_url(&url).is_empty() => return self.use_url(&url),
            Ok(_) => "is empty",
            Err(VarError::NotUnicode(_)) => "is not UTF-8",
            Err(VarError::NotPresent) => "is not set",
        };
        let error = Error::misconfigured(format!("the environment variable {} {why}", crate::BACKEND_VARIABLE));
        self.backends.push(Err(error.with_advice("set it to a backend URL, such as file:///var/lib/myjob/locks")));
        self
    }

    /// Uses locks inside this process. Only clones of the resulting [`Locks`] share them.
    #[cfg(feature = "memory")]
    pub fn use_memory(self) -> Self {
        self.use_backend(pilotman_core::memory::MemoryBackend::new())
    }

    /// Uses file locks.
    #[cfg(feature = "file")]
    pub fn use_file(self, options: pilotman_file::FileOptions) -> Self {
        self.use_result(pilotman_file::FileBackend::new(options))
    }

    /// Uses Azure Storage blob leases.
    #[cfg(feature = "azure")]
    pub fn use_azure(self, azure: pilotman_azure::AzureBlob) -> Self {
        self.use_result(pilotman_azure::AzureBackend::new(azure))
    }

    /// Uses locks on an etcd cluster.
    #[cfg(feature = "etcd")]
    pub fn use_etcd(self, etcd: pilotman_etcd::Etcd) -> Self {
        self.use_backend(pilotman_etcd::EtcdBackend::new(etcd))
    }

    /// Uses Kubernetes Leases.
    #[cfg(feature = "kubernetes")]
    pub fn use_kubernetes(self, kubernetes: pilotman_kubernetes::Kubernetes) -> Self {
        self.use_result(kubernetes.into_backend())
    }

    /// Uses documents on MongoDB.
    #[cfg(feature = "mongodb")]
    pub fn use_mongodb(self, mongodb: pilotman_mongodb::MongoDb) -> Self {
        self.use_result(mongodb.into_backend())
    }

    /// Uses objects in an S3 bucket.
    #[cfg(feature = "s3")]
    pub fn use_s3(self, s3: pilotman_s3::S3) -> Self {
        self.use_result(s3.into_backend())
    }

    /// Uses locks on SQL Server or Azure SQL.
    #[cfg(feature = "mssql")]
    pub fn use_mssql(self, mssql: pilotman_mssql::MsSql) -> Self {
        self.use_result(pilotman_mssql::MsSqlBackend::new(mssql))
    }

    /// Uses locks on MySQL or MariaDB.
    #[cfg(feature = "mysql")]
    pub fn use_mysql(mut self, mysql: pilotman_mysql::MySql) -> Self {
        self.backends.push(mysql.into_backend());
        self
    }

    /// Uses locks on Oracle Database.
    #[cfg(feature = "oracle")]
    pub fn use_oracle(self, oracle: pilotman_oracle::Oracle) -> Self {
        self.use_result(pilotman_oracle::OracleBackend::new(oracle))
    }

    /// Uses the operating system's locking primitives.
    #[cfg(feature = "os")]
    pub fn use_os(self, options: pilotman_os::OsOptions) -> Self {
        self.use_result(pilotman_os::OsBackend::new(options))
    }

    /// Uses locks on PostgreSQL.
    #[cfg(feature = "postgres")]
    pub fn use_postgres(mut self, postgres: pilotman_postgres::Postgres) -> Self {
        self.backends.push(postgres.into_backend());
        self
    }

    /// Uses locks on Redis or Valkey. `use_redis(RedisNode::endpoint("127.0.0.1:6379")?)` corresponds to
    /// `UseRedis("127.0.0.1:6379")` in .NET.
    #[cfg(feature = "redis")]
    pub fn use_redis(self, node: pilotman_redis::RedisNode) -> Self {
        self.use_result(pilotman_redis::RedisBackend::new(node))
    }

    /// Uses locks on a quorum of independent Redis nodes.
    #[cfg(feature = "redis")]
    pub fn use_redlock(self, redlock: pilotman_redis::Redlock) -> Self {
        self.use_result(pilotman_redis::RedlockBackend::new(redlock))
    }

    /// Uses locks on a ZooKeeper ensemble.
    #[cfg(feature = "zookeeper")]
    pub fn use_zookeeper(self, zookeeper: pilotman_zookeeper::ZooKeeper) -> Self {
        self.use_result(pilotman_zookeeper::ZooKeeperBackend::new(zookeeper))
    }

    /// Sets the default lease. A lock can override it. Default: the backend's.
    pub fn lease(mut self, lease: Duration) -> Self {
        self.options.lease = Some(lease);
        self
    }

    /// Sets the longest pause between attempts when a waiter polls. A lock can override it. Default: the backend's.
    pub fn retry(mut self, pause: Duration) -> Self {
        self.options.retry = Some(pause);
        self
    }

    /// Sets how long a holder may keep a lock. A lock can override it. Default: no limit.
    pub fn hold_at_most(mut self, limit: Duration) -> Self {
        self.options.hold_at_most = Some(limit);
        self
    }

    /// Sets how long a server may take to answer one request. It never extends a lease. Default: 2 s, or a sixth of the
    /// lease if that is shorter. [Some backends](pilotman_core::LockOptions::operation_timeout) get more time.
    pub fn operation_timeout(mut self, timeout: Duration) -> Self {
        self.options.operation_timeout = Some(timeout);
        self
    }

    /// Sets the clock for timeouts and deadlines, such as a [`ManualClock`](crate::clock::ManualClock) in a test.
    /// Servers still expire leases by their own clocks. Default: the system's.
    pub fn clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.clock = Some(clock);
        self
    }

    /// Sets the source of attempt ids and jitter, such as a [`SeededRandom`](crate::random::SeededRandom) in a test.
    /// Clients of one lock must not use the same seed. Default: the system's.
    pub fn random(mut self, random: Arc<dyn Random>) -> Self {
        self.random = Some(random);
        self
    }

    /// Runs connections and renewals on this runtime instead of the library's I/O thread; see
    /// [`LocksBuilder::runtime`](pilotman_core::LocksBuilder::runtime).
    pub fn runtime(mut self, runtime: tokio::runtime::Handle) -> Self {
        self.runtime = Some(runtime);
        self
    }

    /// Accepts an unsafe setup that pilotman would refuse. It adds to the waivers in the URL.
    pub fn allow(mut self, waiver: Waiver) -> Self {
        self.options.allow.insert(waiver);
        self
    }

    /// Sets labels such as `deploy=blue`. Other clients see them when they inspect a lock that this program holds.
    ///
    /// ```
    /// use pilotman::{Labels, Locks};
    ///
    /// # fn main() -> pilotman::Result<()> {
    /// let locks = Locks::builder().use_memory().labels(Labels::of([("deploy", "blue")])?).build()?;
    /// # drop(locks);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Some backends truncate the labels: to 28 characters for *os*, 39 for Oracle Database, and 54 for PostgreSQL.
    /// MariaDB stores labels only if its performance schema is on. On Windows, *os* stores none.
    pub fn labels(mut self, labels: Labels) -> Self {
        self.labels = labels;
        self
    }

    /// Creates the locks without connecting. Call [`Locks::check`](pilotman_core::Locks::check) to connect now.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if no backend or more than one was chosen, or if the backend refuses its options.
    /// `Unsupported` if a lease is set, but the backend's holds don't expire.
    pub fn build(mut self) -> Result<Locks> {
        let backend = self.backends.pop();
        let others = self.backends.len();
        let backend = match backend {
            None => {
                return Err(Error::misconfigured("no backend was chosen")
                    .with_advice("call exactly one of the builder's use_… methods, or Locks::connect with a URL"));
            }
            Some(_) if others > 0 => {
                return Err(Error::misconfigured(format!("{} backends were chosen", others + 1))
                    .with_advice("choose one, or create one Locks for each backend"));
            }
            Some(backend) => backend?,
        };
        if self.options.operation_timeout.is_some_and(|timeout| timeout.is_zero()) {
            return Err(Error::misconfigured("the operation timeout must be greater than zero"));
        }
        let kind = backend.kind();
        let capabilities = backend.capabilities();
        if self.options.lease.is_some() && capabilities.lease.is_none() {
            return Err(Error::unsupported("this backend's locks don't expire, so a lease can't be set")
                .with_advice("remove the lease, or limit the hold time with hold-at-most")
                .with_backend(kind));
        }
        check_lease_bounds(&*backend, self.options.lease).map_err(|error| error.with_backend(kind))?;
        let mut locks = pilotman_core::Locks::builder_shared(backend).options(self.options).labels(self.labels);
        if let Some(clock) = self.clock {
            locks = locks.clock(clock);
        }
        if let Some(random) = self.random {
            locks = locks.random(random);
        }
        if let Some(runtime) = self.runtime {
            locks = locks.runtime(runtime);
        }
        Ok(locks.build().into())
    }
}
