//! Tests a planned change of the primary, in which the old one becomes read-only and keeps its connections.

use std::time::Duration;

use pilotman_core::{ErrorKind, Guard, Locks, Primitive, Result};
use pilotman_mysql::{MySql, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE, Flavour, LOCKER, MySql as Server, PASSWORD};
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::common::{SqlSession, assert_error, locks, locks_with, mariadb, options, unique, until, with_timeout};

fn locks_on(ports: [u16; 2]) -> Locks {
    let hosts = MySql::hosts(ports.map(|port| format!("127.0.0.1:{port}"))).unwrap();
    locks_with(hosts.user(LOCKER).password(PASSWORD).database(DATABASE))
}

/// Returns the old primary, a client with an idle session on it, and the route to the new primary, which is the shared
/// server. That route was closed during the login, because the client would refuse two writable hosts.
async fn connect_to_old_primary() -> (Server, Locks, Proxy) {
    let old = Server::start(Flavour::MariaDb, &[]).unwrap();
    let route = Proxy::in_front_of(mariadb()).unwrap();
    route.refuse();
    let locks = locks_on([old.port(), route.port()]);
    locks.check().await.unwrap();
    route.accept_again().unwrap();
    (old, locks, route)
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn wait_starts_on_the_new_primary() {
    let (name, mut new_admin) = (unique("moved"), SqlSession::admin(mariadb()).await);
    let (old, locks, _route) = connect_to_old_primary().await;
    new_admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    old.sql("SET GLOBAL read_only=1").unwrap();
    let mutex = locks.mutex(&name);
    tokio::select! {
        acquired = mutex.acquire() => panic!("{acquired:?}"),
        () = until("it waits", async || new_admin.count_lock_rows(&name, "PENDING").await == 1) => {}
    }
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn inspection_reads_the_new_primary() {
    let (old, observer, _route) = connect_to_old_primary().await;
    let guard = locks(mariadb()).mutex(unique("seen")).acquire().await.unwrap();
    old.sql("SET GLOBAL read_only=1").unwrap();
    assert_eq!(observer.inspect(guard.name(), Primitive::Mutex).await.unwrap().holders.len(), 1);
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn waiter_gets_its_token_from_the_new_primary() {
    let ((old, locks, _route), name) = (connect_to_old_primary().await, unique("token"));
    let mut admin = SqlSession::admin(old.port()).await;
    admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    let mutex = locks.mutex(&name).fenced().unwrap();
    let wait = tokio::spawn(async move { mutex.acquire().await });
    until("it waits", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    admin.value(&format!("SET GLOBAL read_only=1; DO RELEASE_LOCK('{name}')")).await;
    let _guard = with_timeout("the lock is acquired", wait).await.unwrap().unwrap();
    assert!(SqlSession::admin(mariadb()).await.holder(&name).await.is_some());
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn host_list_without_a_primary_gives_a_retryable_error() {
    keep_defaults();
    let replica = Server::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    let error = locks_on([replica.port(); 2]).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "is read-only");
    assert!(error.is_retryable());
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn queries_follow_a_single_host_to_the_new_primary() {
    keep_defaults();
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("follow"));
    let virtual_ip = Proxy::in_front_of(old.port()).unwrap();
    let port = virtual_ip.port();
    let (inspector, observer) = (locks(port), locks(port).election(&name));
    let holders = async || inspector.inspect(&name, Primitive::Mutex).await.unwrap().holders.len();
    let leader = async || observer.leader().await.unwrap().map(|leader| leader.value().to_owned());
    let _old_leadership = locks(old.port()).election(&name).campaign("old").await.unwrap();
    assert_eq!((holders().await, leader().await), (1, Some("old".to_owned())));

    // No other server is reachable yet, so the old sessions stay in use.
    old.sql("SET GLOBAL read_only=1").unwrap();
    assert_eq!((holders().await, leader().await), (1, Some("old".to_owned())));

    virtual_ip.redirect(mariadb());
    assert_eq!(holders().await, 0);
    let _new_leadership = locks(mariadb()).election(&name).campaign("new").await.unwrap();
    assert_eq!(leader().await, Some("new".to_owned()));
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn full_pool_moves_to_the_new_primary() {
    keep_defaults();
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("full"));
    let (virtual_ip, mut sessions) = (Proxy::in_front_of(old.port()).unwrap(), SessionOptions::default());
    sessions.max_sessions = 1;
    let locks = locks_with(options(virtual_ip.port()).sessions(sessions));
    let kept = locks.mutex("kept").acquire().await.unwrap();
    old.sql("SET GLOBAL read_only=1").unwrap();
    // A session with holds stays open.
    assert_error(&locks.mutex(&name).try_acquire().await.unwrap_err(), ErrorKind::Unavailable, "all 1 sessions");
    virtual_ip.redirect(mariadb());
    with_timeout("the loss is reported", kept.lost()).await;
    let _guard = locks.mutex(&name).try_acquire().await.unwrap().expect("it is free");
    assert!(SqlSession::admin(mariadb()).await.holder(&name).await.is_some());
}

/// The job's own session stays on the old primary, where an administrator could still write.
#[tokio::test]
#[ignore = "long: starts its own server"]
async fn job_records_its_end_on_the_new_primary() {
    let (old, name) = (Server::start(Flavour::MariaDb, &[]).unwrap(), unique("job"));
    let virtual_ip = Proxy::in_front_of(old.port()).unwrap();
    let as_admin = options(virtual_ip.port()).user(ADMIN).password(ADMIN_PASSWORD);
    let job = locks_with(as_admin).mutex(&name).job().at_least(Duration::from_secs(3600));
    let switch_over = async |_| {
        old.sql("SET GLOBAL read_only=1").unwrap();
        virtual_ip.redirect(mariadb());
    };
    assert!(!job.run(switch_over).await.unwrap().is_skipped());
    let last_run = locks(mariadb()).mutex(&name).job().last_run().await.unwrap();
    assert_eq!(last_run.and_then(|run| run.succeeded), Some(true));
}

/// Regression: a session that was opened before the server became a replica still granted locks.
#[tokio::test]
async fn primary_that_became_a_replica_grants_no_locks() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let (locks, other) = (locks(server.port()), locks(server.port()));
    // Use `other` often enough that it prepares its statements, while `locks` still sends them unprepared.
    for locks in [&locks, &other, &other, &other] {
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    let kept = other.mutex("kept").acquire().await.unwrap();
    server.sql("SET GLOBAL read_only=1").unwrap();
    for locks in [&locks, &other] {
        let result = locks.mutex("m").try_acquire().await;
        let error = result.expect_err("a replica granted a lock");
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("read-only"), "{error}");
        let error = locks
            .mutex("m")
            .acquire_timeout(Duration::from_secs(10))
            .await
            .expect_err("a replica granted a lock to a waiter");
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("read-only"), "{error}");
    }
    assert!(kept.ensure_held().is_ok());
    server.sql("SET GLOBAL read_only=0").unwrap();
    for locks in [&locks, &other] {
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    kept.release().await.unwrap();
}

/// Starts a wait for the mutex `m`, which the server grants after it has become read-only.
async fn grant_while_read_only(server: &Server, waiter: &Locks, timeout: Duration) -> JoinHandle<Result<Guard>> {
    let mut admin = SqlSession::admin(server.port()).await;
    admin.value("DO GET_LOCK('m',0)").await;
    let mutex = waiter.mutex("m");
    let wait = tokio::spawn(async move { mutex.acquire_timeout(timeout).await });
    until("it waits", async || admin.count_lock_rows("m", "PENDING").await == 1).await;
    admin.value("SET GLOBAL read_only=1; DO RELEASE_LOCK('m')").await;
    assert_eq!(admin.number("SELECT GET_LOCK('m',10)").await, 1, "the waiter has kept its grant");
    wait
}

#[tokio::test]
async fn waiter_gives_the_old_primary_its_grant_back_and_queues_on_the_new_one() {
    let [old, new] = [(); 2].map(|()| Server::start(Flavour::MariaDb, &[]).unwrap());
    let virtual_ip = Proxy::in_front_of(old.port()).unwrap();
    let mut admin = SqlSession::admin(new.port()).await;
    admin.value("DO GET_LOCK('m',0)").await;
    let wait = grant_while_read_only(&old, &locks(virtual_ip.port()), Duration::MAX).await;

    virtual_ip.redirect(new.port());
    until("it waits again", async || admin.count_lock_rows("m", "PENDING").await == 1).await;
    admin.value("DO RELEASE_LOCK('m')").await;
    let _guard = with_timeout("the lock is acquired", wait).await.unwrap().unwrap();
    assert!(admin.holder("m").await.is_some());
}

#[tokio::test]
async fn waiter_is_served_after_ten_seconds_without_a_writable_server() {
    let check = async |connect: fn(u16) -> Locks| {
        let server = Server::start(Flavour::MariaDb, &[]).unwrap();
        let wait = grant_while_read_only(&server, &connect(server.port()), Duration::MAX).await;
        sleep(Duration::from_secs(10)).await;
        assert!(!wait.is_finished(), "{:?}", wait.await);
        server.sql("SET GLOBAL read_only=0").unwrap();
        with_timeout("the lock is acquired", wait).await.unwrap().unwrap().finish().await.unwrap();
    };
    // One read-only host is a wrong configuration, and a list of them is an outage.
    tokio::join!(check(locks), check(|port| locks_on([port; 2])));
}

#[tokio::test]
async fn wait_for_a_writable_server_ends_as_an_outage_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let waiter = locks(server.port());
    let wait = grant_while_read_only(&server, &waiter, Duration::from_secs(4)).await;
    let error = with_timeout("the wait ends", wait).await.unwrap().unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "is read-only");

    // A new caller can't tell this state from a URL that names a replica.
    let error = with_timeout("the next wait ends", waiter.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "is read-only");
}

#[tokio::test]
async fn retrying_wait_takes_the_old_primary_for_an_outage() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let client = locks(server.port());
    client.check().await.unwrap();
    server.sql("SET GLOBAL read_only=1").unwrap();
    let newcomer = locks(server.port()).mutex("m").retry_unreachable();
    let error = with_timeout("the wait ends", newcomer.acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "is read-only");

    let mutex = client.mutex("m").retry_unreachable();
    assert_eq!(mutex.acquire_timeout(Duration::from_secs(2)).await.unwrap_err().kind(), ErrorKind::Unavailable);
    server.sql("SET GLOBAL read_only=0").unwrap();
    with_timeout("the lock is acquired", mutex.acquire()).await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn holder_reports_its_loss_only_once_its_address_leads_to_another_writable_server_in_real_time() {
    let old = Server::start(Flavour::MariaDb, &[]).unwrap();
    let virtual_ip = Proxy::in_front_of(old.port()).unwrap();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let guard = locks_with(options(virtual_ip.port()).sessions(sessions)).mutex("m").acquire().await.unwrap();
    // The second pause lets the holder log in to the server after it has become writable again.
    for (is_on, millis) in [(1, 3000), (0, 1500)] {
        old.sql(&format!("SET GLOBAL read_only={is_on}")).unwrap();
        sleep(Duration::from_millis(millis)).await;
        guard.ensure_held().unwrap();
    }
    old.sql("SET GLOBAL read_only=1").unwrap();
    virtual_ip.redirect(mariadb());
    with_timeout("the loss is reported", guard.lost()).await;
}
