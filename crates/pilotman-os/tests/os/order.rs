//! Tests the order of waiters. The test drives their attempts manually.

use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, Inspect, LocalBackend, Outcome, Spec};
use pilotman_core::{LockOptions, Name, Primitive, Target};
use pilotman_os::{OsBackend, OsOptions};

/// The backend can skip a waiter once its last attempt is 500 ms old. The range allows for the backend's coarse clock.
const RESERVATION_TIMEOUT: std::ops::Range<Duration> = Duration::from_millis(480)..Duration::from_millis(520);

#[test]
fn released_lock_is_reserved_for_first_waiter_until_it_stalls() {
    for primitive in [Primitive::Mutex, Primitive::Write, Primitive::Permit(std::num::NonZeroU32::MIN)] {
        let directory = tempfile::tempdir().unwrap();
        let backend = OsBackend::new(OsOptions::new().directory(directory.path())).unwrap();
        let (target, options) = (Target { name: Name::new("a").unwrap(), primitive }, LockOptions::default());
        let prepared = backend.prepare(&target, &options).unwrap();
        let spec = Arc::new(Spec { target, options, lease: None, prepared });
        let attempt = |id, waits| Attempt { id: AttemptId(id), spec: spec.clone(), waits };
        let is_granted = |outcome| matches!(outcome, Outcome::Granted(_));
        let acquires = |attempt: &Attempt| is_granted(LocalBackend::try_acquire(&backend, attempt).unwrap());
        let release = |attempt| LocalBackend::release(&backend, &Holding { attempt, state: None }).unwrap();

        assert!(acquires(&attempt(1, false)));
        let start = Instant::now();
        let [first, stopped, last] = [2, 3, 4].map(|id| attempt(id, true));
        let _watches = [&first, &stopped, &last].map(|waiter| pollster::block_on(backend.watch(waiter)).unwrap());
        release(attempt(1, false));
        if acquires(&last) || is_granted(backend.begin_wait(&attempt(5, false)).unwrap()) {
            assert!(start.elapsed() > RESERVATION_TIMEOUT.start, "{primitive}: the first waiter was overtaken");
            continue;
        }
        assert!(acquires(&first));
        release(first.clone());
        assert!(acquires(&attempt(6, false)), "a single attempt doesn't queue");
        release(attempt(6, false));
        std::thread::sleep(RESERVATION_TIMEOUT.end);
        assert!(acquires(&last), "{primitive}: the lock is still reserved for a stopped waiter");
    }
}

#[test]
fn writer_that_stops_right_after_joining_the_queue_admits_readers_again() {
    let directory = tempfile::tempdir().unwrap();
    let backend = OsBackend::new(OsOptions::new().directory(directory.path())).unwrap();
    let attempt = |id, primitive| {
        let (target, options) = (Target { name: Name::new("a").unwrap(), primitive }, LockOptions::default());
        let prepared = backend.prepare(&target, &options).unwrap();
        Attempt { id: AttemptId(id), spec: Arc::new(Spec { target, options, lease: None, prepared }), waits: true }
    };
    let _watch = pollster::block_on(backend.watch(&attempt(1, Primitive::Write))).unwrap();
    std::thread::sleep(Duration::from_millis(2100));
    assert!(matches!(LocalBackend::try_acquire(&backend, &attempt(2, Primitive::Read)), Ok(Outcome::Granted(_))));
}

#[test]
fn writer_that_waits_for_a_free_lock_is_listed_as_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let backend = OsBackend::new(OsOptions::new().directory(directory.path())).unwrap();
    let (target, options) =
        (Target { name: Name::new("a").unwrap(), primitive: Primitive::Write }, LockOptions::default());
    let prepared = backend.prepare(&target, &options).unwrap();
    let spec = Arc::new(Spec { target, options, lease: None, prepared });
    let writer = Attempt { id: AttemptId(1), spec: spec.clone(), waits: true };
    let holders = || pollster::block_on(backend.inspect(&spec.target)).unwrap().holders;
    let _watch = pollster::block_on(backend.watch(&writer)).unwrap();
    let listed = holders();
    let [waiting] = &listed[..] else { panic!("{listed:?}") };
    assert_eq!((waiting.is_waiting, waiting.primitive, waiting.token), (true, Some("write"), None));
    assert!(waiting.owner.ends_with(", waiting to write"), "{waiting:?}");
    assert!(matches!(LocalBackend::try_acquire(&backend, &writer), Ok(Outcome::Granted(_))));
    assert_eq!(holders().iter().map(|holder| holder.is_waiting).collect::<Vec<_>>(), [false]);
}
