//! Tests how waiters behave during a backend outage.

use std::future::{pending, ready};
use std::sync::{Arc, OnceLock};

use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::backend::{
    Attempt, Backend, BoxFuture, Environment, Events, Grant, Holding, Outcome, Prepared, Released,
};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{Capabilities, ErrorKind, LockOptions, LossReason, Result, Target, Waiting};

use crate::world::*;

/// The backend operations that a waiter uses.
const WAIT_OPERATIONS: [Operation; 3] = [Operation::TryAcquire, Operation::Enqueue, Operation::Watch];
const WAITING_MODES: [Waiting; 3] = [Waiting::Queue, Waiting::Watch, Waiting::Poll];

/// Starts a waiter without a timeout. Its options differ from the holder's, so it waits at the backend instead of in
/// the holder's in-process queue.
fn waiter(world: &World) -> tokio::task::JoinHandle<pilotman_core::Result<()>> {
    let mutex = world.locks.mutex("a").retry(500 * MILLI);
    world.spawn(async move { mutex.acquire().await.map(drop) })
}

#[test]
fn a_wait_continues_after_the_server_ends_it() {
    for waiting in WAITING_MODES {
        let world = world_with_waiting(waiting);
        let guard = world.run(world.locks.mutex("a").acquire()).unwrap();
        let waiter = waiter(&world);
        world.advance(SECOND);
        for _ in 0..3 {
            world.faults.interrupt(outage());
            // A polling waiter notices only failed requests.
            world.faults.fail_times(Operation::TryAcquire, 1, outage());
            world.advance(SECOND);
            assert!(!waiter.is_finished(), "{waiting:?}");
        }
        drop(guard);
        world.advance(SECOND);
        world.run(waiter).unwrap().unwrap();
        world.assert_no_locks_left();
    }
}

