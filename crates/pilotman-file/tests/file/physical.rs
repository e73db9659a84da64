//! Tests physical names: that they match those of the .NET library, and that they can name other programs' files.

use std::fs::File;

use pilotman_core::{ErrorKind, Locks, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;
use rustix::fs::{FlockOperation, flock};

fn locks(directory: &std::path::Path) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(directory)).unwrap())
}

/// Compares with the file names that the .NET library produced for 511 names. Each line of the data file is
/// `[name, physical name]`, or `[name]` if the two are equal.
#[test]
fn names_match_the_dotnet_library() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    for line in include_str!("../dotnet-names.jsonl").lines() {
        let row: Vec<String> = serde_json::from_str(line).unwrap();
        let path = locks.physical_name(&row[0], Primitive::Mutex).unwrap();
        let file = path.rsplit_once('/').unwrap().1;
        assert_eq!(file, row.last().unwrap(), "{:?}", row[0]);
    }
}

#[test]
fn path_of_another_programs_file_is_a_physical_name() {
    let (ours, theirs) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let path = theirs.path().join("app.pid");
    std::fs::write(&path, "4711\n").unwrap();
    let (locks, path) = (locks(ours.path()).with_physical_names(), path.to_str().unwrap());
    // Lock it as flock(1) does.
    let file = File::open(path).unwrap();
    flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    assert!(block_on(locks.mutex(path).try_acquire()).unwrap().is_none());
    assert_eq!(block_on(locks.inspect(path, Primitive::Mutex)).unwrap().holders.len(), 1);
    let error = block_on(locks.force_release(path, Primitive::Mutex)).unwrap_err();
    assert!(error.to_string().contains("is not empty"), "{error}");
    flock(&file, FlockOperation::Unlock).unwrap();
    let guard = block_on(locks.mutex(path).acquire()).unwrap();
    assert!(flock(&file, FlockOperation::NonBlockingLockExclusive).is_err());
    block_on(guard.release()).unwrap();
    assert_eq!(std::fs::read_to_string(path).unwrap(), "4711\n");
    let error = block_on(locks.rw_lock(path).try_read()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
}

#[test]
fn foreign_file_named_like_a_lock_file_is_left_alone() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("Cargo.lock");
    std::fs::write(&path, "version = 4\n").unwrap();
    let permissions = path.metadata().unwrap().permissions();
    let (ordinary, physical) = (locks(directory.path()), locks(directory.path()).with_physical_names());
    assert_eq!(block_on(ordinary.list()).unwrap().len(), 0);
    let _guard = block_on(physical.mutex("Cargo.lock").acquire()).unwrap();
    let error = block_on(physical.force_release("Cargo.lock", Primitive::Mutex)).unwrap_err();
    assert!(error.to_string().contains("is not empty"), "{error}");
    assert_eq!(path.metadata().unwrap().permissions(), permissions);

    let _guard = block_on(ordinary.mutex("a").acquire()).unwrap();
    let own_lock_file = ordinary.physical_name("a", Primitive::Mutex).unwrap();
    assert_eq!(block_on(physical.force_release(&own_lock_file, Primitive::Mutex)).unwrap().len(), 1);
}

#[test]
fn lock_does_not_conflict_with_itself_through_the_fallback() {
    let (main, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (link, absolute) = (other.path().join("link"), main.path().join("a"));
    std::os::unix::fs::symlink(&main, &link).unwrap();
    for (fallback, name) in [(&*link, "a"), (other.path(), absolute.to_str().unwrap())] {
        let backend = FileBackend::new(FileOptions::new(main.path()).names(NameRule::Exact)).unwrap();
        let locks = Locks::new(backend.with_fallback(fallback).unwrap());
        let guard = block_on(locks.mutex(name).try_acquire()).unwrap().expect(name);
        block_on(guard.release()).unwrap();
    }
}

/// Another caller might request the same locks by their ordinary names, which can sort in a different order. Holding
/// one lock while waiting for the next could then deadlock.
#[test]
fn acquire_all_of_physical_names_holds_nothing_while_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path()).with_physical_names();
    let _guard = block_on(locks.mutex("b").acquire()).unwrap();
    let mut all = std::pin::pin!(locks.acquire_all(["a", "b"]));
    assert!(crate::common::poll_once(all.as_mut()).is_none());
    assert!(block_on(locks.mutex("a").try_acquire()).unwrap().is_some());
}

#[test]
fn acquire_all_of_paths_through_a_link_holds_nothing_while_waiting() {
    let directory = tempfile::tempdir().unwrap();
    let locks = Locks::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    let _guard = block_on(locks.mutex("v2/a").acquire()).unwrap();
    std::os::unix::fs::symlink("v2", directory.path().join("current")).unwrap();
    let mut all = std::pin::pin!(locks.acquire_all(["current/b", "v2/a"]));
    assert!(crate::common::poll_once(all.as_mut()).is_none());
    assert!(block_on(locks.mutex("v2/b").try_acquire()).unwrap().is_some());
}

/// Programs lock a serial port or a FIFO by locking the special file itself.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn force_release_keeps_a_locked_special_file() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("fifo");
    rustix::fs::mkfifoat(rustix::fs::CWD, &path, rustix::fs::Mode::RWXU).unwrap();
    let file = File::options().read(true).write(true).open(&path).unwrap();
    flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
    let locks = locks(directory.path()).with_physical_names();
    let error = block_on(locks.force_release("fifo", Primitive::Mutex)).unwrap_err();
    assert!(error.to_string().contains("is not a regular file"), "{error}");
    assert!(path.exists());
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn force_release_breaks_no_reader_if_either_directory_has_a_new_one() {
    let (main, fallback) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let both =
        Locks::new(FileBackend::new(FileOptions::new(main.path())).unwrap().with_fallback(fallback.path()).unwrap());
    let reader = block_on(both.rw_lock("a").read()).unwrap();
    let shown = block_on(both.inspect("a", Primitive::Read)).unwrap().holders;
    for directory in [&fallback, &main] {
        // The new reader must be another process: two read holds of one process look alike.
        let path = locks(directory.path()).physical_name("a", Primitive::Read).unwrap();
        let mut command = std::process::Command::new("flock");
        command
            .args(["-s", "-o", &path, "cat"])
            .stdin(std::process::Stdio::piped())
            .stdout(std::process::Stdio::piped());
        let mut new_reader = command.spawn().unwrap();
        std::io::Write::write_all(new_reader.stdin.as_mut().unwrap(), b"x").unwrap();
        std::io::Read::read_exact(new_reader.stdout.as_mut().unwrap(), &mut [0]).unwrap();
        assert_eq!(block_on(both.force_release_of("a", Primitive::Read, &shown)).unwrap(), []);
        reader.ensure_held().unwrap();
        new_reader.wait().unwrap();
    }
    assert_eq!(block_on(both.force_release_of("a", Primitive::Read, &shown)).unwrap(), shown);
    assert!(block_on(both.rw_lock("a").try_write()).unwrap().is_some());
}
