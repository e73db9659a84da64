//! Tests locks that are taken in two directories.

use super::*;
use crate::FileOptions;
use pilotman_core::{Locks, Primitive};
use pollster::block_on;
use std::path::Path;

/// Returns locks that use one directory only, like a job that can't see the home directory.
fn without_home(directory: &Path) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(directory)).unwrap())
}

fn with_home(home: &Path, fallback: &Path) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(home)).unwrap().with_fallback(fallback).unwrap())
}

#[test]
fn physical_name_is_same_lock_in_both_directories() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("home");
    let fallback = root.path().join("fallback");
    let with_home = with_home(&home, &fallback);
    let without_home = without_home(&fallback);
    drop(block_on(without_home.mutex("a").acquire()).unwrap());
    for locks in [&with_home, &without_home] {
        let path = locks.physical_name("a", Primitive::Mutex).unwrap();
        let guard = block_on(with_home.with_physical_names().mutex(&path).try_acquire()).unwrap().unwrap();
        assert!(block_on(without_home.mutex("a").try_acquire()).unwrap().is_none());
        assert_eq!(
            block_on(with_home.with_physical_names().inspect(&path, Primitive::Mutex)).unwrap().holders.len(),
            1
        );
        drop(guard);
    }
    let path = root.path().join("job.pid");
    std::fs::write(&path, "").unwrap();
    let elsewhere = with_home.with_physical_names().mutex(path.to_str().unwrap());
    assert!(block_on(elsewhere.try_acquire()).unwrap().is_some());
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn child_inherits_both_holds() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("home");
    let fallback = root.path().join("fallback");
    drop(block_on(without_home(&fallback).mutex("a").acquire()).unwrap());
    let guard = block_on(with_home(&home, &fallback).mutex("a").acquire()).unwrap();
    let inherited = || {
        let listed = std::process::Command::new("ls").args(["-l", "/proc/self/fd"]).output().unwrap();
        String::from_utf8(listed.stdout).unwrap().contains(fallback.to_str().unwrap())
    };
    assert!(!inherited());
    // Requesting the descriptor also makes the fallback's descriptor inheritable.
    let _descriptor = guard.descriptor().unwrap();
    assert!(inherited());
}

#[test]
fn doctor_reports_an_unusable_fallback_directory() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("home");
    let fallback = root.path().join("fallback");
    let warnings = || {
        let mut findings = block_on(with_home(&home, &fallback).diagnose()).unwrap();
        findings.retain(|finding| finding.about == "fallback");
        findings.len()
    };
    assert_eq!(warnings(), 0);
    std::fs::write(&fallback, "").unwrap();
    assert_eq!(warnings(), 1);
}

#[test]
fn locks_in_both_directories_exclude_locks_in_either() {
    let root = tempfile::tempdir().unwrap();
    let home = root.path().join("home");
    let fallback = root.path().join("fallback");
    let (with_home, other, without_home) =
        (with_home(&home, &fallback), with_home(&home, &fallback), without_home(&fallback));
    let main_only = self::without_home(&home);
    drop(block_on(with_home.mutex("a").acquire()).unwrap());
    assert!(!fallback.exists(), "the backend created the fallback directory");
    let mut last = 0;
    let mut assert_increases = |token: Option<u64>| {
        assert!(token > Some(last), "{token:?} after {last}");
        last = token.unwrap();
    };
    for _ in 0..3 {
        for locks in [&without_home, &with_home, &without_home, &other, &with_home] {
            let guard = block_on(locks.mutex("a").fenced().unwrap().acquire()).unwrap();
            assert_increases(Some(guard.token()));
            for locks in [&without_home, &with_home, &other] {
                assert!(block_on(locks.mutex("a").try_acquire()).unwrap().is_none());
            }
            let found = block_on(with_home.inspect("a", Primitive::Mutex)).unwrap();
            assert_eq!(found.holders.len(), 1, "{found:?}");
            block_on(guard.release()).unwrap();
        }
    }
    // A client without the option `fallback` uses only the main directory.
    let guard = block_on(main_only.mutex("a").acquire()).unwrap();
    assert!(block_on(with_home.mutex("a").try_acquire()).unwrap().is_none());
    assert!(
        block_on(without_home.mutex("a").try_acquire()).unwrap().is_some(),
        "a failed attempt left a hold in the fallback directory"
    );
    drop(guard);
    for locks in [&main_only, &without_home] {
        let guard = block_on(locks.rw_lock("a").read()).unwrap();
        assert!(block_on(with_home.rw_lock("a").try_write()).unwrap().is_none());
        drop(block_on(with_home.rw_lock("a").read()).unwrap());
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| block_on(with_home.rw_lock("a").write()).map(drop));
            std::thread::sleep(std::time::Duration::from_millis(20));
            drop(guard);
            waiting.join().unwrap().unwrap();
        });
    }
    if !sys::CAN_REMOVE_HELD_FILE {
        return;
    }
    let guard = block_on(with_home.mutex("a").acquire()).unwrap();
    assert_eq!(block_on(other.force_release("a", Primitive::Mutex)).unwrap().len(), 1);
    assert!(guard.ensure_held().is_err());
    assert!(block_on(without_home.mutex("a").try_acquire()).unwrap().is_some());
}
