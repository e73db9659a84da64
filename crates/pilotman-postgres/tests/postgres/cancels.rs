//! Tests how cancel requests end a wait. The statement catches them, and its return must not pass for a grant.

use std::num::NonZeroU32;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use pilotman_core::{LockOptions, Locks, Primitive};
use pilotman_postgres::PostgresBackend;
use pilotman_testkit::proxy::{Proxy, Traffic, unframed};
use pilotman_testkit::servers::postgres::Postgres;
use pilotman_testkit::wait::{until, until_async, with_timeout};

use crate::common::{
    Server, TIMEOUT, client, count_locks, count_sessions, locks, ms, options_for_port, session_options, unique, value,
};

const PERMIT: Primitive = Primitive::Permit(NonZeroU32::MIN);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Canceller {
    Caller,
    Administrator,
}

#[tokio::test(flavor = "multi_thread")]
async fn cancelled_wait_is_no_grant_and_leaves_no_lock() {
    let modes = [
        (Primitive::Mutex, Primitive::Mutex),
        (Primitive::Write, Primitive::Read),
        (Primitive::Read, Primitive::Write),
        (PERMIT, PERMIT),
    ];
    for (held, wanted) in modes {
        // The first slice has a block of its own, and lasts 900 ms.
        tokio::join!(
            cancel_wait(held, wanted, 0, Canceller::Caller),
            cancel_wait(held, wanted, 0, Canceller::Administrator),
            cancel_wait(held, wanted, 1200, Canceller::Caller),
            cancel_wait(held, wanted, 1200, Canceller::Administrator),
        );
    }
}

async fn cancel_wait(held: Primitive, wanted: Primitive, after_millis: u64, canceller: Canceller) {
    let case = format!("{wanted:?}, cancelled by the {canceller:?} after {after_millis} ms");
    let server = Server::get();
    let admin = server.admin().await;
    let name = unique("cancel");
    let guard = locks(server.options("holder")).lock(&name, held).acquire().await.unwrap();
    let start_waiting = |locks: &Locks| {
        let lock = locks.lock(&name, wanted);
        tokio::spawn(async move { lock.acquire().await.unwrap() })
    };
    // The first waiter for a permit has the gate, so only the second waits in a statement.
    let first_name = unique("first");
    let first = (wanted == PERMIT).then(|| start_waiting(&locks(server.options(&first_name))));
    let has_gate = format!(
        "select 1 from pg_locks join pg_stat_activity using(pid) \
         where locktype='advisory' and mode='ExclusiveLock' and application_name='{first_name}'"
    );
    until_async("the gate is taken", async || first.is_none() || value(&admin, &has_gate).await.is_some()).await;

    let waiter = locks(server.options(&name));
    let wait = start_waiting(&waiter);
    let waiting = format!("from pg_stat_activity where application_name='{name}' and wait_event_type='Lock'");
    let until_row = async |sql: String| until_async(&case, async || value(&admin, &sql).await.is_some()).await;
    until_row(format!("select 1 {waiting}")).await;
    tokio::time::sleep(ms(after_millis)).await;

    if canceller == Canceller::Caller {
        wait.abort();
    } else {
        let now = value(&admin, "select now()").await.unwrap();
        until_row(format!("select pg_cancel_backend(pid) {waiting}")).await;
        until_row(format!("select 1 {waiting} and query_start>'{now}'")).await;
        assert!(!wait.is_finished(), "{case}: the wait has ended beside the holder");
        first.inspect(|first| first.abort());
        guard.finish().await.unwrap();
        with_timeout(&case, wait).await.unwrap().finish().await.unwrap();
    }
    until_async(&case, async || count_locks(&admin, &name).await == 0).await;
}

