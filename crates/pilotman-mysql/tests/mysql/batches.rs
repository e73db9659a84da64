//! Tests concurrent attempts, which a session sends in one request.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use pilotman_core::{ErrorKind, Guard, LockOptions, Locks, NameRule, Result};
use pilotman_mysql::{MySql, MySqlBackend, SessionOptions};
use tokio::runtime::Handle;

use crate::common::{SqlSession, TIMEOUT, locks, mariadb, mysql, options, server_ports, unique};
use crate::proxy::start_rewriting_proxy;

/// Returns a client with one open session. It runs on the test's only thread, so concurrent attempts reach the session
/// together.
async fn connect(mysql: MySql, has_tokens: bool) -> Locks {
    let mut options = LockOptions::default().operation_timeout(TIMEOUT);
    options.token = has_tokens;
    let locks = Locks::builder(MySqlBackend::new(mysql).unwrap()).options(options).runtime(Handle::current()).build();
    locks.check().await.unwrap();
    locks
}

async fn try_each(locks: &Locks, names: &[String]) -> Vec<Result<Option<Guard>>> {
    let attempt = |name: &String| {
        let mutex = locks.mutex(name);
        tokio::spawn(async move { mutex.try_acquire().await })
    };
    let mut results = Vec::new();
    for attempt in names.iter().map(attempt).collect::<Vec<_>>() {
        results.push(attempt.await.unwrap());
    }
    results
}

fn names(count: usize) -> Vec<String> {
    (0..count).map(|nth| unique(&"é".repeat(nth))).collect()
}

#[tokio::test]
async fn attempts_share_a_request_and_only_grants_get_tokens() {
    for port in server_ports() {
        let (table, names, requests) = (unique("batch"), names(20), Arc::new(AtomicUsize::new(0)));
        let counter = requests.clone();
        let count = move |sql| {
            counter.fetch_add(1, Ordering::SeqCst);
            std::future::ready(sql)
        };
        let client = connect(start_rewriting_proxy(port, count).await.token_table(&table).unwrap(), true).await;
        let (_taken, mut admin) =
            (locks(port).mutex(&names[7]).acquire().await.unwrap(), SqlSession::admin(port).await);
        let mut last = vec![None; names.len()];
        for round in 0..3 {
            requests.store(0, Ordering::SeqCst);
            let results = try_each(&client, &names).await;
            // The first round also creates the table, and repeats its write. Each write waits for a commit.
            let most_requests = if round == 0 { 5 } else { 3 };
            assert!(requests.load(Ordering::SeqCst) <= most_requests, "{requests:?} requests in round {round}");
            for (nth, guard) in results.into_iter().map(Result::unwrap).enumerate() {
                let token = guard.as_ref().and_then(Guard::token);
                let sql = format!("SELECT token FROM `{table}` WHERE name=_utf8mb4'{}'", names[nth]);
                assert_eq!(admin.value(&sql).await, token.map(|token| token.to_string()));
                assert!(if nth == 7 { guard.is_none() } else { token > last[nth] }, "{nth}: {token:?}");
                last[nth] = token;
                if let Some(guard) = guard {
                    guard.release().await.unwrap();
                }
            }
        }
        admin.value(&format!("DROP TABLE `{table}`")).await;
    }
}

#[tokio::test]
async fn refused_and_equal_names_affect_no_other_attempt() {
    let Some(port) = mysql() else { return };
    let mut names = names(6);
    (names[2], names[5]) = ("🚂".to_owned(), names[4].to_uppercase());
    for has_tokens in [false, true] {
        let client = connect(options(port).names(NameRule::Exact), has_tokens).await;
        let results = try_each(&client, &names).await;
        let summary: Vec<_> =
            results.iter().map(|result| result.as_ref().map(Option::is_some).map_err(|error| error.kind())).collect();
        assert_eq!(summary, [Ok(true), Ok(true), Err(ErrorKind::InvalidName), Ok(true), Ok(true), Ok(false)]);
        for guard in results.into_iter().flatten().flatten() {
            assert_eq!(guard.token().is_some(), has_tokens);
            guard.release().await.unwrap();
        }
    }
}

#[tokio::test]
async fn locked_token_table_fails_the_attempts_and_loses_no_hold() {
    let (port, table, names, mut sessions) = (mariadb(), unique("locked"), names(8), SessionOptions::default());
    // A statement waits 1 s for the table, so separate waits of all attempts would outlast the heartbeat.
    sessions.heartbeat = std::time::Duration::from_millis(3900);
    let client = connect(options(port).token_table(&table).unwrap().sessions(sessions), true).await;
    let kept = client.mutex(unique("kept")).fenced().unwrap().acquire().await.unwrap();
    let mut admin = SqlSession::admin(port).await;
    admin.value(&format!("LOCK TABLES `{table}` WRITE")).await;
    for (name, result) in names.iter().zip(try_each(&client, &names).await) {
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_eq!(admin.holder(name).await, None, "the lock is held without a token");
    }
    kept.ensure_held().unwrap();
    admin.value(&format!("DROP TABLE `{table}`")).await;
}

#[tokio::test]
async fn row_that_the_write_leaves_unchanged_gives_no_token_twice() {
    let (port, table, names) = (mariadb(), unique("stuck"), names(4));
    let (client, mut admin) =
        (connect(options(port).token_table(&table).unwrap(), true).await, SqlSession::admin(port).await);
    admin.value(&format!("CREATE TABLE `{table}` (name VARBINARY(256) PRIMARY KEY, token BIGINT)")).await;
    let action = "FOR EACH ROW SET NEW.token=OLD.token";
    admin.value(&format!("CREATE TRIGGER `{table}` BEFORE UPDATE ON `{table}` {action}")).await;
    let mut last = vec![None; names.len()];
    for _ in 0..2 {
        for (last, result) in last.iter_mut().zip(try_each(&client, &names).await) {
            let guard = result.unwrap().unwrap();
            assert!(guard.token() > std::mem::replace(last, guard.token()));
            guard.release().await.unwrap();
        }
    }
    admin.value(&format!("DROP TABLE `{table}`")).await;
}

/// To a new client, the table looks as it does after the server's clock was set back.
#[tokio::test]
async fn tokens_continue_from_rows_that_are_ahead_of_the_clock() {
    const AHEAD: u64 = 9_000_000_000_000_000_000;
    let (port, table, names) = (mariadb(), unique("ahead"), names(4));
    let mut admin = SqlSession::admin(port).await;
    admin.value(&format!("CREATE TABLE `{table}` (name VARBINARY(256) PRIMARY KEY, token BIGINT UNSIGNED)")).await;
    for name in &names {
        admin.value(&format!("INSERT INTO `{table}` VALUES (_utf8mb4'{name}',{AHEAD})")).await;
    }
    let client = connect(options(port).token_table(&table).unwrap(), true).await;
    for result in try_each(&client, &names).await {
        let token = result.unwrap().unwrap().token().unwrap();
        assert!(token > AHEAD, "the token fell to {token}");
    }
    admin.value(&format!("DROP TABLE `{table}`")).await;
}
