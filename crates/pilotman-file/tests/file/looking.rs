//! Tests status checks, lock listings and force releases.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::common::listing;
use crate::common::*;
use pilotman_core::backend::{Backend, ForceRelease, Inspect, Inspection};
use pilotman_core::{LossReason, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions};

fn recording_backend(directory: &std::path::Path) -> Arc<FileBackend> {
    let options = FileOptions::new(directory).record_holder(true).holder_command("backup.sh");
    Arc::new(FileBackend::new(options).unwrap())
}

fn inspect(lock: &Lock) -> Inspection {
    pollster::block_on(lock.backend.inspect(&lock.spec.target)).unwrap()
}

#[test]
fn status_shows_holders_of_all_primitives() {
    let directory = tempfile::tempdir().unwrap();
    let backend = recording_backend(directory.path());
    let mutex = lock_of(&backend, "a", Primitive::Mutex);
    assert!(inspect(&mutex).holders.is_empty(), "the lock was never acquired");
    let (read, permit) = (lock_of(&backend, "a", Primitive::Read), lock_of(&backend, "a", permits(3)));
    let held = (mutex.take(), read.take(), read.take(), permit.take());
    let found = inspect(&mutex);
    assert_eq!(found.name.as_deref(), Some("a"));
    assert_eq!(found.physical, backend.physical_name(&mutex.spec.target).unwrap());
    let kinds: Vec<_> = found.holders.iter().map(|holder| holder.primitive.unwrap()).collect();
    let pid = format!("pid {} ", std::process::id());
    if HAS_LOCK_LIST {
        assert_eq!(kinds, ["mutex", "read", "read", "permit"]);
        assert!(found.holders.iter().all(|holder| holder.owner.starts_with(&pid)), "{found:?}");
    } else {
        assert_eq!(kinds, ["mutex", "read", "permit"]);
        assert!([0, 2].iter().all(|index| found.holders[*index].owner.contains(&pid)), "{found:?}");
    }
    assert!(found.holders[0].owner.ends_with("(backup.sh)"), "{found:?}");
    assert!(found.holders[0].since.unwrap().elapsed().unwrap() < TIMEOUT);
    assert_eq!(found.holders[1].since, None);
    mutex.release(&held.0);
    read.release(&held.1);
    read.release(&held.2);
    permit.release(&held.3);
    assert!(inspect(&mutex).holders.is_empty());
}

#[test]
fn status_check_leaves_the_lock_free() {
    let directory = tempfile::tempdir().unwrap();
    for primitive in [Primitive::Mutex, Primitive::Write, permits(2)] {
        let lock = lock(directory.path(), "a", primitive);
        assert!(lock.is_free());
        assert!(inspect(&lock).holders.is_empty());
        assert!(lock.is_free());
    }
}

#[test]
fn status_shows_the_last_token() {
    let directory = tempfile::tempdir().unwrap();
    let lock = fenced(directory.path(), "a", Primitive::Mutex);
    assert_eq!(inspect(&lock).token, None);
    let held = lock.take();
    assert_eq!(inspect(&lock).token, held.token);
    lock.release(&held);
    assert_eq!(inspect(&lock).token, Some(held.token.unwrap()));
}

#[test]
fn status_shows_the_token_of_a_local_hand_off() {
    let directory = tempfile::tempdir().unwrap();
    let mut options = pilotman_core::LockOptions::default();
    options.token = true;
    let lock = lock_with(&recording_backend(directory.path()), "a", Primitive::Mutex, options);
    let held = lock.take();
    let token = pollster::block_on(lock.backend.mint(&held.holding)).unwrap();
    assert_eq!(inspect(&lock).holders[0].token, Some(token));
}

