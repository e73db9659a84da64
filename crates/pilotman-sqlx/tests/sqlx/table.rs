//! Tests the lock table, through the backends' own connections and through sqlx pools.

use std::time::Duration;

use pilotman::backend::Backend;
use pilotman::{ErrorKind, Guard, HoldState, Locks, Primitive, Release};
use pilotman_sqlx::{mysql, postgres};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres};
use pilotman_testkit::servers::shared;
use pilotman_testkit::wait::until_async as until;
use sqlx::mysql::MySqlPoolOptions;
use sqlx::pool::PoolOptions;
use sqlx::{Executor, MySqlPool, PgPool};
use tokio::task::JoinSet;

use crate::{assert_error, open, unique, url_of};

const TIMEOUT: Duration = Duration::from_secs(60);

fn with_driver(url: &str) -> Locks {
    open(&format!("{url}?scope=lease"))
}

pub(crate) fn with_backend(backend: impl Backend) -> Locks {
    Locks::builder().use_backend(backend).operation_timeout(TIMEOUT).build().unwrap()
}

fn pool_of_two<D: sqlx::Database>(url: &str) -> sqlx::Pool<D> {
    PoolOptions::new().max_connections(2).connect_lazy(url).unwrap()
}

fn with_pool(url: &str) -> Locks {
    if url.starts_with("mysql") {
        with_backend(mysql::table_backend(pool_of_two(url)))
    } else {
        with_backend(postgres::table_backend(pool_of_two(url)))
    }
}

pub(crate) async fn take(locks: &Locks, name: &str) -> Guard {
    locks.mutex(name).try_acquire().await.unwrap().expect("the lock is free")
}

pub(crate) async fn is_contended(locks: &Locks, name: &str) -> bool {
    locks.mutex(name).try_acquire().await.unwrap().is_none()
}

