//! Tests against a database that freezes, kills sessions or forgets lock names.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, Locks, LossReason, Release};
use pilotman_oracle::driver::{Connection, Driver, Failure};
use pilotman_oracle::{OracleBackend, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::wait::until_async;
use tokio::task::JoinSet;

use crate::common::{backend_with, holder, locks, locks_with, options, until, with_min_heartbeat, with_timeout};
use crate::fake::{Database, FakeDriver};

#[tokio::test]
async fn all_holds_of_a_session_end_together() {
    let database = Database::start();
    let locks = locks(&database);
    let mut guards = Vec::new();
    for nth in 0..5 {
        guards.push(locks.mutex(format!("m-{nth}")).acquire().await.unwrap());
    }
    database.kill(holder(&database, "m-0"));
    for guard in guards {
        assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    }
    // The next acquire opens a new session.
    with_timeout("the lock is free", locks.mutex("m-0").acquire()).await.unwrap().release().await.unwrap();
}

/// Either a granted lock is really held in the database, or its loss is reported. Holds that were released normally
/// don't overlap.
#[tokio::test(flavor = "multi_thread")]
async fn exclusion_survives_killed_sessions_under_load() {
    const KILLS: usize = 15;
    const NAMES: usize = 2;
    let database = Database::start();
    let module = |nth: usize| format!("client-{nth}");
    let client = |nth| locks_with(&database, options().application_name(module(nth)));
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
        until("a lock is held", || !database.locks.entries().is_empty()).await;
        if let Some(entry) = database.locks.entries().first() {
            database.kill(entry.session);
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
    until("nothing is held", || database.locks.entries().is_empty()).await;
    for client in clients {
        with_timeout("the backend closes", client.close()).await;
    }
}

#[tokio::test]
async fn release_and_close_return_while_database_is_frozen() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(&database, with_min_heartbeat(options()));
    let (held, dropped) = (locks.mutex("a").acquire().await.unwrap(), locks.mutex("b").acquire().await.unwrap());
    database.freeze();
    let start = Instant::now();
    // The release may succeed or fail. It only has to return.
    let _ = with_timeout("the release returns", held.release()).await;
    drop(dropped);
    with_timeout("the backend closes", locks.close()).await;
    println!("released and closed in {:?}", start.elapsed());
    database.thaw();
    until("nothing is held", || database.locks.entries().is_empty()).await;
}

/// Shows why names are refreshed: once the database forgets a held name, that name maps to a different lock.
#[tokio::test]
async fn forgotten_name_maps_to_another_lock() {
    let database = Database::start();
    let (one, other) = (locks(&database), locks(&database));
    let guard = one.mutex("m").acquire().await.unwrap();
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    database.locks.forget("m");
    let fresh = locks(&database);
    assert!(fresh.mutex("m").try_acquire().await.unwrap().is_some());
    guard.release().await.unwrap();
}

/// The database may forget a name after ten days, so held names are refreshed twice a day.
#[tokio::test]
async fn held_name_is_refreshed_and_loss_is_reported_if_forgotten() {
    let database = Database::start();
    let clock = ManualClock::new();
    // A long heartbeat, so that advancing the clock causes no timeout.
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1_000_000);
    let backend = backend_with(&database, options().sessions(sessions));
    let locks = Locks::builder(backend).clock(clock.clone()).build();
    let guard = locks.mutex("m").acquire().await.unwrap();
    let refresh_count = || {
        let log = database.log();
        log.iter()
            .filter(|statement| statement.text.contains("ALLOCATE_UNIQUE") && !statement.text.contains("REQUEST"))
            .count()
    };
    clock.advance(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refresh_count(), 0, "the name was allocated an hour ago");
    clock.advance(Duration::from_secs(12 * 3600));
    until("the name is refreshed", || refresh_count() == 1).await;
    guard.ensure_held().unwrap();
    database.locks.forget("m");
    // The next refresh is due half a day after the response to the first, which may still be pending. So keep advancing
    // the clock.
    let loss = async {
        loop {
            clock.advance(Duration::from_secs(13 * 3600));
            if let Ok(reason) = tokio::time::timeout(Duration::from_millis(300), guard.lost()).await {
                return reason;
            }
        }
    };
    assert_eq!(with_timeout("the loss is reported", loss).await, LossReason::SessionEnded);
    assert_eq!(refresh_count(), 2, "the next refresh finds the loss");
}