#[test]
fn list_shows_lock_names() {
    let directory = tempfile::tempdir().unwrap();
    let backend = recording_backend(directory.path());
    assert!(listing(&*backend).unwrap().is_empty());
    let names = ["nightly job", "ärger/\n\"quoted\"", "only readers", "only permits"];
    let held = lock_of(&backend, names[0], Primitive::Mutex).take();
    assert!(lock_of(&backend, names[0], Primitive::Write).is_free());
    assert!(lock_of(&backend, names[1], Primitive::Mutex).is_free());
    assert!(lock_of(&backend, names[2], Primitive::Read).is_free());
    assert!(lock_of(&backend, names[3], permits(2)).is_free());
    assert!(fenced(directory.path(), names[1], Primitive::Mutex).is_free());
    std::fs::write(directory.path().join("README"), "not a lock").unwrap();
    // The .NET library doesn't write the lock's name into its file.
    std::fs::write(directory.path().join("abc56LLTQOSBT6ULGHITLS4KQEIRREMO53J.lock"), "").unwrap();
    let list = listing(&*backend).unwrap();
    let mut found: Vec<_> = list.iter().map(|found| found.name.as_deref()).collect();
    found.sort_unstable();
    let mut expected: Vec<_> = names.iter().copied().map(Some).chain([None]).collect();
    expected.sort_unstable();
    assert_eq!(found, expected);
    let by_name = |name| list.iter().find(|found| found.name.as_deref() == Some(name)).unwrap();
    assert_eq!(by_name(names[0]).holders.len(), 1);
    assert!(by_name(names[1]).token.is_some());
    drop(held);
}

#[test]
fn list_shows_exact_names() {
    let directory = tempfile::tempdir().unwrap();
    let options = FileOptions::new(directory.path()).names(NameRule::Exact);
    let backend = Arc::new(FileBackend::new(options).unwrap());
    assert!(lock_of(&backend, "job.pid", Primitive::Mutex).is_free());
    assert!(lock_of(&backend, "job.pid", Primitive::Read).is_free());
    std::fs::write(directory.path().join("job.pid.pm-job"), "").unwrap();
    let list = listing(&*backend).unwrap();
    assert_eq!(list.iter().map(|found| found.name.as_deref().unwrap()).collect::<Vec<_>>(), ["job.pid"]);
}

#[test]
fn force_release_frees_the_lock_and_reports_the_loss() {
    let directory = tempfile::tempdir().unwrap();
    for primitive in [Primitive::Mutex, Primitive::Read, Primitive::Write, permits(2)] {
        let (one, two) = (fenced(directory.path(), "a", primitive), fenced(directory.path(), "a", primitive));
        let force = || pollster::block_on(two.backend.force_release(&two.spec.target, None)).unwrap();
        assert!(one.is_free());
        assert!(force().is_empty(), "nobody holds the lock");
        let held: Vec<_> = (0..primitive.limit().unwrap_or(1)).map(|_| one.take()).collect();
        let broken = force();
        assert_eq!(broken.len(), held.len());
        assert!(!HAS_LOCK_LIST || broken.iter().all(|holder| holder.owner.contains(&std::process::id().to_string())));
        let next = two.take();
        assert!(next.token > held.last().unwrap().token, "the token did not increase");
        for hold in &held {
            assert_eq!(one.backend.verify(&hold.holding), Some(LossReason::Replaced), "{primitive}");
            one.release(hold);
        }
        assert_eq!(two.backend.verify(&next.holding), None);
        two.release(&next);
    }
}

#[test]
fn late_release_keeps_the_record_of_the_next_holder() {
    let directory = tempfile::tempdir().unwrap();
    let (one, two) = (recording_backend(directory.path()), recording_backend(directory.path()));
    let (one, two) = (lock_of(&one, "a", Primitive::Mutex), lock_of(&two, "a", Primitive::Mutex));
    let first = one.take();
    pollster::block_on(two.backend.force_release(&two.spec.target, None)).unwrap();
    let second = two.take();
    one.release(&first);
    let found = inspect(&two);
    assert!(found.holders[0].since.is_some(), "the late release cleared the new record: {found:?}");
    two.release(&second);
}

