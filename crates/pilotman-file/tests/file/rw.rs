//! Tests reader-writer locks and semaphores.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::common::*;
use pilotman_core::Primitive::{Mutex, Read, Write};
use pilotman_core::backend::{Backend, Inspect, Released};
use pilotman_core::{LossReason, NameRule};
use pilotman_file::{FileBackend, FileOptions};

#[test]
fn readers_share_the_lock_and_writers_do_not() {
    let directory = tempfile::tempdir().unwrap();
    let lock = |primitive| lock(directory.path(), "a", primitive);
    let (one, two, writer, other) = (lock(Read), lock(Read), lock(Write), lock(Write));
    let (first, second, third) = (one.take(), two.take(), one.take());
    assert!(writer.try_acquire().unwrap().is_none());
    one.release(&first);
    two.release(&second);
    assert!(writer.try_acquire().unwrap().is_none(), "the writer got the lock while a reader held it");
    assert_eq!(one.release(&first), Released::Gone(LossReason::Gone));
    assert!(writer.try_acquire().unwrap().is_none(), "a late release freed another hold");
    one.release(&third);
    let held = writer.take();
    assert!(one.try_acquire().unwrap().is_none());
    assert!(other.try_acquire().unwrap().is_none());
    writer.release(&held);
    assert!(one.is_free() && other.is_free());
}

#[test]
fn primitives_of_one_name_are_independent() {
    for rule in [NameRule::DotNet, NameRule::Strict, NameRule::Exact] {
        let directory = tempfile::tempdir().unwrap();
        let options = FileOptions::new(directory.path()).names(rule).record_holder(true);
        let backend = std::sync::Arc::new(FileBackend::new(options).unwrap());
        let mutex = lock_of(&backend, "a", Mutex);
        let write = lock_of(&backend, "a", Write);
        let permit = lock_of(&backend, "a", permits(1));
        let _held = (mutex.take(), write.take(), permit.take());
        for primitive in [Mutex, Write, Read, permits(1)] {
            assert!(lock_of(&backend, "a", primitive).try_acquire().unwrap().is_none());
            assert!(lock_of(&backend, "b", primitive).is_free());
        }
    }
}

#[test]
fn abandoned_wait_of_a_writer_lets_readers_in() {
    let directory = tempfile::tempdir().unwrap();
    let lock = |primitive| lock(directory.path(), "a", primitive);
    let (reader, new_reader, writer) = (lock(Read), lock(Read), lock(Write));
    let reading = reader.take();
    assert!(writer.wait_for(Duration::from_millis(50)).is_none());
    assert!(new_reader.is_free());
    // Readers also get in after an explicit abandon, and after the release that follows a successful wait.
    let attempt = writer.attempt(true);
    let watch = pollster::block_on(writer.backend.watch(&attempt)).unwrap();
    assert!(new_reader.try_acquire().unwrap().is_none());
    pollster::block_on(writer.backend.abandon(&[attempt])).remove(0).unwrap();
    assert!(new_reader.is_free());
    drop(watch);
    reader.release(&reading);
    let held = writer.wait_long();
    assert!(new_reader.try_acquire().unwrap().is_none());
    writer.release(&held);
    assert!(new_reader.is_free(), "the writer still blocks readers after its release");
}

#[test]
fn waiting_reader_is_woken_when_the_writer_stops_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let lock = |primitive| lock(directory.path(), "a", primitive);
    let (reader, new_reader, writer) = (lock(Read), lock(Read), lock(Write));
    let _reading = reader.take();
    let attempt = writer.attempt(true);
    let watch = pollster::block_on(writer.backend.watch(&attempt)).unwrap();
    let mut waiting = Box::pin(new_reader.wait());
    assert!(poll_once(waiting.as_mut()).is_none());
    drop(watch);
    assert!(pollster::block_on(within(TIMEOUT, waiting)).is_some());
}

#[test]
fn writers_get_the_lock_among_many_readers() {
    let directory = tempfile::tempdir().unwrap();
    let (readers, writers) = (AtomicU32::new(0), AtomicU32::new(0));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let lock = lock(directory.path(), "a", Write);
                for _ in 0..50 {
                    let held = lock.wait_long();
                    assert_eq!(writers.fetch_add(1, Ordering::SeqCst), 0, "two writers");
                    assert_eq!(readers.load(Ordering::SeqCst), 0, "a writer overlaps with readers");
                    writers.fetch_sub(1, Ordering::SeqCst);
                    lock.release(&held);
                }
            });
        }
        for _ in 0..4 {
            scope.spawn(|| {
                let lock = lock(directory.path(), "a", Read);
                for _ in 0..100 {
                    let held = lock.wait_long();
                    readers.fetch_add(1, Ordering::SeqCst);
                    assert_eq!(writers.load(Ordering::SeqCst), 0, "a reader overlaps with a writer");
                    readers.fetch_sub(1, Ordering::SeqCst);
                    lock.release(&held);
                }
            });
        }
    });
}