#[tokio::test(flavor = "multi_thread")]
async fn driver_and_pool_exclude_each_other_but_not_sessions() {
    let server = Postgres::start(&["default_transaction_isolation=serializable"]).unwrap();
    let pooler = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    for url in [url_of("postgres"), url_of("mariadb"), pooler.url()] {
        let (clients, name) = ([with_driver(&url), with_pool(&url)], unique("Tür '\\"));
        assert_eq!(clients.each_ref().map(|locks| locks.capabilities().needs_runtime), [false, true]);
        let mut last_token = 0;
        for turn in 0..4 {
            let (holder, other) = (&clients[turn % 2], &clients[1 - turn % 2]);
            let guard = holder.mutex(&name).fenced().unwrap().acquire().await.unwrap();
            assert!(guard.token() > std::mem::replace(&mut last_token, guard.token()));
            assert!(is_contended(other, &name).await, "{url}");
            for similar in [name.to_lowercase(), format!("{name} "), name.replace('ü', "u")] {
                take(other, &similar).await.finish().await.unwrap();
            }
            guard.finish().await.unwrap();
        }
    }
    let (url, name) = (url_of("postgres"), unique("both"));
    let (leases, sessions) = (with_driver(&url), open(&format!("{url}?scope=session")));
    let _both = (take(&leases, &name).await, take(&sessions, &name).await);
    let pool: PgPool = pool_of_two(&url);
    let refused = postgres::lock_in(&mut pool.begin().await.unwrap(), &leases, &name, postgres::Wait::No).await;
    assert_error(&refused.unwrap_err(), ErrorKind::Misconfigured, "doesn't exclude");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_that_share_a_statement_each_get_their_own_row() {
    let limited = MySqlPoolOptions::new().max_connections(2).after_connect(|connection, _| {
        Box::pin(async { connection.execute("SET sql_select_limit=1").await.map(drop) })
    });
    let limited = with_backend(mysql::table_backend(limited.connect_lazy(&url_of("mariadb")).unwrap()));
    for locks in [with_pool(&url_of("postgres")), limited] {
        let names: Vec<_> = (0..40).map(|_| unique("Tür '\\,")).collect();
        let mut guards = Vec::new();
        for name in names.iter().step_by(3) {
            guards.push(take(&locks, name).await);
        }
        let inspect = |(index, name): (usize, &String)| {
            let (locks, name) = (locks.clone(), name.clone());
            async move { (index, locks.inspect(&name, Primitive::Mutex).await.unwrap()) }
        };
        for (index, inspection) in JoinSet::from_iter(names.iter().enumerate().map(inspect)).join_all().await {
            let tokens: Vec<_> = inspection.holders.iter().map(|holder| holder.token).collect();
            let expected = index.is_multiple_of(3).then(|| guards[index / 3].token());
            assert_eq!(tokens, Vec::from_iter(expected), "{}", names[index]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn operation_timeout_extends_the_wait_for_a_busy_pool() {
    let pool: PgPool = pool_of_two(&url_of("postgres"));
    let connections = (pool.acquire().await.unwrap(), pool.acquire().await.unwrap());
    let locks = with_backend(postgres::table_backend(pool));
    let (checked, ()) = tokio::join!(locks.check(), async move {
        // Longer than the default wait.
        tokio::time::sleep(Duration::from_secs(6)).await;
        drop(connections);
    });
    checked.unwrap();
}

#[tokio::test]
async fn exhausted_pool_is_named_before_the_operation_timeout_ends() {
    let pool: PgPool = pool_of_two(&url_of("postgres"));
    let builder = Locks::builder().use_backend(postgres::table_backend(pool.clone()));
    let locks = builder.operation_timeout(Duration::from_secs(12)).build().unwrap();
    // The setup has a time limit of its own.
    locks.check().await.unwrap();
    let _connections = (pool.acquire().await.unwrap(), pool.acquire().await.unwrap());
    let error = locks.mutex(unique("exhausted")).try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "the pool has no connection");
}

/// Holds 1 000 locks until each was renewed, and runs `query` all the while.
async fn hold_many(locks: Locks, mut query: impl AsyncFnMut()) {
    let (prefix, mut guards) = (unique("many"), Vec::new());
    for number in 0..1000 {
        let mutex = locks.mutex(format!("{prefix}:{number}")).lease(Duration::from_secs(24));
        guards.push(mutex.acquire().await.unwrap());
    }
    until("all are renewed", async || {
        query().await;
        guards.iter().all(|guard| guard.renewals() > 0)
    })
    .await;
    for guard in guards {
        guard.finish().await.unwrap();
    }
}

/// Each server must commit 125 renewals a second on one connection.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: takes, renews and releases 2 000 locks"]
async fn pool_of_two_holds_a_thousand_locks_beside_queries_under_load_in_real_time() {
    let pg_pool: PgPool = pool_of_two(&url_of("postgres"));
    let my_pool: MySqlPool = pool_of_two(&url_of("mariadb"));
    // The program keeps one connection for itself, and shares the other with the locks.
    let _transactions = (pg_pool.begin().await.unwrap(), my_pool.begin().await.unwrap());
    tokio::join!(
        hold_many(with_backend(postgres::table_backend(pg_pool.clone())), async || {
            pg_pool.execute("SELECT 1").await.unwrap();
        }),
        hold_many(with_backend(mysql::table_backend(my_pool.clone())), async || {
            my_pool.execute("SELECT 1").await.unwrap();
        }),
    );
}

/// Checks that holds from before `fault` still exclude others afterwards, and are renewed and released.
async fn assert_holds_survive(holders: &[Locks], other: &Locks, fault: impl FnOnce()) {
    let mut guards = Vec::new();
    for (number, locks) in holders.iter().enumerate() {
        guards.push(locks.mutex(format!("kept{number}")).lease(Duration::from_secs(24)).acquire().await.unwrap());
    }
    assert!(is_contended(other, "kept0").await);
    tokio::task::block_in_place(fault);
    let renewals: Vec<_> = guards.iter().map(Guard::renewals).collect();
    for (guard, renewals) in guards.into_iter().zip(renewals) {
        let name = guard.name().to_owned();
        assert!(is_contended(other, &name).await);
        until("the hold is renewed", async || guard.renewals() > renewals).await;
        assert_eq!(guard.state(), HoldState::Held);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
        take(other, &name).await.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn holds_survive_a_crash_of_postgres() {
    // With these settings, the crash would lose commits that didn't ask to be durable.
    let mut server = Postgres::start(&["synchronous_commit=off", "wal_writer_delay=10s"]).unwrap();
    let url = server.url();
    assert_holds_survive(&[with_driver(&url), with_pool(&url)], &with_driver(&url), || server.restart().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: restarts a server and waits for renewals"]
async fn holds_survive_a_crash_of_mariadb() {
    let mut server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let url = server.url();
    assert_holds_survive(&[with_driver(&url), with_pool(&url)], &with_driver(&url), || server.restart().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: promotes a standby and waits for a renewal"]
async fn holds_survive_a_failover_to_a_synchronous_standby() {
    let mut primary = Postgres::start(&["synchronous_standby_names=*"]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    let is_synchronous = async || primary.sql("select sync_state from pg_stat_replication").unwrap().trim() == "sync";
    until("the standby is synchronous", is_synchronous).await;
    let url = standby.url().replace("@", &format!("@127.0.0.1:{},", primary.port()));
    assert_holds_survive(&[with_driver(&url)], &with_driver(&url), || {
        primary.kill().unwrap();
        standby.sql("select pg_promote()").unwrap();
    })
    .await;
}

/// Checks that clients with open connections, and new clients, see an outage on a held lock and on a free one.
async fn assert_read_only_is_an_outage(url: &str, set_read_only: impl Fn(bool)) {
    let (holder, connected) = (with_driver(url), [with_driver(url), with_pool(url)]);
    let guard = holder.mutex("held").lease(TIMEOUT * 5).acquire().await.unwrap();
    for locks in &connected {
        assert!(is_contended(locks, "held").await);
    }
    set_read_only(true);
    for locks in connected.iter().chain(&[with_driver(url), with_pool(url)]) {
        let (held, free) = (locks.mutex("held"), locks.mutex("free"));
        let (held, free) = tokio::join!(held.try_acquire(), free.try_acquire());
        assert_error(&held.unwrap_err(), ErrorKind::Unavailable, "read-only");
        assert_error(&free.unwrap_err(), ErrorKind::Unavailable, "read-only");
    }
    set_read_only(false);
    guard.finish().await.unwrap();
    for locks in &connected {
        take(locks, "held").await.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_postgres_is_an_outage() {
    let server = Postgres::start(&[]).unwrap();
    assert_read_only_is_an_outage(&server.url(), |is_on| {
        server.sql(&format!("alter system set default_transaction_read_only={is_on}")).unwrap();
        server.sql("select pg_reload_conf()").unwrap();
        let is_applied = || (server.sql("show default_transaction_read_only").unwrap().trim() == "on") == is_on;
        assert!((0..1000).any(|_| is_applied()));
    })
    .await;
    let standby = server.standby(&[]).unwrap();
    for locks in [with_driver(&standby.url()), with_pool(&standby.url())] {
        assert_error(&locks.mutex("held").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "replica");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_only_mariadb_is_an_outage() {
    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let set_read_only = |is_on: bool| drop(server.sql(&format!("SET GLOBAL read_only={is_on}")).unwrap());
    assert_read_only_is_an_outage(&server.url(), set_read_only).await;

    server.sql("SET GLOBAL autocommit=0").unwrap();
    let refused = with_pool(&server.url()).mutex("manual").try_acquire().await.unwrap_err();
    assert_error(&refused, ErrorKind::Misconfigured, "autocommit");
    let _guard = take(&with_driver(&server.url()), "manual").await;
    assert!(is_contended(&with_driver(&server.url()), "manual").await);
}

/// Checks that the error has the SQL, and that the SQL and a grant are enough.
async fn assert_migration_is_enough(url: &str, create: &str, grant: &str, run: impl Fn(&str)) {
    let clients = [with_driver(url), with_pool(url)];
    for locks in &clients {
        let error = locks.mutex("x").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &create[create.find('(').unwrap()..]);
    }
    run(create);
    run(grant);
    for locks in &clients {
        take(locks, "x").await.finish().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn user_without_create_gets_the_sql_for_a_migration() {
    let server = Postgres::start(&[]).unwrap();
    server.sql("revoke create on schema public from public; create role app login password 'pw'").unwrap();
    let url = format!("postgres://app:pw@127.0.0.1:{}/postgres", server.port());
    assert!(with_driver(&url).list().await.unwrap().is_empty(), "reading needs no table");
    let grant = "GRANT SELECT, INSERT, UPDATE, DELETE ON pilotman_lock TO app";
    assert_migration_is_enough(&url, postgres::CREATE_LOCK_TABLE, grant, |sql| drop(server.sql(sql).unwrap())).await;

    let server = MySql::start(Flavour::MariaDb, &[]).unwrap();
    let run = |sql: &str| drop(server.sql(&format!("USE locks; {sql}")).unwrap());
    run("CREATE TABLE other (a INT); CREATE USER app IDENTIFIED BY 'pw'; GRANT SELECT ON other TO app");
    let url = format!("mysql://app:pw@127.0.0.1:{}/locks", server.port());
    assert_migration_is_enough(&url, mysql::CREATE_LOCK_TABLE, grant, run).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn used_name_takes_two_requests_and_new_name_three() {
    let server = Postgres::start(&["log_statement=all"]).unwrap();
    let requests = || std::fs::read_to_string(server.log()).unwrap().matches("LOG:  statement: ").count();
    for (locks, name) in [(with_driver(&server.url()), "driver"), (with_pool(&server.url()), "pool")] {
        take(&locks, "connect").await.finish().await.unwrap();
        for expected in [3, 2, 2] {
            let before = requests();
            take(&locks, name).await.finish().await.unwrap();
            assert_eq!(requests() - before, expected, "{name}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn row_of_something_else_is_left_alone() {
    let server = Postgres::start(&[]).unwrap();
    let insert = "insert into pilotman_lock values ('mutex:x', '1''', 0, 'mine')";
    server.sql(&format!("{};{insert}", postgres::CREATE_LOCK_TABLE)).unwrap();
    let locks = with_driver(&server.url());
    assert_error(&locks.mutex("x").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "mutex:x");
    assert!(locks.list().await.unwrap().is_empty() && locks.prune(Duration::ZERO).await.unwrap().is_empty());
    assert_eq!(server.sql("select version from pilotman_lock").unwrap().trim(), "1'");
}

/// The insert's `ON CONFLICT` needs the key, so PostgreSQL has no check of its own.
#[tokio::test(flavor = "multi_thread")]
async fn postgres_table_without_its_key_grants_nothing() {
    let (pool, table): (PgPool, _) = (pool_of_two(&url_of("postgres")), format!("public.{}", unique("keyless")));
    let create = postgres::CREATE_LOCK_TABLE.replace("public.pilotman_lock", &table).replace(" PRIMARY KEY", "");
    pool.execute(sqlx::AssertSqlSafe(create)).await.unwrap();
    let locks = with_backend(postgres::table_backend_named(pool, &table).unwrap());
    assert_error(&locks.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Misconfigured, "PRIMARY KEY");
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connections_are_replaced() {
    for server in ["postgres", "mariadb"] {
        let server = shared(server).unwrap();
        let proxy = Proxy::in_front_of(server.ports()[0]).unwrap();
        let url = server.url().replace(&format!(":{}/", server.ports()[0]), &format!(":{}/", proxy.port()));
        let locks = Locks::connect(&format!("{url}?scope=lease&max-sessions=1")).await.unwrap();
        let works = async || locks.mutex(unique("silent")).try_acquire().await.is_ok_and(|guard| guard.is_some());
        until("the first connection works", works).await;
        proxy.stall_existing();
        until("a new connection works", works).await;
        assert!(proxy.connections() > 1);
    }
}

#[test]
fn options_that_would_mislead_are_refused() {
    for (url, words) in [
        ("postgres://127.0.0.1:1/db?lock-table=t", "scope=lease"),
        ("postgres://127.0.0.1:1/db?scope=lease&lock-table=a.b.c", "table name"),
        ("postgres://127.0.0.1:1/db?scope=lease&rw=dotnet", "rw=dotnet"),
        ("postgres://127.0.0.1:1/db?scope=lease&max-sessions=0", "max-sessions"),
        ("mysql://127.0.0.1:1/db?lock-table=t", "scope=lease"),
        ("mysql://127.0.0.1:1/db?scope=transaction", "session or lease"),
        ("mysql://127.0.0.1:1/db?scope=lease&prefix=a", "prefix"),
        ("mysql://127.0.0.1:1?scope=lease", "database"),
    ] {
        assert_error(&Locks::builder().use_url(url).build().unwrap_err(), ErrorKind::Misconfigured, words);
    }
    let options = pilotman::postgres::Postgres::host("127.0.0.1:1").unwrap().scope(pilotman::postgres::Scope::Lease);
    let refused = pilotman::postgres::PostgresBackend::new(options.clone()).unwrap_err();
    assert_error(&refused, ErrorKind::Misconfigured, "into_backend");
    assert_eq!(Locks::builder().use_postgres(options).build().unwrap().backend_kind(), "postgres-table");
    let options = pilotman::mysql::MySql::host("127.0.0.1:1").unwrap().scope(pilotman::mysql::Scope::Lease);
    assert_eq!(Locks::builder().use_mysql(options.database("db")).build().unwrap().backend_kind(), "mysql-table");
}
