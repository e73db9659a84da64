//! Tests how readers and batches of attempts share the session pool.

use pilotman_core::Locks;
use pilotman_core::clock::ManualClock;
use pilotman_postgres::{PostgresBackend, Scope};

use crate::common::{
    Server, TIMEOUT, count_locks, count_sessions, eventually, locks, ms, session_options, unique, value, within,
};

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

#[tokio::test(flavor = "multi_thread")]
async fn reader_in_transaction_scope_is_woken_when_a_session_is_free() {
    let (server, name) = (Server::get(), unique("woken-reader"));
    let sessions = session_options(|options| options.max_sessions = 2);
    let backend = PostgresBackend::new(server.options(&name).scope(Scope::Transaction).sessions(sessions)).unwrap();
    // The clock stands still, so the client never polls.
    let full = Locks::builder(backend).clock(ManualClock::new()).build();
    let lock = full.rw_lock(&name);
    let _reader = lock.read().await.unwrap();
    let other = full.mutex(format!("{name}-other")).acquire().await.unwrap();
    let second = tokio::spawn(async move { lock.read().await });
    tokio::time::sleep(ms(100)).await;
    other.release().await.unwrap();
    within("the reader gets the session", TIMEOUT, second).await.unwrap().unwrap().release().await.unwrap();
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
