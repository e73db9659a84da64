//! The baseline: bare commands, sent through the Redis client library that pilotman uses.

use std::future::Future;

use pilotman_bench::Failure;
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, Client, IntoConnectionInfo, ProtocolVersion};

const LEASE_MS: u64 = 30_000;
const RELEASE_SCRIPT: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";
const LIST_ELEMENT: &str = "token";

/// Opens a connection with the client's fastest settings.
pub(crate) async fn connect(port: u16) -> Result<MultiplexedConnection, Failure> {
    let info = format!("redis://127.0.0.1:{port}").into_connection_info()?;
    let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
    let info = info.set_redis_settings(settings).set_tcp_settings(TcpSettings::default().set_nodelay(true));
    // A timeout would cost a timer for each command, and would interrupt a `BLPOP`.
    let config = AsyncConnectionConfig::new().set_response_timeout(None).set_connection_timeout(None);
    Ok(Client::open(info)?.get_multiplexed_async_connection_with_config(&config).await?)
}

/// A minimal lock: `SET NX` to acquire, and a script to release.
pub(crate) struct BareLock {
    connection: MultiplexedConnection,
    script_hash: String,
    key: String,
    owner: String,
}

impl BareLock {
    pub(crate) async fn new(mut connection: MultiplexedConnection, key: &str) -> Result<Self, Failure> {
        let script_hash = redis::cmd("SCRIPT").arg("LOAD").arg(RELEASE_SCRIPT).query_async(&mut connection).await?;
        Ok(Self { connection, script_hash, key: key.to_owned(), owner: format!("{:032x}", std::process::id()) })
    }

    /// Creates one lock per key, all on one connection.
    pub(crate) async fn for_keys(ports: &[u16], keys: &[String]) -> Result<Vec<Self>, Failure> {
        let [port] = ports else { return Err("this benchmark needs exactly one server".into()) };
        let connection = connect(*port).await?;
        let mut locks = Vec::with_capacity(keys.len());
        for key in keys {
            locks.push(Self::new(connection.clone(), key).await?);
        }
        Ok(locks)
    }

    /// Tries to acquire the lock, and returns whether that succeeded.
    pub(crate) fn try_acquire(&self) -> impl Future<Output = Result<bool, Failure>> + Send + use<> {
        let mut set = redis::cmd("SET");
        set.arg(&self.key).arg(&self.owner).arg("NX").arg("PX").arg(LEASE_MS);
        let mut connection = self.connection.clone();
        async move {
            let taken: Option<String> = set.query_async(&mut connection).await?;
            Ok(taken.is_some())
        }
    }

    /// Releases the lock, and returns whether this owner held it.
    pub(crate) fn release(&self) -> impl Future<Output = Result<bool, Failure>> + Send + use<> {
        let mut delete = redis::cmd("EVALSHA");
        delete.arg(&self.script_hash).arg(1).arg(&self.key).arg(&self.owner);
        let mut connection = self.connection.clone();
        async move {
            let deleted: u64 = delete.query_async(&mut connection).await?;
            Ok(deleted == 1)
        }
    }

    /// Acquires the lock without waiting, and releases it.
    pub(crate) async fn pair(&mut self) -> Result<(), Failure> {
        match (self.try_acquire().await?, self.release().await?) {
            (true, true) => Ok(()),
            _ => Err("the baseline's key is already in use".into()),
        }
    }
}

/// A lock built from a list, which has one element while the lock is free. Waiters block in `BLPOP`.
pub(crate) struct ListLock {
    connection: MultiplexedConnection,
    key: String,
}

impl ListLock {
    /// Creates the lock. `connection` must not be shared, because `BLPOP` blocks it while waiting.
    pub(crate) fn new(connection: MultiplexedConnection, key: &str) -> Self {
        Self { connection, key: key.to_owned() }
    }

    pub(crate) async fn acquire(&mut self) -> Result<(), Failure> {
        let _: (String, String) = redis::cmd("BLPOP").arg(&self.key).arg(0).query_async(&mut self.connection).await?;
        Ok(())
    }

    pub(crate) async fn release(&mut self) -> Result<(), Failure> {
        let _: u64 = redis::cmd("RPUSH").arg(&self.key).arg(LIST_ELEMENT).query_async(&mut self.connection).await?;
        Ok(())
    }
}
