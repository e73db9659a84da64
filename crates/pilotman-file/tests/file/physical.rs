//! Tests physical names: compatibility with the .NET library, and locking other programs' files.

use std::fs::File;

use pilotman_core::{ErrorKind, Locks, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;
use rustix::fs::{FlockOperation, flock};

fn locks(directory: &std::path::Path) -> Locks {
    Locks::new(FileBackend::new(FileOptions::new(directory)).unwrap())
}

/// File names that the .NET library produced for 511 names. Each line is `[name, physical name]`, without the second if
/// they are equal.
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
