//! Tests the order of server-side waits, and their effect on other clients.

use std::time::Duration;

use pilotman_core::{Guard, Locks};
use pilotman_postgres::{PostgresKey, Scope, Wait, lock_in};
use pilotman_testkit::servers::postgres::Postgres as Cluster;
use tokio::task::JoinHandle;

use crate::common::{
    Server, TIMEOUT, client, count_locks, eventually, locks, ms, options_for_port, session_options, unique, value,
    within,
};

/// Spawns a task that waits for a lock.
type SpawnWait = fn(&Locks) -> JoinHandle<pilotman_core::Result<Guard>>;

const WAITS: [(&str, SpawnWait); 3] = [
    ("mutex", |locks| {
        let lock = locks.mutex("m");
        tokio::spawn(async move { lock.acquire().await })
    }),
    ("write", |locks| {
        let lock = locks.rw_lock("m");
        tokio::spawn(async move { lock.write().await })
    }),
    ("permit", |locks| {
        let lock = locks.semaphore("m", 1);
        tokio::spawn(async move { lock.acquire().await })
    }),
];

/// `CREATE INDEX CONCURRENTLY` waits for all older snapshots. If the holder ran that statement, a waiter's snapshot
/// would block it forever.
#[tokio::test(flavor = "multi_thread")]
async fn index_is_created_concurrently_while_others_wait() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create table t(a int)").await.unwrap();
    for scope in [Scope::Session, Scope::Transaction] {
        let connect = || locks(options_for_port(server.port()).scope(scope));
        let (holder, waiters) = (connect(), [connect(), connect()]);
        let held = (
            holder.mutex("m").acquire().await.unwrap(),
            holder.rw_lock("m").read().await.unwrap(),
            holder.semaphore("m", 1).acquire().await.unwrap(),
        );
        let waits: Vec<_> = WAITS.iter().flat_map(|(_, start)| waiters.iter().map(start)).collect();
        tokio::time::sleep(ms(300)).await;
        for _ in 0..2 {
            let sql = "create index concurrently i on t(a)";
            within("the index is created", TIMEOUT, admin.batch_execute(sql)).await.unwrap();
            admin.batch_execute("drop index i").await.unwrap();
        }
        assert!(waits.iter().all(|wait| !wait.is_finished()), "all waiters should still be waiting");
        drop(held);
        // Finish them concurrently, because their order is unknown.
        let served = waits.into_iter().map(|wait| {
            tokio::spawn(async move {
                within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap()
            })
        });
        for served in served.collect::<Vec<_>>() {
            served.await.unwrap();
        }
    }
}

/// After 900 ms, a waiter keeps its position with helper locks instead of the server's queue. When this test releases
/// the lock, only some of the waiters have waited that long.
#[tokio::test(flavor = "multi_thread")]
async fn long_waits_are_served_in_order() {
    let (server, name) = (Server::get(), unique("order"));
    let (admin, holder) = (server.admin().await, locks(server.options("holder")));
    let guard = holder.mutex(&name).acquire().await.unwrap();
    let served = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut waits = Vec::new();
    for nth in 0..5 {
        let (lock, served) = (locks(server.options(&name)).mutex(&name), served.clone());
        waits.push(tokio::spawn(async move {
            let guard = lock.acquire().await.unwrap();
            served.lock().unwrap().push(nth);
            guard.release().await.unwrap();
        }));
        eventually("it waits", || async {
            holder.inspect(&name, pilotman_core::Primitive::Mutex).await.unwrap().waiters == Some(nth + 1)
        })
        .await;
        tokio::time::sleep(ms(300)).await;
    }
    guard.release().await.unwrap();
    for wait in waits {
        within("all are served", TIMEOUT, wait).await.unwrap();
    }
    eventually("nothing is left", || async { count_locks(&admin, &name).await == 0 }).await;
    assert_eq!(*served.lock().unwrap(), [0, 1, 2, 3, 4]);
}

