//! Tests that a failed acquire cleans up before it returns, because its caller might exit immediately.

use std::time::Duration;

use crate::common::{RecordFault, Scripted, TIMEOUT, poll_once, with_timeout};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Error, ErrorKind, Locks};

/// Returns locks on a scripted backend, the script that injects its failures, and another client of the same namespace.
fn locks(namespace: &str) -> (Locks, std::sync::Arc<crate::common::Script>, Locks) {
    let (backend, script) = Scripted::remote_shared(namespace);
    (Locks::new(backend), script, Locks::new(MemoryBackend::shared(namespace)))
}

async fn assert_free(other_client: &Locks, name: &str) {
    assert!(other_client.mutex(name).try_acquire().await.unwrap().is_some(), "{name} is still held");
}

#[tokio::test]
async fn failed_acquire_all_releases_its_locks_before_returning() {
    let (locks, script, other_client) = locks("one of several");
    script.refuse("c");
    script.delay_releases(Duration::from_millis(50));
    for _ in 0..10 {
        assert_eq!(locks.acquire_all(["a", "b", "c"]).await.unwrap_err().kind(), ErrorKind::Misconfigured);
        assert_free(&other_client, "a").await;
        assert_free(&other_client, "b").await;
    }
}

#[tokio::test]
async fn failed_attempt_is_abandoned_before_returning() {
    let (locks, script, other_client) = locks("without a token");
    for _ in 0..10 {
        script.drop_next_reply();
        locks.mutex("a").try_acquire().await.unwrap_err();
        assert_free(&other_client, "a").await;
        script.drop_next_reply();
        locks.mutex("a").acquire().await.unwrap_err();
        assert_free(&other_client, "a").await;
    }
}

#[tokio::test]
async fn failed_local_attempt_is_abandoned_before_returning() {
    let (backend, script) = Scripted::local();
    let locks = Locks::new(backend);
    script.drop_next_reply();
    locks.mutex("a").try_acquire().await.unwrap_err();
    assert_eq!(script.log().last(), Some(&"abandon"));
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_some());
}

#[tokio::test]
async fn failed_hand_off_falls_back_to_a_new_attempt() {
    let (locks, script, other_client) = locks("hand-off without a token");
    let mutex = locks.mutex("a");
    let guard = mutex.acquire().await.unwrap();
    let mut next = Box::pin(mutex.acquire_timeout(TIMEOUT));
    assert!(poll_once(next.as_mut()).is_pending());
    script.delay_releases(Duration::from_millis(50));
    script.refuse_token();
    drop(guard);
    let next = with_timeout(next).await.unwrap();
    assert!(next.token().is_some());
    next.release().await.unwrap();
    assert_free(&other_client, "a").await;
}

#[tokio::test]
async fn failed_job_start_releases_its_lock_before_returning() {
    let (locks, script, other_client) = locks("failed job start");
    script.delay_releases(Duration::from_millis(100));
    script.after_record_write(RecordFault::Fail(Error::misconfigured("refused for a test")));
    locks.mutex("a").job().at_least(TIMEOUT).run(async |_| ()).await.unwrap_err();
    assert_free(&other_client, "a").await;
}

#[tokio::test]
async fn failed_campaign_releases_its_lock_before_returning() {
    let (locks, script, other_client) = locks("failed campaign");
    script.delay_releases(Duration::from_millis(100));
    script.after_record_write(RecordFault::Fail(Error::misconfigured("refused for a test")));
    locks.election("a").campaign("me").await.unwrap_err();
    assert_free(&other_client, "a").await;
}