#[test]
fn wait_survives_server_restart_but_not_permanent_outage() {
    for (waiting, server_recovers) in WAITING_MODES.into_iter().flat_map(|waiting| [(waiting, true), (waiting, false)])
    {
        let world = world_with_waiting(waiting);
        let _guard = world.run(world.locks.mutex("a").acquire()).unwrap();
        let waiter = waiter(&world);
        world.advance(SECOND);
        for operation in WAIT_OPERATIONS {
            world.faults.fail(operation, outage());
        }
        world.faults.interrupt(outage());
        world.advance(4 * SECOND);
        assert!(!waiter.is_finished(), "{waiting:?}");
        if server_recovers {
            world.faults.heal();
        }
        world.advance(4 * SECOND);
        assert_eq!(waiter.is_finished(), !server_recovers, "{waiting:?}");
        if !server_recovers {
            assert_eq!(world.run(waiter).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
        }
    }
}

#[test]
fn wait_behind_a_holder_of_this_process_survives_server_restart() {
    for (waiting, server_recovers) in WAITING_MODES.into_iter().flat_map(|waiting| [(waiting, true), (waiting, false)])
    {
        let world = world_with_waiting(waiting);
        let mutex = world.locks.mutex("a");
        let guard = world.run(mutex.acquire()).unwrap();
        let id = world.faults.log()[0].ids[0];
        let waiter = world.spawn(async move { mutex.acquire().await.map(drop) });
        world.advance(SECOND);
        for operation in WAIT_OPERATIONS {
            world.faults.fail(operation, outage());
        }
        world.faults.report_lost(id, LossReason::SessionEnded);
        drop(guard);
        world.advance(4 * SECOND);
        assert!(!waiter.is_finished(), "{waiting:?}");
        if server_recovers {
            world.faults.heal();
        }
        world.advance(2 * SECOND);
        assert!(waiter.is_finished(), "{waiting:?}");
        assert_eq!(world.run(waiter).unwrap().is_ok(), server_recovers, "{waiting:?}");
    }
}

#[test]
fn with_retry_unreachable_a_wait_lasts_until_its_timeout() {
    for waiting in WAITING_MODES {
        let world = world_with_waiting(waiting);
        for operation in WAIT_OPERATIONS {
            world.faults.fail(operation, outage());
        }
        let start = |mutex: pilotman_core::Mutex| {
            world.spawn(async move { mutex.try_acquire_for(20 * SECOND).await.map(|guard| guard.is_some()) })
        };
        let mutex = world.locks.mutex("a");
        let without_option = start(mutex.clone());
        assert_eq!(world.run(without_option).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
        let (timing_out, retrying) = (start(mutex.clone().retry_unreachable()), mutex.retry_unreachable());
        assert_eq!(world.run(retrying.try_acquire()).unwrap_err().kind(), ErrorKind::Unavailable);
        world.advance(21 * SECOND);
        let error = world.run(timing_out).unwrap().unwrap_err();
        assert!(error.to_string().contains("refused for a test"), "the cause is missing: {error}");
        let recovering = start(retrying);
        world.advance(10 * SECOND);
        assert!(!recovering.is_finished(), "{waiting:?}");
        world.faults.heal();
        world.advance(SECOND);
        assert!(world.run(recovering).unwrap().unwrap(), "{waiting:?}");
        world.assert_no_locks_left();
    }
}

#[test]
fn brief_contention_for_one_lock_does_not_hide_an_outage_on_the_next() {
    let world = world_with_inline_calls();
    let first = world.take("a");
    let locks = world.locks.clone();
    let all = world.spawn(async move { locks.try_acquire_all_for(["a", "b"], SECOND).await.map(drop) });
    world.advance(10 * MILLI);
    for operation in WAIT_OPERATIONS {
        world.faults.hang(operation);
    }
    drop(first);
    world.advance(2 * SECOND);
    assert_eq!(world.run(all).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn a_failed_release_does_not_hide_the_outage_from_the_next_wait() {
    for world in WAITING_MODES.map(world_with_waiting).into_iter().chain([world_with_inline_calls()]) {
        let guard = world.take("a");
        for operation in Operation::ALL {
            world.faults.fail(operation, outage());
        }
        world.run(guard.release()).unwrap_err();
        world.advance(MILLI);
        let mutex = world.locks.mutex("a").lease(LEASE);
        let waiter = world.spawn(async move { mutex.acquire().await.map(drop) });
        assert!(waiter.is_finished());
        assert_eq!(world.run(waiter).unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}

#[test]
fn wait_behind_a_failed_release_survives_server_restart_but_not_permanent_outage() {
    for (waiting, server_recovers) in WAITING_MODES.into_iter().flat_map(|waiting| [(waiting, true), (waiting, false)])
    {
        let world = world_with_waiting(waiting);
        let guard = world.take("a");
        let mutex = world.locks.mutex("a").lease(LEASE);
        let waiter = world.spawn(async move { mutex.try_acquire_for(20 * SECOND).await.map(|guard| guard.is_some()) });
        world.advance(SECOND);
        for operation in Operation::ALL {
            world.faults.fail(operation, outage());
        }
        drop(guard);
        world.advance(4 * SECOND);
        assert!(!waiter.is_finished(), "{waiting:?}");
        if server_recovers {
            world.faults.heal();
        }
        world.advance(3 * SECOND);
        assert!(waiter.is_finished(), "{waiting:?}");
        let expected = if server_recovers { Ok(true) } else { Err(ErrorKind::Unavailable) };
        assert_eq!(world.run(waiter).unwrap().map_err(|error| error.kind()), expected, "{waiting:?}");
    }
}

/// The first attempt gets the lock, but its reply is lost. A later attempt of the same wait finds the lock taken.
#[test]
fn own_unanswered_attempt_is_not_contention() {
    for waiting in [Waiting::Watch, Waiting::Poll] {
        // The longer wait outlasts the first attempt, which then can't be abandoned.
        for (limit, is_direct) in [(SECOND, false), (3 * SECOND, true)] {
            let backend = Faulty::new(MemoryBackend::new()).waiting(waiting);
            let world = world_with_backend(if is_direct { backend.made_by_callers() } else { backend });
            world.faults.drop_replies(Operation::TryAcquire);
            world.faults.hang(Operation::Abandon);
            let mutex = world.locks.mutex("a");
            let wait = world.spawn(async move { mutex.try_acquire_for(limit).await });
            world.faults.heal_one(Operation::TryAcquire);
            world.advance(limit + 50 * MILLI);
            let error = world.run(wait).unwrap().expect_err("nobody else has the lock");
            assert_eq!(error.kind(), ErrorKind::Unavailable, "{waiting:?}, {limit:?}: {error}");
            world.faults.heal();
            world.advance(10 * SECOND);
            world.assert_no_locks_left();
        }
    }
}

#[test]
fn own_grant_that_expired_on_its_way_is_not_contention() {
    let world = world();
    world.faults.delay_replies(Operation::Enqueue, LEASE + SECOND);
    world.faults.hang(Operation::TryAcquire);
    let mutex = world.locks.mutex("a").lease(LEASE);
    let wait = world.spawn(async move { mutex.try_acquire_for(LEASE + 2 * SECOND).await });
    world.advance(LEASE + 3 * SECOND);
    let error = world.run(wait).unwrap().expect_err("nobody else has the lock");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    world.assert_no_locks_left();
}

/// The waiter leaves the queue with its failed attempt, just before the grant of its probe arrives.
#[test]
fn own_grant_that_nobody_took_is_not_contention() {
    let world = world();
    world.faults.hang(Operation::Enqueue);
    world.faults.hang(Operation::Abandon);
    world.faults.delay_replies(Operation::TryAcquire, 100 * MILLI);
    let mutex = world.locks.mutex("a");
    let wait = world.spawn(async move { mutex.try_acquire_for(SECOND).await });
    world.advance(300 * MILLI);
    world.faults.fail(Operation::Enqueue, outage());
    world.advance(SECOND);
    let error = world.run(wait).unwrap().expect_err("nobody else has the lock");
    assert_eq!((error.kind(), world.calls(Operation::Release)), (ErrorKind::Unavailable, 1), "{error}");
}

/// A server on which every attempt finds the lock taken. It answers an attempt in its queue only if `answers_queue`.
#[derive(Debug)]
struct AlwaysTaken {
    answers_queue: bool,
    events: OnceLock<Events>,
}

impl Backend for AlwaysTaken {
    fn kind(&self) -> &'static str {
        "taken"
    }

    fn capabilities(&self) -> Capabilities {
        let mut capabilities = self.extensions().capabilities();
        (capabilities.mutex, capabilities.waiting) = (true, Waiting::Queue);
        capabilities
    }

    fn start(&self, environment: Environment) {
        self.events.get_or_init(|| environment.events);
    }

    fn prepare(&self, _: &Target, _: &LockOptions) -> Result<Prepared> {
        Ok(Arc::new(()))
    }

    fn physical_name(&self, target: &Target) -> Result<String> {
        Ok(target.name.to_string())
    }

    fn try_acquire<'a>(&'a self, _: &'a Attempt) -> BoxFuture<'a, Result<Outcome>> {
        Box::pin(ready(Ok(Outcome::Contended { retry_after: None })))
    }

    fn enqueue<'a>(&'a self, attempt: &'a Attempt) -> BoxFuture<'a, Result<Grant>> {
        let events = self.events.get().unwrap();
        events.asking(attempt.id);
        if self.answers_queue {
            events.contended(attempt.id);
        }
        Box::pin(pending())
    }

    fn abandon<'a>(&'a self, attempts: &'a [Attempt]) -> BoxFuture<'a, Vec<Result<()>>> {
        Box::pin(ready(vec![Ok(()); attempts.len()]))
    }

    fn release<'a>(&'a self, _: &'a [Arc<Holding>]) -> BoxFuture<'a, Vec<Result<Released>>> {
        unreachable!("nothing is granted")
    }

    fn check(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(ready(Ok(())))
    }
}

#[test]
fn queued_wait_is_contended_only_if_all_its_requests_were_answered() {
    for (answers_queue, loses_first_reply) in [(true, false), (false, false), (true, true)] {
        let backend = Faulty::new(AlwaysTaken { answers_queue, events: OnceLock::new() });
        let world = world_with_backend(if loses_first_reply { backend.made_by_callers() } else { backend });
        if loses_first_reply {
            world.faults.drop_replies(Operation::TryAcquire);
            world.faults.hang(Operation::Abandon);
        }
        let mutex = world.locks.mutex("a");
        let wait = world.spawn(async move { mutex.try_acquire_for(3 * SECOND).await });
        world.faults.heal_one(Operation::TryAcquire);
        world.advance(4 * SECOND);
        let is_contended = world.run(wait).unwrap().map(|guard| guard.is_none()).map_err(|error| error.kind());
        let expected = if answers_queue && !loses_first_reply { Ok(true) } else { Err(ErrorKind::Unavailable) };
        assert_eq!(is_contended, expected, "{answers_queue}, {loses_first_reply}");
    }
}
