//! Tests the mutex: exclusion between backend instances, processes and programs that lock like .NET.

use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::common::*;
use pilotman_core::backend::{Backend, Handles, LocalBackend, Released};
use pilotman_core::{LossReason, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use rustix::fs::FlockOperation;

const MUTEX: Primitive = Primitive::Mutex;
const FREE: Released = Released::Free { others_wait: false };
const GONE: Released = Released::Gone(LossReason::Gone);

#[test]
fn only_the_holder_can_release_and_only_once() {
    let directory = tempfile::tempdir().unwrap();
    let (one, two) = (lock(directory.path(), "a", MUTEX), lock(directory.path(), "a", MUTEX));
    let first = one.take();
    assert!(two.try_acquire().unwrap().is_none());
    assert!(one.try_acquire().unwrap().is_none(), "the same client got the lock twice");
    assert_eq!(one.release(&first), FREE);
    let second = two.take();
    assert_eq!(one.release(&first), GONE);
    assert!(one.try_acquire().unwrap().is_none(), "a late release freed another hold");
    assert_eq!(two.release(&second), FREE);
    let third = one.take();
    assert_eq!(one.release(&first), GONE);
    assert!(two.try_acquire().unwrap().is_none());
    pollster::block_on(one.backend.abandon(std::slice::from_ref(&third.holding.attempt))).remove(0).unwrap();
    assert!(two.is_free());
}

#[test]
fn long_and_unusual_names_are_separate_locks() {
    let directory = tempfile::tempdir().unwrap();
    let long = "長".repeat(10_000);
    let mut names: Vec<String> = (0..100).map(|number| format!("name {number}/…")).collect();
    names.extend([long.clone(), format!("{long}x"), "..".into(), "con".into(), "CON".into(), " ".into()]);
    for rule in [NameRule::DotNet, NameRule::Strict] {
        let make = || std::sync::Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(rule)).unwrap());
        let (one, two) = (make(), make());
        let held: Vec<_> =
            names.iter().map(|name| lock_of(&one, name, MUTEX)).map(|lock| (lock.take(), lock)).collect();
        for name in &names {
            assert!(lock_of(&two, name, MUTEX).try_acquire().unwrap().is_none(), "{name:.20}");
        }
        for (hold, lock) in held {
            assert_eq!(lock.release(&hold), FREE);
        }
        for name in &names {
            assert!(lock_of(&two, name, MUTEX).is_free());
        }
    }
}

#[test]
fn missing_directory_is_created_again() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("a/b");
    let one = lock(&directory, "a", MUTEX);
    assert!(!directory.exists(), "the directory exists before the first attempt");
    assert!(one.is_free());
    std::fs::remove_dir_all(&directory).unwrap();
    let held = one.take();
    assert!(lock(&directory, "a", MUTEX).try_acquire().unwrap().is_none());
    assert_eq!(one.release(&held), FREE);
}

#[test]
fn stale_descriptor_of_removed_file_does_not_grant_the_lock() {
    let directory = tempfile::tempdir().unwrap();
    let (one, two) = (lock(directory.path(), "a", MUTEX), lock(directory.path(), "a", MUTEX));
    assert!(one.is_free());
    let path = one.backend.physical_name(&one.spec.target).unwrap();
    std::fs::remove_file(&path).unwrap();
    let held = two.take();
    assert!(one.try_acquire().unwrap().is_none());
    two.release(&held);
    assert!(one.is_free());
    // Renaming the file doesn't change its link count, so the backend takes up to a second to notice.
    std::fs::rename(&path, directory.path().join("moved")).unwrap();
    std::thread::sleep(Duration::from_millis(1100));
    let held = two.take();
    assert!(one.try_acquire().unwrap().is_none());
    two.release(&held);
}

#[test]
fn hold_is_lost_when_its_file_is_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let (one, two) = (lock(directory.path(), "a", MUTEX), lock(directory.path(), "a", MUTEX));
    let held = one.take();
    assert_eq!(one.backend.verify(&held.holding), None);
    std::fs::remove_file(one.backend.physical_name(&one.spec.target).unwrap()).unwrap();
    assert_eq!(one.backend.verify(&held.holding), Some(LossReason::Replaced));
    let other = two.take();
    assert_eq!(two.backend.verify(&other.holding), None);
    one.release(&held);
    assert!(one.try_acquire().unwrap().is_none(), "the release of a lost hold freed another hold");
    two.release(&other);
}

