//! A program that wants locks on files and nothing else, not even a runtime.

use pilotman::Result;
use pilotman::blocking::Locks;

#[test]
fn files_need_no_other_feature() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let options = pilotman::file::FileOptions::new(directory.path());
    let locks = Locks::from(Locks::builder().use_file(options).build()?);
    let guard = locks.mutex("nightly").acquire()?;
    let others = Locks::connect(&format!("file://{}", directory.path().display()))?;
    assert!(others.mutex("nightly").try_acquire()?.is_none());
    guard.release()?;
    assert!(others.mutex("nightly").try_acquire()?.is_some());
    Ok(())
}

/// Tests of programs use this whatever their features are.
#[test]
fn memory_needs_no_feature() -> Result<()> {
    let locks = Locks::from(pilotman::Locks::memory());
    assert!(locks.mutex("a").try_acquire()?.is_some());
    Ok(())
}
