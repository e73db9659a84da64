//! Tests how the requests of a busy program share round trips, on simulated time.

mod database;

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use pilotman_core::backend::{
    Attempt, AttemptId, Backend, Holding, Inspect, Outcome, RecordKey, RecordKind, Released, Spec,
};
use pilotman_core::clock::Clock;
use pilotman_core::{ErrorKind, Lock, LockOptions, Locks, Name, Primitive, Target};
use pilotman_session::record_id;
use tokio::task::JoinHandle;

use self::database::{ROUND_TRIP, Simulation};

const STEP: Duration = Duration::from_millis(5);
const SECOND: Duration = Duration::from_secs(1);

/// Lets the tasks of the test's runtime run.
async fn settle() {
    for _ in 0..30 {
        tokio::task::yield_now().await;
    }
}

/// A call that also returns how long it took.
type Timed<T> = JoinHandle<(T, Duration)>;

impl Simulation {
    /// Returns a simulation whose client has one open session.
    async fn start() -> Self {
        Self::new(false).connect().await
    }

    async fn connect(self) -> Self {
        let locks = self.locks.clone();
        self.finish(self.spawn(async move { locks.check().await.unwrap() })).await;
        self
    }

    fn spawn<T: Send + 'static>(&self, call: impl Future<Output = T> + Send + 'static) -> Timed<T> {
        let clock = self.database.clock.clone();
        tokio::spawn(async move {
            let began = clock.now();
            (call.await, clock.now().since(began))
        })
    }

    async fn advance(&self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            settle().await;
            self.database.clock.advance(STEP);
        }
        settle().await;
    }

    /// Advances the clock until the call has ended.
    async fn finish<T>(&self, call: Timed<T>) -> (T, Duration) {
        let limit = self.database.clock.now().after(60 * SECOND);
        while !call.is_finished() {
            assert!(self.database.clock.now() < limit, "the call never ends");
            self.advance(STEP).await;
        }
        call.await.unwrap()
    }

    /// Advances the clock until a call that borrows from the test has ended.
    async fn drive<T>(&self, call: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            result = call => result,
            () = self.advance(60 * SECOND) => panic!("the call never ends"),
        }
    }

    /// Returns the results of the calls, and the time of the slowest.
    async fn finish_all<T>(&self, calls: Vec<Timed<T>>) -> (Vec<T>, Duration) {
        let mut results = Vec::new();
        let mut longest = Duration::ZERO;
        for call in calls {
            let (result, time) = self.finish(call).await;
            results.push(result);
            longest = longest.max(time);
        }
        (results, longest)
    }

    fn stall(&self, time: Duration) {
        self.database.state().stalls_until = self.database.clock.now().after(time);
    }

    /// Makes `rate` calls a second for six seconds, beside ten on free mutexes. The server stalls during the second
    /// second. Asserts that each call of the last second takes at most `round_trips`.
    async fn assert_recovers<F>(&self, rate: u32, round_trips: u32, call: impl Fn(Locks, u64) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let steps_per_second = SECOND.div_duration_f32(STEP).round() as u32;
        let mut calls = [(); 6].map(|()| Vec::new());
        let mut random = 1_u64;
        for (second, calls) in calls.iter_mut().enumerate() {
            if second == 1 {
                self.stall(SECOND);
            }
            for step in 0..steps_per_second {
                let due = |rate: u32| (step + 1) * rate / steps_per_second - step * rate / steps_per_second;
                for _ in 0..due(rate) {
                    random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
                    calls.push(self.spawn(call(self.locks.clone(), random >> 33)));
                }
                for _ in 0..due(10) {
                    let mutex = self.locks.mutex(format!("free-{second}-{step}"));
                    calls.push(self.spawn(async move { drop(mutex.acquire().await.unwrap()) }));
                }
                self.advance(STEP).await;
            }
        }

        let mut longest = Duration::ZERO;
        for calls in calls {
            longest = self.finish_all(calls).await.1;
        }
        assert!(longest <= round_trips * ROUND_TRIP, "a call took {longest:?}, long after the stall");
    }

    fn try_acquire(&self, lock: &Lock) -> Timed<Option<pilotman_core::Guard>> {
        let lock = lock.clone();
        self.spawn(async move { lock.try_acquire().await.unwrap() })
    }

    /// Returns an attempt for the backend itself, so that a test decides the order of the session's commands.
    fn attempt(&self, id: u128, name: &str, primitive: Primitive) -> Attempt {
        let target = Target { name: Name::new(name).unwrap(), primitive };
        let options = LockOptions::default();
        let prepared = self.backend.prepare(&target, &options).unwrap();
        Attempt { id: AttemptId(id), spec: Arc::new(Spec { target, options, lease: None, prepared }), waits: false }
    }

    async fn hold(&self, id: u128, name: &str, primitive: Primitive) -> Arc<Holding> {
        let attempt = self.attempt(id, name, primitive);
        let outcome = self.drive(self.backend.try_acquire(&attempt)).await.unwrap();
        let Outcome::Granted(grant) = outcome else { panic!("{name} is free") };
        Arc::new(Holding { attempt, state: grant.state })
    }
}

