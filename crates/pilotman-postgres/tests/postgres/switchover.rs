//! Tests primaries that become read-only, in a switchover or for another reason.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::backend::Severity;
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, Locks};
use pilotman_postgres::{PostgresBackend, Scope};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, Postgres as Cluster};

use crate::common::{TIMEOUT, assert_error, eventually, locks, ms, options_for_port, session_options, within};

/// Changes the default of `target`, such as `system` or `role app`.
async fn make_read_only(server: &Cluster, target: &str) {
    server.sql(&format!("alter {target} set default_transaction_read_only=on")).unwrap();
    server.sql("select pg_reload_conf()").unwrap();
    eventually("it is read-only", || async { server.sql("show transaction_read_only").unwrap().trim() == "on" }).await;
}

/// Ends the session of a hold, and waits until the client knows.
async fn lose_session(server: &Cluster, locks: &Locks) {
    let guard = locks.mutex("lost").acquire().await.unwrap();
    server.sql("select pg_terminate_backend(pid) from pg_locks where locktype='advisory'").unwrap();
    within("the loss is reported", TIMEOUT, guard.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn old_primary_is_unavailable_for_a_minute_from_the_first_refusal() {
    for target in ["system".to_owned(), format!("database {DATABASE}")] {
        let server = Cluster::start(&[]).unwrap();
        let clock = ManualClock::new();
        let backend = PostgresBackend::new(options_for_port(server.port())).unwrap();
        let client = Locks::builder(backend).clock(clock.clone()).build();
        let check = || within("the server answers", TIMEOUT, client.check());
        check().await.unwrap();
        make_read_only(&server, &target).await;
        lose_session(&server, &client).await;

        for seconds in [3600, 58] {
            clock.advance(Duration::from_secs(seconds));
            assert_error(&check().await.unwrap_err(), ErrorKind::Unavailable, &["has become read-only"]);
        }
        locks(options_for_port(server.port())).check().await.expect("a new client has seen no failover");
        clock.advance(Duration::from_secs(2));
        check().await.unwrap();
        lose_session(&server, &client).await;
        check().await.expect("the server hasn't been writable since the last failover");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn candidate_reaches_the_new_primary_although_its_address_moves_late() {
    let [old, new] = [(); 2].map(|()| Cluster::start(&[]).unwrap());
    let address = Proxy::in_front_of(old.port()).unwrap();
    let client = locks(options_for_port(address.port()));
    client.check().await.unwrap();
    make_read_only(&old, "system").await;
    lose_session(&old, &client).await;

    let candidate = tokio::spawn(async move { client.mutex("m").retry_unreachable().acquire().await });
    tokio::time::sleep(ms(1000)).await;
    address.redirect(new.port());
    let _guard = within("it gets the lock", TIMEOUT, candidate).await.unwrap().unwrap();
    assert!(locks(options_for_port(new.port())).mutex("m").try_acquire().await.unwrap().is_none());
}

/// Managed servers become read-only when their disks are full.
#[tokio::test(flavor = "multi_thread")]
async fn read_only_primary_works_if_no_session_was_lost_since_it_was_writable() {
    let server = Cluster::start(&[]).unwrap();
    // In this scope, each hold needs another login.
    let client = locks(options_for_port(server.port()).scope(Scope::Transaction));
    lose_session(&server, &client).await;
    let _first = client.mutex("first").acquire().await.unwrap();
    make_read_only(&server, "system").await;
    client.mutex("second").acquire().await.unwrap().finish().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn own_setting_of_a_role_or_url_is_no_failover() {
    let server = Cluster::start(&[]).unwrap();
    let has_warning = async |client: &Locks| {
        let findings = client.diagnose().await.unwrap();
        findings.iter().any(|finding| finding.about == "read-only" && finding.severity == Severity::Warning)
    };
    let by_url = locks(options_for_port(server.port()).options("-c default_transaction_read_only=on"));
    let by_role = locks(options_for_port(server.port()));
    assert!(!has_warning(&by_role).await);
    make_read_only(&server, &format!("role {LOCKER}")).await;
    for client in [by_url, by_role] {
        lose_session(&server, &client).await;
        assert!(!has_warning(&client).await);
        client.mutex("job").job().at_least(ms(1)).run(async |_| ()).await.map(drop).unwrap();
    }

    let read_only = Cluster::start(&["default_transaction_read_only=on"]).unwrap();
    assert!(has_warning(&locks(options_for_port(read_only.port()))).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_session_is_ended_on_a_read_only_primary() {
    let server = Cluster::start(&[]).unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let client =
        locks(options_for_port(proxy.port()).sessions(session_options(|options| options.heartbeat = ms(2000))));
    let _guard = client.mutex("m").acquire().await.unwrap();
    make_read_only(&server, "system").await;
    proxy.stall_existing();
    let rival = locks(options_for_port(server.port())).mutex("m");
    within("the lock is free", TIMEOUT, rival.acquire()).await.unwrap().finish().await.unwrap();
}

/// A scheduler holds no lock between its jobs.
#[tokio::test(flavor = "multi_thread")]
async fn loss_of_an_idle_session_counts_too() {
    let server = Cluster::start(&[]).unwrap();
    let backend = Arc::new(PostgresBackend::new(options_for_port(server.port())).unwrap());
    let client = Locks::builder_shared(backend.clone()).build();
    client.check().await.unwrap();
    make_read_only(&server, "system").await;
    server.sql("select pg_terminate_backend(pid) from pg_stat_activity where client_addr is not null").unwrap();
    eventually("the session has ended", || async { backend.open_sessions() == 0 }).await;
    assert_error(&client.check().await.unwrap_err(), ErrorKind::Unavailable, &["has become read-only"]);
}
