//! Tests which files pruning removes, and that it never lets two holders in.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::blocking::Locks;
use pilotman_core::{ErrorKind, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions};

fn open(options: FileOptions) -> Locks {
    pilotman_core::Locks::new(FileBackend::new(options.record_holder(true)).unwrap()).into()
}

/// Returns the last extension of each file.
fn extensions(directory: &Path) -> BTreeSet<String> {
    let paths = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    paths.filter_map(|path| Some(path.extension()?.to_str()?.to_owned())).collect()
}

/// Leaves a record that `prune` may remove.
fn run_job(locks: &Locks, name: &str) {
    assert!(!locks.mutex(name).job().at_least(Duration::from_micros(1)).run(|_, _| ()).unwrap().is_skipped());
}

#[test]
fn counters_semaphores_and_foreign_files_stay() {
    let directory = tempfile::tempdir().unwrap();
    let locks = open(FileOptions::new(directory.path()));
    run_job(&locks, "job");
    run_job(&locks, "broken");
    std::fs::remove_file(locks.physical_name("broken", Primitive::Mutex).unwrap()).unwrap();
    locks.semaphore("permits", 2).acquire().unwrap().release().unwrap();
    locks.rw_lock("rw").write().unwrap().release().unwrap();
    let reader = locks.rw_lock("rw").read().unwrap();
    for foreign in ["Cargo.lock", "report.fence"] {
        std::fs::write(directory.path().join(foreign), "data").unwrap();
    }
    assert_eq!(locks.prunable(Duration::ZERO).unwrap().len(), locks.prune(Duration::ZERO).unwrap().len());
    assert!(extensions(directory.path()).contains("rw"), "a held read lock was pruned");
    reader.release().unwrap();
    locks.prune(Duration::ZERO).unwrap();
    assert_eq!(extensions(directory.path()), ["fence", "lock", "permits", "token"].map(String::from).into());
    assert!(!Path::new(&locks.physical_name("job", Primitive::Mutex).unwrap()).exists());
}

#[test]
fn lock_file_that_the_user_chose_stays() {
    let directory = tempfile::tempdir().unwrap();
    let locks = open(FileOptions::new(directory.path()).names(NameRule::Exact));
    run_job(&locks, "a.lock");
    assert_eq!(locks.prune(Duration::ZERO).unwrap().len(), 1);
    assert_eq!(extensions(directory.path()), ["lock", "owner", "token"].map(String::from).into());
}

#[test]
fn two_prunes_beside_busy_clients_keep_exclusion() {
    let directory = tempfile::tempdir().unwrap();
    let (is_held, is_done) = (AtomicBool::new(false), AtomicBool::new(false));
    let client = || open(FileOptions::new(directory.path()));
    std::thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                let mutex = client().mutex("a");
                while !is_done.load(Ordering::SeqCst) {
                    if let Some(guard) = mutex.try_acquire().unwrap() {
                        assert!(!is_held.swap(true, Ordering::SeqCst), "two holders");
                        std::thread::sleep(Duration::from_micros(200));
                        guard.ensure_held().unwrap();
                        is_held.store(false, Ordering::SeqCst);
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
            });
        }
        let prune = || {
            let (locks, start, mut removals) = (client(), Instant::now(), 0);
            while removals < 20 && start.elapsed() < Duration::from_secs(10) {
                match locks.prune(Duration::ZERO) {
                    Ok(leftovers) => removals += usize::from(!leftovers.is_empty()),
                    Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
                }
                std::thread::sleep(Duration::from_millis(1));
            }
            removals
        };
        let removals = [scope.spawn(prune), scope.spawn(prune)].map(|thread| thread.join());
        is_done.store(true, Ordering::SeqCst);
        assert!(removals.into_iter().map(Result::unwrap).sum::<usize>() > 0, "nothing was pruned");
    });
}
