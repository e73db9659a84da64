//! Token counters and the records of jobs and elections, in files: a damaged one is an error, and stays as it is.

#![no_main]

use libfuzzer_sys::fuzz_target;
use pilotman::Primitive;
use pilotman::file::{FileBackend, FileOptions};
use pilotman_core::blocking::Locks;

static LOCKS: std::sync::LazyLock<Locks> = std::sync::LazyLock::new(|| {
    let options = FileOptions::new(pilotman_fuzz::directory().join("locks")).durable_tokens(false);
    let locks = Locks::from(pilotman_core::Locks::new(FileBackend::new(options).unwrap()));
    locks.mutex("a").acquire().unwrap().release().unwrap();
    locks
});

/// Replaces a file of the lock `name`, and returns a check that it still has this content.
fn store<'a>(name: &str, suffix: &str, content: &'a [u8]) -> impl Fn() -> bool + use<'a> {
    let path = LOCKS.physical_name(name, Primitive::Mutex).unwrap() + suffix;
    std::fs::write(&path, content).unwrap();
    move || std::fs::read(&path).unwrap() == content
}

fuzz_target!(|input: &[u8]| {
    let is_unchanged = store("counter", ".token", input);
    match LOCKS.mutex("counter").fenced().unwrap().try_acquire() {
        Ok(guard) => {
            let stored = String::from_utf8_lossy(input).trim_end().parse().unwrap_or(0_u128);
            assert!(u128::from(guard.expect("the lock is free").token()) > stored);
        }
        Err(_) => assert!(is_unchanged()),
    }

    let is_unchanged = store("job", ".pm-job", input);
    let job = LOCKS.mutex("job").job().at_least(std::time::Duration::from_secs(60));
    let (is_valid, mut has_run) = (job.last_run().is_ok(), false);
    let outcome = job.run(|_, _| has_run = true);
    assert!(is_valid || (outcome.is_err() && !has_run && is_unchanged()));
    assert!(!has_run || job.last_run().unwrap().is_some());

    let is_unchanged = store("election", ".pm-election", input);
    let election = LOCKS.election("election");
    assert!(!matches!(election.leader(), Ok(Some(_))), "a record alone makes no leader");
    match election.campaign("me") {
        Ok(_leadership) => assert_eq!(election.leader().unwrap().expect("a leader").value(), "me"),
        Err(_) => assert!(is_unchanged()),
    }
});