#[test]
fn status_checks_do_not_fail_single_attempts() {
    use std::sync::atomic::{AtomicBool, Ordering};
    const TRIES: usize = 3000;
    for primitive in [Primitive::Mutex, permits(1), Primitive::Read, Primitive::Write] {
        let directory = tempfile::tempdir().unwrap();
        let lock = lock(directory.path(), "a", primitive);
        let is_done = AtomicBool::new(false);
        let failed = std::thread::scope(|scope| {
            scope.spawn(|| {
                let checker = backend(directory.path());
                while !is_done.load(Ordering::Relaxed) {
                    drop(pollster::block_on(checker.inspect(&lock.spec.target)).unwrap());
                }
            });
            // An attempt waits only 10 ms for a status check, which a busy machine can stall for much longer.
            let fails_early = |start: Instant| !lock.is_free() && start.elapsed() < Duration::from_millis(10);
            let failed = (0..TRIES).filter(|_| fails_early(Instant::now())).count();
            is_done.store(true, Ordering::Relaxed);
            failed
        });
        // Rarely, a whole status check fits between two looks at its mark, and is mistaken for a holder.
        assert!(failed * 500 < TRIES, "{failed} of {TRIES} attempts on a {primitive} failed");
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn record_of_a_dead_holder_is_not_shown_for_the_next_holder() {
    const TEST: &str = "looking::record_of_a_dead_holder_is_not_shown_for_the_next_holder";
    if role().is_some() {
        std::mem::forget(lock_of(&recording_backend(&child_directory()), "a", Primitive::Mutex).take());
        std::process::exit(0);
    }
    let directory = tempfile::tempdir().unwrap();
    assert_succeeds(child(TEST, "dies", directory.path()).spawn().unwrap());
    let lock = lock(directory.path(), "a", Primitive::Mutex);
    let path = lock.backend.physical_name(&lock.spec.target).unwrap();
    let record = std::fs::read_to_string(format!("{path}.owner")).unwrap();
    assert!(record.contains("backup.sh"), "{record}");
    // Take the lock as flock(1) does, without writing a new record.
    let file = std::fs::File::open(path).unwrap();
    rustix::fs::flock(&file, rustix::fs::FlockOperation::LockExclusive).unwrap();
    let holders = inspect(&lock).holders;
    assert!(holders.len() == 1 && !holders[0].owner.contains("backup.sh"), "{holders:?}");
    assert_eq!((holders[0].since, holders[0].token), (None, None));
}

#[test]
fn force_release_keeps_files_with_content() {
    for (primitive, file) in [
        (Primitive::Mutex, "job.sh"),
        (Primitive::Read, "job.sh.rw"),
        (Primitive::Write, "job.sh.rw"),
        (permits(1), "job.sh.permits/0"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let exact = FileOptions::new(directory.path()).names(NameRule::Exact);
        let lock = lock_of(&Arc::new(FileBackend::new(exact).unwrap()), "job.sh", primitive);
        let path = directory.path().join(file);
        // This creates the permit directory.
        assert!(lock.is_free());
        std::fs::write(&path, "gold").unwrap();
        let held = lock.take();
        let force = || pollster::block_on(lock.backend.force_release(&lock.spec.target, None));
        let error = force().unwrap_err();
        assert!(error.kind() == pilotman_core::ErrorKind::Misconfigured && error.has_no_effect(), "{error:?}");
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "gold");
        assert_eq!(lock.backend.verify(&held.holding), None, "the hold was lost");
        std::fs::write(&path, "").unwrap();
        assert_eq!(force().unwrap().len(), 1, "{primitive}");
    }
}

#[test]
fn waiting_writer_does_not_change_files_of_other_programs() {
    let directory = tempfile::tempdir().unwrap();
    let exact = || Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    let path = directory.path().join("job.gate");
    std::fs::write(&path, "gold").unwrap();
    let (reading, writing) = (exact(), exact());
    let (reader, writer) = (lock_of(&reading, "job", Primitive::Read), lock_of(&writing, "job", Primitive::Write));
    let held = reader.take();
    let attempt = writer.attempt(true);
    let watch = pollster::block_on(writing.watch(&attempt)).unwrap();
    assert!(!lock_of(&exact(), "job", Primitive::Read).is_free(), "the writer let a new reader in");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "gold");
    drop(watch);
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "gold");
    reader.release(&held);
}

