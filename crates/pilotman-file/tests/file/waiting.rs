//! Tests that waiters are woken by a release, a crash, and other events that free a lock.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant, SystemTime};

use crate::common::*;
use pilotman_core::backend::{Attempt, AttemptId, Backend, Outcome, Released, Spec};
use pilotman_core::{LockOptions, Primitive};
use pilotman_file::{FileBackend, FileOptions};

const KINDS: [fn() -> Primitive; 4] = [|| Primitive::Mutex, || Primitive::Read, || Primitive::Write, || permits(2)];

/// Acquires enough holds to block a waiter for `primitive`.
fn hold_to_block(directory: &std::path::Path, primitive: Primitive) -> Vec<(Lock, Held)> {
    let lock = match primitive {
        Primitive::Read => lock(directory, "a", Primitive::Write),
        other => lock(directory, "a", other),
    };
    let count = primitive.limit().unwrap_or(1);
    (0..count).map(|_| (lock.clone(), lock.take())).collect()
}

/// Starts a thread that waits for the lock and reports when it got it. Returns once the wait has begun.
fn waiter(directory: &std::path::Path, primitive: Primitive) -> mpsc::Receiver<(Instant, Lock, Held)> {
    let (sender, receiver) = mpsc::channel();
    let (contended_sender, contended_receiver) = mpsc::channel();
    let lock = lock(directory, "a", primitive);
    std::thread::spawn(move || {
        let contended = || {
            // Only the first message is read.
            let _ = contended_sender.send(());
        };
        let held = pollster::block_on(within(TIMEOUT, lock.wait_reporting(contended))).expect("the lock stayed held");
        // The receiver may be gone.
        let _ = sender.send((Instant::now(), lock, held));
    });
    contended_receiver.recv_timeout(TIMEOUT).expect("the first attempt didn't fail");
    std::thread::sleep(Duration::from_millis(5));
    receiver
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn release_wakes_a_waiter_in_real_time() {
    for kind in KINDS {
        let mut delays = Vec::new();
        for _ in 0..15 {
            let directory = tempfile::tempdir().unwrap();
            let held = hold_to_block(directory.path(), kind());
            let grant = waiter(directory.path(), kind());
            assert!(grant.try_recv().is_err());
            let (lock, hold) = &held[0];
            let start = Instant::now();
            let released = lock.release(hold);
            assert_eq!(released, Released::Free { others_wait: true }, "{}", kind());
            let (acquired_at, ..) = grant.recv_timeout(TIMEOUT).unwrap();
            delays.push(acquired_at.saturating_duration_since(start));
        }
        delays.sort();
        println!("{}: woken after {:?} (median), {:?} (max)", kind(), delays[7], delays[14]);
        // Without a file event, a waiter retries after 100 ms or more. So a lower median shows that events woke it.
        assert!(delays[7] < Duration::from_millis(80), "{}: {delays:?}", kind());
    }
}

#[test]
fn uncontended_release_reports_no_waiters() {
    for kind in KINDS {
        let directory = tempfile::tempdir().unwrap();
        let lock = lock(directory.path(), "a", kind());
        for _ in 0..20 {
            let held = lock.take();
            assert_eq!(lock.release(&held), Released::Free { others_wait: false });
        }
    }
}

#[test]
fn waiter_gets_lock_after_holder_crash_in_real_time() {
    const TEST: &str = "waiting::waiter_gets_lock_after_holder_crash_in_real_time";
    // The test runs itself again in a child process, as the holder. The role is an index into `KINDS`.
    if let Some(role) = role() {
        let kind = KINDS[role.parse::<usize>().unwrap()];
        let _held = hold_to_block(&child_directory(), kind());
        println!("holding");
        std::thread::sleep(Duration::from_secs(600));
    }
    for (number, kind) in KINDS.into_iter().enumerate() {
        let mut delays = Vec::new();
        for _ in 0..5 {
            let directory = tempfile::tempdir().unwrap();
            let mut holder = child(TEST, &number.to_string(), directory.path()).stdout(Stdio::piped()).spawn().unwrap();
            let lines = BufReader::new(holder.stdout.take().unwrap()).lines();
            assert!(lines.map_while(Result::ok).any(|line| line.ends_with("holding")));
            let grant = waiter(directory.path(), kind());
            assert!(grant.try_recv().is_err());
            let start = Instant::now();
            holder.kill().unwrap();
            let (acquired_at, ..) = grant.recv_timeout(TIMEOUT).unwrap();
            delays.push(acquired_at.saturating_duration_since(start));
            holder.wait().unwrap();
        }
        delays.sort();
        println!("{}: woken {:?} after a kill (median), {:?} (max)", kind(), delays[2], delays[4]);
        assert!(delays[2] < Duration::from_millis(250), "{}: {delays:?}", kind());
    }
}

#[test]
fn waiter_gets_lock_after_file_removal() {
    let directory = tempfile::tempdir().unwrap();
    let held = hold_to_block(directory.path(), Primitive::Mutex);
    let grant = waiter(directory.path(), Primitive::Mutex);
    assert!(grant.try_recv().is_err());
    let path = held[0].0.backend.physical_name(&held[0].0.spec.target).unwrap();
    std::fs::remove_file(path).unwrap();
    let (_, lock, hold) = grant.recv_timeout(TIMEOUT).unwrap();
    assert_eq!(lock.backend.verify(&hold.holding), None);
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn waiters_do_not_wake_each_other() {
    for kind in KINDS {
        let directory = tempfile::tempdir().unwrap();
        let _held = hold_to_block(directory.path(), kind());
        let others: Vec<_> = (0..3).map(|_| waiter(directory.path(), kind())).collect();
        std::thread::sleep(Duration::from_millis(100));
        let lock = lock(directory.path(), "a", kind());
        let attempt = lock.attempt(true);
        let mut watch = pollster::block_on(lock.backend.watch(&attempt)).unwrap();
        let start = Instant::now();
        let mut wake_ups = 0;
        while wake_ups < 2 || start.elapsed() < Duration::from_secs(1) {
            assert!(lock.try_with(&attempt).unwrap().is_none());
            pollster::block_on(within(TIMEOUT, watch.changed())).expect("no timer woke the waiter");
            wake_ups += 1;
        }
        // Expect one wake-up at the start, then one for each timeout of at least 100 ms.
        assert!(wake_ups <= 15, "{}: woken {wake_ups} times in a second", kind());
        drop(others);
    }
}

#[test]
fn dropped_wait_loses_no_event() {
    let directory = tempfile::tempdir().unwrap();
    let held = hold_to_block(directory.path(), Primitive::Mutex);
    let lock = lock(directory.path(), "a", Primitive::Mutex);
    let attempt = lock.attempt(true);
    let mut watch = pollster::block_on(lock.backend.watch(&attempt)).unwrap();
    assert!(lock.try_with(&attempt).unwrap().is_none());
    pollster::block_on(watch.changed());
    assert!(lock.try_with(&attempt).unwrap().is_none());
    for _ in 0..3 {
        let (start, mut changed) = (Instant::now(), watch.changed());
        // The waiter's timer fires after 100 ms or more.
        assert!(poll_once(changed.as_mut()).is_none() || start.elapsed() >= Duration::from_millis(100));
    }
    held[0].0.release(&held[0].1);
    let start = Instant::now();
    std::thread::sleep(Duration::from_millis(20));
    pollster::block_on(within(TIMEOUT, watch.changed())).unwrap();
    println!("notified {:?} after the release", start.elapsed());
    assert!(lock.try_with(&attempt).unwrap().is_some());
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn release_finds_waiters_after_their_table_was_deleted() {
    let holders = [Primitive::Mutex, Primitive::Read, permits(1)].map(|primitive| {
        let directory = tempfile::tempdir().unwrap();
        let holder = lock(directory.path(), "a", primitive);
        assert!(holder.is_free());
        std::fs::remove_file(directory.path().join(".pilotman-waiters-1")).unwrap();
        (directory, holder, if primitive == Primitive::Read { Primitive::Write } else { primitive })
    });
    // A process checks the table's path once a second.
    std::thread::sleep(Duration::from_millis(1100));
    for (directory, holder, wanted) in holders {
        assert!(holder.is_free());
        let held = holder.take();
        let grant = waiter(directory.path(), wanted);
        assert_eq!(holder.release(&held), Released::Free { others_wait: true }, "{wanted}");
        grant.recv_timeout(TIMEOUT).unwrap();
    }
}

/// Waits for the lock `a` for half a second, and checks that only timers wake the waiter.
fn assert_waiter_sleeps(backend: &dyn Backend, primitive: Primitive) {
    let (target, options) = (target("a", primitive), LockOptions::default());
    let prepared = backend.prepare(&target, &options).unwrap();
    let spec = Arc::new(Spec { target, options, lease: None, prepared });
    let attempt = Attempt { id: AttemptId(1), spec, waits: true };
    let is_contended = || matches!(pollster::block_on(backend.try_acquire(&attempt)), Ok(Outcome::Contended { .. }));
    // The first attempt can create a permit's file. For the next 50 ms, each attempt scans that directory.
    assert!(is_contended());
    std::thread::sleep(Duration::from_millis(100));
    let mut watch = pollster::block_on(backend.watch(&attempt)).unwrap();
    let (start, mut wake_ups) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_millis(500) {
        assert!(is_contended());
        pollster::block_on(watch.changed());
        wake_ups += 1;
    }
    // The last scan closes the directory, which causes a few quick retries.
    assert!(wake_ups <= 50, "{primitive}: woken {wake_ups} times");
}

#[test]
fn waiter_sleeps_while_the_lock_is_free_only_in_the_fallback_directory() {
    for kind in KINDS {
        let root = tempfile::tempdir().unwrap();
        let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
        let _held = hold_to_block(&main, kind());
        assert!(lock(&fallback, "a", kind()).is_free());
        let backend = FileBackend::new(FileOptions::new(main).record_holder(true)).unwrap();
        assert_waiter_sleeps(&backend.with_fallback(fallback).unwrap(), kind());
    }
}

#[test]
fn waiter_with_a_lower_permit_count_sleeps_after_the_clock_was_set_back() {
    let directory = tempfile::tempdir().unwrap();
    let larger = lock(directory.path(), "a", permits(2));
    let _held = (larger.take(), larger.take());
    let path = std::path::PathBuf::from(larger.backend.physical_name(&larger.spec.target).unwrap());
    // Only the permit beyond the waiter's count stays held.
    std::fs::remove_file(path.join("0")).unwrap();
    std::fs::write(path.join("0"), "").unwrap();
    std::fs::File::open(path).unwrap().set_modified(SystemTime::now() + Duration::from_secs(3600)).unwrap();
    assert_waiter_sleeps(&*backend(directory.path()), permits(1));
}

/// A waiter opens that directory before each pause, with `O_PATH`. Only kernels before 6.10 report closing such a
/// descriptor, so this test opens the directory in the ordinary way.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn opening_the_directory_of_a_semaphore_wakes_no_waiter() {
    let directory = tempfile::tempdir().unwrap();
    let _held = hold_to_block(directory.path(), permits(1));
    let lock = lock(directory.path(), "a", permits(1));
    let path = lock.backend.physical_name(&lock.spec.target).unwrap();
    let mut watch = pollster::block_on(lock.backend.watch(&lock.attempt(true))).unwrap();
    let (start, mut wake_ups) = (Instant::now(), 0);
    while start.elapsed() < Duration::from_millis(500) {
        drop(std::fs::File::open(&path).unwrap());
        pollster::block_on(watch.changed());
        wake_ups += 1;
    }
    assert!(wake_ups <= 15, "woken {wake_ups} times");
}

#[test]
fn waiter_is_not_granted_a_lock_in_a_directory_that_was_moved() {
    for (holds, waits) in [(permits(1), permits(1)), (Primitive::Write, Primitive::Read)] {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("locks");
        let (holder, waiter) = (lock(&directory, "a", holds), lock(&directory, "a", waits));
        let (held, attempt) = (holder.take(), waiter.attempt(true));
        assert!(waiter.try_with(&attempt).unwrap().is_none());
        std::fs::rename(&directory, root.path().join("moved")).unwrap();
        holder.release(&held);
        let granted = waiter.try_with(&attempt).unwrap().unwrap();
        assert_eq!(waiter.backend.verify(&granted.holding), None, "{waits}");
    }
}
