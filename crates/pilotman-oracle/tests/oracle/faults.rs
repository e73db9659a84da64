//! Tests against a database that freezes, or kills or replaces sessions.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, LossReason, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::wait::{until_async, within};
use pilotman_testkit_oracle::{Fault, Reply};
use tokio::task::JoinSet;

use crate::common::{Database, holder, locks, locks_with, until, waiting_session, with_min_heartbeat, with_timeout};

/// Either a granted lock is really held in the database, or its loss is reported. Holds that were released normally
/// don't overlap.
#[tokio::test(flavor = "multi_thread")]
async fn exclusion_survives_killed_sessions_under_load() {
    const KILLS: usize = 15;
    const NAMES: usize = 2;
    let database = Arc::new(Database::start());
    let module = |nth: usize| format!("client-{nth}");
    let client = |nth| locks_with(database.options().application_name(module(nth)));
    let clients = [client(0), client(1), client(2)];
    let is_done = Arc::new(AtomicBool::new(false));
    let mut workers = JoinSet::new();
    for (nth, client) in clients.iter().enumerate() {
        let (locks, is_done) = (client.clone(), is_done.clone());
        let (database, module) = (Arc::clone(&database), module(nth));
        workers.spawn(async move {
            let mut intervals = Vec::new();
            for round in nth.. {
                // Keep going until the kills are over and this worker has released three holds normally.
                if is_done.load(Ordering::SeqCst) && intervals.len() >= 3 {
                    break;
                }
                let lock_index = round % NAMES;
                // A killed session is reported by the acquire or by the guard.
                let Ok(guard) = locks.mutex(format!("m-{lock_index}")).acquire().await else { continue };
                let from = Instant::now();
                let holders = database.holders(&format!("m-{lock_index}"));
                let own_sessions = database.sessions_of(&module);
                if !holders.iter().any(|holder| own_sessions.contains(holder)) {
                    // The session was killed after the grant.
                    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
                }
                tokio::time::sleep(Duration::from_millis(3)).await;
                let to = Instant::now();
                if matches!(guard.release().await, Ok(Release::Released)) {
                    intervals.push((lock_index, from, to));
                }
            }
            intervals
        });
    }
    for _ in 0..KILLS {
        tokio::time::sleep(Duration::from_millis(20)).await;
        until("a lock is held", || !database.locks().is_empty()).await;
        if let Some(entry) = database.locks().first() {
            database.kill(entry.sid);
        }
    }
    is_done.store(true, Ordering::SeqCst);
    let intervals: Vec<_> = with_timeout("all workers end", workers.join_all()).await.into_iter().flatten().collect();
    for name in 0..NAMES {
        let mut times: Vec<_> =
            intervals.iter().filter(|(lock_index, ..)| *lock_index == name).map(|(_, from, to)| (*from, *to)).collect();
        times.sort();
        println!("m-{name} was released normally {} times", times.len());
        assert!(!times.is_empty(), "m-{name} was never released normally");
        assert!(times.windows(2).all(|pair| pair[0].1 <= pair[1].0), "two holds of m-{name} overlap: {times:?}");
    }
    until("nothing is held", || database.locks().is_empty()).await;
    for client in clients {
        with_timeout("the backend closes", client.close()).await;
    }
}

#[tokio::test]
async fn release_and_close_return_while_database_is_frozen() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(with_min_heartbeat(database.options()));
    let (held, dropped) = (locks.mutex("a").acquire().await.unwrap(), locks.mutex("b").acquire().await.unwrap());
    database.freeze();
    let start = Instant::now();
    // The release may succeed or fail. It only has to return.
    let _ = with_timeout("the release returns", held.release()).await;
    drop(dropped);
    with_timeout("the backend closes", locks.close()).await;
    println!("released and closed in {:?}", start.elapsed());
    database.thaw();
    until("nothing is held", || database.locks().is_empty()).await;
}

/// A session can still be killed while hung logins occupy all login slots.
#[tokio::test]
async fn session_can_be_ended_while_logins_hang() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(with_min_heartbeat(database.options()).connect_timeout(Duration::from_millis(500)));
    until_async("a session is open", async || locks.check().await.is_ok()).await;
    let guard = locks.mutex("m").acquire().await.unwrap();
    let session = holder(&database, "m");
    // The backend runs at most eight logins at once.
    for nth in 1..=8 {
        database.inject(Reply::Challenge, Fault::Stall(0));
        // An upgradeable read needs its own session.
        let error = with_timeout("the acquire fails", locks.rw_lock("r").upgradeable_read()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        until("the login hangs", || database.stalled() >= nth).await;
    }
    database.stall(session);
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    until("the client kills the silent session from another session", || database.holders("m").is_empty()).await;
    let error = with_timeout("the acquire fails", locks.mutex("m").acquire()).await.unwrap_err();
    assert!(error.to_string().contains("earlier logins"), "the error names the hanging logins: {error}");
}

/// By default, ten failed logins in a row lock the account for all its clients.
#[tokio::test]
async fn rejected_password_is_not_repeated_to_end_a_session() {
    let database = Database::start();
    let logins = Arc::new(AtomicUsize::new(0));
    let counter = logins.clone();
    // The password is valid only for the first login.
    let password = move || Ok(if counter.fetch_add(1, Ordering::SeqCst) == 0 { "a-password" } else { "old" }.into());
    let locks = locks_with(database.options().password_from(password));
    let guard = locks.mutex("m").acquire().await.unwrap();
    database.kill(holder(&database, "m"));
    with_timeout("the loss is reported", guard.lost()).await;
    let rejected_logins = || logins.load(Ordering::SeqCst) - 1;
    until("the client tries to end the session", || rejected_logins() > 0).await;
    // A second try would come after half a second.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(rejected_logins(), 1);
}

#[tokio::test]
async fn upgrade_reports_lost_session() {
    let database = Database::start();
    let locks = locks(&database);
    let reader = locks.rw_lock("x").read().await.unwrap();
    let mut upgradeable = locks.rw_lock("x").upgradeable_read().await.unwrap();
    let physical = locks.physical_name("x", pilotman_core::Primitive::Write).unwrap();
    let upgrade = tokio::spawn(async move { upgradeable.upgrade().await });
    database.kill(waiting_session(&database, &physical).await);
    let error = with_timeout("the loss is reported", upgrade).await.unwrap().unwrap_err();
    println!("{error}");
    assert!(!error.has_no_effect() || error.loss().is_some(), "{error}");
    drop(reader);
    with_timeout("the lock is free", locks.rw_lock("x").write()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn other_holds_are_lost_when_a_release_finds_its_lock_gone() {
    let database = Database::start();
    let locks = locks(&database);
    let (first, second) = (locks.mutex("m").acquire().await.unwrap(), locks.mutex("n").acquire().await.unwrap());
    database.fail_over(holder(&database, "m"));
    assert!(matches!(first.release().await.unwrap(), Release::AlreadyLost(_)));
    within("the loss is reported", Duration::from_secs(10), second.lost()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrade_fails_when_it_finds_its_lock_gone() {
    let database = Database::start();
    let locks = locks(&database);
    let mut guard = locks.rw_lock("m").upgradeable_read().await.unwrap();
    database.fail_over(database.locks()[0].sid);
    assert_eq!(guard.try_upgrade().await.unwrap_err().kind(), ErrorKind::Lost);
}
