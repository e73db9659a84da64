//! Tests of how a loss is reported, and how it affects waiters.

use std::future::Future;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use crate::common::{Flag, Scripted, TIMEOUT, eventually, poll_once, run_with_timeout, with_timeout};
use pilotman_core::clock::{Clock, ManualClock, SystemClock};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Held, HoldState, Locks, LossReason, Primitive, Release};

#[tokio::test]
async fn loss_is_reported_after_the_guard_is_dropped() {
    let locks = Locks::memory();
    let guard = locks.mutex("a").lease(Duration::from_secs(10)).acquire().await.unwrap();
    let (held, mut lost) = (guard.held(), Box::pin(guard.lost()));
    assert!(poll_once(lost.as_mut()).is_pending());
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    // The guard might be dropped before other tasks have seen the loss.
    drop(guard);
    assert_eq!(held.state(), HoldState::Lost);
    assert_eq!(poll_once(lost.as_mut()), Poll::Ready(LossReason::Gone));
}

#[tokio::test]
async fn shortened_lease_is_renewed_long_before_a_third_of_it_has_passed() {
    let (backend, script) = Scripted::remote();
    let locks = Locks::new(backend);
    let short = TIMEOUT * 30;
    script.shorten_grants(short);
    let guard = locks.mutex("a").lease(short * 3).acquire().await.unwrap();
    eventually("the lease was not renewed", async || guard.remaining().unwrap() > short * 2).await;
    assert_eq!(guard.state(), HoldState::Held);
}

#[tokio::test]
async fn forced_release_spares_a_reader_that_arrived_after_the_inspection() {
    let locks = Locks::memory();
    let first = locks.rw_lock("a").read().await.unwrap();
    let inspected = locks.inspect("a", Primitive::Read).await.unwrap().holders;
    let second = locks.rw_lock("a").read().await.unwrap();
    assert_eq!(locks.force_release_of("a", Primitive::Read, &inspected).await.unwrap().len(), 1);
    assert_eq!((first.state(), second.state()), (HoldState::Lost, HoldState::Held));
}

#[tokio::test]
async fn holder_notices_force_release_by_another_client() {
    let one = Locks::new(MemoryBackend::shared("broken by another"));
    let other = Locks::new(MemoryBackend::shared("broken by another"));
    let guard = one.mutex("a").acquire().await.unwrap();
    other.force_release("a", Primitive::Mutex).await.unwrap();
    let other_guard = other.mutex("a").try_acquire().await.unwrap().expect("the lock was broken");
    assert_eq!(guard.state(), HoldState::Lost);
    assert_eq!(other_guard.state(), HoldState::Held);
}

#[tokio::test]
async fn waiters_do_not_inherit_a_lost_hold() {
    let locks = Locks::memory();
    let mutex = locks.mutex("a");
    let guard = mutex.acquire().await.unwrap();
    let mut waiting: Vec<_> = (0..5).map(|_| Box::pin(mutex.acquire())).collect();
    for wait in &mut waiting {
        assert!(poll_once(wait.as_mut()).is_pending());
    }
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    drop(guard);
    for wait in waiting {
        let next = with_timeout(wait).await.unwrap();
        assert_eq!(next.state(), HoldState::Held);
    }
}

#[tokio::test]
async fn upgraded_hold_is_not_handed_off_as_a_read() {
    let locks = Locks::memory();
    let lock = locks.rw_lock("a");
    let mut guard = lock.upgradeable_read().await.unwrap();
    guard.upgrade().await.unwrap();
    let mut waiting = Box::pin(lock.upgradeable_read());
    assert!(poll_once(waiting.as_mut()).is_pending());
    drop(guard);
    let next = with_timeout(waiting).await.unwrap();
    assert!(!next.is_upgraded());
    // If the backend still had the write lock, it would block this reader.
    assert!(lock.try_read_for(TIMEOUT).await.unwrap().is_some(), "readers should be admitted");
}