#[test]
fn force_release_spares_holders_that_were_not_shown() {
    let directory = tempfile::tempdir().unwrap();
    for primitive in [Primitive::Mutex, Primitive::Write, permits(1)] {
        let backend = recording_backend(directory.path());
        let lock = lock_of(&backend, "a", primitive);
        let first = lock.take();
        let shown = inspect(&lock).holders;
        let force = |shown| pollster::block_on(backend.force_release(&lock.spec.target, Some(shown))).unwrap();
        lock.release(&first);
        assert_eq!(force(&shown), [], "nobody holds the lock");
        // Two holds of one process differ only in their timestamp.
        std::thread::sleep(Duration::from_millis(2));
        let second = lock.take();
        assert_eq!(force(&shown), []);
        assert_eq!(backend.verify(&second.holding), None);
        assert_eq!(force(&inspect(&lock).holders).len(), 1);
        lock.release(&second);
    }
}

#[test]
fn damaged_counter_or_record_does_not_hide_the_holder() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock(directory.path(), "a", Primitive::Mutex);
    let _held = lock.take();
    let path = lock.backend.physical_name(&lock.spec.target).unwrap();
    std::fs::write(format!("{path}.token"), "banana").unwrap();
    std::fs::create_dir(format!("{path}.owner")).unwrap();
    assert_eq!(inspect(&lock).holders.len(), 1);
    assert_eq!(listing(&*lock.backend).unwrap()[0].holders.len(), 1);
}

#[test]
fn force_release_spares_a_later_hold_in_the_fallback_directory() {
    let directory = tempfile::tempdir().unwrap();
    let main = FileBackend::new(FileOptions::new(directory.path().join("home"))).unwrap();
    let both = main.with_fallback(directory.path()).unwrap();
    let lock = lock_of(&recording_backend(directory.path()), "a", Primitive::Mutex);
    let holders = || pollster::block_on(both.inspect(&lock.spec.target)).unwrap().holders;
    let force = |shown: &[_]| pollster::block_on(both.force_release(&lock.spec.target, Some(shown))).unwrap();
    let first = lock.take();
    let shown = holders();
    lock.release(&first);
    // Two holds of one process differ only in their timestamp.
    std::thread::sleep(Duration::from_millis(2));
    let _second = lock.take();
    assert_eq!(force(&shown), []);
    assert_eq!(force(&holders()).len(), 1);
}

#[cfg(all(target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
#[test]
fn status_check_is_not_shown_as_a_holder() {
    /// Marks the file of a reader-writer lock in the same way that a status check does.
    #[allow(unsafe_code)]
    fn mark(file: &std::fs::File) {
        let byte = libc::flock { l_type: libc::F_RDLCK as _, l_whence: 0, l_start: 0, l_len: 1, l_pid: 0 };
        // SAFETY: the call only reads the structure.
        assert_eq!(unsafe { libc::fcntl(std::os::fd::AsRawFd::as_raw_fd(file), libc::F_OFD_SETLK, &byte) }, 0);
    }

    let directory = tempfile::tempdir().unwrap();
    for (primitive, suffix) in [(Primitive::Mutex, ""), (Primitive::Write, ""), (permits(1), "/0")].repeat(5) {
        let lock = lock(directory.path(), "a", primitive);
        assert!(lock.is_free());
        let slow_check = std::fs::File::open(lock.backend.physical_name(&lock.spec.target).unwrap() + suffix).unwrap();
        if primitive == Primitive::Write {
            mark(&slow_check);
        }
        slow_check.lock_shared().unwrap();
        let start = Instant::now();
        let slow_check = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(30));
            slow_check.unlock().unwrap();
            start.elapsed()
        });
        let holders = inspect(&lock).holders;
        // `inspect` waits only 50 ms for another status check to end.
        let was_too_slow = slow_check.join().unwrap() >= Duration::from_millis(50);
        assert!(holders.is_empty() || was_too_slow, "{holders:?}");
    }
}

