//! Tests fencing tokens.

use std::time::Duration;

use pilotman_core::backend::Severity;
use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_mysql::{MySql, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::mysql::{Flavour, MySql as Server};

use crate::common::{
    SqlSession, assert_error, flavours, locks, locks_with, mariadb, mysql, options, server_ports, unique, until,
    with_timeout,
};
use crate::proxy::start_rewriting_proxy;

pub(crate) async fn next_token(locks: &Locks, name: &str) -> u64 {
    let guard = with_timeout("it is free", locks.mutex(name).fenced().unwrap().acquire()).await.unwrap();
    let token = guard.token();
    guard.release().await.unwrap();
    token
}

pub(crate) async fn has_token_warning(locks: &Locks) -> bool {
    let findings = locks.diagnose().await.unwrap();
    findings.iter().any(|finding| finding.about == "tokens" && finding.severity == Severity::Warning)
}

/// This server rarely flushes its log, so killing it loses recent changes, as a power failure would.
#[tokio::test]
async fn tokens_increase_after_crashes_that_lose_tokens() {
    for flavour in flavours() {
        let arguments = ["--innodb-flush-log-at-trx-commit=0", "--innodb-flush-log-at-timeout=2000"];
        let mut server = Server::start(flavour, &arguments).unwrap();
        let long_lived = locks(server.port());
        // Create the table first, so that only its rows are lost.
        next_token(&long_lived, "other").await;
        server.sql("FLUSH TABLES; FLUSH ENGINE LOGS").unwrap();
        let (mut last, mut crashes, mut losses) = (0, 0, 0);
        // The server's background threads sometimes flush the log in time, so not every crash loses a token.
        while losses < 2 {
            crashes += 1;
            assert!(crashes <= 12, "the crashes should lose the last token");
            for locks in [&locks(server.port()), &long_lived] {
                for _ in 0..3 {
                    let next = next_token(locks, "m").await;
                    assert!(next > last, "{next} after {last}");
                    last = next;
                }
            }
            server.kill().unwrap();
            server.restart().unwrap();
            let sql = format!("SELECT COUNT(*) FROM locks.pilotman_fencing_token WHERE token={last}");
            losses += u32::from(server.sql(&sql).unwrap().trim() == "0");
            until("the server is back", async || long_lived.check().await.is_ok()).await;
        }
        // Only a client that received one of the lost tokens reports the loss.
        assert!(next_token(&long_lived, "m").await > last);
        assert!(has_token_warning(&long_lived).await && !has_token_warning(&locks(server.port())).await);
    }
}

#[tokio::test]
async fn tokens_increase_after_the_table_is_dropped_or_emptied() {
    for port in server_ports() {
        let (table, name) = (unique("dropped"), unique("m"));
        let (locks, mut sql_session) =
            (locks_with(options(port).token_table(&table).unwrap()), SqlSession::user(port).await);
        let mut last = next_token(&locks, &name).await;
        assert!(!has_token_warning(&locks).await);
        for sql in ["DROP TABLE", "DELETE FROM"] {
            sql_session.value(&format!("{sql} `{table}`")).await;
            let next = next_token(&locks, &name).await;
            assert!(next > last, "{next} after {last}");
            sql_session.value(&format!("{sql} `{table}`")).await;
            last = next_token(&locks_with(options(port).token_table(&table).unwrap()), &name).await;
            assert!(last > next, "{last} after {next}");
        }
        assert!(has_token_warning(&locks).await);
        sql_session.value(&format!("DROP TABLE `{table}`")).await;
    }
}

/// The counter differs from the clock in tables written by pilotman's first version, and after the clock is set back.
#[tokio::test]
async fn counter_ahead_of_the_clock_increases_by_one() {
    for port in server_ports() {
        let (table, name) = (unique("ahead"), unique("m"));
        let (locks, mut sql_session) =
            (locks_with(options(port).token_table(&table).unwrap()), SqlSession::user(port).await);
        let first = next_token(&locks, &name).await;
        assert!(first > 1_000_000_000_000_000, "{first} is not the server's time");
        sql_session.value(&format!("UPDATE `{table}` SET token=41")).await;
        assert!(next_token(&locks, &name).await > first);
        sql_session.value(&format!("UPDATE `{table}` SET token=9000000000000000000")).await;
        assert_eq!(next_token(&locks, &name).await, 9_000_000_000_000_000_001);
        sql_session.value(&format!("UPDATE `{table}` SET token=41")).await;
        assert_eq!(next_token(&locks, &name).await, 9_000_000_000_000_000_002, "the token did not increase");
        sql_session.value(&format!("DROP TABLE `{table}`")).await;
    }
}

/// Tools for online schema changes and for auditing add triggers to tables.
#[tokio::test]
async fn table_with_triggers_issues_tokens() {
    for (port, key) in server_ports().into_iter().flat_map(|port| [(port, ""), (port, "id SERIAL,")]) {
        let (table, name, mut admin) = (unique("audited"), unique("m"), SqlSession::admin(port).await);
        admin.value(&format!("CREATE TABLE `{table}` ({key} name VARBINARY(256) PRIMARY KEY, token BIGINT)")).await;
        admin.value(&format!("CREATE TABLE `{table}-log` (id SERIAL)")).await;
        for event in ["INSERT", "UPDATE"] {
            let action = format!("FOR EACH ROW INSERT INTO `{table}-log` VALUES (NULL)");
            admin.value(&format!("CREATE TRIGGER `{table}-{event}` AFTER {event} ON `{table}` {action}")).await;
        }
        let (locks, mut last) = (locks_with(options(port).token_table(&table).unwrap()), 0);
        for _ in 0..2 {
            let token = next_token(&locks, &name).await;
            assert!(token > last, "{token} after {last}");
            assert_eq!(admin.number(&format!("SELECT token FROM `{table}`")).await, token);
            last = token;
        }
        admin.value(&format!("DROP TABLE `{table}`, `{table}-log`")).await;
    }
}

/// An aborted online schema change can leave such a trigger.
#[tokio::test]
async fn trigger_without_its_table_is_a_misconfiguration() {
    for port in server_ports() {
        let (table, mut admin) = (unique("aborted"), SqlSession::admin(port).await);
        let locks = locks_with(options(port).token_table(&table).unwrap());
        next_token(&locks, &table).await;
        let action = "FOR EACH ROW DELETE FROM dropped_copy";
        admin.value(&format!("CREATE TRIGGER `{table}` AFTER UPDATE ON `{table}` {action}")).await;
        let error = locks.mutex(&table).fenced().unwrap().acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "dropped_copy");
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

/// Some administrators add an `AUTO_INCREMENT` key to each table.
#[tokio::test]
async fn auto_increment_key_is_not_returned_as_a_token() {
    for port in server_ports() {
        let (table, name, mut sql_session) = (unique("keyed"), unique("m"), SqlSession::user(port).await);
        let columns = "id SERIAL PRIMARY KEY, name VARBINARY(256) NOT NULL UNIQUE, token BIGINT UNSIGNED NOT NULL";
        sql_session.value(&format!("CREATE TABLE `{table}` ({columns})")).await;
        let first = next_token(&locks_with(options(port).token_table(&table).unwrap()), &name).await;
        assert_eq!(first, sql_session.number(&format!("SELECT token FROM `{table}`")).await);
        sql_session.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn table_without_a_unique_name_is_a_misconfiguration() {
    for port in server_ports() {
        let (table, name, mut sql_session) = (unique("unkeyed"), unique("m"), SqlSession::user(port).await);
        let columns = "id SERIAL PRIMARY KEY, name VARBINARY(256) NOT NULL, token BIGINT UNSIGNED NOT NULL";
        sql_session.value(&format!("CREATE TABLE `{table}` ({columns})")).await;
        let locks = locks_with(options(port).token_table(&table).unwrap());
        let error = locks.mutex(&name).fenced().unwrap().try_acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "needs a unique key on name");
        until("the lock is free", async || sql_session.holder(&name).await.is_none()).await;
        sql_session.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn locked_table_blocks_neither_inspection_nor_forced_release() {
    for port in server_ports() {
        let (table, name, mut sql_session) = (unique("locked"), unique("m"), SqlSession::user(port).await);
        // With this heartbeat, a statement that waits for the table outlasts the test's time limit.
        let mut sessions = SessionOptions::default();
        sessions.heartbeat = Duration::from_secs(120);
        let client = locks_with(options(port).token_table(&table).unwrap().sessions(sessions));
        let token = next_token(&client, &name).await;
        let inspect = async || with_timeout("it is inspected", client.inspect(&name, Primitive::Mutex)).await.unwrap();
        until("the token is shown", async || inspect().await.token == Some(token)).await;
        let _guard = locks(port).mutex(&name).acquire().await.unwrap();
        let mut admin = SqlSession::admin(port).await;
        admin.value(&format!("LOCK TABLES `{table}` WRITE")).await;
        let inspection = inspect().await;
        assert_eq!((inspection.holders.len(), inspection.token), (1, None));
        with_timeout("it is released", client.force_release(&name, Primitive::Mutex)).await.unwrap();
        until("the lock is free", async || sql_session.holder(&name).await.is_none()).await;
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn concurrent_clients_create_the_table_once() {
    for port in server_ports() {
        let table = unique("tokens");
        let work: Vec<_> = (0..8)
            .map(|number| {
                let locks = locks_with(options(port).token_table(&table).unwrap());
                let name = unique(&number.to_string());
                tokio::spawn(async move { locks.mutex(name).fenced().unwrap().acquire().await.unwrap().token() })
            })
            .collect();
        for token in work {
            assert!(token.await.unwrap() > 0);
        }
        SqlSession::user(port).await.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn lock_is_released_if_its_token_request_fails() {
    let port = mariadb();
    let (locks, name) = (locks_with(options(port).token_table("mysql.forbidden").unwrap()), unique("m"));
    let error = locks.mutex(&name).fenced().unwrap().try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(SqlSession::user(port).await.holder(&name).await.is_none(), "the lock is held without a token");
    locks.mutex(&name).try_acquire().await.unwrap().expect("the lock should be free").release().await.unwrap();
}

/// Returns options for a server that never answers a token write, like one without its semi-synchronous replica.
async fn with_hanging_token_writes(heartbeat: Duration) -> MySql {
    let rewrite = |sql: String| async { if sql.contains("INSERT INTO") { std::future::pending().await } else { sql } };
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = heartbeat;
    start_rewriting_proxy(mariadb(), rewrite).await.sessions(sessions)
}

#[tokio::test]
async fn hanging_token_write_is_not_contention() {
    for max_sessions in [1, 64] {
        let mut sessions = SessionOptions::default();
        sessions.max_sessions = max_sessions;
        let client = locks_with(with_hanging_token_writes(sessions.heartbeat).await.sessions(sessions));
        let fenced = client.mutex(unique("free")).fenced().unwrap();
        let error = fenced.acquire_timeout(Duration::from_secs(3)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    }
}

#[tokio::test]
#[ignore = "long: waits out a short outage"]
async fn wait_fails_and_frees_the_lock_if_token_writes_keep_hanging() {
    keep_defaults();
    let (name, mut admin) = (unique("hangs"), SqlSession::admin(mariadb()).await);
    let guard = locks(mariadb()).mutex(&name).acquire().await.unwrap();
    let client = locks_with(with_hanging_token_writes(Duration::from_secs(1)).await);
    let fenced = client.mutex(&name).fenced().unwrap();
    let waiter = tokio::spawn(async move { fenced.acquire().await.map(drop) });
    until("the waiter is queued", async || admin.count_lock_rows(&name, "PENDING").await == 1).await;
    guard.release().await.unwrap();
    let error = with_timeout("the wait ends", waiter).await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    until("the lock is free", async || admin.holder(&name).await.is_none()).await;
}

#[tokio::test]
#[ignore = "long: starts its own server"]
async fn forced_release_fails_while_the_holder_waits_for_a_replica() {
    keep_defaults();
    let Some(shared_port) = mysql() else { return };
    // The test server of MySQL 5.7 looks for plugins in its base directory, but they are in `lib/plugin`.
    let directory = "SELECT IF(@@plugin_dir LIKE '%plugin%',@@plugin_dir,CONCAT(@@basedir,'/lib/plugin'))";
    let plugins = format!("--plugin-dir={}", SqlSession::admin(shared_port).await.value(directory).await.unwrap());
    let server = Server::start(Flavour::MySql, &["--log-bin=binlog", "--server-id=1", &plugins]).unwrap();
    let (client, mut admin) = (locks(server.port()), SqlSession::admin(server.port()).await);
    next_token(&client, "m").await;
    // MySQL 8.0.26 renamed the plugin.
    let install = |role| server.sql(&format!("INSTALL PLUGIN rpl_semi_sync_{role} SONAME 'semisync_{role}.so'"));
    let role = ["source", "master"].into_iter().find(|role| install(*role).is_ok()).unwrap();
    let setting = format!("SET GLOBAL rpl_semi_sync_{role}");
    server.sql(&format!("{setting}_timeout=3600000; {setting}_enabled=1")).unwrap();
    let mut holder = SqlSession::user(server.port()).await;
    holder.value("SELECT GET_LOCK('m',0)").await;
    tokio::spawn(async move { holder.execute_ignoring_errors("DELETE FROM pilotman_fencing_token").await });
    let waiting = "SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE STATE LIKE '%semi-sync ACK%'";
    until("the commit waits", async || admin.number(waiting).await == 1).await;
    let error = with_timeout("it fails", client.force_release("m", Primitive::Mutex)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "still holds the lock");
    assert!(!error.has_no_effect());
    server.sql(&format!("{setting}_enabled=0")).unwrap();
    until("the lock is free", async || admin.holder("m").await.is_none()).await;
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