#[test]
fn files_with_exact_names_are_not_changed() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("job.pid");
    std::fs::write(&file, "4711\n").unwrap();
    let options = FileOptions::new(directory.path()).names(NameRule::Exact);
    let backend = std::sync::Arc::new(FileBackend::new(options).unwrap());
    let lock = lock_of(&backend, "job.pid", MUTEX);
    let held = lock.take();
    let other = std::fs::File::open(&file).unwrap();
    assert!(rustix::fs::flock(&other, FlockOperation::NonBlockingLockShared).is_err());
    lock.release(&held);
    rustix::fs::flock(&other, FlockOperation::NonBlockingLockShared).unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "4711\n");
    drop(other);
    assert!(lock_of(&backend, "new", MUTEX).is_free());
    assert_eq!(std::fs::metadata(directory.path().join("new")).unwrap().len(), 0);
}

#[test]
fn descriptor_shares_only_the_current_hold() {
    let directory = tempfile::tempdir().unwrap();
    let (one, two) = (lock(directory.path(), "a", MUTEX), lock(directory.path(), "a", MUTEX));
    let held = one.take();
    let descriptor = one.backend.descriptor(&held.holding).unwrap();
    let flags = rustix::io::fcntl_getfd(&descriptor).unwrap();
    assert!(flags.contains(rustix::io::FdFlags::CLOEXEC));
    one.release(&held);
    assert!(one.backend.descriptor(&held.holding).is_none());
    // A process that inherited the descriptor must not share the next hold.
    let next = one.take();
    assert_ne!(one.backend.descriptor(&next.holding).unwrap().as_raw_fd(), descriptor.as_raw_fd());
    rustix::fs::flock(&descriptor, FlockOperation::Unlock).unwrap();
    assert!(two.try_acquire().unwrap().is_none());
    one.release(&next);
}

/// Simulates the lock taken by .NET's `FileStream` with `FileShare.None` and `DeleteOnClose`.
struct DotNetHolder(std::fs::File, std::path::PathBuf);

impl DotNetHolder {
    fn open(path: &Path) -> Option<Self> {
        loop {
            let file =
                std::fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(path).ok()?;
            rustix::fs::flock(&file, FlockOperation::NonBlockingLockExclusive).ok()?;
            let held = rustix::fs::fstat(&file).unwrap();
            match rustix::fs::stat(path) {
                Ok(at_path) if (at_path.st_dev, at_path.st_ino) == (held.st_dev, held.st_ino) => {
                    return Some(Self(file, path.to_owned()));
                }
                _ => {}
            }
        }
    }
}

impl Drop for DotNetHolder {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.1);
        rustix::fs::flock(&self.0, FlockOperation::Unlock).unwrap();
    }
}

#[test]
fn dotnet_locks_and_this_backend_exclude_each_other() {
    let directory = tempfile::tempdir().unwrap();
    let path = lock(directory.path(), "a", MUTEX).backend.physical_name(&target("a", MUTEX)).unwrap();
    let path = Path::new(&path);
    let inside = AtomicU32::new(0);
    let entered = [AtomicU32::new(0), AtomicU32::new(0), AtomicU32::new(0)];
    let stop = AtomicBool::new(false);
    let enter = |kind: usize| {
        assert_eq!(inside.fetch_add(1, Ordering::SeqCst), 0, "two holders at once");
        std::hint::spin_loop();
        if entered[kind].fetch_add(1, Ordering::Relaxed).is_multiple_of(7) {
            std::thread::yield_now();
        }
        inside.fetch_sub(1, Ordering::SeqCst);
    };
    std::thread::scope(|scope| {
        for _ in 0..3 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    if let Some(_held) = DotNetHolder::open(path) {
                        enter(0);
                    }
                }
            });
            scope.spawn(|| {
                let lock = lock(directory.path(), "a", MUTEX);
                while !stop.load(Ordering::Relaxed) {
                    if let Some(held) = lock.try_acquire().unwrap() {
                        enter(1);
                        lock.release(&held);
                    }
                }
            });
        }
        scope.spawn(|| {
            let lock = lock(directory.path(), "a", MUTEX);
            while !stop.load(Ordering::Relaxed) {
                if let Some(held) = lock.wait_for(Duration::from_millis(50)) {
                    enter(2);
                    lock.release(&held);
                }
            }
        });
        let start = Instant::now();
        while start.elapsed() < TIMEOUT
            && (start.elapsed() < Duration::from_secs(2) || entered.iter().any(|n| n.load(Ordering::Relaxed) < 5))
        {
            std::thread::sleep(Duration::from_millis(20));
        }
        stop.store(true, Ordering::Relaxed);
    });
    println!("entered: {entered:?} (.NET-style holders, single attempts, waiters)");
    assert!(entered.iter().all(|count| count.load(Ordering::Relaxed) >= 5), "{entered:?}");
}