#[tokio::test]
async fn fenced_mutexes_recover_from_a_stall() {
    let call = async |locks: Locks, random| {
        let guard = locks.mutex(format!("order-{}", random % 1000)).fenced().unwrap().acquire().await.unwrap();
        guard.finish().await.unwrap();
    };
    Simulation::start().await.assert_recovers(300, 10, call).await;
}

/// Each hand-off needs a token, so a name can't serve more than one caller in a round.
#[tokio::test]
async fn fenced_mutexes_on_few_names_recover_from_a_stall() {
    let call = async |locks: Locks, random| {
        let guard = locks.mutex(format!("order-{}", random % 20)).fenced().unwrap().acquire().await.unwrap();
        guard.finish().await.unwrap();
    };
    Simulation::start().await.assert_recovers(300, 25, call).await;
}

#[tokio::test]
async fn one_round_trip_carries_a_release_a_check_a_token_and_an_attempt() {
    let simulation = Simulation::start().await;
    let released = [simulation.hold(1, "released", Primitive::Mutex).await];
    let kept = simulation.hold(2, "kept", Primitive::Mutex).await;
    let attempt = simulation.attempt(3, "new", Primitive::Mutex);
    let backend = &simulation.backend;
    let shared_reads = backend.extensions().shared_reads.unwrap();
    let calls = async {
        tokio::join!(
            backend.try_acquire(&attempt),
            backend.mint(&kept),
            shared_reads.confirm(&kept),
            backend.release(&released),
        )
    };
    let began = simulation.database.clock.now();
    let (outcome, token, check, releases) = simulation.drive(calls).await;
    assert!(simulation.database.clock.now().since(began) < 2 * ROUND_TRIP);
    assert!(matches!((outcome, token, check), (Ok(Outcome::Granted(_)), Ok(1), Ok(()))));
    assert!(matches!(releases[..], [Ok(Released::Free { .. })]));
}

#[tokio::test]
async fn failed_release_ends_the_session_and_confirms_nothing_else_of_its_round() {
    let simulation = Simulation::start().await;
    let stuck = [simulation.hold(1, "stuck", Primitive::Mutex).await];
    let kept = simulation.hold(2, "kept", Primitive::Mutex).await;
    let backend = &simulation.backend;
    let shared_reads = backend.extensions().shared_reads.unwrap();
    let calls = async { tokio::join!(backend.mint(&kept), shared_reads.confirm(&kept), backend.release(&stuck)) };
    let (token, check, _) = simulation.drive(calls).await;
    assert_eq!([token.unwrap_err().kind(), check.unwrap_err().kind()], [ErrorKind::Lost; 2]);
}

#[tokio::test]
async fn single_attempts_on_a_semaphore_stop_no_other_lock() {
    let call = async |locks: Locks, _| {
        let permit = locks.semaphore("uploads", 1000).try_acquire().await.unwrap();
        permit.expect("a permit is free").finish().await.unwrap();
    };
    Simulation::start().await.assert_recovers(150, 10, call).await;
}

