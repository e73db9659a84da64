//! Tests fenced writes in user transactions on MariaDB and MySQL. The crate `pilotman` tests the rules that all
//! resources share.

use pilotman_core::{ErrorKind, Fence};
use pilotman_mysql::fence::{self, ROW_IS_NOT_NEWER, SET_ROW};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::mysql_async::{Conn, OptsBuilder, TxOpts};
use pilotman_testkit::servers::mysql::{DATABASE, LOCKER, PASSWORD};

use crate::common::{assert_error, mariadb, server_ports, unique};

fn fence_with_token(lock: &str, token: u64) -> Fence {
    Fence::new(lock, "redis/mutex", token).unwrap()
}

async fn connect(port: u16, counts_matched_rows: bool) -> Conn {
    let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
    let options = options.user(Some(LOCKER)).pass(Some(PASSWORD)).db_name(Some(DATABASE));
    Conn::new(options.client_found_rows(counts_matched_rows)).await.unwrap()
}

/// MySQL doesn't count an unchanged row as affected, unless the connection sets `client_found_rows`.
#[tokio::test]
async fn repeated_and_maximum_tokens_pass_with_or_without_found_rows() {
    for port in server_ports() {
        for counts_matched_rows in [false, true] {
            let (mut connection, lock) = (connect(port, counts_matched_rows).await, unique("counted"));
            fence::create_table(&mut connection).await.unwrap();
            for (number, is_admitted) in [(7, true), (7, true), (6, false), (u64::MAX, true), (u64::MAX, true)] {
                let mut transaction = connection.start_transaction(TxOpts::default()).await.unwrap();
                let admitted = fence::admit(&mut transaction, &fence_with_token(&lock, number)).await;
                assert_eq!(
                    admitted.err().map(|error| error.kind()),
                    (!is_admitted).then_some(ErrorKind::Stale),
                    "{number}"
                );
                transaction.commit().await.unwrap();
            }
        }
    }
}

/// `innodb_snapshot_isolation` is on by default since MariaDB 11.6.
#[tokio::test]
async fn snapshot_conflict_asks_for_a_new_transaction() {
    let (mut slow, mut fast) = (connect(mariadb(), false).await, connect(mariadb(), false).await);
    let fence = fence_with_token(&unique("conflict"), 7);
    fence::create_table(&mut fast).await.unwrap();
    slow.query_drop("SET SESSION innodb_snapshot_isolation=ON").await.unwrap();
    let mut slow_transaction = slow.start_transaction(TxOpts::default()).await.unwrap();
    slow_transaction.query_drop("SELECT COUNT(*) FROM pilotman_fence").await.unwrap();
    let mut transaction = fast.start_transaction(TxOpts::default()).await.unwrap();
    fence::admit(&mut transaction, &fence).await.unwrap();
    transaction.commit().await.unwrap();
    let error = fence::admit(&mut slow_transaction, &fence).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Deadlock, "{error}");
}

#[tokio::test]
async fn read_only_transaction_is_not_blamed_on_the_server() {
    for port in server_ports() {
        let (mut connection, mut read_only) = (connect(port, false).await, TxOpts::default());
        fence::create_table(&mut connection).await.unwrap();
        read_only.with_readonly(true);
        let mut transaction = connection.start_transaction(read_only).await.unwrap();
        let error = fence::admit(&mut transaction, &fence_with_token(&unique("read-only"), 7)).await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, "the transaction is read-only");
    }
}

/// With the default isolation, the first read fixes the snapshot. The comparison must still see newer fences.
#[tokio::test]
async fn stale_fence_is_refused_despite_an_older_snapshot() {
    for port in server_ports() {
        let (mut old, mut new, lock) = (connect(port, false).await, connect(port, false).await, unique("snapshot"));
        fence::create_table(&mut new).await.unwrap();
        let mut stale_transaction = old.start_transaction(TxOpts::default()).await.unwrap();
        let _: Option<u64> = stale_transaction.query_first("SELECT COUNT(*) FROM pilotman_fence").await.unwrap();
        let mut transaction = new.start_transaction(TxOpts::default()).await.unwrap();
        fence::admit(&mut transaction, &fence_with_token(&lock, 8)).await.unwrap();
        transaction.commit().await.unwrap();
        let error = fence::admit(&mut stale_transaction, &fence_with_token(&lock, 7)).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Stale, "{error}");
        stale_transaction.rollback().await.unwrap();
    }
}

#[tokio::test]
async fn rows_can_hold_the_token_themselves() {
    for port in server_ports() {
        let (mut connection, table) = (connect(port, true).await, format!("invoices_{}", std::process::id()));
        let columns = "fence_epoch INT UNSIGNED NOT NULL DEFAULT 0, fence_token BIGINT UNSIGNED NOT NULL DEFAULT 0";
        connection.query_drop(format!("CREATE TABLE {table} (id INT, {columns})")).await.unwrap();
        connection.query_drop(format!("INSERT INTO {table} (id) VALUES (1)")).await.unwrap();
        let sql = format!("UPDATE {table} SET id = id, {SET_ROW} WHERE id = ? AND {ROW_IS_NOT_NEWER}");
        for (epoch, token, matched) in [(0, 7, 1), (0, 7, 1), (0, 6, 0), (1, 1, 1), (0, 9, 0)] {
            connection.exec_drop(&sql, (epoch, token, 1, epoch, token)).await.unwrap();
            assert_eq!(connection.affected_rows(), matched, "epoch {epoch}, token {token}");
        }
        connection.query_drop(format!("DROP TABLE {table}")).await.unwrap();
    }
}

#[tokio::test]
async fn overlong_lock_name_is_refused() {
    let mut connection = connect(server_ports()[0], false).await;
    let mut transaction = connection.start_transaction(TxOpts::default()).await.unwrap();
    let error = fence::admit(&mut transaction, &fence_with_token(&"x".repeat(513), 1)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidName && error.to_string().contains("512 bytes"), "{error}");
    transaction.rollback().await.unwrap();
}
