//! Tests of the engine through the public API, on the memory backend.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::common::{Scripted, TIMEOUT, eventually, run_with_timeout};
use pilotman_core::clock::ManualClock;
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, HoldState, Locks, LossReason, Primitive, Release, blocking};

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn many_tasks_get_the_lock_one_at_a_time() {
    let locks = Locks::memory();
    let holders = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for _ in 0..1000 {
        let (mutex, holders) = (locks.mutex("a"), holders.clone());
        tasks.push(tokio::spawn(async move {
            let guard = mutex.acquire().await.unwrap();
            assert_eq!(holders.fetch_add(1, Ordering::SeqCst), 0);
            tokio::task::yield_now().await;
            holders.fetch_sub(1, Ordering::SeqCst);
            drop(guard);
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    assert!(locks.list().await.unwrap().is_empty());
}

#[tokio::test]
async fn timed_out_acquire_leaves_nothing_behind() {
    let locks = Locks::memory();
    let guard = locks.mutex("a").acquire().await.unwrap();
    let error = locks.mutex("a").acquire_timeout(Duration::from_millis(30)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::TimedOut);
    assert!(error.to_string().contains("'a'"), "{error}");
    drop(guard);
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_some());
}

#[test]
fn loss_is_reported_before_the_lease_expires_at_the_backend() {
    // This runtime is never driven, so no renewal runs. The loss must still be reported.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clock = ManualClock::new();
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    let guard = pollster::block_on(locks.mutex("a").lease(Duration::from_secs(10)).acquire()).unwrap();
    let lost = guard.lost();
    let waiter = std::thread::spawn(move || assert_eq!(pollster::block_on(lost), LossReason::Expired));
    // The deadline is at 9 898 ms: the lease minus a drift of 102 ms.
    clock.advance(Duration::from_millis(9_800));
    assert_eq!(guard.state(), HoldState::Held);
    assert_eq!(guard.remaining(), Some(Duration::from_millis(98)));
    clock.advance(Duration::from_millis(99));
    waiter.join().unwrap();
    assert_eq!(guard.state(), HoldState::Lost);
    // The backend still has the hold, so the loss was reported in time.
    assert_eq!(pollster::block_on(locks.inspect("a", Primitive::Mutex)).unwrap().holders.len(), 1);
    assert_eq!(guard.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
    assert_eq!(pollster::block_on(guard.release()).unwrap(), Release::AlreadyLost(LossReason::Expired));
}

#[test]
fn leases_are_renewed_while_the_callers_runtime_is_blocked() {
    let clock = ManualClock::new();
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).build();
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let lease = Duration::from_secs(30);
    runtime.block_on(async {
        let guard = locks.mutex("a").lease(lease).acquire().await.unwrap();
        // Block the runtime for two full leases.
        for renewals in 1..=6 {
            clock.advance(lease / 3);
            let start = Instant::now();
            while guard.renewals() < renewals {
                assert!(start.elapsed() < TIMEOUT, "renewal {renewals} is missing");
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        assert_eq!(guard.state(), HoldState::Held);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    });
}

#[test]
fn blocking_calls_work_in_a_tokio_task_whose_budget_is_used_up() {
    let mutex = blocking::Locks::from(Locks::new(Scripted::remote().0)).mutex("a");
    let task = async move {
        while tokio::task::coop::has_budget_remaining() {
            tokio::task::coop::consume_budget().await;
        }
        mutex.acquire()?.release()
    };
    let released = run_with_timeout(|| tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(task));
    assert_eq!(released.unwrap(), Release::Released);
}

#[tokio::test]
async fn work_is_cancelled_when_the_lock_is_force_released() {
    let locks = Locks::memory();
    let (breaker, mutex) = (locks.clone(), locks.mutex("a"));
    let work = mutex.run(async |held| {
        assert_eq!(held.state(), HoldState::Held);
        assert_eq!(breaker.force_release("a", Primitive::Mutex).await.unwrap().len(), 1);
        std::future::pending::<()>().await;
    });
    let error = tokio::time::timeout(Duration::from_secs(10), work).await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.loss()), (ErrorKind::Lost, Some(&LossReason::Gone)));
}

#[tokio::test]
async fn an_upgrade_waits_for_readers() {
    let locks = Locks::memory();
    let lock = locks.rw_lock("a");
    let reader = lock.read().await.unwrap();
    let mut guard = lock.upgradeable_read().await.unwrap();
    assert!(!guard.try_upgrade().await.unwrap());
    assert!(!guard.try_upgrade_for(Duration::from_millis(30)).await.unwrap());
    assert!(lock.try_read().await.unwrap().is_some(), "a timed-out upgrade must not block readers");
    let upgrade = async { guard.upgrade().await };
    let release = async {
        eventually("a waiting upgrade should block readers", async || lock.try_read().await.unwrap().is_none()).await;
        drop(reader);
    };
    tokio::join!(upgrade, release).0.unwrap();
    assert!(guard.is_upgraded());
    assert!(lock.try_read().await.unwrap().is_none());
    drop(guard);
    assert!(lock.try_write().await.unwrap().is_some());
}

#[tokio::test]
async fn acquire_all_takes_all_locks_or_none() {
    let locks = Locks::memory();
    let both = locks.acquire_all(["b", "a", "b"]).await.unwrap();
    assert_eq!(both.names().collect::<Vec<_>>(), ["a", "b"]);
    drop(both);
    let other = locks.mutex("b").acquire().await.unwrap();
    assert!(locks.try_acquire_all_for(["a", "b"], Duration::from_millis(20)).await.unwrap().is_none());
    assert!(locks.mutex("a").try_acquire().await.unwrap().is_some());
    drop(other);
    assert_eq!(locks.acquire_all(Vec::<&str>::new()).await.unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(locks.acquire_all(["a", ""]).await.unwrap_err().kind(), ErrorKind::InvalidName);
}

#[test]
fn acquire_dropped_at_any_await_leaks_nothing() {
    use std::future::Future;
    use std::task::{Context, Waker};
    let locks = Locks::memory();
    for held in [false, true] {
        let guard = held.then(|| pollster::block_on(locks.mutex("a").acquire()).unwrap());
        for polls in 0..3 {
            let mutex = locks.mutex("a");
            let mut acquire = Box::pin(mutex.acquire());
            for _ in 0..polls {
                if acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                    break;
                }
            }
        }
        drop(guard);
        assert!(pollster::block_on(locks.mutex("a").acquire_timeout(Duration::from_secs(5))).is_ok());
    }
    assert!(pollster::block_on(locks.list()).unwrap().is_empty());
}

#[test]
fn locks_that_nobody_uses_set_no_alarms() {
    let clock = ManualClock::new();
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).build();
    drop(pollster::block_on(locks.mutex("a").acquire()).unwrap());
    // The registry caches an unused lock for a few seconds, and sets an alarm to evict it. Let that alarm fire.
    clock.advance(Duration::from_secs(5));
    assert_eq!(clock.next_alarm(), None);
}

#[test]
fn futures_are_send() {
    fn assert_send<T: Send>(value: T) -> T {
        value
    }
    let locks = Locks::memory();
    let mutex = locks.mutex("a");
    drop(assert_send(mutex.acquire()));
    drop(assert_send(locks.acquire_all(["a"])));
    drop(assert_send(mutex.run(async |_| ())));
    drop(assert_send(locks.close()));
}

/// Size matters because these futures are moved on each call and embedded in callers' futures.
#[test]
fn futures_are_small() {
    let locks = Locks::new(MemoryBackend::new());
    let mutex = locks.mutex("a");
    let acquire = size_of_val(&mutex.acquire());
    let guard = pollster::block_on(mutex.acquire()).unwrap();
    let release = size_of_val(&guard.release());
    assert!(acquire <= 512 && release <= 256, "{acquire} and {release} bytes");
}