/// The search for the process that inherited a lock may give up in one status check and succeed in the next.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn force_release_recognizes_a_hold_by_the_process_that_acquired_it() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock_of(&recording_backend(directory.path()), "a", Primitive::Mutex);
    let pid = std::process::id().to_string();
    let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
    let process = |pid: &str, host: &str| Some(format!("pid {pid} on {host}"));
    let (me, other_pid, other_host) =
        (process(&pid, &host), process(&format!("{pid}0"), &host), process(&pid, &format!("not-{host}")));
    for (owner, acquired_by, is_same) in [
        (format!("pid 1 on {host} (sleep), inherited from pid {pid}"), me.clone(), true),
        (format!("last recorded holder: pid {pid} on {host} (backup.sh)"), me.clone(), true),
        (format!("pid {pid} on {host} (ended; a child of it may hold the lock)"), me, true),
        (format!("pid {pid} on {host} (sleep), inherited from pid {pid}0"), other_pid, false),
        (format!("last recorded holder: pid {pid} on not-{host} (backup.sh)"), other_host, false),
        (format!("pid {pid} on {host} (backup.sh), waiting to write"), None, false),
    ] {
        let held = lock.take();
        let mut shown = inspect(&lock).holders;
        (shown[0].owner, shown[0].acquired_by) = (owner, acquired_by);
        let broken = pollster::block_on(lock.backend.force_release(&lock.spec.target, Some(&shown))).unwrap();
        assert_eq!(broken, if is_same { &shown[..] } else { &[] }, "{shown:?}");
        lock.release(&held);
    }
}

#[test]
fn list_shows_a_lock_without_a_stored_name_once_despite_a_fallback_directory() {
    let root = tempfile::tempdir().unwrap();
    let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
    pollster::block_on(backend(&fallback).check()).unwrap();
    let backend = FileBackend::new(FileOptions::new(main)).unwrap().with_fallback(&fallback).unwrap();
    let locks = pilotman_core::Locks::new(backend);
    let _guard = pollster::block_on(locks.with_physical_names().mutex("a.lock").acquire()).unwrap();
    let list = pollster::block_on(locks.list()).unwrap();
    assert_eq!(list.iter().map(|lock| lock.holders.len()).collect::<Vec<_>>(), [1], "{list:?}");
}

#[test]
fn force_release_that_fails_in_the_fallback_directory_reports_its_effect_on_the_main_one() {
    let root = tempfile::tempdir().unwrap();
    let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
    pollster::block_on(backend(&fallback).check()).unwrap();
    std::fs::write(fallback.join("a"), "data that must not be deleted").unwrap();
    let open = || FileBackend::new(FileOptions::new(&main).names(NameRule::Exact)).unwrap().with_fallback(&fallback);
    let (backend, target) = (open().unwrap(), target("a", Primitive::Mutex));
    for names_holders in [false, true] {
        let locks = pilotman_core::Locks::new(open().unwrap());
        let guard = pollster::block_on(locks.mutex("a").acquire()).unwrap();
        let shown = pollster::block_on(backend.inspect(&target)).unwrap().holders;
        let work = backend.force_release(&target, names_holders.then_some(&shown));
        let error = pollster::block_on(work).unwrap_err();
        assert!(guard.ensure_held().is_err() && !error.has_no_effect(), "{error:?}");
    }
}

/// Returns locks that record their holders, in the directories `main` and `fallback` below `root`.
fn with_fallback(root: &std::path::Path) -> pilotman_file::FallbackBackend {
    pollster::block_on(backend(&root.join("fallback")).check()).unwrap();
    let main = FileBackend::new(FileOptions::new(root.join("main")).record_holder(true)).unwrap();
    main.with_fallback(root.join("fallback")).unwrap()
}