/// If a wait is granted just as it is cancelled, the request can hit any statement that is pipelined behind it.
#[tokio::test(flavor = "multi_thread")]
async fn cancel_behind_a_wait_causes_no_further_complaint() {
    let server = Postgres::start(&[]).unwrap();
    let admin = client(server.port()).await;
    let holder = locks(options_for_port(server.port()));
    let read_log = || std::fs::read_to_string(server.log()).unwrap();
    for statement in ["begin isolation level read committed;", "set local idle_in_transaction_session_timeout='"] {
        for is_dropped in [false, true] {
            let case = format!("before {statement:?}, dropped: {is_dropped}");
            let guard = holder.mutex("invoice").acquire().await.unwrap();
            let log_start = read_log().len();
            let proxy = cancel_once_before(statement, server.port());
            let waiter = locks(options_for_port(proxy.port()).application_name("waiter"));
            let mutex = waiter.mutex("invoice");
            let wait = tokio::spawn(async move { mutex.acquire().await });
            let waiting = "select 1 from pg_stat_activity where wait_event='advisory'";
            until_async(&case, async || value(&admin, waiting).await.is_some()).await;

            if is_dropped {
                wait.abort();
                let undone = "select 1 from pg_stat_activity where state='idle' and query like '%unlock_all()'";
                until_async(&case, async || value(&admin, undone).await.is_some()).await;
                guard.finish().await.unwrap();
            } else {
                guard.finish().await.unwrap();
                let granted = with_timeout(&case, wait).await.unwrap().unwrap();
                assert!(holder.mutex("invoice").try_acquire().await.unwrap().is_none(), "{case}");
                granted.finish().await.unwrap();
            }
            assert_eq!(count_locks(&admin, "waiter").await, 0, "{case}");
            waiter.close().await;
            until_async(&case, async || count_sessions(&admin, "waiter").await == 0).await;

            let log = read_log().split_off(log_start);
            let cancels = log.matches("ERROR:  canceling statement due to user request").count();
            let complaints = log.matches("ERROR:").count() + log.matches("WARNING:").count();
            assert!(cancels > 0 && complaints == cancels, "{case}:\n{log}");
        }
    }
}

/// Returns a proxy that makes a session cancel itself just before the first `statement`.
fn cancel_once_before(statement: &'static str, port: u16) -> Proxy {
    let has_cancelled = Arc::new(AtomicBool::new(false));
    let proxy = Proxy::rewriting(port, message_length, move || {
        let has_cancelled = has_cancelled.clone();
        move |traffic, _| {
            let Traffic::Request(message) = traffic else { return };
            let [b'Q', _, _, _, _, sql @ ..] = message.as_slice() else { return };
            let sql = String::from_utf8_lossy(sql);
            if sql.contains(statement) && !has_cancelled.swap(true, Ordering::SeqCst) {
                let cancel = "select pg_cancel_backend(pg_backend_pid()),pg_sleep(1)";
                let sql = sql.replace(statement, &format!("{cancel};{statement}"));
                let length = u32::try_from(4 + sql.len()).unwrap();
                *message = [b"Q".as_slice(), &length.to_be_bytes(), sql.as_bytes()].concat();
            }
        }
    });
    proxy.unwrap()
}

/// Splits off pipelined queries. No other message needs framing here.
fn message_length(bytes: &[u8]) -> Option<usize> {
    match bytes {
        [b'Q', rest @ ..] => rest.first_chunk().map(|length| 1 + u32::from_be_bytes(*length) as usize),
        _ => unframed(bytes),
    }
}

/// The client runs on the test's thread, so that the log of that thread is all of its log.
#[tokio::test]
async fn lost_cancel_requests_cause_one_warning() {
    const CANCEL_REQUEST: &[u8] = &[0, 0, 0, 16, 4, 210, 22, 46];
    let server = Server::get();
    let lost = Arc::new(AtomicUsize::new(0));
    let counter = lost.clone();
    let proxy = Proxy::rewriting(server.port(), unframed, move || {
        let lost = counter.clone();
        move |traffic, client| {
            let Traffic::Request(bytes) = traffic else { return };
            if bytes.starts_with(CANCEL_REQUEST) {
                lost.fetch_add(1, Ordering::SeqCst);
                bytes.clear();
                client.close();
            }
        }
    });
    let proxy = proxy.unwrap();
    let log = tempfile::NamedTempFile::new().unwrap();
    let _logging = pilotman_testkit::log_this_thread!(WARN, log.reopen().unwrap());

    let application = unique("lost");
    let sessions = session_options(|options| options.heartbeat = TIMEOUT);
    let backend =
        PostgresBackend::new(options_for_port(proxy.port()).application_name(&application).sessions(sessions));
    let waiter = Locks::builder(backend.unwrap()).options(LockOptions::default().operation_timeout(TIMEOUT));
    let waiter = waiter.runtime(tokio::runtime::Handle::current()).build();
    let names = [unique("a"), unique("b")];
    let _held = locks(server.options("holder")).acquire_all(&names).await.unwrap();
    let mutexes = names.iter().map(|name| waiter.mutex(name));
    let mut waits: tokio::task::JoinSet<_> = mutexes.map(|mutex| async move { mutex.acquire().await }).collect();
    let admin = server.admin().await;
    let sql =
        format!("select count(*) from pg_stat_activity where application_name='{application}' and query like 'do%'");
    until_async("both wait", async || value(&admin, &sql).await.unwrap() == "2").await;

    waits.shutdown().await;
    until("each wait has sent five requests", || lost.load(Ordering::SeqCst) >= 10).await;
    let log = std::fs::read_to_string(log.path()).unwrap();
    assert_eq!(log.matches("cancel requests get lost").count(), 1, "{log}");
}
