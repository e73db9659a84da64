//! Tests killed sessions, hanging servers, and waits that are dropped at the worst moment.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::{ErrorKind, HoldState, LockOptions, Locks, Release};
use pilotman_postgres::{PostgresBackend, Scope};
use pilotman_testkit::proxy::{Cut, Flow, Proxy, Traffic, unframed};
use pilotman_testkit::servers::postgres::Postgres as Cluster;

use crate::common::{
    Server, TIMEOUT, client, count_locks, count_sessions, eventually, locks, ms, options_for_port, session_options,
    terminate_sessions, unique, value, within,
};

const HEARTBEAT: Duration = Duration::from_millis(2000);

fn with_short_heartbeat(postgres: pilotman_postgres::Postgres) -> pilotman_postgres::Postgres {
    postgres.sessions(session_options(|options| options.heartbeat = HEARTBEAT))
}

/// A batch of attempts has the time limit of one statement, so it must not need a round trip per attempt.
#[tokio::test(flavor = "multi_thread")]
async fn many_attempts_over_a_slow_link_lose_no_hold_under_load() {
    let (server, name) = (Server::get(), unique("far"));
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let locks = locks(with_short_heartbeat(options_for_port(proxy.port())));
    let held = locks.mutex(&name).acquire().await.unwrap();
    proxy.delay(ms(50), ms(50));
    let attempts: Vec<_> = (0..30)
        .map(|nth| {
            let semaphore = locks.semaphore(format!("{name}-{nth}"), 2);
            tokio::spawn(async move { semaphore.try_acquire().await })
        })
        .collect();
    for attempt in attempts {
        assert!(attempt.await.unwrap().unwrap().is_some());
    }
    assert_eq!(held.state(), HoldState::Held);
}

#[tokio::test(flavor = "multi_thread")]
async fn short_stall_loses_nothing() {
    let mut server = Cluster::start(&[]).unwrap();
    let locks =
        locks(options_for_port(server.port()).sessions(session_options(|options| options.heartbeat = ms(4000))));
    let guard = locks.mutex("m").acquire().await.unwrap();
    tokio::time::sleep(ms(1500)).await;
    server.freeze().unwrap();
    tokio::time::sleep(ms(1000)).await;
    server.thaw().unwrap();
    tokio::time::sleep(ms(500)).await;
    assert_eq!(guard.state(), HoldState::Held);
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}

/// When this process resumes, the ping's timeout has passed. But the answer has arrived too, and is only waiting to be
/// read.
#[test]
fn pause_of_the_process_loses_nothing() {
    let server = Server::get();
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let heartbeat = ms(2000);
    let options = server.options("paused").sessions(session_options(|options| options.heartbeat = heartbeat));
    let locks = Locks::builder(PostgresBackend::new(options).unwrap()).runtime(runtime.handle().clone()).build();
    runtime.block_on(eventually("a session is open", || async { locks.check().await.is_ok() }));
    let guard = runtime.block_on(locks.mutex(unique("paused")).acquire()).unwrap();
    // Block the only thread during the session's ping, for longer than the ping's timeout.
    std::thread::sleep(heartbeat / 2 - ms(20));
    for _ in 0..40 {
        runtime.spawn(async { std::thread::sleep(ms(1)) });
    }
    runtime.spawn(async { std::thread::sleep(ms(2200)) });
    std::thread::sleep(ms(2800));
    assert_eq!(guard.state(), HoldState::Held);
}

/// A server or its directory service may lock an account after a few refused logins.
#[tokio::test(flavor = "multi_thread")]
async fn refused_login_is_not_repeated_to_end_a_broken_session() {
    let server = Cluster::start(&[]).unwrap();
    server.sql("create role app login password 'old'").unwrap();
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let locks = locks(options_for_port(proxy.port()).user("app").password("old"));
    let guard = locks.mutex("m").try_acquire().await.unwrap().unwrap();
    server.sql("alter role app password 'new'").unwrap();
    proxy.cut(Cut::Reset);
    within("the loss is reported", TIMEOUT, guard.lost()).await;
    let refusals = || std::fs::read_to_string(server.log()).unwrap().matches("password authentication failed").count();
    eventually("a login is refused", || async { refusals() > 0 }).await;
    // Long enough for two more tries.
    tokio::time::sleep(ms(1200)).await;
    assert_eq!(refusals(), 1);
}

