//! Tests that a writer whose single attempt is refused keeps no reader out, on every backend with shared locks.
//!
//! This is no case of the conformance suite, because other people's backends that pass the released suite must keep
//! passing it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pilotman::{Locks, RwLock};
use pilotman_testkit::unique;
use pilotman_testkit::wait::within;

use crate::server::{Server, with_options};

const RACE_TIME: Duration = Duration::from_millis(700);
/// On a slow server, the race goes on until each side has made this many attempts.
const MIN_ATTEMPTS: usize = 10;

#[derive(Default)]
struct Race {
    refused_writes: AtomicUsize,
    is_over: AtomicBool,
}

async fn keep_trying_to_write(lock: RwLock, race: Arc<Race>) {
    while !race.is_over.load(Ordering::Relaxed) {
        assert!(lock.try_write().await.unwrap().is_none(), "a writer got in beside a reader");
        race.refused_writes.fetch_add(1, Ordering::Relaxed);
        // A local backend never yields by itself.
        tokio::task::yield_now().await;
    }
}

async fn race(url: &str) {
    let name = unique();
    let new_client = async || Locks::connect(url).await.unwrap().rw_lock(&name);
    let holder = new_client().await;
    let reader = new_client().await;
    let held = holder.read().await.unwrap();
    let race = Arc::new(Race::default());
    let writer = tokio::spawn(keep_trying_to_write(new_client().await, race.clone()));

    let start = Instant::now();
    for reads in 1.. {
        let guard = reader.try_read().await.unwrap().unwrap_or_else(|| panic!("read {reads} was refused"));
        guard.finish().await.unwrap();
        let attempts = race.refused_writes.load(Ordering::Relaxed).min(reads);
        if writer.is_finished() || (attempts >= MIN_ATTEMPTS && start.elapsed() >= RACE_TIME) {
            break;
        }
    }
    race.is_over.store(true, Ordering::Relaxed);
    writer.await.unwrap();
    held.finish().await.unwrap();
}

async fn assert_readers_get_in(url: &str) {
    // The tests run beside others, which can delay any answer.
    let url = with_options(url, "operation-timeout=20s");
    within("the race", Duration::from_secs(120), Box::pin(race(&url))).await;
}

/// A line has the backend's feature, the test's name and its server.
macro_rules! backends {
    ($($feature:literal $name:ident: $server:expr;)*) => {$(
        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread")]
        async fn $name() {
            let Some(server) = $server else { return };
            assert_readers_get_in(&server.url(&server.ports)).await;
        }
    )*};
}

backends! {
    "azure" azure_store: Server::shared("azurite", "prefix={unique}/&locking=etag");
    "etcd" etcd: Server::etcd();
    "kubernetes" kubernetes: Server::kubernetes();
    "mongodb" mongodb: Server::shared("mongodb", "collection={unique}");
    "mssql" mssql: Server::mssql();
    "mysql" mariadb_table: Server::shared("mariadb", "scope=lease&lock-table={unique}");
    "oracle" oracle: Server::oracle();
    "postgres" postgres: Server::shared("postgres", "");
    "postgres" postgres_table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}");
    "postgres" postgres_transactions: Server::shared("postgres", "scope=transaction");
    "redis" redis: Server::redis();
    "redis" redis_dotnet: Server::shared("redis", "rw=dotnet");
    "redis" redlock: Server::quorum();
    "s3" s3: Server::s3();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
    "zookeeper" zookeeper_curator: Server::shared("zookeeper", "directory=/{unique}&layout=curator");
}

#[cfg(feature = "file")]
#[tokio::test(flavor = "multi_thread")]
async fn file() {
    let directory = tempfile::tempdir().unwrap();
    assert_readers_get_in(&format!("file://{}/locks", directory.path().display())).await;
}

#[cfg(feature = "memory")]
#[tokio::test(flavor = "multi_thread")]
async fn memory() {
    assert_readers_get_in("memory://refused-writers").await;
}

#[cfg(feature = "os")]
#[tokio::test(flavor = "multi_thread")]
async fn os() {
    let directory = tempfile::tempdir().unwrap();
    assert_readers_get_in(&format!("os://?directory={}/locks", directory.path().display())).await;
}
