//! Tests waiting, hand-offs and abandoned attempts under simulated time.
//!
//! Callers share an in-process queue only if their lock options are equal. To make a waiter wait at the backend, a test
//! gives it options that differ from the holder's.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, HoldState, Locks, LossReason, Primitive, Release, Waiting};
use tokio::task::JoinHandle;

use crate::world::*;

#[test]
fn a_dropped_acquire_is_abandoned() {
    let world = world();
    // The options differ, so the acquire reaches the backend although this process has the lock.
    let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
    // An acquire has an attempt to abandon only if it was polled.
    for polled in [true, false] {
        world.faults.clear_log();
        let mutex = world.locks.mutex("a").lease(LEASE);
        let mut acquire = Box::pin(async move { mutex.acquire().await.map(drop) });
        if polled {
            assert!(acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
            world.settle();
        }
        drop(acquire);
        world.settle();
        let enqueued: Vec<_> = world.faults.log_of(Operation::Enqueue).into_iter().flat_map(|call| call.ids).collect();
        let abandoned: Vec<_> = world.faults.log_of(Operation::Abandon).into_iter().flat_map(|call| call.ids).collect();
        assert_eq!(enqueued.len(), usize::from(polled));
        assert_eq!(abandoned, enqueued, "each attempt must be abandoned exactly once");
    }
    let inspection = world.run(world.locks.inspect("a", Primitive::Mutex)).unwrap();
    assert_eq!((inspection.holders.len(), inspection.waiters), (1, Some(0)));
    drop(guard);
    world.assert_no_locks_left();
}

#[test]
fn a_grant_without_a_waiter_is_released() {
    let world = world();
    for polls in 0..4 {
        // Each round drops the acquire at a later stage of its attempt.
        let mutex = world.locks.mutex("a").lease(LEASE);
        let mut acquire: Pin<Box<dyn Future<Output = ()>>> = Box::pin(async move { drop(mutex.try_acquire().await) });
        for _ in 0..polls {
            if acquire.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                break;
            }
            world.run(tokio::task::yield_now());
        }
        drop(acquire);
        world.assert_no_locks_left();
    }
}

#[test]
fn a_dropped_attempt_is_abandoned_without_waiting_for_its_reply() {
    for is_behind_waiter in [false, true] {
        let world = world();
        world.faults.hang(Operation::Enqueue);
        world.faults.drop_replies(Operation::TryAcquire);
        let mutex = world.locks.mutex("a");
        let mut context = Context::from_waker(Waker::noop());
        let (mut waiter, mut attempt) = (Box::pin(mutex.acquire()), Box::pin(mutex.try_acquire()));
        assert!(!is_behind_waiter || waiter.as_mut().poll(&mut context).is_pending());
        assert!(attempt.as_mut().poll(&mut context).is_pending());
        world.settle();
        assert_eq!(world.holders("a"), 1, "the server granted it, but the reply was lost");
        drop(attempt);
        world.assert_no_locks_left();
    }
}

