//! A holder never counts on more than the record gives it.

use std::sync::Arc;
use std::time::Duration;

use pilotman_core::clock::{ManualClock, Sleep};
use pilotman_core::{Error, ErrorKind, LockOptions, Locks, Primitive};
use pilotman_store::StoreBackend;

use crate::memory::Memory;
use crate::retries::until;
use crate::simulated::{Simulation, ms};
use crate::{HOUR, leave_a_hold};

const SECOND: Duration = Duration::from_secs(1);

fn locks_on(store: &Memory, clock: &Arc<ManualClock>) -> Locks {
    let options = LockOptions::default().operation_timeout(HOUR);
    Locks::builder(StoreBackend::new(store.clone())).clock(clock.clone()).options(options).build()
}

#[tokio::test]
async fn a_lost_permit_is_not_renewed_along_with_a_held_one() {
    let (store, clock) = (Memory::default(), ManualClock::new());
    let (locks, permit) = (locks_on(&store, &clock), Primitive::Permit(2.try_into().unwrap()));
    let lock = locks.lock("x", permit).lease(HOUR);
    let lost = lock.acquire().await.unwrap();
    store.locks().force_release("x", permit).await.unwrap();
    let held = lock.acquire().await.unwrap();
    clock.advance(HOUR / 3);
    until(|| held.renewals() > 0 && (lost.renewals() > 0 || lost.ensure_held().is_err())).await;
    assert_eq!(lost.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
    held.ensure_held().unwrap();
}

#[tokio::test]
async fn a_lost_hold_cannot_be_detached() {
    let store = Memory::default();
    let lost = store.locks().mutex("x").lease(HOUR).acquire().await.unwrap();
    store.locks().force_release("x", Primitive::Mutex).await.unwrap();
    let next = store.locks().mutex("x").lease(HOUR).acquire().await.unwrap();
    assert_eq!(lost.detach(HOUR).await.unwrap_err().kind(), ErrorKind::Lost);
    next.finish().await.unwrap();
}

#[test]
fn a_detached_hold_lasts_for_the_whole_time_of_each_call() {
    let simulation = Simulation::new(1);
    let [holder, rival] = [(); 2].map(|()| simulation.process(ms(1)).mutex("x").lease(HOUR));
    let clock = simulation.clock.clone();
    simulation.run(async move {
        let guard = holder.acquire().await.unwrap();
        Sleep::new(clock.clone(), HOUR / 6).await;
        let id = guard.detach(HOUR).await.unwrap();
        for call in ["detach", "renew_lease"] {
            Sleep::new(clock.clone(), HOUR - SECOND).await;
            assert!(rival.try_acquire().await.unwrap().is_none(), "two holders after {call}");
            holder.renew_lease(&id, HOUR).await.unwrap();
        }
    });
}

/// On a slow store, the write of a value also renews the hold.
#[test]
fn a_leader_that_proclaims_on_a_slow_store_counts_only_on_the_stored_lease() {
    let simulation = Simulation::new(1);
    let (leader, observer) = (simulation.process(ms(1300)), simulation.process(ms(1)));
    simulation.run(async move {
        let leadership = leader.election("x").lease(12 * SECOND).campaign("first").await.unwrap();
        for value in 0..5 {
            leadership.proclaim(value.to_string()).await.unwrap();
            let stored = observer.inspect("x", Primitive::Mutex).await.unwrap().holders[0].remaining.unwrap();
            let expected = leadership.remaining().unwrap();
            assert!(expected <= stored, "the leader counts on {expected:?}, but others wait for {stored:?}");
        }
    });
}

#[tokio::test]
async fn a_grant_that_a_read_finds_counts_from_its_write() {
    for is_rewritten in [false, true] {
        let (store, clock) = (Memory::default(), ManualClock::new());
        let locks = locks_on(&store, &clock);
        let other = locks.mutex("other").lease(HOUR).acquire().await.unwrap();
        let whole_lease = other.remaining().unwrap();
        store.server().client_clock = Some(clock);
        store.server().loses_next_reply = true;
        store.server().rewrites_after_lost_reply = is_rewritten;
        let guard = locks.mutex("x").lease(HOUR).try_acquire().await.unwrap().unwrap();
        // The write and the read have each taken a second.
        assert_eq!(guard.remaining(), Some(whole_lease - 2 * SECOND), "rewritten: {is_rewritten}");
    }
}

#[tokio::test]
async fn a_rivals_write_is_not_taken_for_an_own_one_that_failed() {
    let store = Memory::default();
    leave_a_hold(&store, 3_600_000);
    let of_rival = store.server().objects.remove("mutex/x").unwrap().body;
    store.server().overtaking_text = Some(of_rival);
    store.server().put_errors = vec![Error::unavailable("the connection was reset")];
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_none(), "two holders");
}

#[test]
fn a_waiter_waits_out_a_hold_whose_record_was_deleted_and_created_again() {
    let simulation = Simulation::new(1);
    let [holder, waiter] = [(); 2].map(|()| simulation.process(ms(1)).mutex("x"));
    let (store, clock) = (simulation.memory.clone(), simulation.clock.clone());
    simulation.run(async move {
        let guard = holder.acquire().await.unwrap();
        let replace = async {
            Sleep::new(clock, SECOND).await;
            // The cleanup of a cancelled attempt writes this if it finds no record.
            store.server().write("mutex/x", r#"{"pilotman":1,"nonce":"new"}"#, None);
        };
        let (next, ()) = tokio::join!(waiter.acquire(), replace);
        let _next = next.unwrap();
        assert!(guard.ensure_held().is_err(), "two holders");
    });
}

#[tokio::test]
async fn a_forced_release_spares_a_task_that_is_handed_the_lock_meanwhile() {
    let store = Memory::default();
    leave_a_hold(&store, 3_600_000);
    let locks = store.locks();
    let shown = locks.inspect("x", Primitive::Mutex).await.unwrap().holders;
    // A hand-off keeps the entry, and gives it the next token.
    let handed_off = store.server().objects["mutex/x"].body.replace(r#""token":1"#, r#""token":2"#);
    store.server().overtaking_text = Some(handed_off);
    assert!(locks.force_release_of("x", Primitive::Mutex, &shown).await.unwrap().is_empty());
    assert!(locks.mutex("x").try_acquire().await.unwrap().is_none(), "two holders");
}
