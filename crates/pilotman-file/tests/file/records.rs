//! Tests that a write of a record, which takes several steps, spares what others write meanwhile.

use std::os::unix::fs::DirBuilderExt;

use pilotman_core::backend::{Backend, NewRecord, RecordKey, RecordKind, RecordStore, RecordVersion};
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
fn write_by_physical_name_is_refused_if_either_file_has_a_newer_record() {
    for is_in_second_file in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let store = backend(directory.path());
        let path = store.physical_name(&target("a", Primitive::Mutex)).unwrap();
        let key = RecordKey { name: Name::physical(path.as_str()).unwrap(), kind: RecordKind::Job };
        // The second file is named as if the path were an ordinary name.
        assert!(write(&*store, &job(if is_in_second_file { &path } else { "a" }), 3).unwrap());
        assert_eq!((write(&*store, &key, 2).unwrap(), stored_token(&*store, &key)), (false, 3));
    }
}
