//! Holder files: they never decide whether a lock is held, and a new holder writes a readable one or none.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::Primitive;
use pilotman::file::{FileBackend, FileOptions};
use pilotman_core::blocking::Locks;

static LOCKS: std::sync::LazyLock<Locks> = std::sync::LazyLock::new(|| {
    let options = FileOptions::new(pilotman_fuzz::directory().join("locks")).record_holder(true);
    let locks = Locks::from(pilotman_core::Locks::new(FileBackend::new(options.holder_command("fuzzer")).unwrap()));
    locks.mutex("a").acquire().unwrap().release().unwrap();
    locks
});

fuzz_target!(|input: &[u8]| {
    let path = LOCKS.physical_name("a", Primitive::Mutex).unwrap() + ".owner";
    let holders = || LOCKS.inspect("a", Primitive::Mutex).unwrap().holders;
    // A record with another pid is ignored.
    let with_pid = String::from_utf8_lossy(input).replace("PID", &std::process::id().to_string());
    std::fs::write(&path, input).unwrap();
    assert_eq!(holders(), []);
    let guard = LOCKS.mutex("a").try_acquire().unwrap().expect("the lock is free");
    let is_unchanged = std::fs::read(&path).unwrap() == input;
    assert!(is_unchanged || holders()[0].owner.contains("(fuzzer)"), "{:?}", holders());
    std::fs::write(&path, with_pid).unwrap();
    assert_eq!(holders().len(), 1);
    guard.release().unwrap();
});