#[tokio::test]
async fn leaders_of_many_elections_are_read_together() {
    let simulation = Simulation::start().await;
    simulation.database.state().holds.extend((0..1000).step_by(2).map(|nth| (format!("shard-{nth}"), 1)));
    let call = async |locks: Locks, random: u64| {
        let name = format!("shard-{}", random % 1000);
        let leader = locks.election(&name).leader().await.unwrap();
        let id = record_id(&RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Election });
        assert_eq!(leader.as_ref().map(|leader| leader.value()), random.is_multiple_of(2).then_some(&*id));
    };
    simulation.assert_recovers(300, 6, call).await;
}

#[tokio::test]
async fn lookups_open_at_most_four_sessions() {
    let simulation = Simulation::start().await;
    let mut calls = Vec::new();
    for nth in 0..400 {
        let locks = simulation.locks.clone();
        calls.push(simulation.spawn(async move { locks.inspect(&format!("{nth}"), Primitive::Mutex).await.unwrap() }));
        if nth % 4 == 0 {
            simulation.advance(STEP).await;
        }
    }
    simulation.finish_all(calls).await;
    assert_eq!(simulation.database.state().logins, 4);
}

#[tokio::test]
async fn driver_without_batches_serves_its_locks_in_turn() {
    let simulation = Simulation::new(true).connect().await;
    let semaphore = simulation.locks.semaphore("uploads", 100);
    let _crowd: Vec<_> = (0..40).map(|_| simulation.try_acquire(&semaphore)).collect();
    settle().await;
    let (guard, time) = simulation.finish(simulation.try_acquire(&simulation.locks.mutex("other"))).await;
    assert!(guard.is_some() && time <= 3 * ROUND_TRIP, "{time:?}");
}

#[tokio::test]
async fn attempts_that_the_driver_cannot_combine_go_in_different_batches() {
    let simulation = Simulation::start().await;
    let try_permit = |nth: u32| simulation.try_acquire(&simulation.locks.semaphore("uploads", 100 + nth % 2));
    let (permits, longest) = simulation.finish_all((0..40).map(try_permit).collect()).await;
    assert!(permits.iter().all(Option::is_some) && longest <= 3 * ROUND_TRIP, "{longest:?}");
}

