//! Callers whose futures are polled late, as in a buffered stream, in a `select!` or on a busy runtime.

use std::future::Future;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use pilotman_conformance::faults::{Faulty, Operation};
use pilotman_core::clock::{Clock, Sleep, Time};
use pilotman_core::memory::MemoryBackend;
use pilotman_core::{ErrorKind, Guard, Result, Waiting};
use tokio::task::JoinHandle;

use crate::world::{LEASE, MILLI, SECOND, World, world_with_backend};

/// The default operation timeout.
const TIMEOUT: Duration = Duration::from_secs(2);
const DELAYS: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(3)];
const LIMITS: [Duration; 3] = [Duration::ZERO, Duration::from_millis(100), TIMEOUT];
/// The limits of `try_acquire` and `acquire`.
const WITHOUT_TIMEOUT: [Duration; 2] = [Duration::ZERO, Duration::MAX];

/// Returns worlds whose server is this far away. In the first, callers send their own requests.
fn worlds(round_trip: Duration) -> [World; 3] {
    let backend = |waiting| Faulty::new(MemoryBackend::new()).waiting(waiting).bounding_attempts();
    [backend(Waiting::Queue).made_by_callers(), backend(Waiting::Queue), backend(Waiting::Watch)].map(|backend| {
        let world = world_with_backend(backend);
        world.faults.delay_replies(Operation::TryAcquire, round_trip);
        world.faults.delay_replies(Operation::Enqueue, round_trip);
        world
    })
}

fn hang(world: &World) {
    world.faults.heal();
    world.faults.hang(Operation::TryAcquire);
    world.faults.hang(Operation::Enqueue);
}

fn attempt(world: &World, name: &str, limit: Duration) -> impl Future<Output = Result<Option<Guard>>> + use<> {
    let mutex = world.locks.mutex(name).lease(LEASE);
    async move { mutex.try_acquire_for(limit).await }
}

fn attempts(world: &World, count: usize, limit: Duration) -> Vec<impl Future<Output = Result<bool>> + use<>> {
    let is_granted = |answer: Result<Option<Guard>>| answer.map(|guard| guard.is_some());
    (0..count).map(|number| attempt(world, &format!("n{number}"), limit).map(is_granted)).collect()
}

/// Takes the lock `a`. With other options than the waiters', the hold is like that of another process.
fn rival(world: &World, lease: Duration) -> Guard {
    let mutex = world.locks.mutex("a").lease(lease);
    result_within(world, SECOND, world.spawn(async move { mutex.acquire().await })).unwrap()
}

/// Runs `work` in a task that answers each wakeup only at the time that `next_poll` gives for it.
fn spawn_late<T: Send + 'static>(
    world: &World,
    next_poll: impl Fn(Time) -> Time + Send + 'static,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    let clock = world.clock.clone();
    world.runtime.spawn(async move {
        let mut work = pin!(work);
        loop {
            let mut is_woken = false;
            let done = std::future::poll_fn(|cx| {
                if std::mem::replace(&mut is_woken, true) {
                    Poll::Ready(None)
                } else {
                    work.as_mut().poll(cx).map(Some)
                }
            });
            if let Some(done) = done.await {
                return done;
            }
            Sleep::until(clock.clone(), next_poll(clock.now())).await;
        }
    })
}

/// Starts a wait of a second for the lock `a`, which is polled until its first probe, and then only after 10 s.
fn parked_wait(world: &World) -> JoinHandle<Result<Option<Guard>>> {
    let (parked, resumed) = (world.clock.now().after(300 * MILLI), world.clock.now().after(10 * SECOND));
    spawn_late(world, move |now| if now < parked { now } else { resumed }, attempt(world, "a", SECOND))
}

#[track_caller]
fn results_within<T>(world: &World, limit: Duration, tasks: impl IntoIterator<Item = JoinHandle<T>>) -> Vec<T> {
    let tasks = Vec::from_iter(tasks);
    world.advance(limit);
    assert_eq!(tasks.iter().filter(|task| !task.is_finished()).count(), 0, "calls are left after {limit:?}");
    tasks.into_iter().map(|task| world.run(task).unwrap()).collect()
}

#[track_caller]
fn result_within<T>(world: &World, limit: Duration, task: JoinHandle<T>) -> T {
    results_within(world, limit, [task]).remove(0)
}

