//! Tests waiting, which is split into one-second slices.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::ErrorKind;
use pilotman_testkit::timing::mostly_within;
use pilotman_testkit_oracle::Privilege;
use pilotman_testkit_oracle::dbms_lock::Lock;

use crate::common::{Database, holder, locks, locks_with, until, waiting_session, with_min_heartbeat, with_timeout};

#[tokio::test]
async fn wait_spans_several_slices() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    let waiter = tokio::spawn(async move { other.mutex("m").acquire().await });
    let start = Instant::now();
    let requests = || database.statements_with("DBMS_LOCK.REQUEST");
    // The holder's request and up to three initial attempts return at once. Each later request takes a second, so the
    // eighth request starts after at least three slices.
    until("the wait has lasted three slices", || requests() >= 8).await;
    assert!(start.elapsed() > Duration::from_millis(2900), "the requests don't wait: {:?}", start.elapsed());
    assert!(!waiter.is_finished());
    guard.release().await.unwrap();
    with_timeout("the lock is acquired", waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn timeouts_have_millisecond_precision_in_real_time() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    // Connect first, so that connection time isn't measured.
    other.check().await.unwrap();
    let mut times = Vec::new();
    for _ in 0..5 {
        let start = Instant::now();
        let error = other.mutex("m").acquire_timeout(Duration::from_millis(150)).await.unwrap_err();
        times.push(start.elapsed());
        assert_eq!(error.kind(), ErrorKind::TimedOut);
    }
    assert!(times.iter().all(|time| *time >= Duration::from_millis(150)), "{times:?}");
    mostly_within("a wait of 150 ms, less than a slice", Duration::from_millis(900), &times);
    guard.release().await.unwrap();
}

#[tokio::test]
async fn abandoned_wait_leaves_queue_after_its_slice() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    let mutex = other.mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("the second session waits", || database.lock_entries("m").len() == 2).await;
    waiter.abort();
    until("the wait has left the queue", || database.lock_entries("m").len() == 1).await;
    guard.release().await.unwrap();
    until("nothing is left", || database.lock_entries("m").is_empty()).await;
}

#[tokio::test]
async fn grant_to_abandoned_wait_is_released() {
    let database = Database::start();
    let (one, other, third) = (locks(&database), locks(&database), locks(&database));
    for _ in 0..5 {
        let guard = one.mutex("m").acquire().await.unwrap();
        let mutex = other.mutex("m");
        let waiter = tokio::spawn(async move { mutex.acquire().await });
        until("the second session waits", || database.lock_entries("m").len() == 2).await;
        waiter.abort();
        guard.release().await.unwrap();
        // The abandoned wait is still in the queue, and gets the lock first.
        with_timeout("the lock is free", third.mutex("m").acquire()).await.unwrap().release().await.unwrap();
    }
    until("nothing is left", || database.lock_entries("m").is_empty()).await;
}

#[tokio::test]
async fn wait_continues_after_its_session_hangs() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks_with(with_min_heartbeat(database.options())));
    let guard = one.mutex("m").acquire().await.unwrap();
    let session = holder(&database, "m");
    let mutex = other.mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    let waiting = waiting_session(&database, "m").await;
    database.stall(waiting);
    until("another session waits", || {
        database.lock_entries("m").iter().any(|entry| entry.sid != session && entry.sid != waiting)
    })
    .await;
    guard.release().await.unwrap();
    with_timeout("the lock is acquired", waiter).await.unwrap().unwrap().release().await.unwrap();
}

