//! Uses each feature that a backend claims, on a server that has no optional feature turned on. A program that goes by
//! the capabilities would break on a claim that such a server doesn't keep.

use std::time::Duration;

use pilotman::{ErrorKind, Fencing, JobOutcome, Locks, Primitive, Release, Result};
use pilotman_testkit::unique;

use crate::server::{Server, with_options};

const HOUR: Duration = Duration::from_secs(3600);

/// The names of all locks begin with `name`.
async fn use_what_is_claimed(url: &str, name: &str) -> Result<()> {
    let one = Locks::connect(url).await?;
    let other = Locks::connect(url).await?;
    let claims = one.capabilities();
    mutex(&one, &other, name).await?;
    if claims.fencing != Fencing::None {
        tokens(&one, &other, name).await?;
    }
    if claims.rw_lock {
        readers(&one, &other, &format!("{name}-rw")).await?;
    }
    if claims.semaphore {
        permits(&one, &other, &format!("{name}-permits")).await?;
    }
    if claims.records {
        election(&one, &other, &format!("{name}-leader")).await?;
        job(&one, &other, &format!("{name}-job")).await?;
    }
    if claims.detach {
        lease(&one, &other, &format!("{name}-lease")).await?;
    }
    if claims.prune {
        one.prune(365 * 24 * HOUR).await?;
    }
    if claims.force_release {
        let _guard = one.mutex(name).acquire().await?;
        assert_eq!(other.force_release(name, Primitive::Mutex).await?.len(), 1);
    }
    one.close().await;
    other.close().await;
    Ok(())
}

async fn mutex(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let guard = one.mutex(name).acquire().await?;
    assert!(other.mutex(name).try_acquire().await?.is_none());
    if other.capabilities().inspect {
        assert_eq!(other.inspect(name, Primitive::Mutex).await?.holders.len(), 1);
    }
    if other.capabilities().list {
        let physical = one.physical_name(name, Primitive::Mutex)?;
        assert!(other.list().await?.iter().any(|lock| lock.physical == physical));
    }
    guard.finish().await
}

async fn tokens(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let first = one.mutex(name).fenced()?.acquire().await?;
    let token = first.token();
    first.finish().await?;
    let second = other.mutex(name).fenced()?.acquire().await?;
    assert!(second.token() > token);
    second.finish().await
}

async fn readers(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let reader = one.rw_lock(name).read().await?;
    other.rw_lock(name).read().await?.finish().await?;
    assert!(other.rw_lock(name).try_write().await?.is_none());
    reader.finish().await
}

async fn permits(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let first = one.semaphore(name, 2).acquire().await?;
    let second = other.semaphore(name, 2).acquire().await?;
    assert!(other.semaphore(name, 2).try_acquire().await?.is_none());
    first.finish().await?;
    second.finish().await
}

async fn election(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let leadership = one.election(name).campaign("web-1").await?;
    assert_eq!(other.election(name).leader().await?.expect("a leader").value(), "web-1");
    leadership.resign().await?;
    Ok(())
}

async fn job(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    // A leap day is the due time that the test is least likely to cross.
    const SCHEDULE: &str = "0 0 29 2 * UTC";
    let ours = one.mutex(name).job().schedule(SCHEDULE.parse()?);
    let theirs = other.mutex(name).job().schedule(SCHEDULE.parse()?);
    assert!(matches!(ours.run(async |_| ()).await?, JobOutcome::Ran(())));
    assert!(theirs.run(async |_| ()).await?.is_skipped());
    assert_eq!(theirs.status().await?.schedule.as_deref(), Some(SCHEDULE));
    Ok(())
}

async fn lease(one: &Locks, other: &Locks, name: &str) -> Result<()> {
    let id = one.mutex(name).acquire().await?.detach(HOUR).await?;
    let mutex = other.mutex(name);
    mutex.renew_lease(&id, 2 * HOUR).await?;
    assert_eq!(mutex.release_lease(&id).await?, Release::Released);
    assert_eq!(mutex.renew_lease(&id, HOUR).await.unwrap_err().kind(), ErrorKind::Lost);
    Ok(())
}

async fn run(url: &str) {
    // The tests run beside others, which can delay any answer.
    let url = with_options(url, "operation-timeout=20s");
    let name = unique();
    tokio::time::timeout(Duration::from_secs(120), use_what_is_claimed(&url, &name)).await.unwrap().unwrap();
}

/// A line has the backend's feature, the test's name and its server.
macro_rules! backends {
    ($($(#[$attribute:meta])* $feature:literal $name:ident: $server:expr;)*) => {$(
        #[cfg(feature = $feature)]
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $name() {
            let Some(server) = $server else { return };
            run(&server.url(&server.ports)).await;
        }
    )*};
}

backends! {
    "azure" azure: Server::shared("azurite", "prefix={unique}/");
    "azure" azure_store: Server::shared("azurite", "prefix={unique}/&locking=etag");
    "etcd" etcd: Server::etcd();
    "kubernetes" kubernetes: Server::kubernetes();
    "mongodb" mongodb: Server::shared("mongodb", "collection={unique}");
    "mssql" mssql: Server::mssql();
    #[ignore = "long: only the full tier has MySQL"]
    "mysql" mysql: Server::shared("mysql", "record-table={unique}");
    "oracle" oracle: Server::oracle();
    "postgres" postgres: Server::shared("postgres", "record-table=public.{unique}");
    "postgres" postgres_table: Server::shared("postgres", "scope=lease&lock-table=public.{unique}");
    "redis" redis: Server::redis();
    "redis" redlock: Server::quorum();
    "s3" s3: Server::s3();
    "zookeeper" zookeeper: Server::shared("zookeeper", "directory=/{unique}");
}

/// The test kit turns the performance schema on. That is the default of MySQL, but not of MariaDB.
#[cfg(feature = "mysql")]
#[tokio::test(flavor = "multi_thread")]
async fn mariadb() {
    use pilotman_testkit::servers::is_skipped;
    use pilotman_testkit::servers::mysql::{Encryption, Flavour, MySql};

    if is_skipped("mariadb") {
        return;
    }
    let server = MySql::start_with(Flavour::MariaDb, Encryption::Off, &["--performance-schema=OFF"]).unwrap();
    for url in [server.admin_url(), server.url(), with_options(&server.url(), "scope=lease")] {
        run(&url).await;
    }
}