#[tokio::test]
async fn abandon_withdraws_an_attempt_that_is_still_queued() {
    let simulation = Simulation::start().await;
    let _running = simulation.try_acquire(&simulation.locks.mutex("running"));
    settle().await;

    // The attempt's future stays, as it does for a moment if another thread drops it.
    let attempt = [simulation.attempt(1, "abandoned", Primitive::Mutex)];
    let mut queued = simulation.backend.try_acquire(&attempt[0]);
    assert!(queued.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    simulation.drive(simulation.backend.abandon(&attempt)).await;
    simulation.advance(5 * ROUND_TRIP).await;
    assert_eq!(simulation.database.state().attempts, ["running"]);
}

#[tokio::test]
async fn hold_whose_release_overtakes_its_tokens_gets_none() {
    let simulation = Simulation::start().await;
    let released = [simulation.hold(1, "released", Primitive::Read).await];
    let kept = simulation.hold(2, "kept", Primitive::Read).await;
    let backend = &simulation.backend;
    let shared_reads = backend.extensions().shared_reads.unwrap();
    let calls = async {
        tokio::join!(
            backend.mint(&released[0]),
            shared_reads.mint_several(&released[0], 2),
            backend.mint(&kept),
            backend.release(&released),
        )
    };
    let (one, several, other, _) = simulation.drive(calls).await;
    assert_eq!([one.unwrap_err().kind(), several.unwrap_err().kind()], [ErrorKind::Lost; 2]);
    assert_eq!((other.unwrap(), simulation.database.state().last_token), (1, 1));
}

#[tokio::test]
async fn tokens_of_all_holds_share_a_statement_and_differ() {
    let simulation = Simulation::start().await;
    let one = simulation.hold(1, "one", Primitive::Read).await;
    let two = simulation.hold(2, "two", Primitive::Read).await;
    let backend = &simulation.backend;
    let shared_reads = backend.extensions().shared_reads.unwrap();
    let calls = async {
        tokio::join!(
            shared_reads.mint_several(&one, 2),
            backend.mint(&one),
            shared_reads.mint_several(&two, 3),
            backend.mint(&two),
        )
    };
    let began = simulation.database.clock.now();
    let (pair, first, triple, second) = simulation.drive(calls).await;
    assert!(simulation.database.clock.now().since(began) < 2 * ROUND_TRIP);
    let tokens = [pair.unwrap(), vec![first.unwrap()], triple.unwrap(), vec![second.unwrap()]];
    assert_eq!(tokens.each_ref().map(Vec::len), [2, 1, 3, 1]);
    assert_eq!(BTreeSet::from_iter(tokens.concat()).len(), 7);
}

#[tokio::test]
async fn release_waits_for_only_one_slow_commit() {
    for is_plain in [false, true] {
        let simulation = Simulation::new(is_plain).connect().await;
        let handed_off = simulation.hold(1, "handed-off", Primitive::Mutex).await;
        let guard = simulation.finish(simulation.try_acquire(&simulation.locks.mutex("held"))).await.0.unwrap();
        simulation.database.state().commit_time = SECOND;

        // The next round has a token and a fenced attempt.
        let _running = simulation.try_acquire(&simulation.locks.mutex("running"));
        settle().await;
        let backend = simulation.backend.clone();
        let _token = simulation.spawn(async move { backend.mint(&handed_off).await });
        let fenced = simulation.locks.mutex("fenced").fenced().unwrap();
        let attempt = simulation.spawn(async move { fenced.try_acquire().await.unwrap() });
        simulation.advance(2 * ROUND_TRIP).await;

        let (released, time) = simulation.finish(simulation.spawn(guard.finish())).await;
        assert!(released.is_ok() && time <= SECOND + 2 * ROUND_TRIP, "{time:?}");
        assert!(simulation.finish(attempt).await.0.is_some());
    }
}

#[tokio::test]
async fn release_does_not_wait_for_the_commit_of_its_own_round() {
    let simulation = Simulation::start().await;
    let guard = simulation.finish(simulation.try_acquire(&simulation.locks.mutex("held"))).await.0.unwrap();
    simulation.database.state().commit_time = SECOND;

    let _running = simulation.try_acquire(&simulation.locks.mutex("running"));
    settle().await;
    let fenced = simulation.locks.mutex("fenced").fenced().unwrap();
    let _attempt = simulation.spawn(async move { fenced.try_acquire().await.unwrap() });
    let (released, time) = simulation.finish(simulation.spawn(guard.finish())).await;
    assert!(released.is_ok() && time <= 2 * ROUND_TRIP, "{time:?}");
}

#[tokio::test]
async fn crowd_at_a_large_semaphore_gets_its_permits_together() {
    let simulation = Simulation::start().await;
    let acquire = |_| {
        let semaphore = simulation.locks.semaphore("uploads", 100);
        simulation.spawn(async move { semaphore.acquire().await.unwrap() })
    };
    let (_permits, longest) = simulation.finish_all((0..40).map(acquire).collect()).await;
    assert!(longest <= 2 * ROUND_TRIP, "{longest:?}");
}

#[tokio::test]
async fn lookup_gets_no_answer_from_a_query_that_was_sent_before_it() {
    let simulation = Simulation::start().await;
    let target = Target { name: Name::new("leader").unwrap(), primitive: Primitive::Mutex };
    let mut early = pin!(simulation.backend.inspect(&target));
    assert!(early.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
    settle().await;

    simulation.database.state().holds.insert("leader".to_owned(), 1);
    let (early, late) = simulation.drive(async { tokio::join!(early, simulation.backend.inspect(&target)) }).await;
    assert_eq!((early.unwrap().holders.len(), late.unwrap().holders.len()), (0, 1));
}

#[tokio::test]
async fn name_that_the_server_rejects_fails_no_other_lookup() {
    let simulation = Simulation::start().await;
    let inspect = |nth| {
        let locks = simulation.locks.clone();
        let name = if nth == 10 { "invalid".to_owned() } else { format!("{nth}") };
        simulation.spawn(async move { locks.inspect(&name, Primitive::Mutex).await.err().map(|error| error.kind()) })
    };
    let (errors, _) = simulation.finish_all((0..20).map(inspect).collect()).await;
    assert_eq!(errors, Vec::from_iter((0..20).map(|nth| (nth == 10).then_some(ErrorKind::InvalidName))));
}
