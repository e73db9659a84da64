//! Tests that cancellations, failures and panics leak nothing and leave locks usable.

use std::future::Future;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use crate::common::{Flag, Scripted, TIMEOUT, eventually, poll_once};
use pilotman_core::clock::{Alarm, Clock, ManualClock, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{HoldState, LockOptions, Locks, blocking};

/// A manual clock that counts its pending alarms.
#[derive(Debug)]
struct CountingClock {
    inner: Arc<ManualClock>,
    /// The waker of each pending alarm holds a clone, so the reference count gives their number.
    alarms: Arc<()>,
}

struct CountedWaker(Waker, #[expect(dead_code, reason = "only held for its reference count")] Arc<()>);

impl Wake for CountedWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake_by_ref();
    }
}

impl CountingClock {
    fn alarms(&self) -> usize {
        Arc::strong_count(&self.alarms) - 1
    }
}

impl Clock for CountingClock {
    fn now(&self) -> Time {
        self.inner.now()
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        self.inner.arm(at, Waker::from(Arc::new(CountedWaker(waker, self.alarms.clone()))))
    }

    fn disarm(&self, alarm: Alarm) {
        self.inner.disarm(alarm);
    }
}

#[test]
fn alarms_do_not_pile_up() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clock = Arc::new(CountingClock { inner: ManualClock::new(), alarms: Arc::default() });
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    let acquire =
        |name, lease| runtime.block_on(locks.mutex(name).lease(Duration::from_secs(lease)).acquire()).unwrap();
    // Each short lease ends before the long one, so the engine sets a new, earlier alarm for it.
    let long = acquire("long", 30);
    for _ in 0..300 {
        drop(acquire("short", 3));
        for _ in 0..4 {
            clock.inner.advance(Duration::from_secs(1));
            runtime.block_on(async {
                for _ in 0..20 {
                    tokio::task::yield_now().await;
                }
            });
        }
    }
    assert_eq!(long.state(), HoldState::Held);
    assert!(clock.alarms() < 10, "{} alarms for one hold", clock.alarms());
}

#[tokio::test]
async fn dropped_wait_for_a_loss_removes_its_waker() {
    let locks = Locks::memory();
    let guard = locks.mutex("a").acquire().await.unwrap();
    for _ in 0..10 {
        let task = Arc::new(Flag::default());
        let waker = Waker::from(task.clone());
        let mut lost = Box::pin(guard.lost());
        assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(Arc::strong_count(&task), 3);
        drop((lost, waker));
        assert_eq!(Arc::strong_count(&task), 1);
    }
}

#[test]
fn backend_is_not_asked_to_observe_a_released_hold() {
    let (backend, script) = Scripted::local();
    let locks = Locks::new(backend);
    let guard = pollster::block_on(locks.mutex("a").acquire()).unwrap();
    let (early, late) = (Box::pin(guard.lost()), Box::pin(guard.lost()));
    drop(guard);
    for mut lost in [early, late] {
        assert!(poll_once(lost.as_mut()).is_pending());
    }
    assert_eq!(script.log(), ["release"]);
    // The engine calls `Backend::observe` once for a live hold, however many tasks wait for its loss.
    let guard = pollster::block_on(locks.mutex("a").acquire()).unwrap();
    for mut lost in [Box::pin(guard.lost()), Box::pin(guard.lost())] {
        assert!(poll_once(lost.as_mut()).is_pending());
    }
    assert_eq!(script.log(), ["release", "observe"]);
}

#[tokio::test]
async fn cancel_token_drops_the_waker_of_a_finished_wait() {
    let locks = blocking::Locks::memory();
    let token = blocking::CancelToken::new();
    let guard = locks.mutex("a").acquire().unwrap();
    let waiter = std::thread::spawn({
        let mutex = locks.mutex("a").with_cancel(&token);
        move || mutex.acquire_timeout(TIMEOUT).map(drop)
    });
    let keeps_a_waker = || format!("{token:?}").contains("Waker {");
    eventually("the wait should register a waker", async || keeps_a_waker()).await;
    drop(guard);
    waiter.join().unwrap().unwrap();
    assert!(!keeps_a_waker(), "{token:?}");
}

#[tokio::test]
async fn panicking_attempt_does_not_block_the_lock() {
    for operation in ["try_acquire", "enqueue"] {
        let (backend, script) = Scripted::remote();
        let locks = Locks::new(backend);
        let mutex = locks.mutex("a");
        script.panic_in(operation);
        match operation {
            "try_acquire" => drop(mutex.try_acquire().await.unwrap_err()),
            _ => drop(mutex.acquire_timeout(TIMEOUT).await.unwrap_err()),
        }
        drop(mutex.acquire_timeout(TIMEOUT).await.expect(operation));
    }
}

#[tokio::test]
async fn lock_is_free_after_its_lease_if_the_release_panics() {
    let (backend, script) = Scripted::remote();
    // The default for this lease is a third of a second, which a busy machine can exceed.
    let options = LockOptions::default().operation_timeout(Duration::from_secs(2));
    let mutex = Locks::new(backend).with_options(options).mutex("a").lease(Duration::from_secs(2));
    let guard = mutex.acquire().await.unwrap();
    script.panic_in("release");
    guard.release().await.unwrap_err();
    drop(mutex.acquire_timeout(TIMEOUT).await.unwrap());
}

#[test]
fn panic_in_prepare_does_not_affect_other_locks() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    script.panic_in("prepare");
    let bad = locks.mutex("bad");
    assert!(std::thread::spawn(move || pollster::block_on(bad.acquire()).map(drop)).join().is_err());
    drop(pollster::block_on(locks.mutex("good").acquire_timeout(TIMEOUT)).unwrap());
}

#[tokio::test]
async fn attempt_with_unknown_outcome_is_abandoned() {
    let (backend, script) = Scripted::local();
    let locks = Locks::new(backend);
    script.drop_next_reply();
    locks.mutex("a").try_acquire().await.unwrap_err();
    eventually("the attempt should be abandoned", async || script.log() == ["abandon"]).await;
    drop(locks.mutex("a").acquire_timeout(TIMEOUT).await.unwrap());
}

#[test]
fn release_timeout_of_a_short_lease_does_not_apply_to_a_long_lease() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (backend, script) = Scripted::remote_shared("short and long");
    let locks = Locks::builder(backend).runtime(runtime.handle().clone()).build();
    let lock = |name, lease| locks.mutex(name).lease(lease);
    runtime.block_on(async {
        // The lease outlasts the test, so only a release can free the lock.
        let long = lock("long", 3 * TIMEOUT).acquire().await.unwrap();
        let short = lock("short", Duration::from_secs(3)).acquire().await.unwrap();
        // This delay exceeds the operation timeout of the short lease (500 ms), but not that of the long one (2 s).
        script.delay_releases(Duration::from_millis(700));
        drop((long, short));
        let other_client = Locks::new(MemoryBackend::shared("short and long")).mutex("long");
        eventually("'long' should be released", async || other_client.try_acquire().await.unwrap().is_some()).await;
    });
}