#[tokio::test]
async fn several_locks_are_held_together_or_not_at_all() {
    let locks = Locks::new(MemoryBackend::new().default_lease(Duration::from_secs(60)));
    let last = locks.mutex("b").acquire().await.unwrap();
    let mut all = Box::pin(locks.acquire_all(["a", "b"]));
    assert!(poll_once(all.as_mut()).is_pending());
    // Lock "a" is lost during the wait for "b".
    assert_eq!(locks.force_release("a", Primitive::Mutex).await.unwrap().len(), 1);
    drop(last);
    assert_eq!(with_timeout(all).await.unwrap_err().kind(), ErrorKind::Lost);
    assert!(locks.list().await.unwrap().is_empty(), "the other lock should be released");
}

#[tokio::test]
async fn loss_of_one_lock_is_reported_although_another_release_fails() {
    for lost_name in ["a", "b"] {
        let prepare = async || {
            let (backend, script) = Scripted::remote();
            // On this runtime nothing is sent until the test awaits, so the test's release reaches the backend
            // before the engine's background cleanup of the lost hold.
            let locks = Locks::builder(backend).runtime(tokio::runtime::Handle::current()).build();
            let all = locks.acquire_all(["a", "b"]).await.unwrap();
            locks.force_release(lost_name, Primitive::Mutex).await.unwrap();
            script.drop_next_reply();
            all
        };
        assert_eq!(prepare().await.release().await.unwrap(), Release::AlreadyLost(LossReason::Gone));
        let error = prepare().await.finish().await.unwrap_err();
        assert_eq!((error.kind(), error.lock()), (ErrorKind::Lost, Some(lost_name)));
    }
}

/// A waker that starts to close the locks, and reports whether the close has to wait.
struct CloseOnWake(Locks, Sender<bool>);

impl Wake for CloseOnWake {
    fn wake(self: Arc<Self>) {
        self.1.send(poll_once(Box::pin(self.0.close()).as_mut()).is_pending()).unwrap();
    }
}

#[test]
fn close_right_after_hold_at_most_waits_for_the_release() {
    let (clock, limit) = (ManualClock::new(), Duration::from_secs(10));
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).build();
    let guard = pollster::block_on(locks.mutex("a").hold_at_most(limit).acquire()).unwrap();
    let ((sender, close_waits), mut lost) = (channel(), Box::pin(guard.lost()));
    let waker = Waker::from(Arc::new(CloseOnWake(locks, sender)));
    assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    clock.advance(limit);
    assert_eq!(close_waits.try_recv(), Ok(true));
}

#[tokio::test]
async fn remaining_is_zero_after_a_loss() {
    let locks = Locks::memory();
    let guard = locks.mutex("a").lease(Duration::from_secs(60)).acquire().await.unwrap();
    locks.force_release("a", Primitive::Mutex).await.unwrap();
    assert_eq!(guard.state(), HoldState::Lost);
    assert_eq!(guard.remaining(), Some(Duration::ZERO));
}

#[tokio::test]
async fn remaining_is_capped_by_hold_at_most() {
    let locks = Locks::memory();
    let limit = Duration::from_secs(60);
    let guard = locks.mutex("a").hold_at_most(limit).acquire().await.unwrap();
    let remaining = guard.remaining().expect("the hold should have a deadline");
    assert!(remaining <= limit && remaining > Duration::ZERO, "{remaining:?}");
}

#[tokio::test]
async fn maximum_lease_does_not_overflow() {
    let locks = Locks::memory();
    let guard = locks.mutex("a").lease(Duration::MAX).acquire().await.unwrap();
    assert_eq!(guard.state(), HoldState::Held);
}

/// A waker that panics when woken.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("this waker always panics");
    }
}

#[test]
fn panicking_waker_does_not_suppress_other_losses() {
    // This runtime is never driven, so no lease is renewed, and all of them expire at the same moment.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clock = ManualClock::new();
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).runtime(runtime.handle().clone()).build();
    let acquire = |name| pollster::block_on(locks.mutex(name).lease(Duration::from_secs(10)).acquire()).unwrap();
    let guards = [acquire("a"), acquire("b"), acquire("c")];
    let flags = [Arc::new(Flag::default()), Arc::new(Flag::default())];
    let wakers = [flags[0].clone().into(), Waker::from(Arc::new(PanickingWaker)), flags[1].clone().into()];
    let mut lost = guards.each_ref().map(|guard| Box::pin(guard.lost()));
    for (lost, waker) in lost.iter_mut().zip(&wakers) {
        assert!(lost.as_mut().poll(&mut Context::from_waker(waker)).is_pending());
    }
    clock.advance(Duration::from_secs(10));
    assert!(flags.iter().all(|flag| flag.is_set()), "{flags:?}");
}

