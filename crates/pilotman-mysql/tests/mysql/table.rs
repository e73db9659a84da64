//! Tests the lock table under definitions and settings that only MySQL and MariaDB have.

use std::time::Duration;

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::{CREATE_LOCK_TABLE, MySql, Scope, TlsMode};
use pilotman_testkit::servers::mysql::{DATABASE, Flavour, MySql as Server, PASSWORD};

use crate::common::{SqlSession, assert_error, locks_in_scope, mariadb, mysql, options, server_ports, unique, until};
use crate::doctor::finding;
use crate::proxy::rewriting_proxy_port;

const COLUMNS: &str = "id VARBINARY(255) NOT NULL, version VARBINARY(32) NOT NULL, written BIGINT NOT NULL, \
                       body MEDIUMBLOB NOT NULL";

fn in_table(mysql: MySql, table: &str) -> Locks {
    locks_in_scope(mysql.scope(Scope::Lease).lock_table(table).unwrap())
}

/// Creates a lock table with these further columns and keys, and returns its name.
async fn create_table(admin: &mut SqlSession, keys: &str) -> String {
    let table = unique("table").replace('-', "_");
    admin.value(&format!("CREATE TABLE {table} ({COLUMNS}{keys})")).await;
    table
}

async fn assert_granted(locks: &Locks) {
    locks.mutex(unique("table")).acquire().await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn table_in_which_an_id_can_repeat_is_refused_until_it_is_mended() {
    for port in server_ports() {
        let mut admin = SqlSession::admin(port).await;
        for (keys, remedy) in [
            ("", "ADD PRIMARY KEY (id)"),
            (", KEY (id)", "ADD PRIMARY KEY (id)"),
            (", PRIMARY KEY (id, written)", "DROP PRIMARY KEY, ADD PRIMARY KEY (id)"),
            (", number SERIAL PRIMARY KEY", "ADD UNIQUE (id)"),
        ] {
            let table = create_table(&mut admin, keys).await;
            let locks = in_table(options(port), &table);
            let error = locks.mutex("m").try_acquire().await.unwrap_err();
            assert_error(&error, ErrorKind::Misconfigured, "primary key");
            let problem = finding(&locks, "key").await;
            assert_eq!((problem.severity, problem.advice.as_deref()), (Severity::Problem, error.advice()));
            assert!(locks.list().await.unwrap().is_empty());
            assert!(locks.force_release("m", Primitive::Mutex).await.unwrap().is_empty());

            admin.value(&format!("ALTER TABLE {table} {remedy}")).await;
            assert_granted(&locks).await;
        }
    }
}

#[tokio::test]
async fn holder_in_a_table_without_a_key_can_be_seen_and_released() {
    let mut admin = SqlSession::admin(mariadb()).await;
    let table = create_table(&mut admin, ", PRIMARY KEY (id)").await;
    let holder = in_table(options(mariadb()), &table);
    let _guard = holder.mutex("m").acquire().await.unwrap();
    admin.value(&format!("ALTER TABLE {table} DROP PRIMARY KEY")).await;
    let operator = in_table(options(mariadb()), &table);
    assert_eq!(operator.inspect("m", Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(operator.force_release("m", Primitive::Mutex).await.unwrap().len(), 1);
}

#[tokio::test]
async fn view_and_table_with_column_grants_are_accepted() {
    for port in server_ports() {
        let mut admin = SqlSession::admin(port).await;
        let table = create_table(&mut admin, ", PRIMARY KEY (id)").await;
        admin.value(&format!("CREATE VIEW v{table} AS SELECT * FROM {table}")).await;
        assert_granted(&in_table(options(port), &format!("v{table}"))).await;

        // MariaDB shows no indexes to such a user.
        let (user, columns) = (unique("columns"), "(id,version,written,body)");
        admin.value(&format!("CREATE USER '{user}' IDENTIFIED BY '{PASSWORD}'")).await;
        admin.value(&format!("GRANT SELECT{columns},INSERT{columns},UPDATE{columns} ON {table} TO '{user}'")).await;
        assert_granted(&in_table(options(port).user(user), &format!("{DATABASE}.{table}"))).await;
    }
}

#[tokio::test]
async fn failed_check_of_the_key_refuses_nothing() {
    let table = create_table(&mut SqlSession::admin(mariadb()).await, ", PRIMARY KEY (id)").await;
    // A missing table, and a missing column.
    for catalog in ["information_schema.absent", "(SELECT 1) t"] {
        let rewrite = move |sql: String| std::future::ready(sql.replace("information_schema.tables", catalog));
        let proxy = rewriting_proxy_port(mariadb(), rewrite).await;
        assert_granted(&in_table(options(proxy).tls(TlsMode::Disable), &table)).await;
    }
}

#[tokio::test]
async fn everything_works_in_the_modes_that_imitate_oracle() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    for mode in ["EMPTY_STRING_IS_NULL", "ORACLE", "ORACLE,EMPTY_STRING_IS_NULL"] {
        server.sql(&format!("SET GLOBAL sql_mode='{mode}'")).unwrap();
        for scope in [Scope::Lease, Scope::Session] {
            server.sql(&format!("DROP DATABASE {DATABASE}; CREATE DATABASE {DATABASE}")).unwrap();
            let [locks, other] = [(); 2].map(|()| locks_in_scope(options(server.port()).scope(scope)));
            let findings = locks.diagnose().await.unwrap();
            assert!(findings.iter().all(|finding| finding.severity < Severity::Problem), "{mode}: {findings:?}");

            for is_skipped in [false, true] {
                let outcome = locks.mutex("job").job().tick("1").run(async |_| ()).await.unwrap();
                assert_eq!(outcome.is_skipped(), is_skipped, "{mode}, {scope:?}");
            }
            assert_eq!(other.jobs().await.unwrap().len(), 1, "{mode}, {scope:?}");

            let guard = locks.mutex("m").acquire().await.unwrap();
            assert!(other.mutex("m").try_acquire().await.unwrap().is_none(), "{mode}, {scope:?}");
            if scope == Scope::Lease {
                let listed = other.list().await.unwrap();
                assert!(listed.iter().any(|lock| lock.name.as_deref() == Some("m")), "{mode}: {listed:?}");
            }
            guard.finish().await.unwrap();
            let brief = locks.mutex("brief").job().at_least(Duration::from_micros(1));
            assert!(!brief.run(async |_| ()).await.unwrap().is_skipped());
            let pruned = async || other.prune(Duration::ZERO).await.unwrap();
            until("a prune finds the leftovers", async || !pruned().await.is_empty()).await;
        }
        server.sql(&format!("USE {DATABASE}; {CREATE_LOCK_TABLE}")).unwrap();
    }
}

#[tokio::test]
#[ignore = "long: writes and deletes 150 000 rows"]
async fn doctor_sees_the_size_after_a_prune_under_load() {
    let Some(port) = mysql() else { return };
    let mut admin = SqlSession::admin(port).await;
    let table = create_table(&mut admin, ", PRIMARY KEY (id)").await;
    let locks = in_table(options(port), &table);
    let advises_pruning = async || locks.diagnose().await.unwrap().iter().any(|finding| finding.about == "size");
    let numbers = |count: u32| Vec::from_iter((0..count).map(|n| format!("SELECT {n} n"))).join(" UNION ");
    let rows = format!("({0}) a, ({0}) b, ({1}) c", numbers(50), numbers(60));
    admin.value(&format!("INSERT INTO {table} SELECT CONCAT_WS(':',a.n,b.n,c.n),'',0,'' FROM {rows}")).await;
    admin.0.query_drop(format!("ANALYZE TABLE {table}")).await.unwrap();
    assert!(advises_pruning().await);

    admin.value(&format!("DELETE FROM {table}")).await;
    until("the advice has gone", async || !advises_pruning().await).await;
}