#[test]
fn force_release_spares_the_next_holder_in_the_fallback_directory() {
    let root = tempfile::tempdir().unwrap();
    let (backend, target) = (with_fallback(root.path()), target("a", Primitive::Mutex));
    let mutex = pilotman_core::Locks::new(with_fallback(root.path())).mutex("a").fenced().unwrap();
    let mut broken_rounds = 0;
    for names_holders in [false, true].repeat(50) {
        let first = pollster::block_on(mutex.acquire()).unwrap();
        let shown = pollster::block_on(backend.inspect(&target)).unwrap().holders;
        let next = std::thread::scope(|scope| {
            let next = scope.spawn(|| {
                let start = Instant::now();
                while first.ensure_held().is_ok() {
                    assert!(start.elapsed() < TIMEOUT, "the hold was not broken");
                }
                drop(first);
                pollster::block_on(within(TIMEOUT, mutex.acquire())).unwrap().unwrap()
            });
            let work = backend.force_release(&target, names_holders.then_some(&shown));
            let broken = pollster::block_on(work).unwrap();
            assert_eq!(broken.len(), 1, "{broken:?}");
            next.join().unwrap()
        });
        broken_rounds += u32::from(next.ensure_held().is_err());
    }
    // The lock can still change hands in the instant between the last check and the removal of its file.
    assert!(broken_rounds <= 5, "the next holder lost its lock in {broken_rounds} of 100 rounds");
}

#[test]
fn status_shows_the_real_token_in_a_new_fallback_directory() {
    let root = tempfile::tempdir().unwrap();
    assert!(fenced(&root.path().join("main"), "a", Primitive::Mutex).is_free());
    let mutex = pilotman_core::Locks::new(with_fallback(root.path())).mutex("a").fenced().unwrap();
    let guard = pollster::block_on(mutex.acquire()).unwrap();
    for directory in ["main", "fallback"] {
        let holders = inspect(&lock(&root.path().join(directory), "a", Primitive::Mutex)).holders;
        assert_eq!(holders[0].token, Some(guard.token()), "{directory}");
    }
}

#[test]
fn force_release_spares_another_permit_of_the_same_process_in_the_fallback_directory() {
    let root = tempfile::tempdir().unwrap();
    let (backend, target) = (with_fallback(root.path()), target("a", permits(2)));
    let acquire = || {
        let semaphore = pilotman_core::Locks::new(with_fallback(root.path())).semaphore("a", 2).fenced().unwrap();
        pollster::block_on(semaphore.acquire()).unwrap()
    };
    let first = acquire();
    let shown = pollster::block_on(backend.inspect(&target)).unwrap().holders;
    let second = acquire();
    assert_eq!(pollster::block_on(backend.force_release(&target, Some(&shown))).unwrap(), shown);
    assert!(first.ensure_held().is_err() && second.ensure_held().is_ok());
    assert!(fenced(&root.path().join("fallback"), "a", permits(2)).is_free());
}

#[test]
fn status_and_list_show_a_reader_whose_exact_name_is_also_a_directory() {
    let directory = tempfile::tempdir().unwrap();
    let backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    let read = lock_of(&backend, "a", Primitive::Read);
    let _held =
        (read.take(), lock_of(&backend, "a/b", Primitive::Mutex).take(), lock_of(&backend, "c/d", permits(1)).take());
    assert_eq!(inspect(&read).holders.len(), 1);
    let list = listing(&*backend).unwrap();
    assert_eq!(
        list.iter().map(|lock| (lock.name.as_deref(), lock.holders.len())).collect::<Vec<_>>(),
        [(Some("a"), 1)]
    );
    assert!(pollster::block_on(backend.inspect(&target("a", Primitive::Mutex))).is_err());
}

