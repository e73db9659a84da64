//! Tests the refusal of pooled servers, and of sequences whose tokens could fall.

use pilotman_core::backend::Severity;
use pilotman_core::{Error, ErrorKind, Locks, Primitive};
use pilotman_testkit_oracle::Privilege;

use crate::common::{Database, locks, token};

/// Checks that the error names the harm, and that the doctor has a problem with the same advice.
async fn assert_refusal(locks: &Locks, error: &Error, text: &str) {
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(text), "{error}");
    let findings = locks.diagnose().await.unwrap();
    let mut problems = findings.iter().filter(|finding| finding.severity == Severity::Problem);
    assert!(problems.any(|problem| problem.advice.as_deref() == error.advice()), "{error}: {findings:?}");
}

async fn assert_plain_lock_works(locks: &Locks) {
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn pooled_server_grants_nothing() {
    let database = Database::start();
    let holder = locks(&database);
    let _guard = holder.mutex("held").acquire().await.unwrap();
    database.configure(|catalog| catalog.server = "POOLED");
    let pooled = locks(&database);
    for error in [
        pooled.mutex("m").try_acquire().await.unwrap_err(),
        pooled.mutex("held").acquire().await.unwrap_err(),
        pooled.check().await.unwrap_err(),
    ] {
        assert_refusal(&pooled, &error, "pooled").await;
    }
    assert_eq!(pooled.list().await.unwrap().len(), 1);
    assert_eq!(pooled.force_release("held", Primitive::Mutex).await.unwrap().len(), 1);
}

#[tokio::test]
async fn shared_server_and_user_who_cannot_see_the_server_get_locks() {
    let database = Database::start();
    database.configure(|catalog| catalog.server = "SHARED");
    assert_plain_lock_works(&locks(&database)).await;
    database.deny(Privilege::Views);
    assert_plain_lock_works(&locks(&database)).await;
}

#[tokio::test]
async fn sequence_with_a_low_maximum_gives_no_tokens() {
    let database = Database::start();
    token(&locks(&database)).await.unwrap();
    database.change_sequences(|sequence| (sequence.last, sequence.maximum) = (50, 9999));
    let locks = locks(&database);
    assert_refusal(&locks, &token(&locks).await.unwrap_err(), "NOMAXVALUE").await;
    assert_plain_lock_works(&locks).await;
    database.change_sequences(|sequence| sequence.maximum = i64::MAX.into());
    token(&locks).await.unwrap();
}

#[tokio::test]
async fn sequence_without_order_gives_no_tokens_on_a_cluster() {
    let database = Database::start();
    token(&locks(&database)).await.unwrap();
    database.change_sequences(|sequence| sequence.is_ordered = false);
    token(&locks(&database)).await.unwrap();

    database.configure(|catalog| catalog.is_cluster = true);
    let refused = locks(&database);
    assert_refusal(&refused, &token(&refused).await.unwrap_err(), "ORDER").await;
    assert_plain_lock_works(&refused).await;

    // ORA-06550: the user may not use the package.
    database.fail_at("IS_CLUSTER_DATABASE", 6550);
    token(&locks(&database)).await.unwrap();

    database.change_sequences(|sequence| sequence.is_ordered = true);
    token(&refused).await.unwrap();
    assert_eq!(database.unknown_statements(), [""; 0]);
}
