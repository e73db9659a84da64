//! Throttling, and writes whose outcome is unknown.

use std::time::Duration;

use pilotman_core::backend::{BackendError, Effect};
use pilotman_core::clock::ManualClock;
use pilotman_core::{Error, LockOptions, Locks, Primitive, Release};
use pilotman_store::StoreBackend;

use crate::memory::Memory;
use crate::{HOUR, LIMIT, leave_a_hold, requests};

fn throttled(pause: Duration) -> Error {
    Error::rejected("slow down").with_retry_after(Some(pause))
}

pub(crate) async fn until(mut condition: impl FnMut() -> bool) {
    let met = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(LIMIT, met).await.unwrap();
}

#[tokio::test]
async fn each_failed_write_is_followed_by_a_read() {
    let store = Memory::default();
    store.server().put_errors = vec![throttled(Duration::ZERO).with_effect(Effect::Unknown); 2];
    let _guard = store.locks().mutex("x").try_acquire().await.unwrap().unwrap();
    assert_eq!(requests(&store), ["get", "put", "get", "put", "get", "put"]);
}

#[tokio::test]
async fn a_throttled_release_still_reports_a_loss() {
    let store = Memory::default();
    let guard = store.locks().mutex("x").acquire().await.unwrap();
    store.locks().force_release("x", Primitive::Mutex).await.unwrap();
    store.server().put_errors = vec![throttled(Duration::ZERO)];
    assert!(matches!(guard.release().await.unwrap(), Release::AlreadyLost(_)));
}

#[tokio::test]
async fn a_requested_pause_never_delays_a_renewal_past_its_deadline() {
    let (store, clock) = (Memory::default(), ManualClock::new());
    let options = LockOptions::default().operation_timeout(HOUR * 10);
    let locks = Locks::builder(StoreBackend::new(store.clone())).clock(clock.clone()).options(options).build();
    let guard = locks.mutex("x").lease(HOUR).acquire().await.unwrap();
    store.server().put_errors = vec![throttled(HOUR)];
    clock.advance(HOUR / 3);
    until(|| store.server().put_errors.is_empty()).await;
    // Gives the error time to arrive. The renewal must go on in either case.
    tokio::time::sleep(Duration::from_millis(50)).await;
    clock.advance(HOUR / 2);
    until(|| {
        clock.advance(Duration::from_millis(10));
        guard.renewals() > 0
    })
    .await;
}

#[tokio::test]
async fn an_own_grant_that_was_never_seen_is_no_rival_after_a_force_release() {
    let store = Memory::default();
    store.server().loses_next_reply = true;
    let mutex = store.locks_at(Duration::from_millis(20)).mutex("x");
    let stall = async {
        until(|| !store.server().loses_next_reply).await;
        let record: serde_json::Value = store.server().objects["mutex/x"].body.parse().unwrap();
        let freed = format!(r#"{{"pilotman":1,"nonce":"forced","token":{}}}"#, record["token"]);
        store.server().write("mutex/x", &freed, None);
        store.server().loses_next_put = true;
    };
    let (outcome, ()) = tokio::join!(mutex.try_acquire_for(Duration::from_secs(1)), stall);
    assert!(!matches!(outcome, Ok(None)), "nobody else has had the lock");
}

#[tokio::test]
async fn only_another_clients_hold_is_a_rival_while_a_release_keeps_failing() {
    let store = Memory::default();
    let mutex = store.locks().mutex("x").lease(HOUR);
    let guard = mutex.acquire().await.unwrap();
    store.server().put_errors = vec![throttled(HOUR); 1000];
    guard.release().await.unwrap_err();
    let outcome = mutex.try_acquire().await;
    assert!(outcome.as_ref().is_err_and(Error::is_retryable), "{outcome:?}");
    // The client's own entry stays, so its release is still unsettled.
    let body = store.server().objects["mutex/x"].body.clone();
    store.server().write("mutex/x", &body, crate::foreign_hold("1"));
    assert!(mutex.try_acquire().await.unwrap().is_none());
}

#[tokio::test]
async fn a_renewal_does_not_wait_for_the_lost_write_of_a_jobs_start() {
    let (store, clock) = (Memory::with_many_requests(), ManualClock::new());
    let options = LockOptions::default().operation_timeout(HOUR * 10);
    let locks = Locks::builder(StoreBackend::new(store.clone())).clock(clock.clone()).options(options).build();
    let mutex = locks.mutex("x").lease(HOUR);
    let (job, guard) = (mutex.job().at_least(HOUR), mutex.fenced().unwrap().acquire().await.unwrap());
    store.server().loses_next_put = true;
    let renewed = async {
        until(|| !store.server().loses_next_put).await;
        clock.advance(HOUR / 3);
        until(|| {
            clock.advance(Duration::from_millis(10));
            guard.renewals() > 0
        })
        .await;
    };
    tokio::select! {
        start = job.start(&guard) => panic!("the write should hang: {start:?}"),
        () = renewed => {}
    }
}

/// The failed write was the removal of a hold that had already expired.
#[tokio::test]
async fn a_release_by_id_reports_an_expired_lease_after_a_write_with_an_unknown_outcome() {
    let store = Memory::default();
    let id = store.locks().mutex("x").acquire().await.unwrap().detach(HOUR).await.unwrap();
    store.server().time = 2 * HOUR;
    store.server().overtaking_text = Some(r#"{"pilotman":1,"nonce":"rival"}"#.into());
    store.server().put_errors = vec![throttled(Duration::ZERO).with_effect(Effect::Unknown)];
    let release = store.locks().mutex("x").release_lease(&id).await;
    assert!(matches!(release, Ok(Release::AlreadyLost(_))), "{release:?}");
}

#[tokio::test]
async fn a_write_that_arrives_after_its_caller_has_given_up_takes_no_lock() {
    for is_new_name in [true, false] {
        let store = Memory::default();
        let locks = store.locks();
        let mutex = locks.mutex("x").lease(HOUR);
        if !is_new_name {
            mutex.acquire().await.unwrap().finish().await.unwrap();
        }
        store.server().loses_next_put = true;
        tokio::select! {
            outcome = mutex.try_acquire() => panic!("the write should hang: {outcome:?}"),
            () = until(|| !store.server().loses_next_put) => {}
        }
        locks.close().await;

        store.server().deliver_lost_put();
        let next = store.locks().mutex("x").try_acquire().await.unwrap();
        assert!(next.is_some(), "the lock is held, and nobody has its guard; new name: {is_new_name}");
    }
}

#[tokio::test]
async fn a_store_that_refuses_every_write_is_an_outage_and_no_crowd() {
    let store = Memory::default();
    leave_a_hold(&store, 3_600_000);
    store.server().fails_conditions = true;
    let locks = store.locks().with_options(LockOptions::default().operation_timeout(LIMIT));
    let error = locks.force_release("x", Primitive::Mutex).await.unwrap_err();
    assert!(error.to_string().contains("refused 64 writes in a row, but the lock didn't change"), "{error}");
    // Only the read after a conflict shows that it was false, and the first write has no earlier one to compare with.
    assert_eq!(requests(&store).iter().filter(|request| **request == "put").count(), 66);
}