#[test]
fn semaphore_has_exactly_its_permits() {
    let directory = tempfile::tempdir().unwrap();
    for count in [1, 2, 3, 7, 64, 65, 100] {
        let name = format!("of {count}");
        let locks: Vec<_> = (0..3).map(|_| lock(directory.path(), &name, permits(count))).collect();
        let round_robin = locks.iter().cycle();
        let held: Vec<_> = round_robin.clone().take(count as usize).map(|lock| (lock, lock.take())).collect();
        for lock in &locks {
            assert!(lock.try_acquire().unwrap().is_none(), "{count}");
        }
        for (lock, hold) in &held {
            lock.release(hold);
            assert_eq!(lock.release(hold), Released::Gone(LossReason::Gone));
            let other = locks[0].take();
            assert!(locks[1].try_acquire().unwrap().is_none());
            locks[0].release(&other);
            // Take the released permit again, so that the semaphore is full for the next round.
            std::mem::forget(locks[2].take());
        }
    }
}

#[test]
fn dropped_permit_is_released() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock(directory.path(), "a", permits(1));
    drop(lock.take());
    // A child of another test shares the open file between its fork and its exec.
    eventually("the permit is free", || lock.is_free());
}

#[test]
fn huge_semaphore_creates_few_files() {
    let directory = tempfile::tempdir().unwrap();
    for count in [i32::MAX as u32, u32::MAX] {
        let lock = lock(directory.path(), &format!("of {count}"), permits(count));
        let held: Vec<_> = (0..300).map(|_| lock.take()).collect();
        let path = lock.backend.physical_name(&lock.spec.target).unwrap();
        assert!(std::fs::read_dir(path).unwrap().count() < 3000, "too many files for 300 holders");
        for hold in held.iter() {
            assert!(matches!(lock.release(hold), Released::Free { .. }));
        }
    }
}

#[test]
fn semaphores_of_different_size_share_their_first_permits() {
    let directory = tempfile::tempdir().unwrap();
    let (small, large) = (lock(directory.path(), "a", permits(2)), lock(directory.path(), "a", permits(3)));
    let _all: Vec<_> = (0..3).map(|_| large.take()).collect();
    assert!(small.try_acquire().unwrap().is_none());
}

#[test]
fn permit_is_granted_only_while_holders_are_fewer_than_the_callers_limit() {
    let directory = tempfile::tempdir().unwrap();
    let (small, large) = (lock(directory.path(), "a", permits(2)), lock(directory.path(), "a", permits(5)));
    let mut held: Vec<_> = (0..5).map(|_| large.take()).collect();
    for still_held in (2..5).rev() {
        // It doesn't matter which lock files are free.
        large.release(&held.swap_remove(still_held % 2));
        assert!(small.try_acquire().unwrap().is_none(), "{still_held} are held");
    }
    large.release(&held.pop().unwrap());
    let second = small.take();
    assert!(small.try_acquire().unwrap().is_none());
    let third = large.take();
    small.release(&second);
    large.release(&third);
    large.release(&held.pop().unwrap());
    assert!(small.is_free());
}

#[test]
fn stopped_writer_blocks_readers_only_briefly() {
    use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};
    const TEST: &str = "rw::stopped_writer_blocks_readers_only_briefly";
    if role().is_some() {
        let writer = lock(&child_directory(), "a", Write);
        let held = writer.wait_for(TIMEOUT * 3).expect("the resumed writer never got the lock");
        return drop(writer.release(&held));
    }
    let directory = tempfile::tempdir().unwrap();
    let (reader, new_reader) = (lock(directory.path(), "a", Read), lock(directory.path(), "a", Read));
    let reading = reader.take();
    let writer = child(TEST, "writer", directory.path()).spawn().unwrap();
    eventually("the waiting writer blocks new readers", || !new_reader.is_free());
    // The writer locks the gate first, and then writes the timestamp by which readers tell that it has stopped.
    let gate = reader.backend.physical_name(&target("a", Mutex)).unwrap() + ".gate";
    eventually("the gate has a timestamp", || std::fs::metadata(&gate).unwrap().len() > 0);
    let pid = Pid::from_raw(writer.id().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    assert!(waitpid(Some(pid), WaitOptions::UNTRACED).unwrap().unwrap().1.stopped(), "the writer is still running");
    reader.release(&reading);
    let inspect = || pollster::block_on(new_reader.backend.inspect(&new_reader.spec.target)).unwrap().holders;
    if HAS_LOCK_LIST && !new_reader.is_free() {
        let holders = inspect();
        let owner_prefix = format!("pid {} ", writer.id());
        assert!(holders.is_empty() || holders[0].owner.starts_with(&owner_prefix), "{holders:?}");
    }
    eventually("the stopped writer no longer blocks readers", || new_reader.is_free());
    assert_eq!(inspect(), [], "status shows a holder of a free lock");
    let reading = reader.take();
    kill_process(pid, Signal::CONT).unwrap();
    eventually("the resumed writer blocks new readers", || !new_reader.is_free());
    reader.release(&reading);
    assert_succeeds(writer);
}

