//! Tests that session locks are refused in a cluster whose members don't share them.

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, LockOptions, Locks, NameRule, Primitive, Waiver};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::mysql_async::{self, Row};
use pilotman_mysql::{MySql, MySqlBackend, Scope};
use pilotman_session::sql::{AdvisoryLock, Client, Connection, Database, Failure, Rows, Wait, advisory_lock_on};
use pilotman_testkit::harness;
use pilotman_testkit::servers::is_available;
use pilotman_testkit::servers::mysql::{MySql as Server, VERSION_ENV_VAR};

use crate::common::{
    SqlSession, TIMEOUT, assert_error, locks, locks_in_scope, locks_with, mariadb, options, server_ports, unique,
    until, with_timeout,
};
use crate::doctor::finding;
use crate::proxy::with_server_variables;

const GALERA: &str = "SELECT 'wsrep_on','ON' UNION SELECT 'wsrep_provider','/usr/lib/galera/libgalera_smm.so'";

fn with_waiver(mysql: MySql) -> Locks {
    let mut options = LockOptions::default().operation_timeout(TIMEOUT);
    options.allow.insert(Waiver::Cluster);
    Locks::builder(MySqlBackend::new(mysql).unwrap()).options(options).build()
}

async fn assert_granted(locks: &Locks) {
    locks.mutex(unique("cluster")).acquire().await.unwrap().finish().await.unwrap();
}

/// Checks each way to a grant, the commands that must keep working, and the ways out.
async fn assert_refused(mysql: MySql, cluster: &str) {
    let (locks, name) = (locks_with(mysql.clone()), unique("cluster"));
    let mutexes = ["a", "b", "c"].map(|name| locks.mutex(unique(name)));
    let together = tokio::join!(mutexes[0].try_acquire(), mutexes[1].try_acquire(), mutexes[2].try_acquire());
    let problem = finding(&locks, "failover").await;
    for error in [
        together.0.unwrap_err(),
        together.1.unwrap_err(),
        together.2.unwrap_err(),
        locks.mutex(&name).try_acquire().await.unwrap_err(),
        locks.mutex(&name).acquire().await.unwrap_err(),
        locks.mutex(&name).job().tick("1").run(async |_| ()).await.unwrap_err(),
        locks.check().await.unwrap_err(),
    ] {
        for text in [cluster, "scope=lease", "allow=cluster"] {
            assert_error(&error, ErrorKind::Misconfigured, text);
        }
        assert_eq!((problem.severity, problem.advice.as_deref()), (Severity::Problem, error.advice()));
    }

    assert_granted(&locks_with(mysql.clone().trust_proxy(true))).await;
    let waived = with_waiver(mysql);
    assert_eq!(finding(&waived, "failover").await.severity, Severity::Warning);
    let guard = waived.mutex(&name).acquire().await.unwrap();
    assert_error(&locks.mutex(&name).acquire().await.unwrap_err(), ErrorKind::Misconfigured, cluster);
    assert_eq!(locks.inspect(&name, Primitive::Mutex).await.unwrap().holders.len(), 1);
    assert_eq!(locks.force_release(&name, Primitive::Mutex).await.unwrap().len(), 1);
    with_timeout("the loss is reported", guard.lost()).await;
}

async fn assert_table_excludes(members: &[Server]) {
    let [first, second] = [0, 1].map(|nth| locks_in_scope(options(members[nth].port()).scope(Scope::Lease)));
    let guard = first.mutex("lease").acquire().await.unwrap();
    let holders = async || second.inspect("lease", Primitive::Mutex).await.unwrap().holders;
    until("the other member has the row", async || holders().await.len() == 1).await;
    assert!(second.mutex("lease").try_acquire().await.unwrap().is_none());
    guard.finish().await.unwrap();
}

