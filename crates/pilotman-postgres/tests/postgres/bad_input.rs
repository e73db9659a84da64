//! Tests that bad input causes clear errors and leaves no lock behind.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, Primitive};
use pilotman_postgres::{Postgres, PostgresBackend, Scope, TlsMode};
use pilotman_testkit::net::free_address;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::postgres::{Encryption, PgBouncer, Pooling, Postgres as Cluster};

use crate::common::{
    Server, TIMEOUT, assert_error, client, count_locks, count_sessions, eventually, locks, ms, options_for_port,
    session_options, unique, value, within,
};
use crate::pooler::run_on_console;

#[tokio::test(flavor = "multi_thread")]
async fn wrong_password_is_refused() {
    let server = Server::get();
    let locks = locks(server.options("wrong").password("not-this-one"));
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["m", "role", "locker", "pg_hba.conf"]);
    assert!(!error.to_string().contains("not-this-one") && error.has_no_effect());
    assert_error(&locks.check().await.unwrap_err(), ErrorKind::Misconfigured, &["role"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_database_is_refused() {
    let server = Server::get();
    let error = locks(server.options("missing").database("nowhere")).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["no such database", "nowhere"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn closed_port_is_unavailable() {
    let port = free_address().port();
    let error = locks(options_for_port(port)).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't connect", &port.to_string()]);
    assert!(error.is_retryable() && error.has_no_effect());
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_modes_match_the_server() {
    let without_tls = Server::get();
    let error = locks(without_tls.options("tls").tls(TlsMode::Require)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["no TLS", "sslmode"]);
    locks(without_tls.options("tls").tls(TlsMode::Prefer)).check().await.unwrap();

    let tls_only = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let error = locks(options_for_port(tls_only.port()).tls(TlsMode::Disable)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["refuses"]);
    for mode in [TlsMode::Prefer, TlsMode::Require] {
        locks(options_for_port(tls_only.port()).tls(mode)).check().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_check_follows_the_tls_mode() {
    let server = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let ca = server.certificates().unwrap().ca.clone();
    let by_name = || {
        let postgres = Postgres::host(format!("localhost:{}", server.port())).unwrap();
        postgres.user("locker").password("pw-locker").database("postgres")
    };
    let trusted_ca = std::fs::read(&ca).unwrap();
    let other = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let unrelated_ca = std::fs::read(&other.certificates().unwrap().ca).unwrap();
    locks(by_name().tls(TlsMode::VerifyFull).ca(&trusted_ca)).check().await.unwrap();
    locks(by_name().tls(TlsMode::VerifyCa).ca(&trusted_ca)).check().await.unwrap();
    for mode in [TlsMode::Require, TlsMode::VerifyCa, TlsMode::VerifyFull] {
        let error = locks(by_name().tls(mode).ca(&unrelated_ca)).check().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["TLS", "certificate"]);
    }
    let error = locks(by_name().tls(TlsMode::VerifyFull).ca("no PEM")).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["PEM"]);
    // The wait is cancelled, so the cancel request must work over TLS too.
    let (one, two) = (locks(by_name().tls(TlsMode::VerifyFull).ca(&trusted_ca)), locks(by_name().ca(&trusted_ca)));
    let guard = one.mutex("m").acquire().await.unwrap();
    let waiters = || async { one.inspect("m", Primitive::Mutex).await.unwrap().waiters };
    let mutex = two.mutex("m");
    let wait = tokio::spawn(async move { mutex.acquire().await });
    eventually("it waits", || async { waiters().await == Some(1) }).await;
    wait.abort();
    eventually("the wait is cancelled", || async { waiters().await == Some(0) }).await;
    guard.release().await.unwrap();
    two.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_is_refused_or_skipped() {
    let primary = Cluster::start(&[]).unwrap();
    let standby = primary.standby(&[]).unwrap();
    let error = locks(options_for_port(standby.port())).mutex("m").acquire().await.unwrap_err();
    // The error is retryable, because the standby might be promoted soon.
    assert_error(&error, ErrorKind::Unavailable, &["standby", "primary"]);
    assert!(error.is_retryable());
    let hosts = [standby.port(), primary.port()].map(|port| format!("127.0.0.1:{port}"));
    let both = Postgres::hosts(hosts).unwrap().user("locker").password("pw-locker").database("postgres");
    let both = locks(both);
    let guard = both.mutex("m").acquire().await.unwrap();
    assert!(locks(options_for_port(primary.port())).mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn sessions_behind_a_pooler_are_refused() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let error = locks(options_for_port(pool.port())).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["pooler", "scope=transaction", "pooler=session"]);
    // Transaction scope is safe behind the pooler, and excludes direct sessions.
    let pooled = locks(options_for_port(pool.port()).scope(Scope::Transaction));
    let guard = pooled.mutex("m").acquire().await.unwrap();
    assert!(locks(options_for_port(server.port())).mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();

    let pool = PgBouncer::start(Pooling::Session, &server).unwrap();
    assert_error(
        &locks(options_for_port(pool.port())).check().await.unwrap_err(),
        ErrorKind::Misconfigured,
        &["pooler=session"],
    );
    let trusted = locks(options_for_port(pool.port()).trust_pooler(true));
    let guard = trusted.mutex("m").acquire().await.unwrap();
    assert!(locks(options_for_port(server.port())).mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
}

/// A session sends its settings before it knows whether it is behind a pooler.
#[tokio::test(flavor = "multi_thread")]
async fn refused_session_leaves_no_settings_for_other_clients() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    run_on_console(&pool, "set default_pool_size=1").await;
    // The pooler discards a server session whose client leaves during a request. So the client must stay until the
    // server has run all that it was sent.
    let proxy = Proxy::in_front_of(pool.port()).unwrap();
    proxy.delay(ms(0), ms(50));
    assert_error(
        &locks(options_for_port(proxy.port())).check().await.unwrap_err(),
        ErrorKind::Misconfigured,
        &["pooler"],
    );
    let sql = "select count(*) from pg_settings where source='session' and name~'timeout|interval'";
    assert_eq!(value(&client(pool.port()).await, sql).await.unwrap(), "0");
}

/// A malformed reply causes an error, not a hang or a panic.
#[tokio::test(flavor = "multi_thread")]
async fn invalid_replies_cause_an_error_in_real_time() {
    let replies: [&[u8]; 6] = [
        b"",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        &[0; 64],
        &[0xFF; 64],
        b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I",
        b"E\0\0\0\x04",
    ];
    for bytes in replies {
        let listener = TcpListener::bind(free_address()).unwrap();
        let port = listener.local_addr().unwrap().port();
        std::thread::spawn(move || {
            for stream in listener.incoming().take(4) {
                let Ok(mut stream) = stream else { return };
                let _ = stream.read(&mut [0; 512]);
                // The client may already have closed the connection.
                let _ = stream.write_all(bytes);
            }
        });
        for mode in [TlsMode::Disable, TlsMode::Prefer] {
            let locks = locks(options_for_port(port).tls(mode).connect_timeout(ms(1000)));
            let start = Instant::now();
            let error = within("an answer", TIMEOUT, locks.mutex("m").try_acquire()).await.unwrap_err();
            assert!(start.elapsed() < ms(8000), "{:?}: {error}", start.elapsed());
            assert!(!error.to_string().is_empty());
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn session_limit_is_reported() {
    let (server, name) = (Server::get(), unique("few"));
    let limits = session_options(|options| (options.max_sessions, options.max_waiting) = (2, 1));
    let locks = locks(server.options(&name).scope(Scope::Transaction).sessions(limits));
    let held = [
        locks.mutex(format!("{name}-a")).acquire().await.unwrap(),
        locks.mutex(format!("{name}-b")).acquire().await.unwrap(),
    ];
    let error = locks.mutex(format!("{name}-c")).try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["all 2 sessions", "max-sessions"]);
    assert!(error.has_no_effect());
    let error = within("an error", TIMEOUT, locks.mutex(format!("{name}-c")).acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["all 2 sessions"]);
    let waiting = locks.mutex(format!("{name}-c"));
    let waiting = tokio::spawn(async move { waiting.acquire().await });
    tokio::time::sleep(ms(100)).await;
    for guard in held {
        guard.release().await.unwrap();
    }
    within("a session becomes free", TIMEOUT, waiting).await.unwrap().unwrap().release().await.unwrap();
    let admin = server.admin().await;
    assert!(count_sessions(&admin, &name).await <= 2);
    assert_eq!(count_locks(&admin, &name).await, 0);
}

#[test]
fn zero_limits_are_refused() {
    for options in [
        session_options(|options| options.max_sessions = 0),
        session_options(|options| options.max_waiting = 0),
        session_options(|options| options.heartbeat = ms(0)),
    ] {
        let error = PostgresBackend::new(options_for_port(1).sessions(options)).unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &[]);
    }
}

/// With `names=dotnet`, a name that looks like a numeric advisory lock key is used as that key. All other names are
/// case-sensitive.
#[tokio::test(flavor = "multi_thread")]
async fn names_are_case_sensitive_unless_they_are_keys() {
    let server = Server::get();
    let (one, two) = (locks(server.options("one")), locks(server.options("two")));
    let base = unique("Case");
    let guard = one.mutex(&base).acquire().await.unwrap();
    let lower = two.mutex(base.to_lowercase()).try_acquire().await.unwrap().expect("it is another lock");
    lower.release().await.unwrap();
    guard.release().await.unwrap();
    let user = client(server.port()).await;
    // This name is 123456789 in hexadecimal.
    let guard = one.mutex("00000000075bcd15").acquire().await.unwrap();
    let acquired = crate::common::value(&user, "select pg_try_advisory_lock(123456789)").await;
    assert_eq!(acquired.as_deref(), Some("f"));
    guard.release().await.unwrap();
    let exact = locks(server.options("exact").names(pilotman_core::NameRule::Exact));
    assert_error(&exact.mutex("not a key").try_acquire().await.unwrap_err(), ErrorKind::InvalidName, &["key"]);
    exact.mutex("00000000075bcd15").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn zero_idle_timeout_does_not_spin() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let locks =
        locks(options_for_port(server.port()).sessions(session_options(|options| options.idle = Duration::ZERO)));
    locks.check().await.unwrap();
    let count_commits = || async {
        value(&admin, "select pg_stat_clear_snapshot()").await;
        let sql = "select xact_commit from pg_stat_database where datname=current_database()";
        value(&admin, sql).await.unwrap().parse::<i64>().unwrap()
    };
    let before = count_commits().await;
    tokio::time::sleep(ms(3000)).await;
    let transactions = count_commits().await - before;
    assert!(transactions < 100, "{transactions} transactions in 3 s of doing nothing");
}
