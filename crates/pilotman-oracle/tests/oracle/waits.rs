//! Tests waiting, which is split into one-second slices.

use std::time::{Duration, Instant};

use pilotman_core::ErrorKind;
use pilotman_testkit::timing::mostly_within;

use crate::common::{holder, locks, locks_with, options, until, waiting_session, with_min_heartbeat, with_timeout};
use crate::fake::Database;

#[tokio::test]
async fn wait_spans_several_slices() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    let waiter = tokio::spawn(async move { other.mutex("m").acquire().await });
    let start = Instant::now();
    let requests = || database.log().iter().filter(|statement| statement.text.contains("DBMS_LOCK.REQUEST")).count();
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
async fn wait_continues_after_its_session_ends() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    let mutex = other.mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    for _ in 0..2 {
        database.kill(waiting_session(&database, "m").await);
    }
    until("the wait continues", || database.lock_entries("m").len() == 2).await;
    guard.release().await.unwrap();
    with_timeout("the lock is acquired", waiter).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test]
async fn wait_continues_after_its_session_hangs() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks_with(&database, with_min_heartbeat(options())));
    let guard = one.mutex("m").acquire().await.unwrap();
    let session = holder(&database, "m");
    let mutex = other.mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    let waiting = waiting_session(&database, "m").await;
    database.mute(waiting);
    until("another session waits", || {
        database.lock_entries("m").iter().any(|entry| entry.session != session && entry.session != waiting)
    })
    .await;
    guard.release().await.unwrap();
    with_timeout("the lock is acquired", waiter).await.unwrap().unwrap().release().await.unwrap();
}

/// The lock is granted, but the session is muted (its traffic is dropped) before the token arrives.
#[tokio::test]
async fn wait_continues_if_the_token_query_hangs() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks_with(&database, with_min_heartbeat(options())));
    // Create the sequence that issues the tokens.
    other.mutex("warm").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    let guard = one.mutex("m").acquire().await.unwrap();
    let mutex = other.mutex("m").fenced().unwrap();
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("the second session waits", || database.lock_entries("m").iter().any(|entry| entry.requested_mode.is_some()))
        .await;
    database.mute_at(".NEXTVAL");
    guard.release().await.unwrap();
    // The muted session holds the lock until another session kills the muted one.
    let guard = with_timeout("the lock is acquired", waiter).await.unwrap().unwrap();
    assert!(guard.token() > 0);
    assert_eq!(database.holders("m").len(), 1);
    guard.release().await.unwrap();
    until("nothing is held", || database.locks.entries().is_empty()).await;
}

#[tokio::test]
async fn name_is_allocated_once_for_each_session() {
    let database = Database::start();
    let locks = locks(&database);
    for _ in 0..10 {
        locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    }
    let allocations = database.log().iter().filter(|statement| statement.text.contains("ALLOCATE_UNIQUE")).count();
    assert!((1..=2).contains(&allocations), "{allocations} times");
    let requested = database.log().iter().filter(|statement| statement.text.contains("DBMS_LOCK.REQUEST")).count();
    assert!(requested >= 10, "{requested}");
}

#[tokio::test]
async fn thousand_locks_share_one_session() {
    let database = Database::start();
    let locks = locks(&database);
    let mut guards = Vec::new();
    for nth in 0..1000 {
        guards.push(locks.mutex(format!("m-{nth}")).try_acquire().await.unwrap().expect("the lock is free"));
    }
    assert!(database.sessions() <= 2, "{}", database.sessions());
    guards.into_iter().for_each(drop);
    until("all locks are released", || database.locks.entries().is_empty()).await;
    let releases = database.log().iter().filter(|statement| statement.text.contains("DBMS_LOCK.RELEASE")).count();
    println!("{releases} blocks released 1000 locks");
}

/// To the database, a muted session looks like that of a stopped process.
#[tokio::test]
async fn stopped_waiter_blocks_nobody() {
    let database = Database::start();
    // A stopped process can't kill its own session either.
    database.configure(|rights| rights.alter_system = false);
    let (mutex, stopped) = (locks(&database).mutex("m"), locks(&database).mutex("m"));
    let guard = mutex.acquire().await.unwrap();
    let waiter = tokio::spawn(async move { stopped.acquire().await });
    until("the second session waits", || {
        let waiting = database.lock_entries("m").into_iter().find(|entry| entry.requested_mode.is_some());
        waiting.inspect(|entry| database.mute(entry.session)).is_some()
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
    let database = Database::start();
    let (id, mut session) = (database.locks.allocate("m"), 1);
    // Mode 6 is exclusive. The last argument is the timeout in seconds.
    database.locks.request(session, id, 6, 0).unwrap();
    let mutex = locks(&database).mutex("m");
    let waiter = tokio::spawn(async move { mutex.acquire().await });
    until("the waiter queues", || database.lock_entries("m").len() == 2).await;
    for _ in 0..20 {
        // Sessions 1 and 2 alternate.
        let (next, server) = (3 - session, database.clone());
        std::thread::spawn(move || server.locks.request(next, id, 6, 30));
        until("both wait", || database.lock_entries("m").len() == 3 || waiter.is_finished()).await;
        database.locks.release(std::mem::replace(&mut session, next), id);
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
        database.log().iter().filter(|statement| statement.text.contains(":released :=")).count() >= 3
    })
    .await;
    guard.release().await.unwrap();
    drop(with_timeout("the lock is acquired", waiter).await.unwrap().unwrap());
}
