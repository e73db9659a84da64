//! Shows why this backend has no reader-writer locks and semaphores, by testing what would break.

use std::time::Duration;

use pilotman_core::{ErrorKind, Primitive};

use crate::common::{SqlSession, locks, mariadb, unique};

#[tokio::test]
async fn unsupported_primitives_are_explained() {
    let port = mariadb();
    let locks = locks(port);
    let error = locks.rw_lock("r").read().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("only exclusive locks"), "{error}");
    let error = locks.semaphore("s", 2).acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("one GET_LOCK name"), "{error}");
    assert_eq!(locks.physical_name("r", Primitive::Read).unwrap_err().kind(), ErrorKind::Unsupported);
}

/// In this design, readers are counted in a table, with `GET_LOCK` around each change. A reader that dies stays counted
/// forever.
#[tokio::test]
async fn crashed_reader_stays_counted_in_a_table() {
    let port = mariadb();
    let table = unique("readers").replace('-', "_");
    let mut other = SqlSession::user(port).await;
    other.value(&format!("CREATE TABLE {table} (readers INT NOT NULL)")).await;
    other.value(&format!("INSERT INTO {table} VALUES (0)")).await;
    let mut reader = SqlSession::user(port).await;
    let id = reader.number("SELECT CONNECTION_ID()").await;
    reader.value(&format!("SELECT GET_LOCK('{table}',10)")).await;
    reader.value(&format!("UPDATE {table} SET readers=readers+1")).await;
    reader.value(&format!("SELECT RELEASE_LOCK('{table}')")).await;
    other.value(&format!("KILL CONNECTION {id}")).await;
    // The session has ended, and with it all its locks.
    let session_count = format!("SELECT COUNT(*) FROM information_schema.PROCESSLIST WHERE ID={id}");
    while other.number(&session_count).await > 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(other.number(&format!("SELECT readers FROM {table}")).await, 1, "the count was reset");
    other.value(&format!("DROP TABLE {table}")).await;
}

/// In this design, each permit has its own name. A session can wait for only one name, so it stays blocked even when
/// another permit becomes free.
#[tokio::test]
async fn waiter_for_a_permit_misses_another_free_one() {
    let port = mariadb();
    let base = unique("permit");
    let (mut first, mut second) = (SqlSession::user(port).await, SqlSession::user(port).await);
    first.value(&format!("SELECT GET_LOCK('{base}-0',0)")).await;
    second.value(&format!("SELECT GET_LOCK('{base}-1',0)")).await;
    let mut admin = SqlSession::admin(port).await;
    let mut waiter = SqlSession::user(port).await;
    let sql = format!("SELECT GET_LOCK('{base}-0',2)");
    let waiting = tokio::spawn(async move { waiter.value(&sql).await });
    while admin.count_lock_rows(&format!("{base}-0"), "PENDING").await == 0 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    second.value(&format!("SELECT RELEASE_LOCK('{base}-1')")).await;
    assert_eq!(waiting.await.unwrap().as_deref(), Some("0"), "the waiter got a permit");
    assert_eq!(admin.value(&format!("SELECT IS_FREE_LOCK('{base}-1')")).await.as_deref(), Some("1"));
}

/// In this design, each reader has its own lock name, and a writer acquires all of them, one by one. Two writers that
/// start at different ends deadlock, and the server ends one of them with an error.
#[tokio::test]
async fn writers_that_acquire_many_names_deadlock() {
    let port = mariadb();
    let base = unique("writer");
    let (mut one, mut two) = (SqlSession::user(port).await, SqlSession::user(port).await);
    one.value(&format!("SELECT GET_LOCK('{base}-0',0)")).await;
    two.value(&format!("SELECT GET_LOCK('{base}-1',0)")).await;
    let spawn_wait = |mut sql_session: SqlSession, name: String| {
        tokio::spawn(async move {
            use pilotman_mysql::mysql_async::prelude::Queryable;
            let result = sql_session.0.query_first::<Option<u8>, _>(format!("SELECT GET_LOCK('{name}',10)")).await;
            (result, sql_session)
        })
    };
    let (one, two) = (spawn_wait(one, format!("{base}-1")), spawn_wait(two, format!("{base}-0")));
    // The deadlock victim keeps its other locks, so only one of the waits returns.
    let results: Vec<_> = tokio::select! {
        done = one => vec![done.unwrap().0],
        done = two => vec![done.unwrap().0],
    };
    // MariaDB reports a deadlock as 1213, and MySQL as 3058.
    let is_deadlock = |code| code == 1213 || code == 3058;
    assert!(
        results.iter().any(|result| matches!(result,
        Err(pilotman_mysql::mysql_async::Error::Server(error)) if is_deadlock(error.code))),
        "{results:?}"
    );
}