/// Blocks the timer thread, so that the alarms that become due meanwhile fire in one batch.
struct TimerBlocker {
    blocked: Sender<()>,
    resume: Mutex<Receiver<()>>,
}

impl Wake for TimerBlocker {
    fn wake(self: Arc<Self>) {
        // A test that has ended closes both channels, which unblocks the thread.
        let _ = self.blocked.send(());
        let _ = self.resume.lock().unwrap().recv();
    }
}

#[tokio::test]
async fn panicking_alarm_does_not_suppress_other_alarms() {
    let clock = SystemClock::new();
    let ((blocked, blocked_receiver), (resume, resume_receiver)) = (channel(), channel());
    clock.arm(clock.now(), Waker::from(Arc::new(TimerBlocker { blocked, resume: Mutex::new(resume_receiver) })));
    blocked_receiver.recv_timeout(TIMEOUT).unwrap();
    let (same_batch, later) = (Arc::new(Flag::default()), Arc::new(Flag::default()));
    let now = clock.now();
    clock.arm(now, Waker::from(Arc::new(PanickingWaker)));
    clock.arm(now, same_batch.clone().into());
    drop(resume);
    eventually("the next alarm in the batch should fire", async || same_batch.is_set()).await;
    clock.arm(clock.now(), later.clone().into());
    eventually("later alarms should fire", async || later.is_set()).await;
}

/// A waker that reads the state of the hold when it is dropped.
struct ReadStateOnDrop(Held);

#[expect(clippy::manual_noop_waker, reason = "its drop is what the test needs")]
impl Wake for ReadStateOnDrop {
    fn wake(self: Arc<Self>) {}
}

impl Drop for ReadStateOnDrop {
    fn drop(&mut self) {
        self.0.state();
    }
}

/// A waker is replaced when its future moves to another task.
#[test]
fn replaced_waker_can_read_the_hold_state_on_drop() {
    run_with_timeout(|| {
        let locks = Locks::memory();
        let guard = pollster::block_on(locks.mutex("a").acquire()).unwrap();
        let mut lost = Box::pin(guard.lost());
        let waker = Waker::from(Arc::new(ReadStateOnDrop(guard.held())));
        assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        drop(waker);
        assert!(lost.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    });
}

#[test]
fn removed_waker_can_read_the_hold_state_on_drop() {
    for drops_guard_first in [false, true] {
        run_with_timeout(move || {
            let locks = Locks::memory();
            let guard = pollster::block_on(locks.mutex("a").acquire()).unwrap();
            let waker = Waker::from(Arc::new(ReadStateOnDrop(guard.held())));
            let mut lost = Box::pin(guard.lost());
            assert!(lost.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
            // Leave the last reference with the hold, so that the engine runs the destructor.
            drop(waker);
            if drops_guard_first {
                drop(guard);
                drop(lost);
            } else {
                drop(lost);
                drop(guard);
            }
        });
    }
}

#[tokio::test]
async fn waiter_gets_the_lock_when_the_lease_of_an_earlier_waiter_expires() {
    let clock = ManualClock::new();
    let locks = Locks::builder(MemoryBackend::new()).clock(clock.clone()).build();
    let hour = Duration::from_secs(3600);
    // Different options give each of the three its own place in the backend's queue.
    let first = locks.mutex("a").acquire().await.unwrap();
    let mut waiters = Vec::new();
    for mutex in [locks.mutex("a").lease(Duration::from_secs(1)), locks.mutex("a").retry(hour)] {
        waiters.push(tokio::spawn(async move { mutex.acquire().await.unwrap() }));
        let is_queued = async {
            while locks.inspect("a", Primitive::Mutex).await.unwrap().waiters != Some(waiters.len()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, is_queued).await.unwrap();
    }
    drop(first);
    let _expiring = tokio::time::timeout(TIMEOUT, waiters.remove(0)).await.unwrap().unwrap();
    let last = async {
        while !waiters[0].is_finished() {
            clock.advance(hour);
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, last).await.expect("the expired hold should not block the last waiter");
}
