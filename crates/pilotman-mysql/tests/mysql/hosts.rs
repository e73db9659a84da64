//! Tests that a second writable server among the hosts is refused, and that other lists of hosts work.

use std::time::{Duration, Instant};

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_mysql::MySql;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::mysql::{DATABASE, Flavour, LOCKER, MySql as Server, PASSWORD};

use crate::common::{TIMEOUT, assert_error, locks_in_scope, mariadb, unique, until};

const SCOPES: [&str; 2] = ["scope=session", "scope=lease"];

fn open(ports: &[u16], query: &str) -> Locks {
    let hosts = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    locks_in_scope(MySql::from_url(&format!("mysql://{LOCKER}:{PASSWORD}@{hosts}/{DATABASE}?{query}")).unwrap())
}

async fn take_and_release(client: &Locks) {
    client.mutex(unique("hosts")).try_acquire().await.unwrap().expect("it is free").finish().await.unwrap();
}

#[tokio::test]
async fn two_writable_hosts_grant_nothing_until_one_is_read_only_in_real_time() {
    let old = Server::start(Flavour::MariaDb, &[]).unwrap();
    let clients = SCOPES.map(|scope| open(&[old.port(), mariadb()], scope));
    for client in &clients {
        let error = client.mutex("m").try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, "accept writes");
        assert_error(&client.mutex("m").acquire().await.unwrap_err(), ErrorKind::Unavailable, "accept writes");
        assert!(client.inspect("m", Primitive::Mutex).await.unwrap().holders.is_empty());
        let problem = client.diagnose().await.unwrap().into_iter().find(|found| found.about == "hosts").unwrap();
        assert_eq!((problem.severity, problem.advice.as_deref()), (Severity::Problem, error.advice()));
    }
    old.sql("SET GLOBAL read_only=1").unwrap();
    for (client, scope) in clients.iter().zip(SCOPES) {
        let guard = client.mutex(unique("new")).retry_unreachable().acquire_timeout(TIMEOUT).await.unwrap();
        assert!(open(&[mariadb()], scope).mutex(guard.name()).try_acquire().await.unwrap().is_none(), "{scope}");
    }
}

#[tokio::test]
async fn healthy_lists_of_hosts_grant_locks() {
    let replica = Server::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    let [route, down] = [(); 2].map(|()| Proxy::in_front_of(mariadb()).unwrap());
    down.refuse();
    for other in [replica.port(), route.port(), down.port()] {
        for scope in SCOPES {
            take_and_release(&open(&[mariadb(), other], scope)).await;
            take_and_release(&open(&[other, mariadb()], scope)).await;
        }
    }
}

#[tokio::test]
async fn healthy_client_waits_only_a_second_for_a_silent_host_in_real_time() {
    let silent = Proxy::in_front_of(mariadb()).unwrap();
    silent.replies(Flow::Hold);
    for scope in SCOPES {
        let client = open(&[mariadb(), silent.port()], &format!("{scope}&connect-timeout=20s"));
        let began = Instant::now();
        take_and_release(&client).await;
        client.close().await;
        assert!(began.elapsed() < Duration::from_secs(3), "{scope}: {:?}", began.elapsed());
    }
}

/// The server blocks a machine after `max_connect_errors` handshakes that were broken off.
#[tokio::test]
async fn healthy_replica_that_is_slow_sees_no_broken_handshake() {
    let replica = Server::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    let broken_handshakes = || replica.sql("SHOW GLOBAL STATUS LIKE 'Aborted_connects'").unwrap();
    let slow = Proxy::in_front_of(replica.port()).unwrap();
    slow.delay(Duration::ZERO, Duration::from_millis(1500));
    let before = broken_handshakes();
    for scope in SCOPES {
        let client = open(&[mariadb(), slow.port()], &format!("{scope}&ssl-mode=disabled&connect-timeout=60s"));
        take_and_release(&client).await;
        until("the slow login has ended", async || slow.open_connections() == 0).await;
        assert_eq!(broken_handshakes(), before, "{scope}");
    }
}

#[tokio::test]
async fn healthy_servers_that_call_themselves_tidb_are_no_rivals() {
    let nodes = [(); 2].map(|()| Server::start(Flavour::MariaDb, &["--version=10.11.0-MariaDB-TiDB-v8.5.0"]).unwrap());
    for scope in SCOPES {
        take_and_release(&open(&[nodes[0].port(), nodes[1].port()], scope)).await;
    }
}

#[tokio::test]
#[ignore = "long: starts a Galera cluster"]
async fn healthy_galera_members_are_no_rivals_for_the_table() {
    let members = Server::start_galera(2).unwrap();
    take_and_release(&open(&[members[0].port(), members[1].port()], SCOPES[1])).await;
}