#[test]
fn tokens_increase_across_processes() {
    if role().is_some() {
        let lock = fenced(&child_directory(), "a", MUTEX);
        for _ in 0..50 {
            let held = lock.wait_long();
            let last = child_directory().join("last");
            let before: u64 = std::fs::read_to_string(&last).map_or(0, |text| text.parse().unwrap());
            let token = held.token.unwrap();
            assert!(token > before, "{token} after {before}");
            let minted = LocalBackend::mint(&*lock.backend, &held.holding).unwrap();
            assert!(minted > token);
            std::fs::write(&last, minted.to_string()).unwrap();
            lock.release(&held);
        }
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    set_counter(&fenced(directory.path(), "a", MUTEX), AHEAD_OF_THE_CLOCK);
    let run = || child("mutex::tokens_increase_across_processes", "worker", directory.path()).spawn().unwrap();
    let workers = [run(), run(), run()];
    workers.into_iter().for_each(assert_succeeds);
    let last: u64 = std::fs::read_to_string(directory.path().join("last")).unwrap().parse().unwrap();
    // Three workers acquire 50 times each, and get two tokens for each hold.
    assert_eq!(last, AHEAD_OF_THE_CLOCK + 3 * 50 * 2);
    let lock = fenced(directory.path(), "a", MUTEX);
    let held = lock.take();
    assert_eq!(held.token, Some(last + 1));
    std::fs::remove_file(lock.backend.physical_name(&lock.spec.target).unwrap()).unwrap();
    let other = fenced(directory.path(), "a", MUTEX);
    assert_eq!(other.take().token, Some(last + 2), "the token did not increase after a forced release");
}

#[test]
fn damaged_counter_is_refused_and_leaves_the_lock_free() {
    let directory = tempfile::tempdir().unwrap();
    let (with_token, without_token) = (fenced(directory.path(), "a", MUTEX), lock(directory.path(), "a", MUTEX));
    let held = with_token.take();
    with_token.release(&held);
    let counter = format!("{}.token", with_token.backend.physical_name(&with_token.spec.target).unwrap());
    std::fs::write(&counter, "seven").unwrap();
    let error = with_token.refusal();
    assert_eq!(error.kind(), pilotman_core::ErrorKind::Misconfigured);
    assert!(error.has_no_effect() && error.to_string().contains(".token"), "{error}");
    assert!(without_token.is_free());
}

#[test]
fn tokens_increase_after_the_counter_is_replaced_by_a_copy() {
    let directory = tempfile::tempdir().unwrap();
    let [one, two] = [(); 2].map(|()| fenced(directory.path(), "a", MUTEX));
    set_counter(&one, AHEAD_OF_THE_CLOCK);
    assert_eq!(next_token(&one), AHEAD_OF_THE_CLOCK + 1);
    let (counter, copy) =
        (one.backend.physical_name(&one.spec.target).unwrap() + ".token", directory.path().join("copy"));
    std::fs::copy(&counter, &copy).unwrap();
    std::fs::rename(&copy, &counter).unwrap();
    assert_eq!([&two, &one, &two].map(next_token), [2, 3, 4].map(|count| AHEAD_OF_THE_CLOCK + count));
}

#[test]
fn tokens_increase_over_a_counter_that_is_old_empty_or_lost() {
    let [directory, new_directory] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let lock = fenced(directory.path(), "a", MUTEX);
    let counter = lock.backend.physical_name(&lock.spec.target).unwrap() + ".token";
    let mut tokens = vec![next_token(&lock)];
    // A power failure can leave each of these.
    for content in [std::fs::read(&counter).unwrap(), Vec::new(), vec![0; 21]] {
        tokens.push(next_token(&lock));
        std::fs::write(&counter, content).unwrap();
        tokens.push(next_token(&lock));
    }
    tokens.push(next_token(&fenced(new_directory.path(), "a", MUTEX)));
    assert!(tokens.is_sorted_by(|earlier, later| earlier < later), "{tokens:?}");
}

fn next_token(lock: &Lock) -> u64 {
    let held = lock.take();
    lock.release(&held);
    held.token.unwrap()
}

fn set_counter(lock: &Lock, token: u64) {
    let counter = lock.backend.physical_name(&lock.spec.target).unwrap() + ".token";
    std::fs::write(counter, format!("{token:020}\n")).unwrap();
}