#[track_caller]
fn assert_all_granted(answers: &[Result<bool>]) {
    let failed: Vec<_> = answers.iter().filter(|answer| !matches!(answer, Ok(true))).collect();
    assert!(failed.is_empty(), "{} of {} have failed, the first with {:?}", failed.len(), answers.len(), failed[0]);
}

/// Checks the answers of timed waits for free locks, which late polls may have left no time.
#[track_caller]
fn assert_granted_or_late(answers: &[Result<bool>]) {
    for answer in answers.iter().filter(|answer| !matches!(answer, Ok(true))) {
        let error = answer.as_ref().expect_err("the lock is free");
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("polled late"), "{error}");
    }
}

#[test]
fn slow_loop_over_a_buffered_stream_gets_all_locks() {
    for limit in WITHOUT_TIMEOUT {
        for world in worlds(2 * MILLI) {
            let clock = world.clock.clone();
            let answers = stream::iter(attempts(&world, 200, limit)).buffer_unordered(100);
            let answers = answers.then(move |answer| Sleep::new(clock.clone(), 30 * MILLI).map(|()| answer));
            assert_all_granted(&result_within(&world, 7 * SECOND, world.spawn(answers.collect::<Vec<_>>())));
        }
    }
}

#[test]
fn waits_in_a_slow_loop_name_their_late_polls() {
    for limit in [100 * MILLI, TIMEOUT] {
        for world in worlds(2 * MILLI) {
            let clock = world.clock.clone();
            let answers = stream::iter(attempts(&world, 200, limit)).buffer_unordered(100);
            let answers = answers.then(move |answer| Sleep::new(clock.clone(), 30 * MILLI).map(|()| answer));
            let answers = result_within(&world, 7 * SECOND, world.spawn(answers.collect::<Vec<_>>()));
            assert_granted_or_late(&answers);
            // The longer limit may be enough for all.
            assert!(limit == TIMEOUT || answers.iter().any(Result::is_err), "no wait has run out of time");
        }
    }
}

#[test]
fn answer_that_has_arrived_in_time_counts_after_the_timeout() {
    for world in worlds(2 * MILLI) {
        let wait = spawn_late(&world, |now| now.after(SECOND), attempt(&world, "a", 100 * MILLI));
        assert!(result_within(&world, SECOND + 2 * MILLI, wait).unwrap().is_some());
    }
}

/// A slow loop polls in waves, and is punctual for a moment between two of them.
#[test]
fn late_caller_that_is_punctual_at_its_deadline_gets_its_lock() {
    let [world, ..] = worlds(2 * MILLI);
    let paused = stream::iter(attempts(&world, 20_000, Duration::MAX)).buffer_unordered(20_000);
    let paused = spawn_late(&world, |now| if now == Time::ZERO { now } else { Time::NEVER }, paused.count());
    world.settle();
    let punctual = world.spawn(attempt(&world, "a", Duration::ZERO));
    let wave_ends = world.clock.now().after(TIMEOUT - 50 * MILLI);
    let late = spawn_late(&world, move |now| now.max(wave_ends), attempt(&world, "b", Duration::ZERO));

    let error = result_within(&world, TIMEOUT + 50 * MILLI, punctual).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    paused.abort();
    assert!(result_within(&world, SECOND, late).unwrap().is_some());
}

#[test]
fn overloaded_server_sheds_waits_although_the_runtime_has_hiccups() {
    let [world, ..] = worlds(320 * MILLI);
    // The runtime is blocked for the last 200 ms of every 500.
    let next_poll = |now: Time| {
        let into_period = (now.since(Time::ZERO).as_millis() % 500) as u32;
        if into_period < 300 { now } else { now.after((500 - into_period) * MILLI) }
    };
    let waits = attempts(&world, 2000, SECOND).into_iter().map(|call| spawn_late(&world, next_poll, call));
    let answers = results_within(&world, 4 * SECOND, waits);
    assert!(answers.iter().any(Result::is_ok) && answers.iter().any(Result::is_err));
}

#[test]
fn waits_on_a_runtime_that_is_always_late_end_with_the_first_poll_after_their_timeout() {
    let delay = 600 * MILLI;
    for world in worlds(300 * MILLI) {
        let late = |call| spawn_late(&world, move |now| now.after(delay), call);
        let waits = attempts(&world, 3000, SECOND).into_iter().map(late);
        let answers = results_within(&world, SECOND + delay + 50 * MILLI, waits);
        assert!(answers.iter().any(Result::is_ok) && answers.iter().any(Result::is_err));
    }
}