/// Such a waiter, like `flock(1)`, would later lock the removed file and run beside the next holder.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn force_release_is_refused_while_another_program_is_blocked_on_the_file() {
    use std::os::unix::fs::MetadataExt;

    for primitive in [Primitive::Mutex, Primitive::Read] {
        let directory = tempfile::tempdir().unwrap();
        let lock = lock_of(&backend(directory.path()), "a", primitive);
        let force_release = || pollster::block_on(lock.backend.force_release(&lock.spec.target, None));
        let held = lock.take();
        let file = std::fs::File::open(lock.backend.physical_name(&lock.spec.target).unwrap()).unwrap();
        let inode = format!(":{} ", file.metadata().unwrap().ino());
        let waiter = std::thread::spawn(move || file.lock().and_then(|()| file.unlock()).unwrap());
        eventually("the waiter is blocked", || {
            let list = std::fs::read_to_string("/proc/locks").unwrap();
            list.lines().any(|line| line.contains("->") && line.contains(&inode))
        });
        let error = force_release().unwrap_err();
        assert!(error.to_string().contains(&format!("pid {}", std::process::id())), "{error}");
        assert!(error.has_no_effect() && error.advice().is_some(), "{error:?}");
        assert_eq!(inspect(&lock).holders.len(), 1);
        lock.release(&held);
        waiter.join().unwrap();
        let _held = lock.take();
        assert_eq!(force_release().unwrap().len(), 1);
    }
}

#[test]
fn partly_refused_force_release_returns_the_holds_that_it_ended() {
    let directory = tempfile::tempdir().unwrap();
    let backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    let lock = lock_of(&backend, "a", permits(3));
    let held = [lock.take(), lock.take(), lock.take()];
    std::fs::write(directory.path().join("a.permits/1"), "gold").unwrap();
    let force = || pollster::block_on(backend.force_release(&lock.spec.target, Some(&inspect(&lock).holders)));
    assert_eq!(force().unwrap().len(), 2);
    assert_eq!(held.iter().filter(|held| backend.verify(&held.holding).is_some()).count(), 2);
    assert!(force().unwrap_err().has_no_effect());
    // A caller that names no holders has nothing to compare the result with, so it gets the error.
    let next = lock_of(&backend, "a", permits(4));
    let _next = [next.take(), next.take()];
    assert!(!pollster::block_on(backend.force_release(&lock.spec.target, None)).unwrap_err().has_no_effect());
    assert_eq!(inspect(&lock).holders.len(), 1);
}

#[test]
fn status_and_list_ignore_unrelated_files_named_like_those_of_other_primitives() {
    let directory = tempfile::tempdir().unwrap();
    let backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    for name in ["a", "unused"] {
        std::fs::write(directory.path().join(format!("{name}.permits")), "data").unwrap();
        std::fs::create_dir(directory.path().join(format!("{name}.rw"))).unwrap();
    }
    let mutex = lock_of(&backend, "a", Primitive::Mutex);
    let _held = mutex.take();
    assert_eq!(inspect(&mutex).holders.len(), 1);
    let list = listing(&*backend).unwrap();
    assert_eq!(list.iter().map(|lock| lock.holders.len()).collect::<Vec<_>>(), [1], "{list:?}");
    for primitive in [Primitive::Read, permits(1)] {
        assert!(pollster::block_on(backend.inspect(&target("a", primitive))).is_err(), "{primitive}");
    }
}

#[test]
fn list_omits_files_of_other_programs_unless_they_are_locked() {
    let directory = tempfile::tempdir().unwrap();
    let list = || listing(&*backend(directory.path())).unwrap();
    for name in ["Cargo.lock", "CONTRIBUTING"] {
        std::fs::write(directory.path().join(name), "text").unwrap();
    }
    assert_eq!(list().len(), 0);
    let file = std::fs::File::open(directory.path().join("Cargo.lock")).unwrap();
    file.lock().unwrap();
    assert_eq!(list().len(), 1);
}