/// The server lets readers in as soon as the writer leaves the server's queue. A waiting writer leaves that queue
/// within a second, to drop its snapshot.
#[tokio::test(flavor = "multi_thread")]
async fn reader_does_not_overtake_a_long_waiting_writer() {
    let server = Server::get();
    // All trials wait on the server at the same time.
    let sessions = session_options(|options| options.max_waiting = 6);
    // Use a separate application name, because other tests count locks by that name.
    let [holder, writer, reader, other] = [(); 4].map(|()| locks(server.options("passes").sessions(sessions.clone())));
    // The outcome depends on a race, so run several trials.
    let mut trials = Vec::new();
    for _ in 0..6 {
        let name = unique("passes");
        let held = holder.rw_lock(&name).read().await.unwrap();
        let order = std::sync::Arc::new(std::sync::Mutex::new(Vec::new()));
        let start = |lock: pilotman_core::RwLock, writes: bool| {
            let order = order.clone();
            tokio::spawn(async move {
                let guard = if writes { lock.write().await } else { lock.read().await }.unwrap();
                order.lock().unwrap().push(writes);
                guard.release().await.unwrap();
            })
        };
        let mut waits = Vec::new();
        for (locks, writes) in [(&writer, true), (&reader, false)] {
            waits.push(start(locks.rw_lock(&name), writes));
            eventually("it waits", || async {
                let found = holder.inspect(&name, pilotman_core::Primitive::Read).await.unwrap();
                found.waiters == Some(waits.len())
            })
            .await;
        }
        trials.push((held, waits, order, other.rw_lock(&name)));
    }
    let start = std::time::Instant::now();
    while start.elapsed() < ms(2000) {
        for (.., lock) in &trials {
            assert!(lock.try_read().await.unwrap().is_none(), "a reader overtook the waiting writer");
        }
    }
    for (held, waits, order, _) in trials {
        held.release().await.unwrap();
        for wait in waits {
            within("all are served", TIMEOUT, wait).await.unwrap();
        }
        assert_eq!(*order.lock().unwrap(), [true, false], "the writer comes first");
    }
}

/// The server cancels the statement, ends the session, or restarts.
#[tokio::test(flavor = "multi_thread")]
async fn wait_continues_after_the_server_interrupts_it() {
    let mut server = Cluster::start(&[]).unwrap();
    let mut admin = client(server.port()).await;
    let (holder, waiter) =
        (locks(options_for_port(server.port())), locks(options_for_port(server.port()).application_name("waiter")));
    let guard = holder.mutex("m").acquire().await.unwrap();
    let lock = waiter.mutex("m");
    let wait = tokio::spawn(async move { lock.acquire().await });
    let from_waiters = "from pg_stat_activity where application_name='waiter' and wait_event_type='Lock'";
    for end in ["pg_cancel_backend", "pg_terminate_backend", "pg_cancel_backend"] {
        let sql = format!("select {end}(pid) {from_waiters}");
        eventually("the waiter's statement is interrupted", || async { value(&admin, &sql).await.is_some() }).await;
        tokio::time::sleep(ms(100)).await;
    }
    eventually("it waits", || async { value(&admin, &format!("select 1 {from_waiters}")).await.is_some() }).await;
    assert!(!wait.is_finished());
    tokio::task::block_in_place(|| {
        server.terminate().unwrap();
        server.restart().unwrap();
    });
    // The holder's session has ended with the server.
    within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
    drop(guard);
    admin = client(server.port()).await;
    eventually("nothing is left", || async {
        value(&admin, "select 1 from pg_locks where locktype='advisory'").await.is_none()
    })
    .await;
}

