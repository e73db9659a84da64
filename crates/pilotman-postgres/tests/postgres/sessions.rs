//! Tests how holds and waits share the session pool.

use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_postgres::{Postgres, PostgresBackend, Scope};

use crate::common::{
    Server, TIMEOUT, count_locks, count_sessions, eventually, locks, ms, session_options, unique, value, within,
};

#[tokio::test(flavor = "multi_thread")]
async fn thousand_holds_need_at_most_two_sessions() {
    let (server, name) = (Server::get(), unique("thousand"));
    let (admin, locks) = (server.admin().await, locks(server.options(&name)));
    let mut guards = Vec::new();
    for nth in 0..1000 {
        guards.push(locks.mutex(format!("{name}-{nth}")).acquire().await.unwrap());
    }
    assert!(count_sessions(&admin, &name).await <= 2);
    assert_eq!(count_locks(&admin, &name).await, 1000);
    drop(guards);
    locks.close().await;
    eventually("all are released", || async { count_locks(&admin, &name).await == 0 }).await;
    eventually("all sessions are closed", || async { count_sessions(&admin, &name).await == 0 }).await;
}

/// Readers of one process share a session, until a writer waits.
#[tokio::test(flavor = "multi_thread")]
async fn readers_share_a_session_and_let_a_waiting_writer_go_first() {
    let (server, name) = (Server::get(), unique("readers"));
    let admin = server.admin().await;
    let (readers, writer) = (locks(server.options(&name)), locks(server.options("writer")));
    let mut guards = Vec::new();
    for _ in 0..20 {
        // A slow wait would open a second session to probe the server.
        guards.push(readers.rw_lock(&name).try_read().await.unwrap().unwrap());
    }
    assert_eq!(count_sessions(&admin, &name).await, 1);
    let lock = writer.rw_lock(&name);
    let wait = tokio::spawn(async move { lock.write().await });
    let sql = "select 1 from pg_stat_activity where application_name='writer' and wait_event='advisory'";
    eventually("the writer waits", || async { value(&admin, sql).await.is_some() }).await;
    assert!(readers.rw_lock(&name).try_read().await.unwrap().is_none(), "a new reader overtook the writer");
    drop(guards);
    within("the writer gets the lock", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
    readers.rw_lock(&name).read().await.unwrap().release().await.unwrap();
}

/// Waits beyond `max_waiting` queue in the process, and all get their locks.
#[tokio::test(flavor = "multi_thread")]
async fn waits_beyond_the_limit_queue_locally() {
    let (server, name) = (Server::get(), unique("bound"));
    let admin = server.admin().await;
    let holder = locks(server.options("holder"));
    let limited = locks(server.options(&name).sessions(session_options(|options| options.max_waiting = 3)));
    let names: Vec<_> = (0..10).map(|nth| format!("{name}-{nth}")).collect();
    let mut held = Vec::new();
    let mut waits = Vec::new();
    for name in &names {
        held.push(holder.mutex(name).acquire().await.unwrap());
        let lock = limited.mutex(name);
        waits.push(tokio::spawn(async move { lock.acquire().await }));
    }
    tokio::time::sleep(ms(500)).await;
    assert!(count_sessions(&admin, &name).await <= 4, "expected at most three waiting sessions and one for polling");
    // Release the last lock first: the waits on the server must not block those that are queued in the process.
    while let (Some(guard), Some(wait)) = (held.pop(), waits.pop()) {
        guard.release().await.unwrap();
        within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
    }
}

/// Returns a client whose clock stands still, so that it never polls.
fn without_polls(options: Postgres, max_sessions: usize) -> Locks {
    let options = options.sessions(session_options(|options| options.max_sessions = max_sessions));
    Locks::builder(PostgresBackend::new(options).unwrap()).clock(ManualClock::new()).build()
}

#[tokio::test(flavor = "multi_thread")]
async fn waiter_is_woken_when_a_session_can_take_its_attempt() {
    let (server, name) = (Server::get(), unique("woken"));
    let (admin, full) = (server.admin().await, without_polls(server.options(&name), 1));
    let taken = locks(server.options("holder")).mutex(&name).acquire().await.unwrap();
    let (contended, free) = (full.mutex(&name), full.mutex(format!("{name}-free")));
    let contended = tokio::spawn(async move { contended.acquire().await });
    let sql = format!("select 1 from pg_stat_activity where application_name='{name}' and wait_event='advisory'");
    eventually("the only session waits", || async { value(&admin, &sql).await.is_some() }).await;
    let free = tokio::spawn(async move { free.acquire().await });
    tokio::time::sleep(ms(100)).await;
    taken.release().await.unwrap();
    let _guard = within("the wait is granted", TIMEOUT, contended).await.unwrap().unwrap();
    within("the session is shared", TIMEOUT, free).await.unwrap().unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn reader_in_transaction_scope_is_woken_when_a_session_is_free() {
    let (server, name) = (Server::get(), unique("woken-reader"));
    let full = without_polls(server.options(&name).scope(Scope::Transaction), 2);
    let lock = full.rw_lock(&name);
    let _reader = lock.read().await.unwrap();
    let other = full.mutex(format!("{name}-other")).acquire().await.unwrap();
    let second = tokio::spawn(async move { lock.read().await });
    tokio::time::sleep(ms(100)).await;
    other.release().await.unwrap();
    within("the reader gets the session", TIMEOUT, second).await.unwrap().unwrap().release().await.unwrap();
}

/// Sessions without holds are closed after a while, except for the minimum number that the pool keeps open (`warm`).
#[tokio::test(flavor = "multi_thread")]
async fn idle_sessions_are_closed_except_the_warm_ones() {
    let (server, name) = (Server::get(), unique("idle"));
    let (admin, holder) = (server.admin().await, locks(server.options("holder")));
    let locks = locks(server.options(&name).sessions(session_options(|options| options.idle = ms(300))));
    let guards = [
        holder.mutex(format!("{name}-a")).acquire().await.unwrap(),
        holder.mutex(format!("{name}-b")).acquire().await.unwrap(),
    ];
    for suffix in ["a", "b"] {
        assert!(locks.mutex(format!("{name}-{suffix}")).try_acquire().await.unwrap().is_none());
    }
    let waits: Vec<_> = ["a", "b"]
        .map(|suffix| locks.mutex(format!("{name}-{suffix}")))
        .map(|lock| tokio::spawn(async move { lock.acquire().await }))
        .into();
    eventually("two wait", || async { count_sessions(&admin, &name).await >= 2 }).await;
    for guard in guards {
        guard.release().await.unwrap();
    }
    for wait in waits {
        within("the lock is acquired", TIMEOUT, wait).await.unwrap().unwrap().release().await.unwrap();
    }
    eventually("one is left", || async { count_sessions(&admin, &name).await == 1 }).await;
    tokio::time::sleep(ms(700)).await;
    assert_eq!(count_sessions(&admin, &name).await, 1, "the warm session must stay open");
}

#[tokio::test(flavor = "multi_thread")]
async fn prepared_and_batched_attempts_each_get_their_own_result() {
    let (server, name) = (Server::get(), unique("batch"));
    let (admin, ours) = (server.admin().await, locks(server.options(&name)));
    let holder = locks(server.options("holder"));
    // Alternate between 64-bit keys and pairs of 32-bit keys.
    let name_of = |nth: u32| match nth % 2 {
        0 => format!("{name}-{nth}"),
        _ => format!("{:08x},{:08x}", std::process::id(), !nth),
    };
    let mut held = Vec::new();
    for nth in (0..60).step_by(3) {
        held.push(holder.mutex(name_of(nth)).acquire().await.unwrap());
    }
    let check = async |nth: u32| {
        let guard = ours.mutex(name_of(nth)).try_acquire().await.unwrap();
        assert_eq!(guard.is_none(), nth.is_multiple_of(3), "{nth}");
        if let Some(guard) = guard {
            assert_eq!(guard.release().await.unwrap(), pilotman_core::Release::Released);
        }
    };
    for nth in 0..12 {
        check(nth).await;
    }
    let sql = format!("select query from pg_stat_activity where application_name='{name}' and query like '%$1%'");
    assert!(value(&admin, &sql).await.is_some(), "the release did not use a prepared statement");
    // A session sends its first batches as plain SQL, and uses a prepared statement for the later ones.
    let sql = format!("{sql} and query like '%unnest%'");
    for round in 0.. {
        futures_util::future::join_all((0..60).map(&check)).await;
        assert_eq!(count_locks(&admin, &name).await, 0);
        if round >= 4 && value(&admin, &sql).await.is_some() {
            break;
        }
        assert!(round < 200, "no batch used a prepared statement");
    }
}

#[test]
fn caller_whose_runtime_stops_during_a_request_delays_nobody() {
    let (server, name) = (Server::get(), unique("blocked"));
    let locks = locks(server.options(&name).sessions(session_options(|options| options.max_sessions = 1)));
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (blocked, mutex) = (runtime(), locks.mutex(format!("{name}-sent")));
    let held = blocked.block_on(locks.mutex(&name).acquire()).unwrap();
    let mut attempt = Box::pin(mutex.acquire());
    drop(blocked.block_on(async { futures_util::FutureExt::now_or_never(&mut attempt) }));
    let acquire_and_release =
        async || locks.mutex(format!("{name}-other")).acquire().await.unwrap().release().await.unwrap();
    runtime().block_on(within("locks work while a runtime is blocked", TIMEOUT, acquire_and_release()));
    drop(blocked);
    runtime().block_on(within("locks work after a runtime is dropped", TIMEOUT, acquire_and_release()));
    assert_eq!(runtime().block_on(held.release()).unwrap(), pilotman_core::Release::Released);
}