#[test]
fn attempt_inside_a_loop_over_a_large_stream_gets_its_lock() {
    let [world, ..] = worlds(MILLI);
    let mutex = world.locks.mutex("inner");
    let mut outer = stream::iter(attempts(&world, 3000, Duration::MAX)).buffer_unordered(3000);
    let all = world.spawn(async move {
        let mut answers = Vec::new();
        while let Some(answer) = outer.next().await {
            answers.extend([answer, mutex.try_acquire().await.map(|guard| guard.is_some())]);
        }
        answers
    });
    assert_all_granted(&result_within(&world, 120 * SECOND, all));
}

#[test]
fn attempts_outlast_a_worker_that_blocks_twice() {
    let at = |millis| Time::ZERO.after(millis * MILLI);
    let blocks = [(at(10), at(3010)), (at(3020), at(6020))];
    let next_poll =
        move |now| blocks.iter().find(|(from, to)| (*from..*to).contains(&now)).map_or(now, |block| block.1);
    for count in [50, 300] {
        for world in worlds(25 * MILLI) {
            let tasks =
                attempts(&world, count, Duration::ZERO).into_iter().map(|call| spawn_late(&world, next_poll, call));
            assert_all_granted(&results_within(&world, 7 * SECOND, tasks));
        }
    }
}

#[test]
fn callers_that_are_always_late_get_their_locks() {
    for (delay, limit) in DELAYS.into_iter().flat_map(|delay| WITHOUT_TIMEOUT.map(|limit| (delay, limit))) {
        for world in worlds(2 * MILLI) {
            let spawn = |call| spawn_late(&world, move |now| now.after(delay), call);
            assert_all_granted(&results_within(
                &world,
                11 * delay,
                attempts(&world, 100, limit).into_iter().map(spawn),
            ));
        }
    }
}

#[test]
fn callers_that_are_always_late_give_a_hung_server_up() {
    for (delay, limit) in DELAYS.into_iter().flat_map(|delay| LIMITS.map(|limit| (delay, limit))) {
        for world in worlds(MILLI) {
            hang(&world);
            let spawn = |call| spawn_late(&world, move |now| now.after(delay), call);
            let one_request = if limit.is_zero() { TIMEOUT } else { limit };
            let tasks = attempts(&world, 300, limit).into_iter().map(spawn);
            for answer in results_within(&world, 2 * (one_request + delay + 50 * MILLI), tasks) {
                let error = answer.unwrap_err();
                assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("no answer"), "{error}");
            }
        }
    }
}

#[test]
fn unanswered_request_is_not_repeated_for_a_late_caller() {
    for limit in LIMITS {
        let [world, ..] = worlds(MILLI);
        hang(&world);
        let task = spawn_late(&world, |now| now.after(3 * SECOND), attempt(&world, "a", limit));
        result_within(&world, TIMEOUT + 3 * SECOND + 20 * MILLI, task).unwrap_err();
        assert_eq!(world.calls(Operation::TryAcquire), 1);
    }
}

#[test]
fn extensions_end_sixteen_timeouts_after_the_first_late_poll() {
    let [world, ..] = worlds(SECOND / 2);
    let delay = 3 * SECOND;
    let tasks = attempts(&world, 1000, Duration::ZERO)
        .into_iter()
        .map(|call| spawn_late(&world, move |now| now.after(delay), call));
    // The first late poll follows the timeout at the latest. After the last extension, one more poll is late.
    let answers = results_within(&world, 16 * TIMEOUT + 2 * (TIMEOUT + delay), tasks);
    let errors: Vec<_> = answers.into_iter().filter_map(Result::err).collect();
    assert!((1..1000).contains(&errors.len()), "{} have failed", errors.len());
    for error in errors {
        assert!(error.to_string().contains("polled"), "{error}");
    }
}

#[test]
fn expired_wait_keeps_no_lock_and_asks_no_more() {
    for lease in [LEASE, 2 * LEASE] {
        for world in worlds(MILLI) {
            let holder = rival(&world, lease);
            let wait = parked_wait(&world);
            world.advance(3 * SECOND);
            drop(holder);
            world.advance(SECOND);
            world.assert_no_locks_left();
            world.faults.clear_log();
            let answer = result_within(&world, 6 * SECOND + MILLI, wait).map(|guard| guard.is_some());
            assert!(matches!(answer, Ok(false)), "the lock was held until the timeout: {answer:?}");
            assert_eq!(world.calls(Operation::TryAcquire) + world.calls(Operation::Enqueue), 0);
        }
    }
}

