//! Tests the order in which readers and writers get a lock. A wait is split into one-second requests (*slices*).

use std::time::Duration;

use pilotman_testkit_oracle::dbms_lock::Mode;

use crate::common::{Database, locks, until, with_timeout};

/// Like `TestWriterTrumpsReader` of the .NET library: a writer in the queue keeps new readers out. Between two slices
/// the writer briefly leaves the queue, so a reader may get in.
#[tokio::test]
async fn waiting_writer_blocks_most_new_readers() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let physical = one.physical_name("x", pilotman_core::Primitive::Write).unwrap();
    let reader = one.rw_lock("x").read().await.unwrap();
    let lock = one.rw_lock("x");
    let writer = tokio::spawn(async move { lock.write().await });
    until("the writer waits", || database.lock_entries(&physical).len() == 2).await;
    let mut refused = 0;
    for _ in 0..20 {
        refused += usize::from(other.rw_lock("x").try_read().await.unwrap().is_none());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("{refused} of 20 readers were kept out");
    assert!(refused >= 10, "{refused} of 20 readers were kept out");
    assert!(!writer.is_finished());
    reader.release().await.unwrap();
    with_timeout("the writer gets the lock", writer).await.unwrap().unwrap().release().await.unwrap();
}

/// Readers with short holds don't starve a writer.
#[tokio::test(flavor = "multi_thread")]
async fn writer_gets_lock_among_many_readers() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let readers: Vec<_> = (0..6)
        .map(|nth| {
            let lock = if nth % 2 == 0 { &one } else { &other }.rw_lock("x");
            tokio::spawn(async move {
                loop {
                    let guard = lock.read().await.unwrap();
                    tokio::time::sleep(Duration::from_millis(20)).await;
                    guard.release().await.unwrap();
                }
            })
        })
        .collect();
    for _ in 0..3 {
        with_timeout("the writer gets the lock", other.rw_lock("x").write()).await.unwrap().release().await.unwrap();
    }
    for reader in readers {
        reader.abort();
        assert!(reader.await.unwrap_err().is_cancelled(), "readers never fail");
    }
}

/// Each reader needs its own session, because a session can't hold the same lock twice.
#[tokio::test]
async fn readers_and_upgradeable_reads_have_their_own_sessions() {
    let database = Database::start();
    let locks = locks(&database);
    let physical = locks.physical_name("x", pilotman_core::Primitive::Write).unwrap();
    let readers = [locks.rw_lock("x").read().await.unwrap(), locks.rw_lock("x").read().await.unwrap()];
    let upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    let mutex = locks.mutex("m").acquire().await.unwrap();
    let mut sessions = database.holders(&physical);
    sessions.sort_unstable();
    sessions.dedup();
    assert_eq!(sessions.len(), 3);
    // A mutex can share the session of a reader, but not that of an upgradeable read.
    let entries = database.lock_entries(&physical);
    // `SSX` is the mode of an upgradeable read.
    let upgradeable_session = entries.iter().find(|entry| entry.held == Some(Mode::Ssx)).unwrap().sid;
    assert!(!database.holders("m").contains(&upgradeable_session));
    drop((readers, upgradeable, mutex));
    until("all locks are released", || database.locks().is_empty()).await;
}

#[tokio::test]
async fn dropped_upgrade_keeps_the_read_lock() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let physical = one.physical_name("x", pilotman_core::Primitive::Write).unwrap();
    let reader = other.rw_lock("x").read().await.unwrap();
    let mut upgradeable = one.rw_lock("x").upgradeable_read().await.unwrap();
    // Drop the upgrade in the middle of a slice. The hold remains.
    let result = tokio::time::timeout(Duration::from_millis(200), upgradeable.upgrade()).await;
    assert!(result.is_err(), "a reader blocks the upgrade");
    until("the upgrade has left the queue", || {
        database.lock_entries(&physical).iter().all(|entry| entry.wanted.is_none())
    })
    .await;
    let third = with_timeout("a reader gets the lock", other.rw_lock("x").read()).await.unwrap();
    third.release().await.unwrap();
    reader.release().await.unwrap();
    with_timeout("the upgrade succeeds", upgradeable.upgrade()).await.unwrap();
    assert!(database.lock_entries(&physical).iter().any(|entry| entry.held == Some(Mode::X)));
    drop(upgradeable);
    until("the lock is released", || database.locks().is_empty()).await;
}