/// The lock is granted, but the session is stalled (its traffic is dropped) before the token arrives.
#[tokio::test]
async fn wait_continues_if_the_token_query_hangs() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks_with(with_min_heartbeat(database.options())));
    // Create the sequence that issues the tokens.
    other.mutex("warm").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    let guard = one.mutex("m").acquire().await.unwrap();
    let mutex = other.mutex("m").fenced().unwrap();
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("the second session waits", || database.lock_entries("m").iter().any(|entry| entry.wanted.is_some())).await;
    database.stall_after(".NEXTVAL");
    guard.release().await.unwrap();
    // The stalled session holds the lock until another session kills the stalled one.
    let guard = with_timeout("the lock is acquired", waiter).await.unwrap().unwrap();
    assert!(guard.token() > 0);
    assert_eq!(database.holders("m").len(), 1);
    guard.release().await.unwrap();
    until("nothing is held", || database.locks().is_empty()).await;
}

#[tokio::test]
async fn name_is_allocated_once_for_each_session() {
    let database = Database::start();
    let locks = locks(&database);
    for _ in 0..10 {
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    let allocations = database.statements_with("ALLOCATE_UNIQUE");
    assert!((1..=2).contains(&allocations), "{allocations} times");
    let requested = database.statements_with("DBMS_LOCK.REQUEST");
    assert!(requested >= 10, "{requested}");
}

/// To the database, a stalled session looks like that of a stopped process.
#[tokio::test]
async fn stopped_waiter_blocks_nobody() {
    let database = Database::start();
    // A stopped process can't kill its own session either.
    database.deny(Privilege::AlterSystem);
    let (mutex, stopped) = (locks(&database).mutex("m"), locks(&database).mutex("m"));
    let guard = mutex.acquire().await.unwrap();
    let waiter = tokio::spawn(async move { stopped.acquire().await });
    until("the second session waits", || {
        let waiting = database.lock_entries("m").into_iter().find(|entry| entry.wanted.is_some());
        waiting.inspect(|entry| database.stall(entry.sid)).is_some()
    })
    .await;
    waiter.abort();
    guard.release().await.unwrap();
    with_timeout("the lock is free", mutex.acquire()).await.unwrap().release().await.unwrap();
}

/// Two sessions take turns holding the lock. Like .NET clients, they wait in a single ("plain") request, not in slices.
/// The session whose turn is next always queues behind the waiter, and keeps the lock for longer than a slice.
#[tokio::test]
#[ignore = "long: each missed turn takes a second"]
async fn waiter_is_not_starved_by_plain_requests() {
    let database = Arc::new(Database::start());
    let table = database.lock_table();
    let [mut holding, mut waiting] =
        [table.open(), table.open()].map(|sid| (sid, table.allocate_unique(sid, "m").unwrap()));
    // Mode 6 is exclusive. The timeout that follows it is in seconds.
    table.request(holding.0, Lock::Handle(&holding.1), 6, 0, false).unwrap();
    let mutex = locks(&database).mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("the waiter queues", || database.lock_entries("m").len() == 2).await;
    for _ in 0..20 {
        let ((sid, handle), server) = (waiting.clone(), database.clone());
        std::thread::spawn(move || server.lock_table().request(sid, Lock::Handle(&handle), 6, 30, false));
        until("both wait", || database.lock_entries("m").len() == 3 || waiter.is_finished()).await;
        table.release(holding.0, Lock::Handle(&holding.1)).unwrap();
        std::mem::swap(&mut holding, &mut waiting);
        tokio::time::sleep(Duration::from_millis(1300)).await;
        if waiter.is_finished() {
            waiter.await.unwrap().unwrap().release().await.unwrap();
            return;
        }
    }
    panic!("the waiter was starved");
}

#[tokio::test]
async fn waiter_polls_if_the_server_rejects_every_wait() {
    let database = Database::start();
    let guard = locks(&database).mutex("m").acquire().await.unwrap();
    let reject_next_wait = || database.fail_at(":released :=", 4031);
    reject_next_wait();
    let mutex = locks(&database).mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("three waits are sent", || {
        reject_next_wait();
        database.statements_with(":released :=") >= 3
    })
    .await;
    guard.release().await.unwrap();
    drop(with_timeout("the lock is acquired", waiter).await.unwrap().unwrap());
}