#[test]
fn expired_wait_gets_no_more_time_for_a_holder() {
    for world in worlds(MILLI) {
        let _holder = rival(&world, 2 * LEASE);
        assert!(result_within(&world, 10 * SECOND + MILLI, parked_wait(&world)).unwrap().is_none());
    }
}

#[test]
fn parked_wait_keeps_a_grant_that_came_in_time_or_raced_with_the_timeout() {
    for held_for in [500 * MILLI, 1010 * MILLI] {
        for world in worlds(MILLI) {
            let holder = rival(&world, 2 * LEASE);
            let wait = parked_wait(&world);
            world.advance(held_for);
            drop(holder);
            world.advance(5 * SECOND);
            assert_eq!(world.holders("a"), 1);
            assert!(result_within(&world, 5 * SECOND, wait).unwrap().is_some());
        }
    }
}

#[test]
fn call_behind_a_paused_stream_names_that_cause() {
    let [world, ..] = worlds(2 * MILLI);
    let all = stream::iter(attempts(&world, 30_000, Duration::MAX)).buffer_unordered(30_000).count();
    let _paused = spawn_late(&world, |now| now.after(3 * SECOND), tokio::task::unconstrained(all));
    world.settle();
    for limit in [SECOND / 2, Duration::ZERO] {
        let call = world.spawn(attempt(&world, "other", limit));
        let error = result_within(&world, if limit.is_zero() { TIMEOUT } else { limit }, call).unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("polled"), "{error}");
    }
}

#[test]
fn late_caller_gets_several_locks_or_names_its_late_polls() {
    for (limit, polls) in [(Duration::ZERO, 4), (SECOND, 2)] {
        for world in worlds(25 * MILLI) {
            let locks = world.locks.clone();
            let all = async move { locks.try_acquire_all_for(["a", "b", "c"], limit).await };
            let all = spawn_late(&world, |now| now.after(3 * SECOND), all);
            let answer = result_within(&world, polls * 3 * SECOND + SECOND, all).map(|all| all.is_some());
            assert_eq!(answer.is_ok(), limit.is_zero(), "{answer:?}");
            assert_granted_or_late(&[answer]);
        }
    }
}

#[test]
fn expired_upgrade_keeps_no_reader_out() {
    let world = crate::world::world();
    let lock = world.locks.rw_lock("a");
    let _reader = world.run(lock.read()).unwrap();
    let mut upgradeable = world.run(lock.upgradeable_read()).unwrap();
    let next_poll = |now: Time| if now == Time::ZERO { now } else { now.after(10 * SECOND) };
    let upgrade = spawn_late(&world, next_poll, async move { upgradeable.try_upgrade_for(SECOND).await });
    world.advance(2 * SECOND);
    assert!(world.run(lock.try_read()).unwrap().is_some());
    assert!(!result_within(&world, 10 * SECOND, upgrade).unwrap());
}

#[test]
fn slow_loop_over_the_permits_of_one_semaphore_gets_no_error() {
    let [world, ..] = worlds(2 * MILLI);
    let (clock, semaphore) = (world.clock.clone(), world.locks.semaphore("s", 10));
    let attempts = stream::repeat(semaphore).take(40).map(|semaphore| async move { semaphore.try_acquire().await });
    let answers =
        attempts.buffer_unordered(20).then(move |answer| Sleep::new(clock.clone(), SECOND).map(|()| answer.err()));
    let errors = result_within(&world, 60 * SECOND, world.spawn(answers.collect::<Vec<_>>()));
    assert!(errors.iter().all(Option::is_none), "{errors:?}");
}

#[test]
fn unread_grant_keeps_no_other_call_in_doubt() {
    let [world, ..] = worlds(2 * MILLI);
    let late = spawn_late(&world, |now| now.after(3 * SECOND), attempt(&world, "a", Duration::ZERO));
    let punctual = world.spawn(attempt(&world, "a", SECOND));
    let _guard = result_within(&world, SECOND / 2, punctual).unwrap().unwrap();
    assert!(result_within(&world, 3 * SECOND, late).unwrap().is_none());
}
