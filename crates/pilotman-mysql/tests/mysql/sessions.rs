//! Tests how the pool replaces sessions that hang or break.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Waker};
use std::time::Duration;

use pilotman_core::{JobOutcome, Locks, Primitive};
use pilotman_mysql::{MySqlBackend, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::mysql::PASSWORD;

use crate::common::{SqlSession, TIMEOUT, is_timeout, locks_with, mariadb, options, unique, until, with_timeout};

/// The job's record has to share the only session with the job's lock.
#[tokio::test]
async fn job_runs_although_all_sessions_have_holds() {
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 1;
    let locks = locks_with(options(mariadb()).sessions(sessions));
    let job = locks.mutex(unique("job")).job().at_least(Duration::from_secs(3600));
    assert!(matches!(job.run(|_| async {}).await.unwrap(), JobOutcome::Ran(())));
    assert!(!matches!(job.run(|_| async {}).await.unwrap(), JobOutcome::Ran(())));
}

/// Returns a client with one idle session behind a proxy. No heartbeat ends a stalled session during the test.
async fn behind_proxy(max_sessions: usize) -> (Proxy, Arc<MySqlBackend>, Locks) {
    let (proxy, mut sessions) = (Proxy::in_front_of(mariadb()).unwrap(), SessionOptions::default());
    (sessions.max_sessions, sessions.heartbeat) = (max_sessions, 10 * TIMEOUT);
    let backend = Arc::new(MySqlBackend::new(options(proxy.port()).sessions(sessions)).unwrap());
    let locks = Locks::builder_shared(backend.clone()).build();
    until("a session is open", async || locks.check().await.is_ok()).await;
    locks.mutex(unique("first")).acquire().await.unwrap().release().await.unwrap();
    (proxy, backend, locks)
}

/// Returns how many sessions are open while 30 free locks are held that were acquired concurrently.
async fn sessions_for_free_locks(backend: &MySqlBackend, locks: &Locks) -> usize {
    let mutexes = (0..30).map(|_| locks.mutex(unique("free")));
    let waits: Vec<_> = mutexes.map(|mutex| tokio::spawn(async move { mutex.acquire().await.unwrap() })).collect();
    let mut guards = Vec::new();
    for wait in waits {
        guards.push(with_timeout("it is free", wait).await.unwrap());
    }
    backend.open_sessions()
}

#[tokio::test]
async fn acquires_share_the_replacement_of_a_hung_session() {
    let (proxy, backend, locks) = behind_proxy(64).await;
    proxy.stall_existing();
    let count = sessions_for_free_locks(&backend, &locks).await;
    // Two are enough, unless the machine is so slow that the replacement seems hung too.
    assert!(count <= 5, "{count}");
}

#[tokio::test]
async fn acquires_share_the_replacement_of_broken_sessions() {
    let (proxy, backend, locks) = behind_proxy(64).await;
    // A query reserves its session, so concurrent queries open more.
    proxy.delay(Duration::from_millis(20), Duration::from_millis(20));
    until("three sessions are open", async || {
        let checks = tokio::join!(locks.check(), locks.check(), locks.check(), locks.check());
        checks.0.is_ok() && backend.open_sessions() >= 3
    })
    .await;
    proxy.pass().unwrap();
    proxy.cut(Cut::Close);
    let count = sessions_for_free_locks(&backend, &locks).await;
    assert!(count <= 5, "{count}");
}

/// Such an attempt would briefly take the lock. The caller's next attempt would then need a session to wait in.
#[tokio::test]
async fn attempt_that_timed_out_in_a_session_queue_is_not_sent() {
    let (proxy, _, locks) = behind_proxy(1).await;
    let (sent, queued) = (locks.mutex(unique("sent")), locks.mutex(unique("queued")).fenced().unwrap());
    proxy.replies(Flow::Hold);
    let bytes = proxy.request_bytes();
    let second = async {
        // Otherwise both attempts would share one request.
        until("the first attempt is sent", async || proxy.request_bytes() > bytes).await;
        queued.try_acquire().await
    };
    let (sent, attempt) = tokio::join!(sent.try_acquire(), second);
    assert!(is_timeout(&sent.unwrap_err()) && is_timeout(&attempt.unwrap_err()));
    proxy.pass().unwrap();
    // Closing waits for the commands in the queue.
    with_timeout("close returns", locks.close()).await;
    let inspection = locks_with(options(mariadb())).inspect(queued.name(), Primitive::Mutex).await.unwrap();
    assert_eq!(inspection.token, None);
}

/// The engine also drops and repeats attempts whose caller has stalled for two seconds.
#[tokio::test]
async fn acquires_need_no_sessions_to_outwait_their_dropped_attempts() {
    let ((proxy, backend, locks), mut admin) = (behind_proxy(64).await, SqlSession::admin(mariadb()).await);
    let mutexes: Vec<_> = (0..12).map(|_| locks.mutex(unique("again"))).collect();
    let mut attempts: Vec<_> = mutexes.iter().map(|mutex| Box::pin(mutex.acquire())).collect();
    // The delay keeps the answers from arriving during the only poll.
    proxy.delay(Duration::ZERO, Duration::from_millis(10));
    let polled: Vec<_> =
        attempts.iter_mut().map(|attempt| attempt.as_mut().poll(&mut Context::from_waker(Waker::noop()))).collect();
    // Best effort: on a slow machine, the engine abandons the attempts first.
    let granted = until("it is granted", async || admin.holder(mutexes[11].name()).await.is_some());
    let _ = tokio::time::timeout(Duration::from_secs(2), granted).await;
    proxy.stall_existing();
    proxy.pass().unwrap();
    drop((attempts, polled));
    let waits: Vec<_> = mutexes.into_iter().map(|mutex| tokio::spawn(async move { mutex.acquire().await })).collect();
    // Long enough for each acquire to open a session.
    tokio::time::sleep(Duration::from_secs(1)).await;
    proxy.resume_existing();
    for wait in waits {
        with_timeout("it is free", wait).await.unwrap().unwrap().release().await.unwrap();
    }
    assert!(backend.open_sessions() <= 5, "{}", backend.open_sessions());
}

#[tokio::test]
async fn query_that_times_out_has_advice() {
    keep_defaults();
    let (proxy, mut sessions) = (Proxy::in_front_of(mariadb()).unwrap(), SessionOptions::default());
    sessions.heartbeat = Duration::from_millis(500);
    let locks = locks_with(options(proxy.port()).sessions(sessions));
    // The first query opens a session, and a later one finds it stalled.
    until("a query fails with advice", async || {
        proxy.stall_existing();
        locks.check().await.is_err_and(|error| error.to_string().contains("raise heartbeat"))
    })
    .await;
}

/// More failed logins could make the server lock the account.
#[tokio::test]
async fn ending_a_session_stops_after_a_refused_login() {
    let (wrong_reads, name) = (Arc::new(AtomicUsize::new(0)), unique("refused"));
    let (change_password, is_changed) = tokio::sync::watch::channel(false);
    let counter = wrong_reads.clone();
    let locks = locks_with(options(mariadb()).password_from(move || {
        if !*is_changed.borrow() {
            return Ok(PASSWORD.to_owned());
        }
        counter.fetch_add(1, Ordering::SeqCst);
        Ok("wrong".to_owned())
    }));
    let guard = locks.mutex(&name).acquire().await.unwrap();
    change_password.send_replace(true);
    SqlSession::admin(mariadb()).await.kill_holder(&name).await;
    with_timeout("the loss is reported", guard.lost()).await;
    // Each refused login is repeated once.
    until("the login is refused", async || wrong_reads.load(Ordering::SeqCst) >= 2).await;
    // Long enough for two retries.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(wrong_reads.load(Ordering::SeqCst), 2);
}

/// The attempt on the silent session is abandoned only when that session ends, which takes a heartbeat.
#[tokio::test]
async fn waiter_notices_a_release_while_its_earlier_attempt_hangs() {
    let ((proxy, backend, locks), name) = (behind_proxy(64).await, unique("released"));
    let guard = locks_with(options(mariadb())).mutex(&name).acquire().await.unwrap();
    proxy.stall_existing();
    let wait = tokio::spawn(async move { locks.mutex(name).acquire().await });
    until("a second session is open", async || backend.open_sessions() >= 2).await;
    // Long enough for the attempt on the second session.
    tokio::time::sleep(Duration::from_secs(1)).await;
    guard.release().await.unwrap();
    with_timeout("the waiter gets the lock", wait).await.unwrap().unwrap().release().await.unwrap();
}