#[test]
fn running_writer_blocks_readers_although_a_stopped_writer_has_the_gate() {
    let directory = tempfile::tempdir().unwrap();
    let [reader, new_reader, writer] = [Read, Read, Write].map(|primitive| lock(directory.path(), "a", primitive));
    let _reading = reader.take();
    // Leave the gate as a writer does that stopped long ago.
    let path = reader.backend.physical_name(&target("a", Mutex)).unwrap() + ".gate";
    std::fs::write(&path, format!("{:020}\n", 1)).unwrap();
    let gate = std::fs::File::open(&path).unwrap();
    gate.lock().unwrap();
    assert!(new_reader.is_free());
    eventually("the running writer blocks new readers", || {
        let _watch = pollster::block_on(writer.backend.watch(&writer.attempt(true))).unwrap();
        !new_reader.is_free()
    });
    // A writer on a read-only mount writes no timestamp, and one from another writer would make it look stopped.
    std::fs::write(&path, "").unwrap();
    drop(pollster::block_on(writer.backend.watch(&writer.attempt(true))).unwrap());
    assert_eq!(std::fs::read(&path).unwrap(), b"");
}

#[test]
fn concurrent_holders_have_different_tokens() {
    let directory = tempfile::tempdir().unwrap();
    for primitive in [Read, permits(40)] {
        let tokens: Vec<u64> = std::thread::scope(|scope| {
            let take = || {
                let lock = fenced(directory.path(), "a", primitive);
                (0..10).map(|_| lock.take()).map(|held| held.token.unwrap()).collect::<Vec<_>>()
            };
            let threads: Vec<_> = (0..4).map(|_| scope.spawn(take)).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        });
        assert_eq!(tokens.iter().collect::<HashSet<_>>().len(), 40);
    }
}

#[test]
fn hold_on_a_replaced_file_is_lost() {
    let directory = tempfile::tempdir().unwrap();
    for primitive in [Read, Write, permits(1)] {
        let (one, two) = (lock(directory.path(), "a", primitive), lock(directory.path(), "a", primitive));
        let held = one.take();
        assert_eq!(one.backend.verify(&held.holding), None);
        let path = one.backend.physical_name(&one.spec.target).unwrap();
        let file = if matches!(primitive, Read | Write) { path } else { format!("{path}/0") };
        std::fs::remove_file(file).unwrap();
        assert_eq!(one.backend.verify(&held.holding), Some(LossReason::Replaced));
        let other = two.take();
        one.release(&held);
        assert_eq!(one.backend.verify(&held.holding), None, "a released hold was reported as lost");
        assert!(primitive == Read || one.try_acquire().unwrap().is_none());
        two.release(&other);
        assert!(one.is_free());
    }
}

#[test]
fn file_that_was_removed_between_two_holds_grants_nothing() {
    for (ours, theirs, file) in [(Read, Write, ""), (Write, Read, ""), (permits(1), permits(1), "/0")] {
        let directory = tempfile::tempdir().unwrap();
        let (one, two) = (lock(directory.path(), "a", ours), lock(directory.path(), "a", theirs));
        // The file stays open after this hold.
        assert!(one.is_free());
        std::fs::remove_file(one.backend.physical_name(&one.spec.target).unwrap() + file).unwrap();
        let _held = two.take();
        assert!(!one.is_free(), "{ours} was granted beside {theirs}");
    }
}

/// Readers don't exclude each other, so only the lock on the counter keeps their tokens apart.
#[test]
fn token_is_issued_only_while_nobody_else_uses_the_counter() {
    let directory = tempfile::tempdir().unwrap();
    let reader = fenced(directory.path(), "a", Read);
    let first = reader.take().token.unwrap();
    let other = std::fs::File::open(reader.backend.physical_name(&reader.spec.target).unwrap() + ".token").unwrap();
    other.lock_shared().unwrap();
    assert_eq!(reader.refusal().kind(), pilotman_core::ErrorKind::Unavailable);
    other.unlock().unwrap();
    assert!(reader.take().token > Some(first));
}

#[test]
fn reader_that_fails_leaves_the_gate_unlocked() {
    let directory = tempfile::tempdir().unwrap();
    let (locks, moved) = (directory.path().join("locks"), directory.path().join("moved"));
    let reader = lock(&locks, "a", Read);
    assert!(reader.is_free());
    let gate = reader.backend.physical_name(&target("a", Mutex)).unwrap() + ".gate";
    let gate = std::fs::File::open(gate).unwrap();
    // Replace the directory with a symbolic link loop, so that the backend's next check of the path fails.
    // That check is due after a second.
    std::fs::rename(&locks, moved).unwrap();
    std::os::unix::fs::symlink(&locks, &locks).unwrap();
    std::thread::sleep(Duration::from_millis(1100));
    reader.refusal();
    eventually("a writer can close the gate", || gate.try_lock().is_ok());
}
