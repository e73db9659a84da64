//! Tests that running out of threads or descriptors causes an error instead of a panic or a hang.
#![cfg(target_os = "linux")]

use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::common::{Scripted, TIMEOUT};
use crate::trace::Events;
use pilotman_core::{ErrorKind, Locks, blocking};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const SCARCE_RESOURCE_VAR: &str = "PILOTMAN_TEST_REFUSED";

/// Reruns a test in a child process that limits the resource named by `scarce`.
fn rerun_in_child(test: &str, scarce: &str) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", test, "--nocapture", "--test-threads=1"])
        .env(SCARCE_RESOURCE_VAR, scarce)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let start = Instant::now();
    loop {
        if let Some(status) = child.try_wait().unwrap() {
            assert!(status.success(), "without {scarce}: {status}");
            let output = std::io::read_to_string(child.stdout.take().unwrap()).unwrap();
            assert!(output.contains("running 1 test"), "there is no test {test}");
            return;
        }
        if start.elapsed() > TIMEOUT {
            child.kill().unwrap();
            panic!("the child hung without {scarce}");
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn set_soft_limit(resource: Resource, soft_limit: u64) {
    setrlimit(resource, Rlimit { current: Some(soft_limit), maximum: getrlimit(resource).maximum }).unwrap();
}

/// Returns the file descriptor limit that lets this process open exactly `spare` more descriptors.
fn limit_with_spare(spare: usize) -> u64 {
    let is_free = |number: &u64| std::fs::symlink_metadata(format!("/proc/self/fd/{number}")).is_err();
    (0..).filter(is_free).nth(spare).unwrap()
}

/// Bytes of address space in use now.
fn address_space() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm").unwrap();
    pages.split(' ').next().unwrap().parse::<u64>().unwrap() * 4096
}

#[test]
fn resource_exhaustion_is_reported_as_unavailable() {
    let Ok(scarce) = std::env::var(SCARCE_RESOURCE_VAR) else {
        for scarce in ["descriptors 0", "descriptors 1", "descriptors 2", "descriptors 3", "threads"] {
            rerun_in_child("refusal::resource_exhaustion_is_reported_as_unavailable", scarce);
        }
        return;
    };
    let original_limit = getrlimit(Resource::Nofile).current.unwrap();
    match scarce.strip_prefix("descriptors ") {
        Some(spare) => set_soft_limit(Resource::Nofile, limit_with_spare(spare.parse().unwrap())),
        // Leave only 1 MiB of address space, which is too little for another thread's stack.
        None => set_soft_limit(Resource::As, address_space() + (1 << 20)),
    }
    let (local, remote) = (Locks::memory(), Locks::new(Scripted::remote().0));
    let guard = pollster::block_on(local.mutex("a").acquire())
        .expect("an uncontended local acquire needs no threads or descriptors");
    let attempts = [
        pollster::block_on(local.mutex("a").try_acquire_for(Duration::from_millis(20))).map(drop),
        pollster::block_on(local.mutex("b").lease(TIMEOUT).acquire()).map(drop),
        pollster::block_on(remote.mutex("a").try_acquire()).map(drop),
        pollster::block_on(remote.mutex("a").acquire()).map(drop),
    ];
    let errors = attempts.map(|attempt| attempt.expect_err("waits and renewals need the background threads"));
    // Locks must work again once the limits are lifted.
    set_soft_limit(Resource::Nofile, original_limit);
    setrlimit(Resource::As, Rlimit { current: None, maximum: None }).unwrap();
    for error in errors {
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("can't start"), "{error}");
    }
    drop(guard);
    drop(pollster::block_on(remote.mutex("a").acquire()).unwrap());
}

#[test]
fn timeouts_fire_even_without_a_timer_thread() {
    if std::env::var(SCARCE_RESOURCE_VAR).is_err() {
        return rerun_in_child("refusal::timeouts_fire_even_without_a_timer_thread", "descriptors");
    }
    set_soft_limit(Resource::Nofile, limit_with_spare(0));
    let (locks, limit) = (Locks::memory(), Duration::from_millis(20));
    let job = locks.mutex("job").job().at_most(limit);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    // Run the job as a Tokio task, so that it gets the same waker in every poll.
    let task = runtime.spawn(async move { job.run(|_| std::future::pending::<()>()).await });
    assert_eq!(runtime.block_on(task).unwrap().unwrap_err().kind(), ErrorKind::Overran);
    assert_eq!(blocking::Locks::from(locks).mutex("a").acquire().unwrap().lost_within(limit), None);
}

#[test]
fn blocking_job_with_a_time_limit_is_refused_without_a_timer_thread() {
    if std::env::var(SCARCE_RESOURCE_VAR).is_err() {
        return rerun_in_child(
            "refusal::blocking_job_with_a_time_limit_is_refused_without_a_timer_thread",
            "descriptors",
        );
    }
    set_soft_limit(Resource::Nofile, limit_with_spare(0));
    let job = blocking::Locks::memory().mutex("job").job();
    assert!(job.run(|_, _| ()).is_ok());
    assert_eq!(job.at_most(TIMEOUT).run(|_, _| ()).unwrap_err().kind(), ErrorKind::Unavailable);
}

#[test]
fn loss_is_logged_even_if_no_thread_can_start() {
    if std::env::var(SCARCE_RESOURCE_VAR).is_err() {
        return rerun_in_child("refusal::loss_is_logged_even_if_no_thread_can_start", "threads");
    }
    let events = Events::new();
    tracing::subscriber::set_global_default(events.clone()).unwrap();
    let mutex = |name| Locks::memory().mutex(name);
    let leased = mutex("a").lease(TIMEOUT);
    let _guard = pollster::block_on(leased.acquire()).unwrap();
    // After this wait, the library's permanent threads are running, and have their heaps.
    assert!(pollster::block_on(leased.try_acquire_for(Duration::from_millis(20))).unwrap().is_none());
    set_soft_limit(Resource::As, address_space() + (1 << 20));
    assert!(std::thread::Builder::new().spawn(|| ()).is_err());

    let guard = pollster::block_on(mutex("b").hold_at_most(Duration::from_millis(20)).acquire()).unwrap();
    pollster::block_on(guard.lost());
    // The parent ends a child that takes too long.
    while !events.messages().iter().any(|message| message == "lost") {
        std::thread::sleep(Duration::from_millis(1));
    }
}
