//! Tests server-side waits, including timeouts and cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::SeqCst};
use std::time::{Duration, Instant};

use pilotman_core::{Error, Locks, Primitive};
use pilotman_mysql::{MySql, MySqlBackend, SessionOptions, TlsMode};
use pilotman_testkit::proxy::Proxy;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};
use pilotman_testkit::wait::within;

use crate::common::{
    SqlSession, TIMEOUT, is_timeout, locks, locks_with, mariadb, options, server_ports, unique, until, with_timeout,
};

#[tokio::test]
async fn cancelled_wait_leaves_no_lock() {
    for port in server_ports() {
        let (one, other, name) = (locks(port), locks(port), unique("cancel"));
        let mut admin = SqlSession::admin(port).await;
        let guard = one.mutex(&name).acquire().await.unwrap();
        let mutex = other.mutex(&name);
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        while admin.count_lock_rows(&name, "PENDING").await == 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        waiting.abort();
        let start = Instant::now();
        while admin.count_lock_rows(&name, "PENDING").await > 0 {
            assert!(start.elapsed() < Duration::from_secs(20), "the wait is still pending on the server");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        guard.release().await.unwrap();
        assert_eq!(admin.count_lock_rows(&name, "GRANTED").await, 0);
        // The session is still usable, and the `KILL` that ended the wait affects no later statement.
        for _ in 0..20 {
            other.mutex(&name).try_acquire().await.unwrap().expect("it is free").release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn waiter_that_crashed_is_skipped() {
    let port = mariadb();
    let (locks, name) = (locks(port), unique("dead"));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    // Close the connection without a logout, as a killed process does.
    let mut dead = SqlSession::user(port).await;
    let sql = format!("SELECT GET_LOCK('{name}',1000)");
    let waiting = tokio::time::timeout(Duration::from_millis(300), dead.value(&sql)).await;
    assert!(waiting.is_err(), "it waits");
    drop(dead);
    let mut admin = SqlSession::admin(port).await;
    let start = Instant::now();
    while admin.count_lock_rows(&name, "PENDING").await > 0 {
        assert!(start.elapsed() < Duration::from_secs(20), "the wait is still pending on the server");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    guard.release().await.unwrap();
    until("it is free", || async { locks.mutex(&name).try_acquire().await.unwrap().is_some() }).await;
}

#[tokio::test]
async fn concurrent_acquires_share_sessions() {
    let port = mariadb();
    let backend = std::sync::Arc::new(MySqlBackend::new(options(port)).unwrap());
    let locks = Locks::builder_shared(backend.clone()).build();
    until("a session is open", async || locks.check().await.is_ok()).await;
    let base = unique("many");
    for round in 0..5 {
        let waits = (0..100).map(|number| {
            let mutex = locks.mutex(format!("{base}-{round}-{number}"));
            tokio::spawn(async move { mutex.acquire().await.unwrap() })
        });
        let waits: Vec<_> = waits.collect();
        let mut guards = Vec::new();
        for wait in waits {
            guards.push(with_timeout("it is free", wait).await.unwrap());
        }
        // One session is enough, unless the server is so slow that waiters open a second one to check that it responds.
        assert!(backend.open_sessions() <= 5, "{} in round {round}", backend.open_sessions());
    }
}

/// Administrators and tools kill long-running queries. That must not fail the acquire.
#[tokio::test]
async fn wait_continues_after_a_kill() {
    for port in server_ports() {
        let (one, other, name) = (locks(port), locks(port), unique("ended"));
        let mut admin = SqlSession::admin(port).await;
        let guard = one.mutex(&name).acquire().await.unwrap();
        let mutex = other.mutex(&name);
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        let sql = format!(
            "SELECT t.PROCESSLIST_ID FROM performance_schema.metadata_locks l JOIN performance_schema.threads t \
             ON t.THREAD_ID=l.OWNER_THREAD_ID WHERE l.OBJECT_NAME='{name}' AND l.LOCK_STATUS='PENDING'"
        );
        let mut last_killed = None;
        for kill_kind in ["QUERY", "CONNECTION", "QUERY"] {
            let start = Instant::now();
            let id = loop {
                let id = admin.value(&sql).await;
                if id.is_some() && id != last_killed {
                    break id;
                }
                assert!(!waiting.is_finished() && start.elapsed() < TIMEOUT, "the wait should resume after a KILL");
                tokio::time::sleep(Duration::from_millis(10)).await;
            };
            admin.value(&format!("KILL {kill_kind} {}", id.as_deref().unwrap())).await;
            last_killed = id;
        }
        assert!(guard.ensure_held().is_ok(), "the holder lost its lock");
        guard.release().await.unwrap();
        with_timeout("it is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn waiter_keeps_its_session_and_its_checks_without_a_password_or_a_spare_connection() {
    let (port, name, user) = (mariadb(), unique("full"), unique("one"));
    let mut admin = SqlSession::admin(port).await;
    admin.value(&format!("CREATE USER '{user}'@'127.0.0.1' IDENTIFIED BY 'pw' WITH MAX_USER_CONNECTIONS 1")).await;
    admin.value(&format!("DO GET_LOCK('{name}',0)")).await;
    // Each check reads the password.
    let state = Arc::new((AtomicU32::new(0), AtomicBool::new(false)));
    let ((reads, is_missing), shared) = (&*state, state.clone());
    let password = move || {
        let is_missing = shared.1.load(SeqCst);
        shared.0.fetch_add(1, SeqCst);
        if is_missing { Err(Error::misconfigured("no password file")) } else { Ok("pw".to_owned()) }
    };
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1);
    let mysql = MySql::host(format!("127.0.0.1:{port}")).unwrap().user(&user).password_from(password);
    let mutex = locks_with(mysql.tls(TlsMode::Disable).sessions(sessions)).mutex(&name);
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    until("it waits", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    let sql = format!("SELECT ID FROM information_schema.PROCESSLIST WHERE USER='{user}' AND STATE='User lock'");
    let session = admin.value(&sql).await.expect("no session waits");
    for (missing, more_reads) in [(true, 2), (false, 5)] {
        is_missing.store(missing, SeqCst);
        let enough = reads.load(SeqCst) + more_reads;
        until("the wait is checked", async || reads.load(SeqCst) >= enough).await;
    }
    assert_eq!(admin.value(&sql).await, Some(session));
    // A client that gave up its session would try to end it and to open another, without a heartbeat's pause.
    let (before, start) = (reads.load(SeqCst), Instant::now());
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(u64::from(reads.load(SeqCst) - before) <= start.elapsed().as_secs() + 1 && !waiting.is_finished());
    admin.value(&format!("DO RELEASE_LOCK('{name}')")).await;
    drop(with_timeout("it is granted", waiting).await.unwrap().unwrap());
    admin.value(&format!("DROP USER '{user}'@'127.0.0.1'")).await;
}

/// MariaDB logs a warning for each connection that closes without a logout.
#[tokio::test]
async fn short_lived_connections_log_out() {
    async fn status(admin: &mut SqlSession, name: &str) -> u64 {
        let sql = format!("SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME='{name}'");
        admin.number(&sql).await
    }
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let (mut admin, mut sessions) = (SqlSession::admin(server.port()).await, SessionOptions::default());
    sessions.heartbeat = Duration::from_secs(3);
    let waiter = locks_with(options(server.port()).sessions(sessions));
    admin.value("DO GET_LOCK('m',0)").await;
    let aborted_before = status(&mut admin, "Aborted_clients").await;
    let mutex = waiter.mutex("m");
    let wait = tokio::spawn(async move { mutex.acquire().await });
    until("it waits", async || admin.count_lock_rows("m", "PENDING").await == 1).await;
    let checks = "SELECT COUNT(*) FROM performance_schema.events_statements_summary_by_digest \
                  WHERE DIGEST_TEXT LIKE '%COMMAND%PROCESSLIST%'";
    until("a second connection checks the wait", async || admin.number(checks).await > 0).await;
    wait.abort();
    until("a second connection ends the wait", async || status(&mut admin, "Com_kill").await > 0).await;
    waiter.close().await;
    admin.value("SET GLOBAL read_only=1").await;
    locks(server.port()).check().await.expect_err("a read-only server was accepted");
    until("all connections end", async || status(&mut admin, "Threads_connected").await == 1).await;
    assert_eq!(status(&mut admin, "Aborted_clients").await, aborted_before);
}

/// A metadata lock other than the user-level lock itself would block changes to tables and settings.
#[tokio::test]
async fn holders_and_waiters_block_no_tables() {
    for port in server_ports() {
        let (one, other, name) = (locks(port), locks(port), unique("nothing"));
        let mut admin = SqlSession::admin(port).await;
        let guard = one.mutex(&name).fenced().unwrap().acquire().await.unwrap();
        let mutex = other.mutex(&name);
        let waiting = tokio::spawn(async move { mutex.acquire().await });
        until("it waits", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
        let sessions = format!(
            "SELECT t.PROCESSLIST_ID FROM performance_schema.metadata_locks l JOIN performance_schema.threads t \
             ON t.THREAD_ID=l.OWNER_THREAD_ID WHERE l.OBJECT_NAME='{name}'"
        );
        let other_locks = format!(
            "SELECT COUNT(*) FROM performance_schema.metadata_locks l JOIN performance_schema.threads t \
             ON t.THREAD_ID=l.OWNER_THREAD_ID WHERE l.OBJECT_TYPE<>'USER LEVEL LOCK' \
             AND t.PROCESSLIST_ID IN ({sessions})"
        );
        assert_eq!(admin.number(&other_locks).await, 0, "the sessions have other locks");
        let transactions_query =
            format!("SELECT COUNT(*) FROM information_schema.INNODB_TRX WHERE trx_mysql_thread_id IN ({sessions})");
        assert_eq!(admin.number(&transactions_query).await, 0, "the sessions have open transactions");
        guard.release().await.unwrap();
        with_timeout("it is granted", waiting).await.unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test]
async fn waiter_polls_if_the_server_rejects_every_wait() {
    static REJECTED: AtomicU32 = AtomicU32::new(0);
    let reject = |sql: String| async move {
        if !sql.contains(",31536000)") {
            return sql;
        }
        REJECTED.fetch_add(1, SeqCst);
        "\u{3}SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO=1041".to_owned()
    };
    let (port, name, mut sessions) = (mariadb(), unique("rejected"), SessionOptions::default());
    sessions.heartbeat = TIMEOUT;
    let guard = locks(port).mutex(&name).acquire().await.unwrap();
    let mutex = locks_with(crate::proxy::start_rewriting_proxy(port, reject).await.sessions(sessions)).mutex(&name);
    let waiter = tokio::spawn(async move { mutex.try_acquire_for(TIMEOUT / 2).await });
    until("two waits are rejected", async || REJECTED.load(SeqCst) > 1).await;
    guard.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_some(), "nobody holds the lock");
}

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
            assert!(start.elapsed() < TIMEOUT, "{name} has no session to wait in");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    drop(taken);
    for wait in waits {
        with_timeout("the lock is granted", wait).await.unwrap().unwrap();
    }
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

/// A full server has no connection for `KILL QUERY`, so each displacement costs a session.
#[ignore = "long: the displacements are paced"]
#[tokio::test(flavor = "multi_thread")]
async fn standby_on_a_full_server_gets_turns_with_few_refused_logins_in_real_time() {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    let port = server.port();
    let mut admin = SqlSession::admin(port).await;
    admin.value("CREATE USER few@'127.0.0.1' IDENTIFIED BY 'pw' WITH MAX_USER_CONNECTIONS 5").await;
    let replica = locks_with(MySql::host(format!("127.0.0.1:{port}")).unwrap().user("few").password("pw"));
    let began = Instant::now();

    let mut tasks = tokio::task::JoinSet::new();
    for nth in 0..10 {
        admin.value(&format!("DO GET_LOCK('standby-{nth}',0)")).await;
        let mutex = replica.mutex(format!("standby-{nth}"));
        tasks.spawn(async move { drop(mutex.acquire().await.unwrap()) });
    }
    let take_turns = async |locks: Locks, turns: usize| {
        for _ in 0..turns {
            let guard = locks.mutex("busy").acquire().await.unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
            guard.release().await.unwrap();
        }
    };
    tasks.spawn(take_turns(locks(port), usize::MAX));
    tasks.spawn(take_turns(locks(port), usize::MAX));
    tokio::time::sleep(Duration::from_secs(5)).await;
    within("the replica has its turns", Duration::from_secs(300), take_turns(replica, 5)).await;

    assert!(tasks.try_join_next().is_none(), "a standby or a rival has ended");
    let sql = "SELECT VARIABLE_VALUE FROM information_schema.GLOBAL_STATUS WHERE VARIABLE_NAME='ABORTED_CONNECTS'";
    let refused = admin.number(sql).await;
    // The pool asks once a second. Displacements and the checks of the waits ask less often.
    let seconds = began.elapsed().as_secs();
    assert!((1..=3 * seconds).contains(&refused), "{refused} refused logins in {seconds} s");
}
