//! The queue in the record, and what a waiter remembers.

use std::time::{Duration, Instant};

use pilotman_core::clock::ManualClock;
use pilotman_core::{Guard, Lock, LockOptions, Locks, Primitive};
use pilotman_store::StoreBackend;
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use crate::memory::{Memory, Watched};
use crate::retries::until;
use crate::{HOUR, LIMIT, leave_a_hold, requests};

fn record(store: &Memory) -> Value {
    serde_json::from_str(&store.server().objects["mutex/x"].body).unwrap()
}

fn waiters(store: &Memory) -> usize {
    record(store)["queue"].as_array().map_or(0, Vec::len)
}

/// Returns a guard of the mutex `x`, behind which `count` waiters have died.
async fn hold_before_the_dead(store: &Memory, count: u64) -> Guard {
    let guard = store.locks().mutex("x").lease(HOUR).acquire().await.unwrap();
    let entry = |index: u64| {
        json!({ "id": index.to_string(), "mode": "mutex", "owner": "", "lease_ms": 3_600_000, "renewal": "1",
            "since": index, "token": 0, "limit": 1 })
    };
    let mut record = record(store);
    record["queue"] = (0..count).map(entry).collect();
    store.server().write("mutex/x", &record.to_string(), None);
    guard
}

fn start_waiter(store: &Memory) -> JoinHandle<Guard> {
    let lock = Lock::clone(&store.locks().mutex("x").lease(HOUR));
    tokio::spawn(async move { lock.acquire_timeout(LIMIT).await.unwrap() })
}

#[tokio::test]
async fn waiters_keep_their_order_when_the_queue_is_dropped_in_real_time() {
    let store = Memory::default();
    let (guard, mut tasks) = (hold_before_the_dead(&store, 1).await, Vec::new());
    for count in 2..=6 {
        tasks.push(start_waiter(&store));
        until(|| waiters(&store) == count).await;
    }
    // Only the first live waiter stays.
    let mut shortened = record(&store);
    shortened["queue"] = json!([shortened["queue"][1]]);
    store.server().write("mutex/x", &shortened.to_string(), None);
    until(|| waiters(&store) == 5).await;
    drop(guard);
    // A waiter that went out of turn would keep the lock.
    for task in tasks {
        drop(task.await.unwrap());
    }
}

