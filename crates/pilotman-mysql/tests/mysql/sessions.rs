//! Tests the session pool together with job records, tokens and logins.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pilotman_core::{JobOutcome, Locks, Primitive};
use pilotman_mysql::{MySqlBackend, SessionOptions};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Flow, Proxy};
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

/// Such an attempt would briefly take the lock. The caller's next attempt would then need a session to wait in.
#[tokio::test]
async fn attempt_that_timed_out_in_a_session_queue_is_not_sent() {
    let (proxy, mut sessions) = (Proxy::in_front_of(mariadb()).unwrap(), SessionOptions::default());
    // No heartbeat ends the stalled session during the test.
    (sessions.max_sessions, sessions.heartbeat) = (1, 10 * TIMEOUT);
    let locks = Locks::new(MySqlBackend::new(options(proxy.port()).sessions(sessions)).unwrap());
    until("a session is open", async || locks.check().await.is_ok()).await;
    locks.mutex(unique("first")).acquire().await.unwrap().release().await.unwrap();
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