/// `list` hides the helper locks of long waits.
#[tokio::test(flavor = "multi_thread")]
async fn long_waits_are_listed_as_waiters() {
    let server = Cluster::start(&[]).unwrap();
    let holder = locks(options_for_port(server.port()));
    let _held = (holder.mutex("m").acquire().await.unwrap(), holder.semaphore("m", 1).acquire().await.unwrap());
    let waiters = [locks(options_for_port(server.port())), locks(options_for_port(server.port()))];
    let _waits: Vec<_> = [WAITS[0], WAITS[2]].iter().flat_map(|(_, start)| waiters.iter().map(start)).collect();
    for pause in [300, 2500] {
        tokio::time::sleep(ms(pause)).await;
        // A waiter may still be connecting, or be between two slices.
        eventually("all waiters are listed, and no helper lock", || async {
            let found = holder.inspect("m", pilotman_core::Primitive::Mutex).await.unwrap();
            let listed = holder.list().await.unwrap();
            // The permit has the same name.
            let mutex = listed.iter().find(|lock| lock.physical == found.physical).unwrap();
            // The three listed locks are the mutex, the permit, and the lock at which the semaphore's waiters queue.
            (found.holders.len(), found.waiters) == (2, Some(4))
                && (mutex.holders.len(), mutex.waiters) == (1, Some(2))
                && listed.len() == 3
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn batches_create_few_pg_stat_statements_entries() {
    let server = Cluster::start(&["shared_preload_libraries=pg_stat_statements"]).unwrap();
    server.sql("create extension pg_stat_statements").unwrap();
    let locks = locks(options_for_port(server.port()));
    // Short and long names have different kinds of keys.
    let acquire_and_release = async |length: usize| {
        locks.mutex("m".repeat(length)).acquire().await.unwrap().release().await.unwrap();
    };
    for count in 2..40 {
        futures_util::future::join_all((1..count).map(&acquire_and_release)).await;
    }
    let sql = "select count(*) from pg_stat_statements where query like '%advisory%'";
    let entries: u32 = server.sql(sql).unwrap().trim().parse().unwrap();
    assert!(entries <= 16, "{entries}");
}

/// If a hold locked a shared catalog, `VACUUM FULL` would wait for the hold, and all logins would wait for
/// `VACUUM FULL`.
#[tokio::test(flavor = "multi_thread")]
async fn hold_in_a_transaction_locks_no_shared_catalog() {
    let (server, application) = (Server::get(), unique("catalog"));
    let holder = locks(server.options(&application).scope(Scope::Transaction));
    let _permit = holder.semaphore(&application, 2).acquire().await.unwrap();
    let mut connection = server.admin().await;
    let transaction = connection.transaction().await.unwrap();
    assert!(lock_in(&transaction, PostgresKey::of_name(&application), Wait::No).await.unwrap());
    let user_pid = value(transaction.client(), "select pg_backend_pid()").await.unwrap();
    let sql = format!(
        "select count(*) from pg_locks join pg_stat_activity using (pid) \
         where locktype='relation' and database=0 and (application_name='{application}' or pid={user_pid})"
    );
    assert_eq!(value(&server.admin().await, &sql).await.unwrap(), "0");
}

/// Replaces `statement_timestamp` with a clock that runs ahead by the number of days in the table `shift`.
const SHIFTED_CLOCK: &str = "create table shift as select 0 as days;\
    alter function pg_catalog.statement_timestamp() rename to real_timestamp;\
    create function pg_catalog.statement_timestamp() returns timestamptz language sql stable as \
    'select real_timestamp()+days*interval ''1 day'' from public.shift'";

/// The start times of waits wrap around after 49.7 days (2^32 ms). These waiters arrive 17 days apart, so the last one
/// seems to be earlier than the first. Initially, each waiter therefore sees another one ahead of itself.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: a wait checks the age of its place every 18 s"]
async fn waiters_that_arrived_weeks_apart_all_get_the_lock() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute(SHIFTED_CLOCK).await.unwrap();
    let holder = locks(options_for_port(server.port()));
    let guard = holder.mutex("m").acquire().await.unwrap();
    let mut waits = Vec::new();
    for days in [0, 17, 34] {
        admin.batch_execute(&format!("update shift set days={days}")).await.unwrap();
        let mutex = locks(options_for_port(server.port())).mutex("m");
        waits.push(tokio::spawn(async move { mutex.acquire().await.unwrap().release().await.unwrap() }));
        let marks =
            "select count(*) from pg_locks where locktype='advisory' and mode='ShareLock' and objsubid=2 and granted";
        eventually("the waiter has a place", || async { value(&admin, marks).await == Some(waits.len().to_string()) })
            .await;
    }
    // Wait until the first waiter's slice has ended, so that this waiter sees the last waiter.
    tokio::time::sleep(ms(2000)).await;
    guard.release().await.unwrap();
    for wait in waits {
        within("the lock is acquired", 3 * TIMEOUT, wait).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_without_access_to_pg_locks_leaves_no_helper_lock() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'x';revoke select on pg_locks from public").await.unwrap();
    let holder = locks(options_for_port(server.port()));
    let waiter = locks(options_for_port(server.port()).user("plain").password("x").application_name("waiter"));
    let (read, lock) = (holder.rw_lock("m").read().await.unwrap(), waiter.rw_lock("m"));
    let wait = tokio::spawn(async move { lock.write().await });
    let plain_wait = "select 1 from pg_stat_activity where wait_event='advisory' and query like '/*%*/select %'";
    eventually("it waits without slices", || async { value(&admin, plain_wait).await.is_some() }).await;
    read.release().await.unwrap();
    within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
    assert_eq!(count_locks(&admin, "waiter").await, 0);
    assert!(waiter.diagnose().await.unwrap().iter().any(|finding| finding.about == "waits"));
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_works_with_the_longest_heartbeat() {
    let (server, name) = (Server::get(), unique("heartbeat"));
    let (admin, holder) = (server.admin().await, locks(server.options("holder")));
    let guard = holder.mutex(&name).acquire().await.unwrap();
    let sessions = session_options(|options| options.heartbeat = Duration::MAX);
    let lock = locks(server.options(&name).sessions(sessions)).mutex(&name);
    let wait = tokio::spawn(async move { lock.acquire().await });
    eventually("it waits", || async { wait.is_finished() || count_locks(&admin, &name).await > 1 }).await;
    guard.release().await.unwrap();
    within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_polls_if_the_server_rejects_every_wait() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let reject = "create sequence waits;\
        alter function pg_catalog.pg_advisory_lock(int8) rename to real_lock;\
        create function pg_catalog.pg_advisory_lock(int8) returns void security definer language plpgsql as \
        $$begin perform nextval('public.waits'); raise 'out of shared memory' using errcode='53200'; end$$";
    admin.batch_execute(reject).await.unwrap();
    let options = || options_for_port(server.port()).sessions(session_options(|options| options.heartbeat = TIMEOUT));
    let guard = locks(options()).mutex("name with a 64-bit key").acquire().await.unwrap();
    let mutex = locks(options()).mutex("name with a 64-bit key");
    let waiter = tokio::spawn(async move { mutex.try_acquire_for(TIMEOUT / 2).await });
    let is_rejected = || async { value(&admin, "select 1 from waits where last_value>1").await.is_some() };
    eventually("two waits are rejected", is_rejected).await;
    guard.release().await.unwrap();
    assert!(waiter.await.unwrap().unwrap().is_some(), "nobody holds the lock");
}

/// After 20 slices, the statement of a wait returns without the lock. Here, each slice takes 5 ms instead of 900.
#[tokio::test(flavor = "multi_thread")]
async fn wait_that_outlasts_its_statement_is_no_grant() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let sql = "select pg_advisory_lock(255);create sequence slices;\
               alter function pg_catalog.pg_advisory_lock(int8) rename to original;\
               create function pg_catalog.pg_advisory_lock(int8) returns void language sql set lock_timeout=5 \
               as $$select nextval('slices');select original($1)$$";
    admin.batch_execute(sql).await.unwrap();
    let mutex = locks(options_for_port(server.port())).with_physical_names().mutex("255");
    let wait = tokio::spawn(async move { mutex.acquire().await.unwrap() });
    eventually("the wait has taken several statements", || async {
        assert!(!wait.is_finished(), "the wait has ended beside the holder");
        value(&admin, "select 1 from slices where last_value>50").await.is_some()
    })
    .await;
    value(&admin, "select pg_advisory_unlock(255)").await;
    within("the waiter gets the lock", TIMEOUT, wait).await.unwrap().finish().await.unwrap();
}