/// A dropped wait leaves no lock and no unusable session.
#[tokio::test(flavor = "multi_thread")]
async fn waits_dropped_around_the_grant_leave_nothing() {
    let (server, name) = (Server::get(), unique("given-up"));
    let (holder, waiter) = (locks(server.options("holder")), locks(server.options(&name)));
    let admin = server.admin().await;
    for round in 0..60u64 {
        let guard = holder.mutex(&name).acquire().await.unwrap();
        let lock = waiter.mutex(&name);
        let wait = tokio::spawn(async move { lock.acquire().await.map(drop) });
        tokio::time::sleep(ms(5 + round % 10)).await;
        let release = tokio::spawn(guard.release());
        tokio::time::sleep(Duration::from_micros(round * 37 % 3000)).await;
        wait.abort();
        release.await.unwrap().unwrap();
        let next = within("it is free", TIMEOUT, holder.mutex(&name).acquire()).await.unwrap();
        next.release().await.unwrap();
    }
    eventually("nothing is locked", || async { count_locks(&admin, &name).await == 0 }).await;
    assert!(count_sessions(&admin, &name).await <= 3, "sessions are reused");
}

/// A killed session sends no notification, so the first waiter must find the free permit by polling.
#[tokio::test(flavor = "multi_thread")]
async fn waiter_gets_the_permit_of_a_killed_session() {
    let (server, name) = (Server::get(), unique("found"));
    let admin = server.admin().await;
    let (holder, waiter) = (locks(server.options(&name)), locks(server.options("waiter")));
    let _permit = holder.semaphore(&name, 1).acquire().await.unwrap();
    let lock = waiter.semaphore(&name, 1);
    let wait = tokio::spawn(async move { lock.acquire().await });
    tokio::time::sleep(ms(300)).await;
    terminate_sessions(&admin, &name).await;
    within("it is found", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
}

/// Clients with different numbers of permits count each other's holds. Each compares the total with its own limit.
#[tokio::test(flavor = "multi_thread")]
async fn caller_gets_no_permit_while_the_holders_reach_its_limit() {
    let (server, name) = (Server::get(), unique("numbers"));
    let locks = locks(server.options("numbers"));
    let mut held_permits = Vec::new();
    for _ in 0..5 {
        held_permits.push(locks.semaphore(&name, 5).try_acquire().await.unwrap().expect("five are free"));
    }
    assert!(locks.semaphore(&name, 5).try_acquire().await.unwrap().is_none());
    assert!(locks.semaphore(&name, 2).try_acquire().await.unwrap().is_none(), "five holders exceed a limit of two");
    for held in [4, 3, 2] {
        held_permits.remove(0).release().await.unwrap();
        let more = locks.semaphore(&name, 2).try_acquire().await.unwrap();
        assert!(more.is_none(), "{held} permits are held, which reaches a limit of two");
    }
    held_permits.remove(0).release().await.unwrap();
    locks.semaphore(&name, 2).try_acquire().await.unwrap().expect("only one is still held").release().await.unwrap();
    for permit in held_permits {
        permit.release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_for_a_permit_replaces_its_silent_connection() {
    let (server, name) = (Server::get(), unique("gate"));
    let (admin, proxy) = (server.admin().await, Proxy::in_front_of(server.port()).unwrap());
    let (holder, waiter) = (
        locks(server.options("holder")),
        locks(with_short_heartbeat(options_for_port(proxy.port()).application_name(&name))),
    );
    let guard = holder.semaphore(&name, 1).acquire().await.unwrap();
    let lock = waiter.semaphore(&name, 1);
    let wait = tokio::spawn(async move { lock.acquire().await });
    let polls = format!(
        "select 1 from pg_stat_activity where application_name='{name}' and query like '%/select array(select i %'"
    );
    eventually("the waiter polls for a permit", || async { value(&admin, &polls).await.is_some() }).await;
    proxy.stall_existing();
    guard.release().await.unwrap();
    within("the permit is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_ends_its_session_if_the_token_query_hangs() {
    let server = Cluster::start(&[]).unwrap();
    let (admin, blocker) = (client(server.port()).await, client(server.port()).await);
    let (holder, waiter) =
        (locks(options_for_port(server.port())), locks(with_short_heartbeat(options_for_port(server.port()))));
    let guard = holder.mutex("m").fenced().unwrap().acquire().await.unwrap();
    let lock = waiter.mutex("m").fenced().unwrap();
    let wait = tokio::spawn(async move { lock.acquire().await });
    let waiting = "select pid from pg_stat_activity where state='active' and query like 'do $pilotman$%'";
    eventually("the wait begins", || async { value(&admin, waiting).await.is_some() }).await;
    let waiter_locks_query = format!("select 1 from pg_locks where pid={}", value(&admin, waiting).await.unwrap());
    // This transaction blocks `nextval`.
    blocker.batch_execute("begin;alter sequence pilotman_fencing_token cache 1").await.unwrap();
    guard.release().await.unwrap();
    eventually("the session frees the lock", || async { value(&admin, &waiter_locks_query).await.is_none() }).await;
    wait.abort();
}

/// Depending on the number of free entries, an attempt for a permit fails before or after the grant.
#[tokio::test(flavor = "multi_thread")]
async fn holds_survive_a_full_lock_table() {
    let server = Cluster::start(&["autovacuum=off"]).unwrap();
    let admin = client(server.port()).await;
    let [ours, theirs] = ["full", "other"].map(|name| locks(options_for_port(server.port()).application_name(name)));
    let fill_except = async |free: u32| {
        admin.batch_execute("select count(pg_advisory_lock(i)) from generate_series(1,1e7::int) i").await.unwrap_err();
        admin.batch_execute(&format!("select pg_advisory_unlock(i) from generate_series(1,{free}) i")).await.unwrap();
    };
    let (semaphore, rw_lock) = (ours.semaphore("s", 2), ours.rw_lock("rw"));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let _others = (semaphore.acquire().await.unwrap(), rw_lock.read().await.unwrap());
    for free in 0..3 {
        fill_except(free).await;
        let attempts = (semaphore.try_acquire().await, rw_lock.try_read().await);
        assert!(free > 0 || attempts.0.is_err() && attempts.1.is_err(), "{attempts:?}");
        admin.batch_execute("select pg_advisory_unlock_all()").await.unwrap();
        drop(attempts);
        assert_eq!(guard.state(), HoldState::Held, "{free} free entries");
        eventually("only the three holds are left", || async { count_locks(&admin, "full").await == 3 }).await;
    }
    // Notifying a waiter needs entries too.
    let permit = ours.semaphore("one", 1).acquire().await.unwrap();
    let waiter = tokio::spawn(async move { theirs.semaphore("one", 1).acquire().await.map(drop) });
    let polls =
        "select 1 from pg_stat_activity where application_name='other' and query like '%/select array(select i %'";
    eventually("the waiter has the gate", || async { value(&admin, polls).await.is_some() }).await;
    fill_except(0).await;
    let released = permit.release().await.unwrap();
    assert!(matches!(released, Release::Released), "{released:?}");
    assert_eq!(guard.state(), HoldState::Held);
    waiter.abort();
}

/// The server commits notifications one at a time, so one that waits for a missing standby blocks all others.
#[tokio::test(flavor = "multi_thread")]
async fn holds_survive_a_blocked_notification() {
    let server = Cluster::start(&["synchronous_standby_names=missing", "synchronous_commit=local"]).unwrap();
    let (admin, application) = (client(server.port()).await, client(server.port()).await);
    let [ours, theirs] = ["ours", "other"].map(|name| locks(options_for_port(server.port()).application_name(name)));
    let guard = ours.mutex("m").acquire().await.unwrap();
    let permit = ours.semaphore("one", 1).acquire().await.unwrap();
    let waiter = tokio::spawn(async move { theirs.semaphore("one", 1).acquire().await.map(drop) });
    let sql = "set synchronous_commit=on;create table orders();notify orders";
    tokio::spawn(async move { application.batch_execute(sql).await });
    for state in ["application_name='other' and query like '%/select array(select i %'", "wait_event='SyncRep'"] {
        let sql = format!("select 1 from pg_stat_activity where {state}");
        eventually(state, || async { value(&admin, &sql).await.is_some() }).await;
    }
    let released = permit.release().await;
    assert!(matches!(released, Ok(Release::Released)), "{released:?}");
    within("the permit is acquired", TIMEOUT, waiter).await.unwrap().unwrap();
    assert!(matches!(guard.release().await, Ok(Release::Released)));
}

#[test]
fn hold_is_lost_when_its_runtime_shuts_down() {
    let (server, name) = (Server::get(), unique("runtime"));
    let (outer, inner) = (tokio::runtime::Runtime::new().unwrap(), tokio::runtime::Runtime::new().unwrap());
    let backend = PostgresBackend::new(server.options(&name)).unwrap();
    let first = Locks::builder(backend).runtime(inner.handle().clone()).build();
    let guard = outer.block_on(first.mutex(&name).acquire()).unwrap();
    inner.shutdown_timeout(Duration::from_secs(2));
    outer.block_on(async {
        let second = locks(server.options("second"));
        let second = within("it is free", TIMEOUT, second.mutex(&name).acquire()).await.unwrap();
        assert_eq!(guard.state(), HoldState::Lost, "another client holds the lock now");
        second.release().await.unwrap();
    });
}

/// Starts a proxy that closes the connection right after it forwards a grant.
fn start_closing_proxy(server_port: u16) -> Proxy {
    const READY_FOR_QUERY: &[u8] = b"Z\0\0\0\x05I";
    let proxy = Proxy::rewriting(server_port, unframed, || {
        let mut has_asked = false;
        move |traffic, client| match traffic {
            Traffic::Request(bytes) => has_asked |= String::from_utf8_lossy(bytes).contains("pg_try_advisory_lock"),
            Traffic::Reply(bytes) if has_asked && bytes.ends_with(READY_FOR_QUERY) => {
                client.send(&std::mem::take(bytes));
                client.close();
            }
            _ => {}
        }
    });
    proxy.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn loss_right_after_the_grant_is_reported() {
    let (server, name) = (Server::get(), unique("right-after"));
    let proxy = start_closing_proxy(server.port());
    let mut grants = 0;
    for round in 0..20 {
        // Without a scope, a request to the lock table would follow the grant.
        let locks = locks(options_for_port(proxy.port()).application_name(&name).scope(Scope::Session));
        // If the connection closes before the grant is read, the attempt fails.
        let Ok(Some(guard)) = locks.mutex(format!("{name}{round}")).try_acquire().await else { continue };
        grants += 1;
        within("the loss is reported", TIMEOUT, guard.lost()).await;
    }
    assert!(grants > 0, "the connection always closed before the grant was read");
}

/// Starts a proxy that accepts the first cancel request, but doesn't forward it.
fn start_proxy_that_loses_a_cancel(server_port: u16) -> (Proxy, Arc<AtomicUsize>) {
    const CANCEL_REQUEST: &[u8] = &[0, 0, 0, 16, 4, 210, 22, 46];
    let cancels = Arc::new(AtomicUsize::new(0));
    let counter = cancels.clone();
    let proxy = Proxy::rewriting(server_port, unframed, move || {
        let cancels = counter.clone();
        move |traffic, client| {
            let Traffic::Request(bytes) = traffic else { return };
            if bytes.starts_with(CANCEL_REQUEST) && cancels.fetch_add(1, Ordering::SeqCst) == 0 {
                bytes.clear();
                client.close();
            }
        }
    });
    (proxy.unwrap(), cancels)
}

/// The server loses a cancel request that arrives just as a slice of the wait times out.
#[tokio::test(flavor = "multi_thread")]
async fn wait_ends_although_a_cancel_request_is_lost() {
    let (server, name) = (Server::get(), unique("lost-cancel"));
    let (proxy, cancels) = start_proxy_that_loses_a_cancel(server.port());
    let admin = server.admin().await;
    let holder = locks(server.options("holder"));
    let guard = holder.mutex(&name).acquire().await.unwrap();
    // After a heartbeat, the client would give up the whole session.
    let patient = session_options(|options| options.heartbeat = Duration::from_secs(3600));
    let waiter = locks(options_for_port(proxy.port()).application_name(&name).sessions(patient));
    let has_session = async |condition: &str| {
        let sql = format!("select 1 from pg_stat_activity where application_name='{name}' and {condition}");
        value(&admin, &sql).await.is_some()
    };

    let mutex = waiter.mutex(&name);
    let wait = tokio::spawn(async move { mutex.acquire().await });
    eventually("it waits", || has_session("wait_event_type='Lock'")).await;
    wait.abort();

    // A wait also returns to the client after some slices, so its end alone would prove nothing.
    eventually("the request is repeated", || async { cancels.load(Ordering::SeqCst) > 1 }).await;
    eventually("the wait has ended", || async { !has_session("state<>'idle'").await }).await;
    assert!(has_session("true").await, "the session is kept");
    guard.release().await.unwrap();
}

/// Otherwise the server would free the locks of a holder that is cut off, before the holder knows.
#[tokio::test(flavor = "multi_thread")]
async fn server_bears_with_a_silent_client_for_two_heartbeats_and_ten_seconds() {
    let server = Cluster::start(&["log_statement=all"]).unwrap();
    for (heartbeat, interval, timeout) in [(5, 5, 25_000), (30, 20, 70_000), (u64::MAX, 32_767, i32::MAX)] {
        let sessions = session_options(|options| options.heartbeat = Duration::from_secs(heartbeat));
        let locks = locks(options_for_port(server.port()).sessions(sessions));
        locks.mutex("m").acquire().await.unwrap().finish().await.unwrap();
        let log = std::fs::read_to_string(server.log()).unwrap();
        let settings = format!("interval={interval};set tcp_keepalives_count=3;set tcp_user_timeout={timeout}");
        assert!(log.contains(&settings) && !log.contains("setsockopt"), "{log}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_is_lost_with_its_table() {
    let server = Server::get();
    let table = format!("dropped_{}", pilotman_testkit::unique());
    let backend = server.options("dropped").scope(Scope::Lease).lock_table(&table).unwrap().into_backend().unwrap();
    let locks = Locks::builder_shared(backend).options(LockOptions::default().operation_timeout(TIMEOUT)).build();
    let guard = locks.mutex("m").acquire().await.unwrap();
    value(&server.admin().await, &format!("drop table {table}")).await;
    assert_eq!(guard.finish().await.expect_err("the loss went unnoticed").kind(), ErrorKind::Lost);
}

/// The row then shows neither the hold nor the write that has ended it.
#[tokio::test(flavor = "multi_thread")]
async fn release_of_a_lease_is_no_loss_if_its_connection_breaks_and_a_rival_follows() {
    let (server, name) = (Server::get(), unique("followed"));
    let proxy = Proxy::in_front_of(server.port()).unwrap();
    let [ours, theirs] = [proxy.port(), server.port()].map(|port| {
        let backend = options_for_port(port).scope(Scope::Lease).into_backend().unwrap();
        Locks::builder_shared(backend).options(LockOptions::default().operation_timeout(TIMEOUT)).build().mutex(&name)
    });
    let guard = ours.lease(Duration::from_secs(3600)).acquire().await.unwrap();
    proxy.replies(Flow::Drop);
    let rival = async {
        let guard = theirs.acquire_timeout(TIMEOUT).await.unwrap();
        proxy.replies(Flow::Pass);
        proxy.cut(Cut::Reset);
        guard
    };
    let (release, _rivals_guard) = tokio::join!(guard.release(), rival);
    assert_eq!(release.unwrap(), Release::Released);
}

/// The server would grant the session a permit that it already holds.
#[tokio::test(flavor = "multi_thread")]
async fn permit_still_counts_after_its_session_releases_another() {
    let (server, name) = (Server::get(), unique("pair"));
    let [ours, theirs] = ["ours", "theirs"].map(|client| locks(server.options(client)).semaphore(&name, 2));
    let _kept = ours.try_acquire().await.unwrap().unwrap();
    ours.try_acquire().await.unwrap().unwrap().release().await.unwrap();
    let _other = theirs.try_acquire().await.unwrap().unwrap();
    assert!(ours.try_acquire().await.unwrap().is_none(), "two permits have three holders");
}
