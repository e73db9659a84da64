//! Tests the advisory locks against those of the backends.

use std::time::Duration;

use pilotman::{ErrorKind, NameRule, Primitive, Result};
use pilotman_sqlx::postgres::{AdvisoryLock, Wait, advisory_lock_in};
use pilotman_sqlx::{mysql, postgres};
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::wait::until;
use sqlx::pool::{PoolConnection, PoolOptions};
use sqlx::{Executor, MySql, MySqlPool, PgPool, Postgres};

use crate::guard::{Fixture, LONG, adapter, guard_tests};
use crate::table::{is_contended, take};
use crate::{assert_error, open, unique, url_of};

const BRIEFLY: Wait = Wait::For(Duration::from_millis(30));

fn pool<D: sqlx::Database>(url: &str) -> sqlx::Pool<D> {
    PoolOptions::new().max_connections(1).connect_lazy(url).unwrap()
}

adapter!(PgPool, PoolConnection<Postgres>, postgres::AdvisoryGuard, pool, acquire, postgres::advisory_lock_on, execute);
adapter!(MySqlPool, PoolConnection<MySql>, mysql::AdvisoryGuard, pool, acquire, mysql::advisory_lock_on, execute);
guard_tests!(on_postgres, PgPool, "postgres");
guard_tests!(on_mariadb, MySqlPool, "mariadb");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_leaves_no_lock() {
    let Some(fixture) = Fixture::<PgPool>::new("postgres") else { return };
    fixture
        .assert_transaction_leaves_no_lock(|mut connection, lock, work| async move {
            let mut transaction = sqlx::Connection::begin(&mut *connection).await.unwrap();
            assert!(postgres::advisory_lock_in(&mut transaction, lock, LONG).await.unwrap());
            work();
            transaction.commit().await.unwrap();
        })
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn postgres_locks_conflict_exactly_as_those_of_the_url() {
    use Primitive::{Mutex, Read, Write};
    let (url, name) = (url_of("postgres"), unique("Tür '\\"));
    let pool: PgPool = pool(&url);
    for (options, rule, name) in [
        ("names=dotnet", NameRule::DotNet, &*name),
        ("names=strict", NameRule::Strict, &name),
        ("rw=dotnet", NameRule::DotNet, "adv:1"),
        ("names=exact&rw=dotnet", NameRule::Exact, "8000000000000001"),
    ] {
        let (locks, dotnet_rw) = (open(&format!("{url}?{options}")), options.contains("rw="));
        let ours = [AdvisoryLock::mutex, AdvisoryLock::read, AdvisoryLock::write].map(|new| new(name, rule));
        for held in [Mutex, Read, Write] {
            let holder = locks.lock(name, held).acquire().await.unwrap();
            for (wanted, lock) in [Mutex, Read, Write].into_iter().zip(ours.map(|lock| lock.dotnet_rw(dotnet_rw))) {
                let is_free = (held, wanted) == (Read, Read) || (!dotnet_rw && (held == Mutex) != (wanted == Mutex));
                let mut transaction = pool.begin().await.unwrap();
                let is_locked = advisory_lock_in(&mut transaction, lock, BRIEFLY).await.unwrap();
                transaction.commit().await.unwrap();
                let guard = postgres::advisory_lock_on(pool.acquire().await.unwrap(), lock, BRIEFLY).await.unwrap();
                assert_eq!([is_locked, guard.is_some()], [is_free; 2], "{options}: {wanted} beside {held}");
                if let Some(guard) = guard {
                    guard.finish().await.unwrap();
                }
            }
            holder.finish().await.unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_may_read_again_but_not_write() {
    let (pool, name) = (pool::<Postgres>(&url_of("postgres")), unique("again"));
    let mut transaction = pool.begin().await.unwrap();
    for _ in 0..2 {
        assert!(
            advisory_lock_in(&mut transaction, AdvisoryLock::read(&name, NameRule::DotNet), BRIEFLY).await.unwrap()
        );
    }
    let refused = advisory_lock_in(&mut transaction, AdvisoryLock::write(&name, NameRule::DotNet), BRIEFLY).await;
    assert_error(&refused.unwrap_err(), ErrorKind::Deadlock, "wait for itself");
}

async fn assert_mutex_is_that_of_the_url(server: &str) {
    let Some(server) = shared_or_skip(server) else { return };
    let pool: MySqlPool = pool(server.url());
    for (option, rule, name) in [
        ("dotnet", NameRule::DotNet, unique("🚂 Tür '\\?")),
        ("strict", NameRule::Strict, unique("Tür")),
        ("exact", NameRule::Exact, unique("Tür")),
    ] {
        let (locks, lock) = (open(&format!("{}?names={option}", server.url())), AdvisoryLock::mutex(&name, rule));
        let holder = take(&locks, &name).await;
        assert!(mysql::advisory_lock_on(pool.acquire().await.unwrap(), lock, BRIEFLY).await.unwrap().is_none());
        holder.finish().await.unwrap();
        let guard = mysql::advisory_lock_on(pool.acquire().await.unwrap(), lock, BRIEFLY).await.unwrap().unwrap();
        assert!(is_contended(&locks, &name).await, "{option}");
        guard.finish().await.unwrap();
        assert!(!is_contended(&locks, &name).await, "{option}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mariadb_mutex_is_that_of_the_url() {
    assert_mutex_is_that_of_the_url("mariadb").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn mysql_mutex_is_that_of_the_url() {
    assert_mutex_is_that_of_the_url("mysql").await;
    assert_mutex_is_that_of_the_url("mysql-oldest").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_and_a_replica_are_refused() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    server.sql("SET GLOBAL read_only=1").unwrap();
    let pool: MySqlPool = pool(&server.url());
    for (lock, kind, words) in [
        (AdvisoryLock::mutex("", NameRule::DotNet), ErrorKind::InvalidName, "empty"),
        (AdvisoryLock::read("x", NameRule::DotNet), ErrorKind::Unsupported, "use a mutex"),
        (AdvisoryLock::mutex("x", NameRule::DotNet), ErrorKind::Unavailable, "primary"),
    ] {
        let refused = mysql::advisory_lock_on(pool.acquire().await.unwrap(), lock, Wait::No).await;
        assert_error(&refused.unwrap_err(), kind, words);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_repeatable_read_is_refused() {
    let (pool, name) = (pool::<Postgres>(&url_of("postgres")), unique("level"));
    let lock = AdvisoryLock::mutex(&name, NameRule::DotNet);
    let mut transaction = pool.begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ").await.unwrap();
    let error = advisory_lock_in(&mut transaction, lock, BRIEFLY).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "advisory_lock_on");
    assert!(!is_contended(&open(&url_of("postgres")), &name).await);
    transaction.commit().await.unwrap();

    for begin in ["BEGIN ISOLATION LEVEL SERIALIZABLE", "BEGIN READ ONLY"] {
        let mut transaction = pool.begin_with(begin).await.unwrap();
        assert!(advisory_lock_in(&mut transaction, lock, LONG).await.unwrap(), "{begin}");
        transaction.commit().await.unwrap();
    }
    pool.execute("SET default_transaction_isolation='repeatable read';SET default_transaction_read_only=on")
        .await
        .unwrap();
    assert!(postgres::advisory_lock_on(pool.acquire().await.unwrap(), lock, LONG).await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_postgres_grants_nothing_even_to_waiters() {
    let server = Cluster::start(&[]).unwrap();
    let lock = AdvisoryLock::read("x", NameRule::DotNet);
    let holder = open(&server.url()).lock("x", Primitive::Write).acquire().await.unwrap();
    let take_both = async |url: &str| {
        let mut transaction = pool::<Postgres>(url).begin().await.unwrap();
        let connection = pool::<Postgres>(url).acquire().await.unwrap();
        let (is_locked, guard) = tokio::join!(
            advisory_lock_in(&mut transaction, lock, LONG),
            postgres::advisory_lock_on(connection, lock, LONG)
        );
        [is_locked, guard.map(|guard| guard.is_some())]
    };
    let answers = |sql: &str, expected: &str| server.sql(sql).unwrap().trim() == expected;
    let switch_over = async {
        until("both wait", || answers("select count(*) from pg_locks where not granted", "2")).await;
        server.sql("alter system set default_transaction_read_only=on").unwrap();
        server.sql("select pg_reload_conf()").unwrap();
        until("it is read-only", || answers("show transaction_read_only", "on")).await;
        holder.release().await.unwrap();
    };
    let url = server.url();
    let (waited, ()) = tokio::join!(take_both(&url), switch_over);
    for refused in waited.into_iter().chain(take_both(&url).await) {
        assert_error(&refused.unwrap_err(), ErrorKind::Unavailable, "is read-only");
    }
    for locked in take_both(&format!("{url}?options=-c%20default_transaction_read_only%3Doff")).await {
        assert!(locked.unwrap());
    }
}

/// The server applies `ALTER DATABASE` only to new connections.
#[tokio::test(flavor = "multi_thread")]
async fn table_on_an_open_pool_stops_writing_to_a_read_only_database() {
    let server = Cluster::start(&[]).unwrap();
    let locks = crate::table::with_backend(postgres::table_backend(pool::<Postgres>(&server.url())));
    take(&locks, "x").await.finish().await.unwrap();
    server.sql("alter database postgres set default_transaction_read_only=on").unwrap();
    // A client relies on its last check for 50 ms.
    tokio::time::sleep(Duration::from_millis(60)).await;
    assert_error(&locks.mutex("x").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "read-only");
}
