//! Tests that a holder counts on no more time than the backend has granted, on simulated time.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::{Locks, LossReason, Primitive};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};

use crate::budget::PausedClock;
use crate::common::{Script, Scripted};

const LEASE: Duration = Duration::from_secs(30);

fn locks() -> (Locks, Arc<Script>) {
    let (backend, script) = Scripted::remote();
    (Locks::builder(backend).clock(Arc::new(PausedClock(Instant::now()))).runtime(Handle::current()).build(), script)
}

#[tokio::test(start_paused = true)]
async fn slow_reply_does_not_postpone_the_deadline() {
    let (locks, script) = locks();
    script.delay_grants(Duration::from_secs(1));
    let guard = locks.mutex("a").lease(LEASE).try_acquire().await.unwrap().unwrap();
    let at_backend = locks.inspect("a", Primitive::Mutex).await.unwrap().holders[0].remaining.unwrap();
    let at_holder = guard.remaining().unwrap();
    assert!(at_holder < at_backend, "the holder counts on {at_holder:?}, but has {at_backend:?}");
}

#[tokio::test(start_paused = true)]
async fn refused_renewal_ends_the_hold_before_its_deadline() {
    let (locks, script) = locks();
    let guard = locks.mutex("a").lease(LEASE).acquire().await.unwrap();
    script.lose_before_renewal();
    assert_eq!(timeout(LEASE / 2, guard.lost()).await, Ok(LossReason::Gone));
}