#[test]
#[ignore = "long: starts a Galera cluster"]
fn galera_refuses_session_locks_even_on_a_lone_member() {
    harness::skip_if_missing(|| {
        let mut members = Server::start_galera(2).unwrap();
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            assert_table_excludes(&members).await;
            for member in &members {
                assert_refused(options(member.port()), "Galera").await;
            }

            members[1].terminate().unwrap();
            let size = || members[0].sql("SHOW STATUS LIKE 'wsrep_cluster_size'").unwrap();
            until("one member is left", async || size().contains("\t1")).await;
            let error = locks(members[0].port()).mutex("m").try_acquire().await.unwrap_err();
            assert_error(&error, ErrorKind::Misconfigured, "Galera");
        });
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts a replication group"]
async fn replication_group_refuses_session_locks_only_while_it_has_several_primaries() {
    if !is_available("mysql") || std::env::var(VERSION_ENV_VAR).is_ok_and(|version| version != "mysql") {
        return harness::skip("the test kit starts replication groups only on MySQL 9");
    }
    let members = Server::start_group(2).unwrap();
    assert_table_excludes(&members).await;
    for member in &members {
        assert_refused(options(member.port()), "several primaries").await;
    }

    // A client that was refused notices the change.
    let [first, second] = [0, 1].map(|nth| locks(members[nth].port()));
    for locks in [&first, &second] {
        locks.check().await.unwrap_err();
    }
    // A member that has left keeps its settings and the counters of the group.
    members[1].sql("STOP GROUP_REPLICATION; SET GLOBAL read_only=OFF").unwrap();
    assert_granted(&second).await;
    members[0].sql("SELECT group_replication_switch_to_single_primary_mode()").unwrap();
    assert_granted(&first).await;
    assert_eq!(finding(&locks(members[0].port()), "failover").await.severity, Severity::Note);
}

#[tokio::test]
async fn server_with_the_settings_of_galera_is_refused() {
    assert_refused(with_server_variables(mariadb(), GALERA).await, "Galera").await;
}

#[tokio::test]
async fn server_that_shows_no_running_cluster_grants_locks() {
    for port in server_ports() {
        for variables in [
            "SELECT 'wsrep_on','ON' UNION SELECT 'wsrep_provider','none'",
            "SELECT 'wsrep_on','OFF' UNION SELECT 'wsrep_provider','/usr/lib/galera/libgalera_smm.so'",
            "SELECT 'group_replication_single_primary_mode','OFF'",
            "SELECT @@unknown",
        ] {
            let locks = locks_with(with_server_variables(port, variables).await);
            assert_granted(&locks).await;
            assert!(finding(&locks, "failover").await.severity < Severity::Problem, "{variables}");
        }
    }
}

/// A program's connection that sends its statements apart, as diesel does, after replacing a text in them.
struct RewritingClient(SqlSession, [&'static str; 2]);

impl Client for RewritingClient {
    const DATABASE: Database = Database::MySql;
    const MULTI_STATEMENT: bool = false;

    async fn query(&mut self, sql: &str) -> Result<Rows, Failure> {
        let Self(SqlSession(conn), [old, new]) = self;
        let rows = async {
            let mut result = conn.query_iter(sql.replace(*old, new)).await?;
            let rows = result.collect::<Row>().await?;
            result.drop_result().await.map(|()| rows)
        };
        match rows.await {
            Ok(rows) => Ok(rows.into_iter().map(|row| vec![mysql_async::from_row(row)]).collect()),
            Err(mysql_async::Error::Server(error)) => {
                Err(Failure::Refused { sqlstate: error.state, number: None, message: error.message })
            }
            Err(error) => Err(Failure::broken(error)),
        }
    }
}

impl Connection for RewritingClient {
    fn discard(self) {}
}

#[tokio::test]
async fn programs_connection_is_refused_only_on_evidence() {
    for port in server_ports() {
        for (rewrite, is_refused) in [
            (["nothing", "nothing"], false),
            (["session_variables", "absent"], false),
            (["ELSE 'none'", "ELSE 'group'"], false),
            (["ELSE 'none'", "ELSE 'galera'"], true),
        ] {
            let (client, name) = (RewritingClient(SqlSession::user(port).await, rewrite), unique("own"));
            match advisory_lock_on(client, AdvisoryLock::mutex(&name, NameRule::DotNet), Wait::No).await {
                Err(error) if is_refused => assert_error(&error, ErrorKind::Misconfigured, "Galera"),
                locked => {
                    locked.unwrap().unwrap().finish().await.unwrap();
                    assert!(!is_refused, "{rewrite:?}");
                }
            }
        }
    }
}
