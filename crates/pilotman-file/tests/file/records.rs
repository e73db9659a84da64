//! Tests that a write of a record, which takes several steps, spares what others write meanwhile.

use std::os::unix::fs::DirBuilderExt;

use pilotman_core::backend::{Backend, ListedJob, NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
use pilotman_core::{ErrorKind, Name, Primitive, Result};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

use crate::common::{backend, target};

fn job(name: &str) -> RecordKey {
    RecordKey { name: Name::new(name).unwrap(), kind: RecordKind::Job }
}

fn write(store: &dyn RecordStore, key: &RecordKey, token: u64) -> Result<bool> {
    let record = NewRecord { version: RecordVersion { token, revision: 0 }, value: "run".into(), keep: None };
    block_on(store.write(key, &record))
}

fn stored_token(store: &dyn RecordStore, key: &RecordKey) -> u64 {
    block_on(store.read(key)).unwrap().unwrap().version.token
}

/// So no newer record can arrive between a writer's read and its write.
#[test]
fn record_is_written_only_while_nobody_else_uses_its_file() {
    let directory = tempfile::tempdir().unwrap();
    let (store, key) = (backend(directory.path()), job("a"));
    assert!(write(&*store, &key, 1).unwrap());
    let other = std::fs::File::open(store.physical_name(&target("a", Primitive::Mutex)).unwrap() + ".pm-job").unwrap();
    other.lock_shared().unwrap();
    assert_eq!(write(&*store, &key, 2).unwrap_err().kind(), ErrorKind::Unavailable);
    other.unlock().unwrap();
    assert_eq!(stored_token(&*store, &key), 1);
}

#[test]
fn write_is_refused_if_either_directory_has_a_newer_record() {
    let root = tempfile::tempdir().unwrap();
    let (main, fallback) = (root.path().join("main"), root.path().join("fallback"));
    std::fs::DirBuilder::new().mode(0o700).create(&fallback).unwrap();
    let both = FileBackend::new(FileOptions::new(&main)).unwrap().with_fallback(&fallback).unwrap();
    for (directory, key) in [(&main, job("a")), (&fallback, job("b"))] {
        assert!(write(&both, &key, 1).unwrap());
        assert!(write(&*backend(directory), &key, 3).unwrap());
        assert_eq!((write(&both, &key, 2).unwrap(), stored_token(&both, &key)), (false, 3), "{directory:?}");
    }
}

#[test]
fn physical_name_shares_its_record_only_with_the_name_of_its_own_lock() {
    let [directory, elsewhere] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let store = backend(directory.path());
    let physical = |path: &str| RecordKey { name: Name::physical(path).unwrap(), kind: RecordKind::Job };
    let own = store.physical_name(&target("a", Primitive::Mutex)).unwrap();
    assert!(write(&*store, &job("a"), 3).unwrap());
    assert_eq!((write(&*store, &physical(&own), 2).unwrap(), stored_token(&*store, &physical(&own))), (false, 3));

    for text in ["backup", elsewhere.path().join("backup").to_str().unwrap()] {
        assert!(write(&*store, &physical(text), 3).unwrap());
        assert_eq!(block_on(store.read(&job(text))).unwrap(), None, "{text}");
        assert!(write(&*store, &job(text), 4).unwrap());
        assert_eq!(stored_token(&*store, &physical(text)), 3, "{text}");
    }
}

/// Later releases must keep writing this file, or `jobs` would show a stale one.
#[test]
fn listed_copy_has_its_stored_name() {
    let directory = tempfile::tempdir().unwrap();
    let store = backend(directory.path());
    let key = RecordKey { name: Name::physical("sub/backup").unwrap(), kind: RecordKind::Job };
    assert!(write(&*store, &key, 1).unwrap());
    let copy = "sub_backup_-T6PKYV5E4LCC43TCU37T24IH6VVL7CFZQDHOIKGYTPF4XGJTT5JP.lck";
    assert_eq!(block_on(store.list_jobs()).unwrap(), [ListedJob::Named(Name::physical(copy).unwrap())]);
}
