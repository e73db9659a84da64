//! Tests that a second primary among the hosts is refused, and that other lists of hosts work.

use std::time::Instant;

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{ErrorKind, Primitive};
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::postgres::{PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{TIMEOUT, assert_error, eventually, ms, within};
use crate::switchover::{SCOPES, limited_role, open, set_read_only, take_and_release};

pub(crate) async fn about_hosts(ports: &[u16], options: &str) -> Vec<Finding> {
    let findings = within("the diagnosis ends", TIMEOUT, open(ports, options).diagnose()).await.unwrap();
    findings.into_iter().filter(|finding| finding.about == "hosts").collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_is_healthy_until_it_is_promoted_beside_its_primary() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    let ports = [primary.port(), standby.port()];
    for scope in SCOPES {
        assert_eq!(about_hosts(&ports, scope).await, [], "{scope}");
    }
    standby.sql("select pg_promote()").unwrap();
    for scope in SCOPES {
        let findings = about_hosts(&ports, &format!("{scope}&target_session_attrs=read-write")).await;
        let [problem] = &findings[..] else { panic!("{scope}: {findings:?}") };
        assert_eq!(problem.severity, Severity::Problem);
        assert!(ports.iter().all(|port| problem.what.contains(&port.to_string())), "{problem}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn several_routes_to_one_server_are_healthy() {
    let server = Cluster::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let pooler = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    for scope in SCOPES {
        assert_eq!(about_hosts(&[server.port(), proxy.port(), pooler.port()], scope).await, [], "{scope}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_host_is_only_a_note() {
    let server = Cluster::start(&[]).unwrap();
    let silent = Proxy::in_front_of(server.port()).unwrap();
    silent.replies(Flow::Hold);
    let ports = [server.port(), silent.port()];
    let (sessions, table) = tokio::join!(about_hosts(&ports, "scope=session"), about_hosts(&ports, "scope=lease"));
    for findings in [sessions, table] {
        assert!(matches!(&findings[..], [note] if note.severity == Severity::Note), "{findings:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn two_writable_hosts_grant_nothing_until_one_is_read_only_in_real_time() {
    let old = Cluster::start(&[]).unwrap();
    let new = old.standby(&[]).unwrap();
    new.sql("select pg_promote()").unwrap();
    let clients = SCOPES.map(|scope| open(&[old.port(), new.port()], scope));
    for (client, scope) in clients.iter().zip(SCOPES) {
        let words =
            [&*old.port().to_string(), &new.port().to_string(), "accept writes", "all but the primary read-only"];
        assert_error(&client.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, &words);
        assert_error(&client.mutex("m").acquire().await.unwrap_err(), ErrorKind::Unavailable, &words);

        // An operator can still see and break the locks of the first host.
        let _guard = open(&[old.port()], scope).mutex("held").acquire().await.unwrap();
        assert_eq!(client.inspect("held", Primitive::Mutex).await.unwrap().holders.len(), 1, "{scope}");
        assert_eq!(client.force_release("held", Primitive::Mutex).await.unwrap().len(), 1, "{scope}");
    }
    set_read_only(&old, "system", true).await;
    for (client, scope) in clients.iter().zip(SCOPES) {
        let _guard = client.mutex(scope).retry_unreachable().acquire_timeout(TIMEOUT).await.unwrap();
        assert!(open(&[new.port()], scope).mutex(scope).try_acquire().await.unwrap().is_none(), "{scope}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_compares_again_when_the_old_primary_returns_in_real_time() {
    let [old, new] = [(); 2].map(|()| Cluster::start(&[]).unwrap());
    let route_to_old = Proxy::in_front_of(old.port()).unwrap();
    route_to_old.refuse();
    let clients = SCOPES.map(|scope| open(&[route_to_old.port(), new.port()], scope));
    for client in &clients {
        take_and_release(client, "m").await;
    }
    route_to_old.accept_again().unwrap();
    let others = "from pg_stat_activity where client_addr is not null";
    new.sql(&format!("select pg_terminate_backend(pid) {others}")).unwrap();
    eventually("they have ended", || async { new.sql(&format!("select 1 {others}")).unwrap().trim().is_empty() }).await;
    for client in &clients {
        // A read replaces the table's broken connection.
        client.list().await.unwrap();
        assert_error(&client.mutex("m").try_acquire().await.unwrap_err(), ErrorKind::Unavailable, &["accept writes"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_lists_of_hosts_grant_locks() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    let [route, down] = [(); 2].map(|()| Proxy::in_front_of(server.port()).unwrap());
    down.refuse();
    let pooler = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let primary = server.port();
    for other in [standby.port(), route.port(), down.port(), pooler.port()] {
        for scope in SCOPES {
            take_and_release(&open(&[primary, other], scope), "m").await;
            take_and_release(&open(&[other, primary], scope), "m").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_role_with_one_connection_may_list_two_routes() {
    let server = Cluster::start(&[]).unwrap();
    let route = Proxy::in_front_of(server.port()).unwrap();
    let open = limited_role(&server);
    server.sql("alter role limited connection limit 1").unwrap();
    take_and_release(&open(&[server.port(), route.port()], ""), "m").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_client_waits_a_second_for_a_silent_host_and_only_once_in_real_time() {
    let server = Cluster::start(&[]).unwrap();
    let silent = Proxy::in_front_of(server.port()).unwrap();
    silent.replies(Flow::Hold);
    for scope in SCOPES {
        let client = open(&[server.port(), silent.port()], &format!("{scope}&connect-timeout=20s"));
        let began = Instant::now();
        let first = client.mutex("first").acquire().await.unwrap();
        let logins = silent.connections();
        // With scope=transaction, this takes another login.
        take_and_release(&client, "second").await;
        first.finish().await.unwrap();
        client.close().await;
        assert!(began.elapsed() < ms(3000), "{scope}: {:?}", began.elapsed());
        assert_eq!(silent.connections(), logins, "{scope}");
    }
}
