//! Tests panics of user code on the *lock thread*, the background thread that keeps the holds alive. Holds must
//! survive such a panic, and other waiters must still be notified.

use std::path::{Path, PathBuf};
#[cfg(windows)]
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
#[cfg(windows)]
use std::task::Poll;
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use pilotman_core::backend::{Attempt, AttemptId, Backend, Holding, LocalBackend, Outcome, Spec};
use pilotman_core::blocking::Locks;
use pilotman_core::{LockOptions, Name, Primitive, Target};
use pilotman_os::{OsBackend, OsOptions};

const TIMEOUT: Duration = Duration::from_secs(60);
const LOCK_NAME_ENV_VAR: &str = "PILOTMAN_OS_TEST_ROLE";

/// These tests also run on Windows, where this crate has no test kit.
#[track_caller]
fn eventually(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "{what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn backend(directory: &Path) -> OsBackend {
    #[cfg(target_os = "linux")]
    let options = OsOptions::new().directory(directory);
    #[cfg(windows)]
    let options = {
        let _ = directory;
        OsOptions::new()
    };
    OsBackend::new(options).unwrap()
}

fn locks(directory: &Path) -> Locks {
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(backend(directory))).build())
}

/// Returns a name that no other test uses: on Windows, all tests share a namespace.
fn name(directory: &Path, what: &str) -> String {
    format!("{what}-{}", directory.file_name().unwrap().to_str().unwrap())
}

fn attempt(backend: &OsBackend, name: &str, number: u128, waits: bool) -> Attempt {
    let target = Target { name: Name::new(name).unwrap(), primitive: Primitive::Mutex };
    let options = LockOptions::default();
    let prepared = backend.prepare(&target, &options).unwrap();
    let id = AttemptId(u128::from(std::process::id()) << 64 | number);
    Attempt { id, spec: Arc::new(Spec { target, options, lease: None, prepared }), waits }
}

fn try_take(backend: &OsBackend, attempt: &Attempt) -> Option<Holding> {
    match LocalBackend::try_acquire(backend, attempt).unwrap() {
        Outcome::Granted(grant) => Some(Holding { attempt: attempt.clone(), state: grant.state }),
        Outcome::Contended { .. } => None,
    }
}

/// A waker that panics when it is woken.
#[derive(Default)]
struct PanickingWaker(AtomicBool);

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
        // Skip the panic message, which takes longer than the rest of the test.
        std::panic::resume_unwind(Box::new("on purpose"));
    }
}

impl PanickingWaker {
    fn was_woken(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// Returns whether another process can acquire a lock.
fn another_process_can_acquire(test: &str, directory: &Path, name: &str) -> bool {
    let status = Command::new(std::env::current_exe().unwrap())
        .args([test, "--exact", "--nocapture", "--test-threads=1"])
        .env(LOCK_NAME_ENV_VAR, name)
        .env("PILOTMAN_OS_TEST_DIRECTORY", directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .status()
        .unwrap();
    match status.code() {
        Some(7) => true,
        Some(8) => false,
        _ => panic!("{status}"),
    }
}

/// In the child of `another_process_can_acquire`, tries the lock and exits with the result. Otherwise does nothing.
/// The exit status is 7 if it got the lock, and 8 if not.
fn try_lock_and_exit_if_child() {
    let Ok(name) = std::env::var(LOCK_NAME_ENV_VAR) else { return };
    let directory = PathBuf::from(std::env::var_os("PILOTMAN_OS_TEST_DIRECTORY").unwrap());
    let guard = locks(&directory).mutex(name).try_acquire().unwrap();
    std::process::exit(if guard.is_some() { 7 } else { 8 });
}

#[test]
fn panicking_waker_ends_no_hold_and_no_wait() {
    const TEST: &str = "panics::panicking_waker_ends_no_hold_and_no_wait";
    try_lock_and_exit_if_child();
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    let backend = backend(directory);
    let (contended, kept) = (name(directory, "contended"), name(directory, "kept"));
    let first_hold = try_take(&backend, &attempt(&backend, &contended, 1, false)).unwrap();
    let kept_hold = try_take(&backend, &attempt(&backend, &kept, 2, false)).unwrap();
    let second_attempt = attempt(&backend, &contended, 3, true);
    let waker_state = Arc::new(PanickingWaker::default());
    let waker = Waker::from(waker_state.clone());

    #[cfg(target_os = "linux")]
    {
        let mut watch = pollster::block_on(backend.watch(&second_attempt)).unwrap();
        assert!(try_take(&backend, &second_attempt).is_none());
        let mut changed = watch.changed();
        assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        LocalBackend::release(&backend, &first_hold).unwrap();
        eventually("the waiter is woken", || waker_state.was_woken());
        // The change was recorded before the wake.
        let notified = changed.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(notified.is_ready());
    }
    #[cfg(windows)]
    {
        let mut granted = pin!(backend.enqueue(&second_attempt));
        assert!(granted.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
        LocalBackend::release(&backend, &first_hold).unwrap();
        eventually("the waiter is woken", || waker_state.was_woken());
        let granted = granted.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        assert!(matches!(granted, Poll::Ready(Ok(_))));
        assert!(!another_process_can_acquire(TEST, directory, &contended));
    }
    std::thread::sleep(Duration::from_millis(200));
    assert!(!another_process_can_acquire(TEST, directory, &kept), "the hold continues");

    // The lock thread continues, too.
    let locks = locks(directory);
    let guard = locks.mutex(name(directory, "next")).acquire().unwrap();
    let waiting = locks.mutex(name(directory, "next"));
    let waiter = std::thread::spawn(move || waiting.try_acquire_for(TIMEOUT).unwrap().is_some());
    std::thread::sleep(Duration::from_millis(50));
    guard.release().unwrap();
    assert!(waiter.join().unwrap());
    #[cfg(target_os = "linux")]
    {
        let guard = locks.mutex("broken").acquire().unwrap();
        let breaker = locks.clone();
        let breaking = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(50));
            breaker.force_release("broken", Primitive::Mutex).unwrap().len()
        });
        assert!(guard.lost_within(TIMEOUT).is_some(), "only the lock thread reports the loss");
        assert_eq!(breaking.join().unwrap(), 1);
    }
    LocalBackend::release(&backend, &kept_hold).unwrap();
    assert!(another_process_can_acquire(TEST, directory, &kept));
}

#[cfg(target_os = "linux")]
#[test]
fn panicking_loss_listener_does_not_hide_other_losses() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let guards: Vec<_> = (0..12).map(|number| locks.mutex(format!("{number}")).acquire().unwrap()).collect();
    let mut losses: Vec<_> = guards.iter().map(|guard| Box::pin(guard.lost())).collect();
    let waker_states: Vec<_> = (0..guards.len()).map(|_| Arc::new(PanickingWaker::default())).collect();
    for (loss, waker_state) in losses.iter_mut().zip(&waker_states) {
        let waker = Waker::from(waker_state.clone());
        assert!(loss.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());
    }
    // Removing the lock table makes all guards lose their locks at once.
    std::fs::remove_file(directory.path().join(format!("pilotman-os-1-{}", rustix::process::geteuid().as_raw())))
        .unwrap();
    eventually("all wakers are called", || waker_states.iter().all(|waker_state| waker_state.was_woken()));
    for loss in &mut losses {
        assert!(loss.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready());
    }
}