/// A refresh can be retried for days, so a rejected one must not end a hold.
#[tokio::test]
async fn rejected_refresh_is_retried() {
    let database = Database::start();
    let clock = ManualClock::new();
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = Duration::from_secs(1_000_000);
    let backend = backend_with(&database, options().sessions(sessions));
    let locks = Locks::builder(backend).clock(clock.clone()).build();
    let guard = locks.mutex("m").acquire().await.unwrap();
    let refresh_attempts = || {
        let log = database.log();
        log.iter()
            .filter(|statement| statement.text.contains("ALLOCATE_UNIQUE") && !statement.text.contains("REQUEST"))
            .count()
    };
    database.fail_next(1653, "ORA-01653: unable to extend table");
    clock.advance(Duration::from_secs(13 * 3600));
    until("the refresh is rejected", || refresh_attempts() == 1).await;
    clock.advance(Duration::from_secs(60));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refresh_attempts(), 1, "the refresh was rejected a minute ago");
    // The pause starts when the client reads the rejection, which may be after the clock has advanced.
    for _ in 0..10 {
        clock.advance(Duration::from_secs(600));
        tokio::time::sleep(Duration::from_millis(300)).await;
        if refresh_attempts() > 1 {
            break;
        }
    }
    until("the refresh is retried", || refresh_attempts() == 2).await;
    clock.advance(Duration::from_secs(3600));
    tokio::time::sleep(Duration::from_millis(300)).await;
    assert_eq!(refresh_attempts(), 2, "the name was refreshed an hour ago");
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    assert_eq!(database.sessions(), 1, "the session should stay open");
}

/// A session can still be killed while hung logins occupy all login slots.
#[tokio::test]
async fn session_can_be_ended_while_logins_hang() {
    keep_defaults();
    let database = Database::start();
    let locks = locks_with(&database, with_min_heartbeat(options()).connect_timeout(Duration::from_millis(500)));
    until_async("a session is open", async || locks.check().await.is_ok()).await;
    let guard = locks.mutex("m").acquire().await.unwrap();
    let session = holder(&database, "m");
    // The backend runs at most eight logins at once.
    database.hang_logins(8);
    for nth in 1..=8 {
        // An upgradeable read needs its own session.
        let error = with_timeout("the acquire fails", locks.rw_lock("r").upgradeable_read()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        until("the login hangs", || database.hanging_logins() >= nth).await;
    }
    database.mute(session);
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    until("the client kills the silent session from another session", || database.holders("m").is_empty()).await;
    let error = with_timeout("the acquire fails", locks.mutex("m").acquire()).await.unwrap_err();
    assert!(error.to_string().contains("earlier logins"), "the error names the hanging logins: {error}");
}

/// A driver whose password is valid only for the first login. Counts the logins.
#[derive(Debug)]
struct OutdatedPassword(FakeDriver, AtomicUsize);

impl Driver for OutdatedPassword {
    fn name(&self) -> &'static str {
        self.0.name()
    }

    fn connect(&self, limit: Duration) -> Result<Box<dyn Connection>, Failure> {
        match self.1.fetch_add(1, Ordering::SeqCst) {
            0 => self.0.connect(limit),
            _ => FakeDriver { password: "outdated".into(), ..self.0.clone() }.connect(limit),
        }
    }
}

/// By default, ten failed logins in a row lock the account for all its clients.
#[tokio::test]
async fn rejected_password_is_not_repeated_to_end_a_session() {
    let database = Database::start();
    let driver = Arc::new(OutdatedPassword(FakeDriver::new(database.port), AtomicUsize::new(0)));
    let locks = Locks::new(OracleBackend::with_driver(options(), driver.clone()).unwrap());
    let guard = locks.mutex("m").acquire().await.unwrap();
    database.kill(holder(&database, "m"));
    with_timeout("the loss is reported", guard.lost()).await;
    let rejected_logins = || driver.1.load(Ordering::SeqCst) - 1;
    until("the client tries to end the session", || rejected_logins() > 0).await;
    // A second try would come after half a second.
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(rejected_logins(), 1);
}
