//! Regression tests for past bugs and likely future ones.

use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, JobOutcome, NameRule, Primitive};
use pilotman_mysql::{MySqlBackend, SessionOptions, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::common::{
    SqlSession, is_timeout, locks, locks_with, mariadb, mysql, options, server_ports, unique, until, with_timeout,
};

/// Regression: a session that was reserved for a dropped wait was never used again.
#[tokio::test]
async fn waits_dropped_during_a_connect_free_their_session() {
    const SESSIONS: usize = 4;
    let port = mariadb();
    let proxy = Proxy::in_front_of(port).unwrap();
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.max_waiting) = (SESSIONS, SESSIONS);
    let (locks, other) = (locks_with(options(proxy.port()).tls(TlsMode::Disable).sessions(sessions)), locks(port));
    let (name, mut admin) = (unique("opening"), SqlSession::admin(port).await);
    let mut taken = Vec::new();
    for nth in 0..SESSIONS {
        taken.push(other.mutex(format!("{name}-{nth}")).acquire().await.unwrap());
    }
    locks.check().await.unwrap();
    proxy.delay(Duration::from_millis(50), Duration::from_millis(50));
    let waits = (0..SESSIONS).map(|nth| {
        let mutex = locks.mutex(format!("{name}-{nth}"));
        tokio::spawn(async move { mutex.acquire_timeout(Duration::from_millis(450)).await.map(drop) })
    });
    for wait in waits.collect::<Vec<_>>() {
        assert!(is_timeout(&with_timeout("the wait ends", wait).await.unwrap().unwrap_err()));
    }
    proxy.delay(Duration::ZERO, Duration::ZERO);
    // All sessions must be able to wait on the server.
    let waits = (0..SESSIONS).map(|nth| {
        let mutex = locks.mutex(format!("{name}-{nth}"));
        tokio::spawn(async move { mutex.acquire().await.map(drop) })
    });
    let waits: Vec<_> = waits.collect();
    for nth in 0..SESSIONS {
        let name = format!("{name}-{nth}");
        let start = Instant::now();
        while admin.count_lock_rows(&name, "PENDING").await == 0 {
            assert!(start.elapsed() < crate::common::TIMEOUT, "{name} has no session to wait in");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    drop(taken);
    for wait in waits {
        with_timeout("the lock is granted", wait).await.unwrap().unwrap();
    }
}

/// Regression: a name that the server rejected ended the session.
#[tokio::test]
async fn refused_name_loses_no_hold() {
    let Some(port) = mysql() else { return };
    let locks = locks_with(options(port).names(NameRule::Exact));
    let guard = locks.mutex(unique("held")).try_acquire().await.unwrap().expect("the lock should be free");
    for _ in 0..3 {
        let error = locks.mutex("🚂").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
        let error = locks.mutex("🚂").acquire_timeout(Duration::from_secs(5)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
    }
    assert!(guard.ensure_held().is_ok(), "{:?}", guard.state());
    guard.release().await.unwrap();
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

/// Regression: a transaction that locked the token table ended the session and all its holds.
#[tokio::test]
async fn locked_token_table_loses_no_hold() {
    for port in server_ports() {
        let (locks, name) = (locks(port), unique("table"));
        let fenced = locks.mutex(&name).fenced().unwrap();
        fenced.acquire().await.unwrap().release().await.unwrap();
        let held = locks.mutex(format!("{name}-held")).acquire().await.unwrap();
        let mut sql_session = SqlSession::user(port).await;
        sql_session.value("SET autocommit=0").await;
        sql_session.value(&format!("SELECT token FROM pilotman_fencing_token WHERE name='{name}' FOR UPDATE")).await;
        let error = with_timeout("the call returns", fenced.try_acquire()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        // Longer than a heartbeat.
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert!(held.ensure_held().is_ok(), "{:?}", held.state());
        sql_session.value("ROLLBACK").await;
        fenced.acquire().await.unwrap().release().await.unwrap();
        held.release().await.unwrap();
    }
}

/// Regression: the waiter queued again after each failed token write, and its timeout reported the free lock as held.
#[tokio::test]
async fn locked_token_table_is_not_contention_for_a_waiter() {
    let port = mariadb();
    let (holder, name) = (locks(port), unique("waiter"));
    let guard = holder.mutex(&name).fenced().unwrap().acquire().await.unwrap();
    let mut sql_session = SqlSession::user(port).await;
    sql_session.value("SET autocommit=0").await;
    sql_session.value(&format!("SELECT token FROM pilotman_fencing_token WHERE name='{name}' FOR UPDATE")).await;
    let fenced = locks(port).mutex(&name).fenced().unwrap();
    let waiter = tokio::spawn(async move { fenced.acquire_timeout(Duration::from_secs(25)).await.map(drop) });
    let mut admin = SqlSession::admin(port).await;
    until("the waiter is queued", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    guard.release().await.unwrap();
    let error = waiter.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

/// Regression: before a session's first token, the check for lost tokens waited for the table too. Together, the two
/// waits outlasted the heartbeat and ended the session, until the timeout reported the free lock as held.
#[tokio::test]
async fn first_token_of_a_session_waits_for_a_locked_table_once() {
    let (port, name, table) = (mariadb(), unique("first"), unique("tokens"));
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(2);
    let client = locks_with(options(port).token_table(&table).unwrap().sessions(sessions));
    // This hold makes the wait use a new session.
    let _other = client.mutex(unique("other")).fenced().unwrap().acquire().await.unwrap();
    let guard = locks(port).mutex(&name).acquire().await.unwrap();
    let fenced = client.mutex(&name).fenced().unwrap();
    let waiter = tokio::spawn(async move { fenced.acquire_timeout(Duration::from_secs(25)).await.map(drop) });
    let mut admin = SqlSession::admin(port).await;
    until("the waiter is queued", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    admin.value(&format!("LOCK TABLES `{table}` WRITE")).await;
    guard.release().await.unwrap();
    let error = waiter.await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    admin.value(&format!("DROP TABLE `{table}`")).await;
}

/// Concurrent inserts of adjacent rows must not deadlock.
#[tokio::test(flavor = "multi_thread")]
async fn concurrent_tokens_cause_no_deadlock() {
    for port in server_ports() {
        let base = unique("at-once");
        let work: Vec<_> = (0..8)
            .map(|client| {
                let (locks, base) = (locks(port), base.clone());
                tokio::spawn(async move {
                    for nth in 0..40 {
                        let name = format!("{base}-{}-{}", nth / 2, (client * 7 + nth) % 8);
                        let guard = locks.mutex(&name).fenced().unwrap().acquire().await.unwrap();
                        guard.release().await.unwrap();
                    }
                })
            })
            .collect();
        for work in work {
            with_timeout("the task ends", work).await.unwrap();
        }
    }
}

/// Another program waits for a lock that this session holds. That program also holds a second lock, which this session
/// tries to acquire.
#[tokio::test]
async fn attempt_does_not_deadlock_with_another_program() {
    for port in server_ports() {
        let (locks, name) = (locks(port), unique("cross"));
        let other_name = format!("{name}-other");
        let guard = locks.mutex(&name).acquire().await.unwrap();
        let mut sql_session = SqlSession::user(port).await;
        sql_session.value(&format!("SELECT GET_LOCK('{other_name}',0)")).await;
        let sql = format!("SELECT GET_LOCK('{name}',20)");
        let waiting = tokio::spawn(async move { sql_session.value(&sql).await });
        let mut admin = SqlSession::admin(port).await;
        while admin.count_lock_rows(&name, "PENDING").await == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let result = locks.mutex(&other_name).try_acquire().await;
        assert!(result.unwrap().is_none());
        assert!(guard.ensure_held().is_ok());
        guard.release().await.unwrap();
        assert_eq!(waiting.await.unwrap().as_deref(), Some("1"));
    }
}

/// Regression: the server truncates names at a NUL, so all names mapped to the same lock.
#[tokio::test]
async fn prefix_with_a_nul_is_refused() {
    let error = MySqlBackend::new(options(3306).prefix("a\0")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
}

/// Starts a proxy that acts like a firewall, and returns its port and a switch that blocks traffic. Connections that
/// exist when the block starts stay open, but never deliver anything again. New connections are closed at once for as
/// long as the block lasts.
async fn start_firewall(server: u16) -> (u16, watch::Sender<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let (block, is_blocked) = watch::channel(false);
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let mut is_blocked = is_blocked.clone();
            if *is_blocked.borrow() {
                continue;
            }
            tokio::spawn(async move {
                let mut server = TcpStream::connect(("127.0.0.1", server)).await.unwrap();
                let was_blocked = tokio::select! {
                    _ = tokio::io::copy_bidirectional(&mut client, &mut server) => false,
                    changed = is_blocked.wait_for(|is_blocked| *is_blocked) => changed.is_ok(),
                };
                if was_blocked {
                    std::future::pending::<()>().await;
                }
            });
        }
    });
    (port, block)
}

/// Regression: the client stopped trying to end the session after some seconds, and the server kept its locks until the
/// TCP timeout.
#[tokio::test]
#[ignore = "long: many attempts to end a session fail first"]
async fn disconnected_session_is_ended_when_the_server_is_reachable() {
    keep_defaults();
    let port = mariadb();
    let (firewall_port, block) = start_firewall(port).await;
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let short_timeouts =
        options(firewall_port).tls(TlsMode::Disable).connect_timeout(Duration::from_secs(1)).sessions(sessions);
    let (locks, other, name) = (locks_with(short_timeouts), locks(port), unique("blocked"));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    block.send(true).unwrap();
    with_timeout("the loss is reported", guard.lost()).await;
    tokio::time::sleep(Duration::from_secs(12)).await;
    assert!(other.mutex(&name).try_acquire().await.unwrap().is_none(), "the server has already released the lock");
    block.send(false).unwrap();
    with_timeout("the lock is free again", other.mutex(&name).acquire()).await.unwrap().release().await.unwrap();
}

/// Regression: the wait lasted until the TCP timeout, more than ten minutes.
#[tokio::test]
async fn disconnected_wait_continues_in_another_session() {
    let port = mariadb();
    let (firewall_port, block) = start_firewall(port).await;
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let short_timeouts = options(firewall_port).tls(TlsMode::Disable).sessions(sessions);
    let (locks, other, name) = (locks_with(short_timeouts), locks(port), unique("blocked-wait"));
    let guard = other.mutex(&name).acquire().await.unwrap();
    let mutex = locks.mutex(&name);
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    let mut admin = SqlSession::admin(port).await;
    while admin.count_lock_rows(&name, "PENDING").await == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    block.send(true).unwrap();
    tokio::time::sleep(Duration::from_secs(3)).await;
    block.send(false).unwrap();
    guard.release().await.unwrap();
    with_timeout("the lock is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
}

/// The time limit for the token table must not apply to waits for locks.
#[tokio::test]
#[ignore = "long: a wait outlasts several heartbeats"]
async fn wait_has_no_time_limit() {
    for port in server_ports() {
        let mut sessions = SessionOptions::default();
        sessions.heartbeat = Duration::from_millis(500);
        let (locks, other, name) = (locks_with(options(port).sessions(sessions)), locks(port), unique("long"));
        let guard = other.mutex(&name).acquire().await.unwrap();
        let mutex = locks.mutex(&name);
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        // Long enough for several checks of the wait.
        tokio::time::sleep(Duration::from_secs(7)).await;
        assert!(!waiting.is_finished());
        guard.release().await.unwrap();
        with_timeout("the lock is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
    }
}

/// Regression: the applications shared one record, so only the first one's job ran.
#[tokio::test]
async fn prefix_separates_the_records_of_jobs() {
    let (port, name) = (mariadb(), unique("job"));
    for (prefix, should_run) in [("shop:", true), ("blog:", true), ("shop:", false)] {
        let job = locks_with(options(port).prefix(prefix)).mutex(&name).job().at_least(Duration::from_secs(3600));
        let outcome = job.run(|_| async {}).await.unwrap();
        assert_eq!(matches!(outcome, JobOutcome::Ran(())), should_run, "{prefix} {outcome:?}");
    }
}

/// Regression: the checks of a wait repeated the refused login until the server blocked the account.
#[tokio::test]
async fn waiter_with_an_old_password_does_not_block_the_account() {
    let server = Server::start(Flavour::MariaDb, &["--max-password-errors=5"]).unwrap();
    let (mut admin, mut sessions) = (SqlSession::admin(server.port()).await, SessionOptions::default());
    admin.value("SELECT GET_LOCK('m',0)").await;
    sessions.heartbeat = Duration::from_secs(1);
    let mutex = locks_with(options(server.port()).sessions(sessions)).mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await.map(drop) });
    until("the waiter is queued", async || admin.count_lock_rows("m", "PENDING").await == 1).await;
    admin.value("ALTER USER 'locker'@'%' IDENTIFIED BY 'new'").await;
    // Long enough for three checks, which would make six failed logins.
    tokio::time::sleep(Duration::from_secs(4)).await;
    admin.value("SELECT RELEASE_LOCK('m')").await;
    with_timeout("the waiter gets the lock", waiter).await.unwrap().unwrap();
    locks_with(options(server.port()).password("new")).check().await.unwrap();
}

/// Regression: the wait tried to open a second connection, and failed when the server refused it.
#[tokio::test]
async fn wait_outlasts_a_slow_query_on_the_only_connection() {
    let server = Server::start(Flavour::MariaDb, &["--max-user-connections=1"]).unwrap();
    let mut admin = SqlSession::admin(server.port()).await;
    admin.value("SELECT GET_LOCK('other',0)").await;
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let locks = locks(proxy.port());
    locks.check().await.unwrap();
    proxy.delay(Duration::from_millis(50), Duration::from_millis(50));
    let mutex = locks.mutex("m");
    let acquire = async {
        tokio::time::sleep(Duration::from_millis(50)).await;
        mutex.acquire().await
    };
    let (inspection, guard) = tokio::join!(locks.inspect("other", Primitive::Mutex), acquire);
    assert_eq!(inspection.unwrap().holders.len(), 1);
    guard.unwrap().release().await.unwrap();
}
