//! Tests that `doctor` finds a second primary among the hosts.

use pilotman_core::backend::{Finding, Severity};
use pilotman_core::{LockOptions, Locks};
use pilotman_postgres::Postgres;
use pilotman_testkit::proxy::{Flow, Proxy};
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{TIMEOUT, within};

const SCOPES: [&str; 3] = ["scope=session", "scope=transaction", "scope=lease"];

pub(crate) async fn about_hosts(ports: &[u16], options: &str) -> Vec<Finding> {
    let hosts = Vec::from_iter(ports.iter().map(|port| format!("127.0.0.1:{port}"))).join(",");
    let postgres = Postgres::from_url(&format!("postgres://{LOCKER}:{PASSWORD}@{hosts}/{DATABASE}?{options}")).unwrap();
    let options = LockOptions::default().operation_timeout(TIMEOUT);
    let locks = Locks::builder_shared(postgres.into_backend().unwrap()).options(options).build();
    let findings = within("the diagnosis ends", TIMEOUT, locks.diagnose()).await.unwrap();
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
        let [warning] = &findings[..] else { panic!("{scope}: {findings:?}") };
        assert_eq!(warning.severity, Severity::Warning);
        assert!(ports.iter().all(|port| warning.what.contains(&port.to_string())), "{warning}");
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
