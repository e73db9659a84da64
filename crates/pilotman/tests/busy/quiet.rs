//! Waiters that take turns on a database leave its log alone, need few logins, and outlast refused ones.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use pilotman::{Guard, Locks, Result};
use pilotman_testkit::proxy::{Client, Flow, Proxy, Traffic, unframed};
use pilotman_testkit::wait::{until, with_timeout};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::database::Database;

const SECOND: Duration = Duration::from_secs(1);

/// Defines a test for each case on the database `$server`.
macro_rules! cases {
    ($server:literal: $($(#[$attribute:meta])* $case:ident,)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$attribute])*
        async fn $case() {
            if let Some(database) = crate::database::Database::start($server) {
                super::$case(&database).await;
            }
        }
    )*};
    ($server:literal) => {
        cases! { $server:
            each_replica_of_a_service_gets_its_turns_under_load_in_real_time,
            busy_names_need_few_logins_in_real_time,
            hundred_standbys_leave_the_log_alone_in_real_time,
            standbys_outlast_a_change_of_their_password_in_real_time,
            standbys_poll_if_the_login_for_a_turn_is_refused_in_real_time,
            standbys_get_good_guards_while_connections_are_refused_in_real_time,
            standbys_can_be_dropped_while_connections_are_refused_in_real_time,
            #[ignore = "long: watches a full server for 45 s"]
            full_server_is_rarely_asked_for_room_in_real_time,
            timeouts_leave_the_log_alone_in_real_time,
        }
    };
}

mod postgres {
    cases!("postgres");
    cases!("postgres": transactions_poll_as_rarely_as_retry_says_in_real_time,);
}

#[cfg(feature = "mysql")]
mod mariadb {
    cases!("mariadb");
}

#[cfg(feature = "mysql")]
mod mysql {
    cases!("mysql": #[ignore = "long: needs MySQL 9"] busy_names_need_few_logins_in_real_time,);
}

fn names(count: usize) -> impl Iterator<Item = String> {
    (0..count).map(|nth| format!("name-{nth}"))
}

/// Takes `count` names on a client of its own.
async fn hold(database: &Database, count: usize) -> Vec<Guard> {
    let holder = database.open();
    let mut guards = Vec::new();
    for name in names(count) {
        guards.push(holder.mutex(name).acquire().await.unwrap());
    }
    guards
}

fn wait_for(replica: &Locks, count: usize) -> JoinSet<Result<Guard>> {
    names(count).map(|name| replica.mutex(name)).map(|mutex| async move { mutex.acquire().await }).collect()
}

#[track_caller]
fn assert_all_wait<T: std::fmt::Debug + 'static>(waits: &mut JoinSet<T>) {
    let ended = waits.try_join_next();
    assert!(ended.is_none(), "a wait has ended: {ended:?}");
}

fn behind_a_proxy(database: &Database, options: &str) -> (Locks, Proxy) {
    open_behind_a_proxy(database, &format!("{}{options}", database.url()))
}

fn open_behind_a_proxy(database: &Database, url: &str) -> (Locks, Proxy) {
    let proxy = Proxy::in_front_of(database.port()).unwrap();
    let url = url.replace(&format!(":{}/", database.port()), &format!(":{}/", proxy.port()));
    (Locks::open(&url).unwrap(), proxy)
}

async fn each_replica_of_a_service_gets_its_turns_under_load_in_real_time(database: &Database) {
    // This creates the tables.
    let first = database.open();
    first.election("first").campaign("leader").await.unwrap().resign().await.unwrap();
    first.close().await;

    let (turns, activity) = database.observe(crate::turns::each_replica_gets_a_quarter(&database.url())).await;
    activity.assert_quiet(turns);
    // The replicas have up to 50 sessions. On MariaDB, each of the 36 waits that they drop may log in too.
    assert!(activity.logins <= 100, "{} logins", activity.logins);
}

/// Three replicas share twelve names. Without turns, that takes 25 logins.
async fn busy_names_need_few_logins_in_real_time(database: &Database) {
    let replicas = [database.open(), database.open(), database.open()];
    let end = Instant::now() + 20 * SECOND;
    let take_turns = |mutex: pilotman::Mutex| async move {
        let mut turns = 0;
        while Instant::now() < end {
            let guard = mutex.acquire().await.unwrap();
            sleep(Duration::from_millis(300)).await;
            guard.finish().await.unwrap();
            turns += 1;
        }
        turns
    };
    let work = async {
        let mutexes = replicas.iter().flat_map(|replica| names(12).map(|name| replica.mutex(name)));
        let turns = with_timeout("the workers end", JoinSet::from_iter(mutexes.map(take_turns)).join_all()).await;
        for replica in &replicas {
            replica.close().await;
        }
        turns.into_iter().sum()
    };
    let (turns, activity) = database.observe(work).await;
    activity.assert_quiet(turns);
    assert!(activity.logins <= 50, "{} logins", activity.logins);
}

async fn hundred_standbys_leave_the_log_alone_in_real_time(database: &Database) {
    let _held = hold(database, 100).await;
    let replica = database.open();
    let stand_by = async {
        let mut waits = wait_for(&replica, 100);
        sleep(10 * SECOND).await;
        assert_all_wait(&mut waits);
        waits.shutdown().await;
        replica.close().await;
    };
    let ((), activity) = database.observe(stand_by).await;
    activity.assert_quiet(100);
    assert!(activity.logins <= 20, "{} logins", activity.logins);
}

async fn standbys_outlast_a_change_of_their_password_in_real_time(database: &Database) {
    let _held = hold(database, 20).await;
    let replica = Locks::open(&database.create_account(100)).unwrap();
    // Six waits fit, so no turn has ended when the password changes.
    let mut waits = wait_for(&replica, 6);
    until("all places are taken", || database.waiting_sessions() == 6).await;
    database.change_password();

    let mut later_waits = wait_for(&replica, 20);
    let ((), activity) = database.observe(sleep(8 * SECOND)).await;
    assert_all_wait(&mut waits);
    assert_all_wait(&mut later_waits);
    // A server may lock an account after a few refused logins.
    assert!(activity.logins <= 4, "{activity:#?}");
}

/// The sessions of vacant places are closed after a while. Here, the replica has never opened them.
async fn standbys_poll_if_the_login_for_a_turn_is_refused_in_real_time(database: &Database) {
    let held = hold(database, 20).await;
    let (replica, proxy) = open_behind_a_proxy(database, &database.create_account(100));
    let mut waits = wait_for(&replica, 2);
    until("two places are taken", || database.waiting_sessions() == 2).await;
    database.change_password();

    // Only waiters that take turns poll. So the refusal must not arrive before they have formed their line.
    let logins = Proxy::in_front_of(database.port()).unwrap();
    logins.requests(Flow::Hold);
    proxy.redirect(logins.port());
    let mut later_waits = wait_for(&replica, 20);
    sleep(SECOND).await;

    let refuse = async {
        logins.pass().unwrap();
        sleep(3 * SECOND).await;
    };
    let ((), activity) = database.observe(refuse).await;
    assert!(activity.refused_logins > 0, "no login was refused");
    assert_all_wait(&mut waits);
    assert_all_wait(&mut later_waits);
    assert!(activity.logins <= 4, "{activity:#?}");
    drop((held, waits));
    while let Some(guard) = with_timeout("the locks are granted", later_waits.join_next()).await {
        guard.unwrap().unwrap().finish().await.unwrap();
    }
}

/// Makes a replica wait for twenty names, although it can't connect to end a turn.
async fn stand_by_without_new_connections(database: &Database) -> (JoinSet<Result<Guard>>, Locks, Proxy) {
    let (replica, proxy) = behind_a_proxy(database, "");
    let mut waits = wait_for(&replica, 6);
    until("all places are taken", || database.waiting_sessions() == 6).await;
    proxy.refuse();
    for mutex in names(20).skip(6).map(|name| replica.mutex(name)) {
        waits.spawn(async move { mutex.acquire().await });
    }
    sleep(2 * SECOND).await;
    assert_all_wait(&mut waits);
    assert_eq!(database.waiting_sessions(), 6, "the displaced waits stay in the server's queue");
    (waits, replica, proxy)
}

async fn standbys_get_good_guards_while_connections_are_refused_in_real_time(database: &Database) {
    let held = hold(database, 20).await;
    let (mut waits, _replica, _proxy) = stand_by_without_new_connections(database).await;
    // One at a time, so that no grant moves to another session. The waits in the server's queue come first.
    for guard in held {
        drop(guard);
        let inherited = with_timeout("the lock is granted", waits.join_next()).await.unwrap().unwrap();
        inherited.unwrap().finish().await.unwrap();
    }
}

async fn standbys_can_be_dropped_while_connections_are_refused_in_real_time(database: &Database) {
    let _held = hold(database, 20).await;
    let (mut waits, _replica, _proxy) = stand_by_without_new_connections(database).await;
    sleep(6 * SECOND).await;
    assert_eq!(database.waiting_sessions(), 6, "the displaced waits outlast a heartbeat");
    waits.shutdown().await;
    until("the waits have left the server", || database.waiting_sessions() == 0).await;
}

async fn full_server_is_rarely_asked_for_room_in_real_time(database: &Database) {
    let leader = database.open();
    let replica = Locks::open(&database.create_account(6)).unwrap();
    let mut leaderships = Vec::new();
    for name in names(20) {
        leaderships.push(leader.election(name).campaign("leader").await.unwrap());
    }
    let elections = names(20).map(|name| replica.election(name));
    let mut standbys: JoinSet<_> =
        elections.map(|election| async move { election.campaign("standby").await }).collect();

    let ((), start) = database.observe(sleep(20 * SECOND)).await;
    let ((), later) = database.observe(sleep(25 * SECOND)).await;
    println!("at the start: {start:#?}\nlater: {later:#?}");
    assert_all_wait(&mut standbys);
    assert!(start.refused_logins > 0, "the server has never been full");
    assert!(later.refused_logins <= 4 && later.complaints.len() <= 4);
    // A full server gets the session of a vacant place back, so a later turn logs in again.
    assert!(later.logins <= 10);
}

/// On PostgreSQL, the shorter waits end in their first slice, and the longer ones after it.
async fn timeouts_leave_the_log_alone_in_real_time(database: &Database) {
    let _held = hold(database, 1).await;
    let replica = database.open();
    replica.check().await.unwrap();
    let time_out = async {
        for millis in [200, 1200].repeat(5) {
            assert!(replica.mutex("name-0").try_acquire_for(Duration::from_millis(millis)).await.unwrap().is_none());
        }
        replica.close().await;
    };
    let ((), activity) = database.observe(time_out).await;
    activity.assert_quiet(10);
}

/// Starts a proxy that counts the attempts in PostgreSQL's transactions.
fn count_attempts(database: &Database, attempts: Arc<AtomicUsize>) -> Proxy {
    let new_hook = move || {
        let attempts = attempts.clone();
        move |traffic: Traffic<'_>, _: Client<'_>| {
            if let Traffic::Request(bytes) = traffic {
                let count = String::from_utf8_lossy(bytes).matches("pg_try_advisory_xact_lock(").count();
                attempts.fetch_add(count, Ordering::Relaxed);
            }
        }
    };
    Proxy::rewriting(database.port(), unframed, new_hook).unwrap()
}

async fn transactions_poll_as_rarely_as_retry_says_in_real_time(database: &Database) {
    let _held = hold(database, 20).await;
    let polls = Arc::new(AtomicUsize::new(0));
    let proxy = count_attempts(database, polls.clone());
    let url = database.url().replace(&format!(":{}/", database.port()), &format!(":{}/", proxy.port()));
    let replica = Locks::open(&format!("{url}?scope=transaction&retry=10s")).unwrap();
    assert!(replica.mutex("name-0").try_acquire().await.unwrap().is_none());
    assert_eq!(polls.load(Ordering::Relaxed), 1);

    let mut waits = wait_for(&replica, 20);
    sleep(5 * SECOND).await;
    polls.store(0, Ordering::Relaxed);
    sleep(5 * SECOND).await;
    let polls_per_second = polls.load(Ordering::Relaxed) / 5;
    println!("{polls_per_second} polls a second");
    assert_all_wait(&mut waits);
    // With pauses of at most 500 ms, there would be over 100.
    assert!(polls_per_second < 60);
}