#[test]
fn a_dropped_wait_is_abandoned_without_waiting_for_its_reply() {
    // Where the backend has a queue, the request is a probe, which the timeout causes.
    for waiting in [Waiting::Queue, Waiting::Watch, Waiting::Poll] {
        let world = world_with_waiting(waiting);
        world.faults.hang(Operation::Enqueue);
        world.faults.drop_replies(Operation::TryAcquire);
        let mutex = world.locks.mutex("a");
        let wait = world.spawn(async move { mutex.try_acquire_for(500 * MILLI).await });
        world.advance(499 * MILLI);
        assert_eq!(world.holders("a"), 1, "{waiting:?}: the server granted it, but the reply was lost");
        world.advance(51 * MILLI);
        assert_eq!(world.run(wait).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
        world.assert_no_locks_left();
    }
}

#[test]
fn a_probe_is_abandoned_once_its_waiter_has_a_permit() {
    let world = world();
    world.faults.delay_replies(Operation::Enqueue, 200 * MILLI);
    world.faults.drop_replies(Operation::TryAcquire);
    let semaphore = world.locks.semaphore("a", 2);
    let wait = world.spawn(async move { semaphore.try_acquire_for(500 * MILLI).await });
    world.advance(200 * MILLI);
    assert_eq!(world.calls(Operation::TryAcquire), 1);
    drop(world.run(wait).unwrap().unwrap().expect("a permit was free"));
    world.assert_no_locks_left();
}

/// The lease runs out on the way if the process is paused during the request, or if the server is too slow.
#[test]
fn a_waiter_tries_once_more_after_a_grant_that_has_expired() {
    for is_always_late in [false, true] {
        let world = world();
        world.faults.hang(Operation::TryAcquire);
        world.faults.delay_replies(Operation::Enqueue, LEASE);
        let mutex = world.locks.mutex("a").lease(LEASE);
        let wait = world.spawn(async move { mutex.acquire().await.map(|guard| guard.state()) });
        if !is_always_late {
            world.faults.heal_one(Operation::Enqueue);
        }
        world.advance(2 * LEASE);
        assert!(wait.is_finished());
        let expected = if is_always_late { Err(ErrorKind::Unavailable) } else { Ok(HoldState::Held) };
        assert_eq!(world.run(wait).unwrap().map_err(|error| error.kind()), expected);
        world.assert_no_locks_left();
    }
}

#[test]
fn an_attempt_that_is_dropped_before_it_is_sent_costs_no_request() {
    let world = world();
    let mutex = world.locks.mutex("a");
    let mut attempt = Box::pin(mutex.try_acquire());
    assert!(attempt.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    drop(attempt);
    world.settle();
    assert_eq!((world.calls(Operation::TryAcquire), world.calls(Operation::Abandon)), (0, 0));
    drop(world.run(mutex.try_acquire()).unwrap().expect("the lock should be free"));
}

#[test]
fn abandon_is_retried_until_it_succeeds() {
    let world = world();
    world.faults.drop_replies(Operation::TryAcquire);
    world.faults.fail_times(Operation::Abandon, 2, outage());
    let mutex = world.locks.mutex("a");
    let attempt = world.spawn(async move { mutex.try_acquire().await.map(drop) });
    world.advance(2 * SECOND);
    let error = world.run(attempt).unwrap().unwrap_err();
    assert_eq!((error.kind(), error.has_no_effect()), (ErrorKind::Unavailable, false));
    assert_eq!(world.holders("a"), 1, "the server granted it, but the reply was lost");
    world.advance(SECOND);
    // The attempt times out after 2000 ms. The two retries of the abandon follow after 50 ms and another 100 ms.
    assert_eq!(world.times(Operation::Abandon), [2000, 2050, 2150]);
    world.assert_no_locks_left();
}

#[test]
fn a_timeout_does_not_wait_for_a_hung_server() {
    let world = world();
    world.faults.hang_all();
    let mutex = world.locks.mutex("a");
    let acquire = world.spawn(async move { mutex.try_acquire_for(200 * MILLI).await.map(|guard| guard.is_some()) });
    world.advance(200 * MILLI);
    assert!(!acquire.is_finished(), "the reply may come a little late");
    world.advance(20 * MILLI);
    assert!(acquire.is_finished(), "the call should give up 20 ms after its timeout");
    let error = world.run(acquire).unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "a server that never replied is no sign of contention");
    world.faults.heal();
    world.advance(10 * SECOND);
    world.assert_no_locks_left();
}

#[test]
fn wait_times_out_exactly_at_its_limit() {
    for waiting in [Waiting::Queue, Waiting::Watch, Waiting::Poll] {
        let world = world_with_waiting(waiting);
        let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
        let mutex = world.locks.mutex("a");
        let acquire = world.spawn(async move { mutex.try_acquire_for(200 * MILLI).await.map(|guard| guard.is_some()) });
        world.advance(199 * MILLI);
        assert!(!acquire.is_finished());
        world.advance(MILLI);
        assert!(acquire.is_finished(), "{waiting:?}");
        assert!(!world.run(acquire).unwrap().unwrap());
        drop(guard);
        world.assert_no_locks_left();
    }
}

#[test]
fn several_locks_share_one_timeout() {
    let world = world();
    let (first, _second) = (world.take("a"), world.take("b"));
    let locks = world.locks.clone();
    let acquire =
        world.spawn(async move { locks.try_acquire_all_for(["a", "b"], SECOND).await.map(|all| all.is_some()) });
    world.advance(900 * MILLI);
    drop(first);
    world.advance(99 * MILLI);
    assert!(!acquire.is_finished(), "the acquire should wait for the second lock");
    // The last millisecond of the timeout, plus the 20 ms that the engine allows for a late reply.
    world.advance(21 * MILLI);
    assert!(acquire.is_finished());
    assert!(!world.run(acquire).unwrap().unwrap());
    assert_eq!(world.holders("a"), 0);
}

#[test]
fn close_does_not_wait_for_a_hung_server() {
    let world = world();
    drop(world.take("a"));
    world.faults.hang_all();
    let locks = world.locks.clone();
    let closed = world.spawn(async move { locks.close().await });
    // `close` waits up to 2 s for pending releases, and then up to 2 s for the backend to close.
    world.advance(2 * SECOND - MILLI);
    assert!(!closed.is_finished(), "the server may just be slow");
    world.advance(2 * SECOND + MILLI);
    assert!(closed.is_finished());
}

#[test]
fn close_times_out_if_the_backend_hangs_while_closing() {
    let world = world();
    world.faults.hang(Operation::Close);
    let locks = world.locks.clone();
    let closed = world.spawn(async move { locks.close().await });
    world.advance(2 * SECOND - MILLI);
    assert!(!closed.is_finished());
    assert_eq!(world.calls(Operation::Close), 1);
    world.advance(MILLI);
    assert!(closed.is_finished());
}

#[test]
fn waiters_behind_a_local_holder_send_no_requests() {
    let world = world();
    let guard = world.take("a");
    world.faults.clear_log();
    let waiters: Vec<_> = (0..20)
        .map(|_| {
            let mutex = world.locks.mutex("a").lease(LEASE);
            world.spawn(async move { mutex.acquire().await.map(drop) })
        })
        .collect();
    assert_eq!(
        world.calls(Operation::Enqueue) + world.calls(Operation::TryAcquire),
        0,
        "this process has the lock already"
    );
    drop(guard);
    world.settle();
    assert!(waiters.iter().all(JoinHandle::is_finished));
    world.assert_no_locks_left();
}

#[test]
fn local_hand_offs_are_capped_at_sixteen() {
    let world = world();
    let guard = world.take("a");
    world.faults.clear_log();
    let served = Arc::new(AtomicUsize::new(0));
    for position in 0..40 {
        let (mutex, served) = (world.locks.mutex("a").lease(LEASE), served.clone());
        world.spawn(async move {
            let guard = mutex.acquire().await.unwrap();
            assert_eq!(served.fetch_add(1, Ordering::SeqCst), position, "first come, first served");
            guard.release().await.unwrap()
        });
    }
    drop(guard);
    world.advance(SECOND);
    assert_eq!(served.load(Ordering::SeqCst), 40);
    // A grant allows one hand-off for each waiter that is queued when it arrives: at least 1 and at most 16. So the
    // first grant allows one, the next two allow 16 each, and a final grant serves the remaining waiters.
    assert_eq!(world.calls(Operation::Enqueue), 3);
    assert_eq!(world.calls(Operation::Release), 4);
    assert_eq!(world.calls(Operation::Mint), 37, "each hand-off needs a new token");
    world.assert_no_locks_left();
}

#[test]
fn token_failure_turns_a_hand_off_into_a_new_attempt() {
    let world = world();
    let guard = world.take("a");
    world.faults.fail_times(Operation::Mint, 1, outage());
    let waiters: Vec<_> = (0..2)
        .map(|_| {
            let mutex = world.locks.mutex("a").lease(LEASE);
            world.spawn(async move { mutex.acquire().await.map(|guard| guard.token()) })
        })
        .collect();
    let mut last = guard.token().unwrap();
    drop(guard);
    world.advance(SECOND);
    for waiter in waiters {
        assert!(waiter.is_finished(), "the waiter should have the lock by now");
        let token = world.run(waiter).unwrap().unwrap().unwrap();
        assert!(token > last, "tokens must increase");
        last = token;
    }
    world.assert_no_locks_left();
}

#[test]
fn a_late_waiter_does_not_get_the_error_of_an_earlier_attempt() {
    let world = world_with_waiting(Waiting::Poll);
    world.faults.hang(Operation::TryAcquire);
    let waiter = || {
        let mutex = world.locks.mutex("a").lease(LEASE);
        world.spawn(async move { mutex.acquire().await.map(drop) })
    };
    let first = waiter();
    world.advance(SECOND);
    let late = waiter();
    world.advance(1500 * MILLI);
    assert_eq!(world.run(first).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    assert!(!late.is_finished());
    world.faults.heal();
    world.advance(2 * SECOND);
    world.run(late).unwrap().unwrap();
    world.assert_no_locks_left();
}

#[test]
fn a_hold_at_risk_is_not_handed_off() {
    let world = world();
    let guard = world.take("a");
    world.faults.fail(Operation::Renew, outage());
    world.advance_to(11 * SECOND);
    assert_eq!(guard.state(), HoldState::AtRisk);
    let mutex = world.locks.mutex("a").lease(LEASE);
    let waiter = world.spawn(async move { mutex.acquire().await.unwrap() });
    world.faults.clear_log();
    drop(guard);
    world.settle();
    let next = world.run(waiter).unwrap();
    assert_eq!((world.calls(Operation::Release), world.calls(Operation::Enqueue)), (1, 1));
    assert_eq!(next.state(), HoldState::Held);
}

#[test]
fn polling_backs_off_up_to_the_maximum_delay() {
    for (retry, min_attempts, max_attempts) in [(None, 20, 400), (Some(50 * MILLI), 190, 1000)] {
        let world = world_with_waiting(Waiting::Poll);
        let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
        let mutex = world.locks.mutex("a");
        // The options differ, so the waiter polls the backend although this process has the lock.
        let mutex = mutex.retry(retry.unwrap_or(500 * MILLI));
        world.faults.clear_log();
        let waiter = world.spawn(async move { mutex.acquire().await.map(drop) });
        world.advance(10 * SECOND);
        let times = world.times(Operation::TryAcquire);
        assert!((min_attempts..=max_attempts).contains(&times.len()), "{} attempts in 10 s", times.len());
        let longest = retry.unwrap_or(500 * MILLI).as_millis() as u64;
        assert!(times.windows(2).all(|pair| pair[1] - pair[0] <= longest + 1), "{times:?}");
        drop(guard);
        world.advance(500 * MILLI);
        assert!(waiter.is_finished());
        world.assert_no_locks_left();
    }
}

#[test]
fn a_watch_wakes_a_waiter_without_polling() {
    let world = world_with_waiting(Waiting::Watch);
    let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
    let mutex = world.locks.mutex("a").retry(SECOND);
    world.faults.clear_log();
    let waiter = world.spawn(async move { mutex.acquire().await.map(drop) });
    assert_eq!(world.calls(Operation::Watch), 1);
    drop(guard);
    world.settle();
    assert!(waiter.is_finished(), "the waiter should wake without any delay");
    world.assert_no_locks_left();
}

#[test]
fn backend_error_reaches_all_waiters() {
    let world = world();
    let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
    world.faults.fail(Operation::Enqueue, outage());
    // The waiters' options differ from the holder's, so they wait at the backend.
    let waiters: Vec<_> = (0..3)
        .map(|_| {
            let mutex = world.locks.mutex("a").retry(SECOND);
            world.spawn(async move { mutex.acquire().await.map(drop) })
        })
        .collect();
    for waiter in waiters {
        let error = world.run(waiter).unwrap().unwrap_err();
        assert_eq!((error.kind(), error.lock(), error.backend()), (ErrorKind::Unavailable, Some("a"), Some("memory")));
    }
    world.faults.heal();
    drop(guard);
    world.assert_no_locks_left();
}

#[test]
fn hold_at_most_starts_again_with_each_holder() {
    let world = world();
    let mutex = world.locks.mutex("a").hold_at_most(SECOND);
    let first = world.run(mutex.acquire()).unwrap();
    world.advance(900 * MILLI);
    let waiter = world.spawn({
        let mutex = mutex.clone();
        async move { mutex.acquire().await.unwrap() }
    });
    drop(first);
    world.settle();
    let second = world.run(waiter).unwrap();
    world.advance(900 * MILLI);
    assert_eq!(second.state(), HoldState::Held, "the limit must start with this holder");
    world.advance(100 * MILLI);
    assert_eq!(second.state(), HoldState::Lost);
    assert_eq!(world.run(second.release()).unwrap(), Release::AlreadyLost(LossReason::HoldLimit));
    world.assert_no_locks_left();
}

#[test]
fn a_dropped_upgrade_is_withdrawn() {
    let world = world();
    let lock = world.locks.rw_lock("a");
    let reader = world.run(lock.read()).unwrap();
    let mut guard = world.run(lock.upgradeable_read()).unwrap();
    {
        let mut upgrade = Box::pin(guard.upgrade());
        assert!(matches!(upgrade.as_mut().poll(&mut Context::from_waker(Waker::noop())), Poll::Pending));
        world.settle();
        assert!(world.run(lock.try_read()).unwrap().is_none(), "a waiting upgrade must block new readers");
    }
    world.settle();
    assert!(world.run(lock.try_read()).unwrap().is_some(), "a dropped upgrade must not block readers");
    assert!(!guard.is_upgraded());
    drop((reader, guard));
    world.assert_no_locks_left();
}

#[test]
fn idle_engine_sets_no_timers_and_sends_nothing() {
    let world = world();
    drop(world.take("a"));
    let mutex = world.locks.mutex("a");
    world.run(async { drop(mutex.try_acquire_for(SECOND).await) });
    world.settle();
    world.faults.clear_log();
    world.advance(LEASE);
    assert_eq!(world.clock.next_alarm(), None, "a timer is left");
    world.advance(3600 * SECOND);
    assert_eq!(world.faults.log(), []);
}

#[test]
fn try_acquire_succeeds_right_after_an_acquire() {
    // This test uses real threads: the task that delivered the first hold may still be running.
    let locks = Locks::new(Faulty::new(MemoryBackend::new()));
    let lock = locks.rw_lock("a");
    let mutex = locks.mutex("b");
    for round in 0..3000 {
        let first = pollster::block_on(lock.read()).unwrap();
        let second = pollster::block_on(lock.try_read()).unwrap();
        assert!(second.is_some(), "round {round}: a reader blocked another reader");
        pollster::block_on(first.release()).unwrap();
        let held = pollster::block_on(mutex.acquire()).unwrap();
        pollster::block_on(held.release()).unwrap();
        assert!(pollster::block_on(mutex.try_acquire()).unwrap().is_some(), "round {round}: a free mutex was refused");
    }
}

/// A needless second attempt would take a permit, and block others until the engine abandons that attempt.
#[test]
fn each_acquire_makes_one_attempt() {
    let backend = Faulty::new(MemoryBackend::new()).waiting(Waiting::Queue);
    let faults = backend.faults();
    let locks = pilotman_core::blocking::Locks::from(Locks::new(backend));
    for round in 0..500 {
        let semaphore = locks.semaphore(round.to_string(), 5);
        let held: Vec<_> = (0..4).map(|_| semaphore.acquire().unwrap()).collect();
        assert_eq!(faults.calls(Operation::Enqueue), (round + 1) * 4, "round {round}");
        drop(held);
    }
    assert_eq!(faults.calls(Operation::Abandon), 0);
}

#[test]
fn try_acquire_retries_if_an_abandoned_attempt_blocked_it() {
    let world = world_with_inline_calls();
    let mutex = world.locks.mutex("a").lease(LEASE);
    let attempt = || {
        let mutex = mutex.clone();
        async move { mutex.try_acquire().await.unwrap().is_some() }
    };
    world.faults.delay_replies(Operation::TryAcquire, 100 * MILLI);
    world.faults.delay(Operation::Abandon, 50 * MILLI);
    let mut abandoned = Box::pin(attempt());
    assert!(abandoned.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    world.settle();
    assert_eq!(world.holders("a"), 1, "granted, but not yet delivered");
    drop(abandoned);
    let second = world.spawn(attempt());
    world.advance(60 * MILLI);
    assert_eq!(world.holders("a"), 0, "the first hold must be released before the second caller gets its reply");
    assert!(!second.is_finished());
    world.advance(SECOND);
    assert!(world.run(second).unwrap());
}

#[test]
fn hold_that_expires_during_its_hand_off_is_not_handed_over() {
    let world = world();
    let guard = world.take("a");
    let mutex = world.locks.mutex("a").lease(LEASE);
    let waiter = world.spawn(async move { mutex.acquire().await });
    world.faults.fail(Operation::Renew, outage());
    // No renewal may fail before the hand-off, which a hold at risk wouldn't get.
    world.clock.advance(LEASE - SECOND);
    world.faults.delay_replies(Operation::Mint, SECOND);
    drop(guard);
    world.advance(2 * SECOND);
    assert_eq!(world.calls(Operation::Mint), 1);
    assert!(waiter.is_finished());
    world.run(waiter).unwrap().unwrap().ensure_held().unwrap();
}

#[test]
fn a_waiter_that_inherits_a_request_gets_a_newer_token_than_earlier_permits() {
    let world = world();
    let acquire = |lease| {
        let semaphore = world.locks.semaphore("a", 2).lease(lease);
        world.spawn(async move { semaphore.acquire().await.unwrap().token().unwrap() })
    };
    world.faults.delay_replies(Operation::Enqueue, 100 * MILLI);
    let leaving = acquire(LEASE);
    world.faults.heal();
    // With other options, this caller has its own queue, like another process.
    let earlier = world.result(acquire(2 * LEASE));
    world.advance(10 * MILLI);
    let heir = acquire(LEASE);
    leaving.abort();
    world.advance(100 * MILLI);
    let later = world.result(heir);
    assert!(later > earlier, "token {later} follows token {earlier}");
}