#[tokio::test]
async fn dead_waiters_delay_a_single_attempt_but_never_refuse_it() {
    let store = Memory::default();
    let (guard, began) = (hold_before_the_dead(&store, 64).await, Instant::now());
    guard.release().await.unwrap();
    assert!(store.locks().mutex("x").try_acquire().await.unwrap().is_some());
    assert!(began.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn a_full_queue_takes_nobody_and_its_dead_expire_together() {
    let store = Memory::default();
    let guard = hold_before_the_dead(&store, 64).await;
    requests(&store);
    let waiter = start_waiter(&store);
    until(|| store.server().requests.len() >= 2).await;
    assert!(!requests(&store).contains(&"put"));
    guard.release().await.unwrap();
    // Two seconds for each would exceed the waiter's limit.
    let _guard = waiter.await.unwrap();
    assert_eq!(waiters(&store), 0);
}

/// Only the writer joins a queue. The waiter's clock stands still, so any pause would never end.
#[tokio::test]
async fn the_first_waiter_neither_replays_a_backlog_of_changes_nor_pauses() {
    for (primitive, key) in [(Primitive::Mutex, "mutex/x"), (Primitive::Write, "rw/x")] {
        let store = Memory::default();
        let guard = store.locks().lock("x", primitive).lease(HOUR).acquire().await.unwrap();
        let locks = Locks::builder(StoreBackend::new(Watched(store.clone()))).clock(ManualClock::new()).build();
        let holder = async {
            until(|| requests(&store).contains(&"watch")).await;
            let text = store.server().objects[key].body.clone();
            for _ in 0..100 {
                store.server().write(key, &text, None);
            }
            guard.release().await.unwrap();
        };
        let lock = locks.lock("x", primitive).lease(HOUR);
        let _guard = tokio::join!(tokio::time::timeout(LIMIT, lock.acquire()), holder).0.unwrap().unwrap();
        let watches = requests(&store).iter().filter(|request| **request == "watch").count();
        assert!(watches < 10, "{watches} watches of {key}");
    }
}

#[tokio::test]
async fn a_writer_renews_its_place_only_if_no_hand_off_has() {
    let (store, clock) = (Memory::default(), ManualClock::new());
    let _reader = store.locks().rw_lock("x").lease(HOUR * 24).read().await.unwrap();
    let options = LockOptions::default().operation_timeout(HOUR * 10);
    let locks = Locks::builder(StoreBackend::new(store.clone())).clock(clock.clone()).options(options).build();
    let record = || serde_json::from_str::<Value>(&store.server().objects["rw/x"].body).unwrap();
    // Returns the writer's requests over half a lease.
    let pass_time = async |has_hand_offs| {
        let mut requests_so_far = Vec::new();
        for step in 0..10 {
            if has_hand_offs {
                let mut record = record();
                record["queue"][0]["renewal"] = step.to_string().into();
                store.server().write("rw/x", &record.to_string(), None);
            }
            requests_so_far.extend(requests(&store));
            clock.advance(HOUR / 20);
            until(|| {
                clock.advance(Duration::from_millis(10));
                store.server().requests.contains(&"get")
            })
            .await;
        }
        requests_so_far
    };
    let observer = async {
        until(|| record()["queue"].is_array()).await;
        requests(&store);
        assert!(!pass_time(true).await.contains(&"put"));
        assert!(pass_time(false).await.contains(&"put"));
    };
    let lock = locks.rw_lock("x").lease(HOUR);
    tokio::select! {
        outcome = lock.write() => panic!("the reader should keep the writer out: {outcome:?}"),
        () = observer => {}
    }
}

#[tokio::test]
async fn a_waiter_waits_out_the_hold_of_a_deleted_record() {
    let (store, began) = (Memory::default(), Instant::now());
    leave_a_hold(&store, 2000);
    let waiter = start_waiter(&store);
    until(|| store.server().requests.len() >= 2).await;
    store.server().objects.clear();
    let _guard = waiter.await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(2));
}

#[tokio::test]
async fn a_refused_attempt_writes_once_to_a_record_without_a_time() {
    let store = Memory::default();
    store.server().has_no_stamps = true;
    leave_a_hold(&store, 30_000);
    let locks = store.locks();
    for expected in [&["get", "put"][..], &["get"]] {
        assert!(locks.mutex("x").try_acquire().await.unwrap().is_none());
        assert_eq!(requests(&store), expected);
    }
}

#[tokio::test]
async fn a_newcomer_waits_while_renewals_alone_keep_the_record_busy() {
    let store = Memory::default();
    let hold = |id: u32| {
        json!({ "id": id.to_string(), "mode": "read", "owner": id.to_string(), "lease_ms": 30_000, "renewal": "1",
            "since": 1, "token": 1 })
    };
    let lock = store.locks_at(Duration::from_millis(50)).rw_lock("x");
    let set_holders = |count| {
        let record = json!({ "pilotman": 1, "holds": (0..count).map(hold).collect::<Value>() });
        store.server().write("rw/x", &record.to_string(), None);
    };
    set_holders(100);
    let others_leave = async {
        until(|| store.server().requests.len() >= 3).await;
        assert!(!requests(&store).contains(&"put"));
        set_holders(3);
    };
    assert!(tokio::join!(lock.try_read(), others_leave).0.unwrap().is_some());
}

#[tokio::test]
async fn a_short_wait_for_a_free_lock_does_not_stand_back_in_real_time() {
    let store = Memory::default();
    let take = async |limit| {
        store.server().write("mutex/x", r#"{"pilotman":1,"round":{"number":1,"since":1,"writes":99}}"#, None);
        let began = Instant::now();
        store.locks().mutex("x").acquire_timeout(limit).await.unwrap().release().await.unwrap();
        began.elapsed()
    };
    assert!(take(LIMIT).await >= Duration::from_millis(250));
    take(Duration::from_millis(200)).await;
}

#[tokio::test]
async fn dead_waiters_keep_no_attempt_from_a_free_permit() {
    let store = Memory::default();
    let entry = |index: u64| {
        json!({ "id": index.to_string(), "mode": "permit", "owner": "", "lease_ms": 30_000, "renewal": "1",
            "since": index, "token": 0, "limit": 3 })
    };
    let record = json!({ "pilotman": 1, "queue": (0..9).map(entry).collect::<Value>() });
    store.server().write("semaphore/x", &record.to_string(), None);
    let attempt = async || store.locks().semaphore("x", 3).try_acquire().await.unwrap();
    assert!(matches!(tokio::join!(attempt(), attempt(), attempt()), (Some(_), Some(_), Some(_))));
    assert!(!store.server().objects["semaphore/x"].body.contains("queue"));
}
