//! Tests that advisory locks are refused in a MySQL cluster whose members don't share them.

use pilotman::{ErrorKind, NameRule, Result, Waiver};
use pilotman_sqlx::mysql::{AdvisoryLock, Wait, advisory_lock_on, table_backend};
use pilotman_testkit::harness;
use pilotman_testkit::servers::is_available;
use pilotman_testkit::servers::mysql::{MySql as Server, VERSION_ENV_VAR};
use sqlx::MySqlPool;
use sqlx::mysql::MySqlPoolOptions;

use crate::table::{take, with_backend};
use crate::{assert_error, open};

const LOCK: AdvisoryLock<'_> = AdvisoryLock::mutex("m", NameRule::DotNet);

fn pool(member: &Server) -> MySqlPool {
    MySqlPoolOptions::new().max_connections(1).connect_lazy(&member.url()).unwrap()
}

async fn lock_and_unlock(pool: &MySqlPool, lock: AdvisoryLock<'_>) -> Result<()> {
    let guard = advisory_lock_on(pool.acquire().await.unwrap(), lock, Wait::Forever).await?;
    guard.expect("the lock is free").finish().await
}

async fn assert_refused(pool: &MySqlPool, cluster: &str) {
    take(&with_backend(table_backend(pool.clone())), "m").await.finish().await.unwrap();
    let error = lock_and_unlock(pool, LOCK).await.unwrap_err();
    for text in [cluster, "table_backend", "Waiver::Cluster"] {
        assert_error(&error, ErrorKind::Misconfigured, text);
    }
    lock_and_unlock(pool, LOCK.allow(Waiver::Cluster)).await.unwrap();
}

#[test]
#[ignore = "long: starts a Galera cluster"]
fn galera_refuses_advisory_locks() {
    harness::skip_if_missing(|| {
        let members = Server::start_galera(2).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async { assert_refused(&pool(&members[0]), "Galera").await });
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts a replication group"]
async fn group_with_several_primaries_refuses_advisory_locks_while_it_runs() {
    if !is_available("mysql") || std::env::var(VERSION_ENV_VAR).is_ok_and(|version| version != "mysql") {
        return harness::skip("the test kit starts replication groups only on MySQL 9");
    }
    let members = Server::start_group(1).unwrap();
    // Without TLS, sqlx can log in only once the server has cached the password.
    open(&members[0].url()).diagnose().await.unwrap();
    let pool = pool(&members[0]);
    assert_refused(&pool, "several primaries").await;
    members[0].sql("STOP GROUP_REPLICATION; SET GLOBAL read_only=OFF").unwrap();
    lock_and_unlock(&pool, LOCK).await.unwrap();
}
