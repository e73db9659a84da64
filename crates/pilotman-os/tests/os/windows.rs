//! Tests the Windows backend: rejected options and names, and exclusion between the .NET library and this crate.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::blocking::Locks;
use pilotman_core::{ErrorKind, NameRule, Primitive};
use pilotman_os::{OsBackend, OsOptions, Scope};
use windows_sys::Win32::Foundation::{CloseHandle, HANDLE, WAIT_OBJECT_0};
use windows_sys::Win32::System::Threading::{
    CreateEventW, CreateSemaphoreW, ReleaseSemaphore, SetEvent, WaitForSingleObject,
};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The environment variable that tells a child process which lock to hold.
const LOCK_NAME_VARIABLE: &str = "PILOTMAN_OS_TEST_ROLE";

fn locks_with(options: OsOptions) -> Locks {
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(OsBackend::new(options).unwrap())).build())
}

fn dotnet() -> Locks {
    locks_with(OsOptions::new().dotnet_compatible(true))
}

/// Returns a name that no other run uses.
fn unique(test: &str) -> String {
    format!("pilotman-test-{test}-{}", std::process::id())
}

/// A kernel object that the test uses in the same way as the .NET library would.
struct DotNetObject(HANDLE);

impl DotNetObject {
    fn event(name: &str) -> Self {
        let name: Vec<u16> = name.encode_utf16().chain([0]).collect();
        // SAFETY: the name ends with a zero.
        #[allow(unsafe_code)]
        Self::from_handle(unsafe { CreateEventW(std::ptr::null(), 0, 1, name.as_ptr()) })
    }

    fn semaphore(name: &str, permits: i32) -> Self {
        let name: Vec<u16> = name.encode_utf16().chain([0]).collect();
        // SAFETY: the name ends with a zero.
        #[allow(unsafe_code)]
        Self::from_handle(unsafe { CreateSemaphoreW(std::ptr::null(), permits, permits, name.as_ptr()) })
    }

    fn from_handle(handle: HANDLE) -> Self {
        assert!(!handle.is_null(), "{}", std::io::Error::last_os_error());
        Self(handle)
    }

    fn try_take(&self) -> bool {
        // SAFETY: the handle is open.
        #[allow(unsafe_code)]
        let result = unsafe { WaitForSingleObject(self.0, 0) };
        result == WAIT_OBJECT_0
    }

    fn set_event(&self) {
        // SAFETY: the handle is open.
        #[allow(unsafe_code)]
        let done = unsafe { SetEvent(self.0) };
        assert_ne!(done, 0);
    }

    fn release_permit(&self) {
        // SAFETY: the handle is open.
        #[allow(unsafe_code)]
        let done = unsafe { ReleaseSemaphore(self.0, 1, std::ptr::null_mut()) };
        assert_ne!(done, 0);
    }
}

impl Drop for DotNetObject {
    fn drop(&mut self) {
        // SAFETY: `self` owns the handle, and nothing uses it afterwards.
        #[allow(unsafe_code)]
        let closed = unsafe { CloseHandle(self.0) };
        assert_ne!(closed, 0);
    }
}

#[test]
fn linux_options_and_invalid_values_are_refused() {
    for options in [
        OsOptions::new().directory("C:\\locks"),
        OsOptions::new().security("nonsense"),
        OsOptions::new().dotnet_compatible(true).scope(Scope::Session),
    ] {
        assert_eq!(OsBackend::new(options).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
    let shared = locks_with(OsOptions::new().shared(true)).mutex(unique("shared")).try_acquire().unwrap();
    assert!(shared.is_some());
    let with_security_descriptor =
        locks_with(OsOptions::new().security("D:(A;;GA;;;WD)")).mutex(unique("sddl")).try_acquire().unwrap();
    assert!(with_security_descriptor.is_some());
}

#[test]
fn odd_names_work() {
    let locks = locks_with(OsOptions::new());
    let base = unique("windows::odd_names");
    let long = "x".repeat(300);
    for name in [format!(r"{base}\b"), format!(r"Global\{base}"), format!("{base}{long}"), format!("{base}/:é")] {
        assert!(locks.mutex(&name).try_acquire().unwrap().is_some(), "{name}");
        assert!(locks.semaphore(&name, 3).try_acquire().unwrap().is_some(), "{name}");
    }
    let physical = |locks: &Locks, name: &str| locks.physical_name(name, Primitive::Mutex).unwrap();
    assert_eq!(physical(&locks, "abc"), r"Global\abc");
    assert_eq!(physical(&locks_with(OsOptions::new().scope(Scope::Session)), "abc"), r"Local\abc");
    let exact = locks_with(OsOptions::new().names(NameRule::Exact));
    for bad in ["abc", r"Global\", r"Global\a\b", r"global\abc", &format!(r"Global\{long}")] {
        assert_eq!(exact.mutex(bad).try_acquire().map(drop).unwrap_err().kind(), ErrorKind::InvalidName, "{bad}");
    }
    let held = exact.mutex(format!(r"Global\{base}")).try_acquire().unwrap();
    assert!(held.is_some() && locks.mutex(&base).try_acquire().unwrap().is_none());
}

#[test]
fn object_of_other_kind_is_an_error() {
    let name = unique("kind");
    let theirs = DotNetObject::event(&format!(r"Global\{name}"));
    let error = locks_with(OsOptions::new()).mutex(&name).try_acquire().map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("another kind") && error.has_no_effect(), "{error}");
    let error = dotnet().semaphore(&name, 2).try_acquire().map(drop).unwrap_err();
    assert!(error.to_string().contains("another kind"), "{error}");
    drop(theirs);
    assert!(locks_with(OsOptions::new()).mutex(&name).try_acquire().unwrap().is_some());
}

#[test]
fn dotnet_holders_exclude_this_crate() {
    let name = unique("mutex");
    let ours = dotnet();
    let theirs = DotNetObject::event(&format!(r"Global\{name}"));
    assert!(theirs.try_take());
    assert!(ours.mutex(&name).try_acquire().unwrap().is_none());
    let lock_for_waiter = ours.mutex(&name);
    let waiter = std::thread::spawn(move || lock_for_waiter.acquire().unwrap());
    std::thread::sleep(Duration::from_millis(100));
    assert!(!waiter.is_finished());
    theirs.set_event();
    let guard = waiter.join().unwrap();
    assert!(!theirs.try_take(), "this crate's holder excludes .NET");
    guard.release().unwrap();
    assert!(theirs.try_take());
    theirs.set_event();

    let name = unique("semaphore");
    let theirs = DotNetObject::semaphore(&format!(r"Global\{name}"), 2);
    assert!(theirs.try_take());
    let guard = ours.semaphore(&name, 2).try_acquire().unwrap();
    assert!(guard.is_some() && !theirs.try_take());
    assert!(ours.semaphore(&name, 2).try_acquire().unwrap().is_none());
    drop(guard);
    ours.close();
    assert!(theirs.try_take());
    theirs.release_permit();
    theirs.release_permit();
    let error = ours.semaphore(&name, u32::MAX).try_acquire().map(drop).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
}

#[test]
fn abandoned_wait_loses_no_signal() {
    let ours = dotnet();
    let name = unique("signal");
    let guard = ours.mutex(&name).acquire().unwrap();
    for _ in 0..20 {
        assert!(ours.mutex(&name).try_acquire_for(Duration::from_millis(5)).unwrap().is_none());
    }
    guard.release().unwrap();
    assert!(ours.mutex(&name).try_acquire_for(TIMEOUT).unwrap().is_some());
}

#[test]
fn free_permit_among_many_is_found_soon_in_real_time() {
    const PERMITS: u32 = 1500;
    let locks = locks_with(OsOptions::new());
    let name = unique("many");
    let semaphore = locks.semaphore(&name, PERMITS);
    let mut held: Vec<_> = (0..PERMITS)
        .map(|number| semaphore.try_acquire().unwrap().unwrap_or_else(|| panic!("permit {number} was not found")))
        .collect();
    assert!(semaphore.try_acquire().unwrap().is_none());
    let target = Primitive::Permit(PERMITS.try_into().unwrap());
    assert_eq!(locks.inspect(&name, target).unwrap().holders.len(), PERMITS as usize);
    // Each round frees a different permit. A waiter blocks on only a few permits, and must find the others by scanning.
    let start = Instant::now();
    for number in [7, 700, 1400, 333, 1111, 99] {
        let lock_for_waiter = semaphore.clone();
        let waiter = std::thread::spawn(move || lock_for_waiter.try_acquire_for(TIMEOUT).unwrap());
        std::thread::sleep(Duration::from_millis(30));
        held.swap_remove(number).release().unwrap();
        held.push(waiter.join().unwrap().expect("a permit is free"));
    }
    println!("six of {PERMITS} permits were found within {:?}", start.elapsed());
    // A waiter that checked only 32 permits every 100 ms would need half a minute.
    assert!(start.elapsed() < Duration::from_secs(10), "{:?}", start.elapsed());
}

#[test]
fn inspect_and_list_show_holders() {
    let base = unique("seen");
    let locks = locks_with(OsOptions::new());
    let physical = locks.physical_name(&base, Primitive::Mutex).unwrap();
    let listed = |locks: &Locks, physical: &str| {
        let mut list = locks.list().unwrap();
        list.retain(|found| found.physical == physical);
        list.pop().map(|found| (found.name, found.holders.len()))
    };
    assert_eq!(listed(&locks, &physical), None);
    let guard = locks.mutex(&base).acquire().unwrap();
    // `inspect` must never take the mutex, however often it runs.
    let inspector_locks = locks.clone();
    let inspected_name = base.clone();
    let inspector = std::thread::spawn(move || {
        (0..200).for_each(|_| {
            assert_eq!(inspector_locks.inspect(&inspected_name, Primitive::Mutex).unwrap().waiters, None)
        });
    });
    assert_eq!(listed(&locks, &physical), Some((Some(base.clone()), 1)));
    guard.release().unwrap();
    while !inspector.is_finished() {
        assert!(locks.mutex(&base).try_acquire().unwrap().is_some(), "`inspect` took the mutex");
    }
    inspector.join().unwrap();
    assert_eq!(listed(&locks, &physical), None);

    let permits: Vec<_> = (0..2).map(|_| locks.semaphore(&base, 3).acquire().unwrap()).collect();
    let physical = locks.physical_name(&base, Primitive::Permit(3.try_into().unwrap())).unwrap();
    assert_eq!(listed(&locks, &physical), Some((None, 2)));
    drop(permits);
    let session = locks_with(OsOptions::new().scope(Scope::Session));
    let strict = locks_with(OsOptions::new().names(NameRule::Strict));
    let exact = locks_with(OsOptions::new().names(NameRule::Exact));
    for (locks, name, shown) in [
        (&session, base.clone(), Some(base.clone())),
        (&strict, base.clone(), None),
        (&exact, format!(r"Local\{base}-x"), Some(format!(r"Local\{base}-x"))),
        (&exact, format!(r"Global\{base}-x"), Some(format!(r"Global\{base}-x"))),
    ] {
        let _held = locks.mutex(&name).acquire().unwrap();
        let physical = locks.physical_name(&name, Primitive::Mutex).unwrap();
        assert_eq!(listed(locks, &physical), Some((shown, 1)), "{physical}");
    }

    assert_eq!(dotnet().list().unwrap_err().kind(), ErrorKind::Unsupported);
    let refused = locks.force_release(&base, Primitive::Mutex).unwrap_err();
    assert_eq!(refused.kind(), ErrorKind::Unsupported);
    assert!(
        refused.to_string().contains("only the thread that owns a lock") && refused.advice().is_some(),
        "{refused}"
    );
}

fn spawn_holder(test: &str, name: &str) -> Child {
    let child = Command::new(std::env::current_exe().unwrap())
        .args([test, "--exact", "--nocapture", "--test-threads=1"])
        .env(LOCK_NAME_VARIABLE, name)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn();
    child.unwrap()
}

/// Kills a holder, asserts that a waiter gets its lock, and prints how long that takes.
fn assert_freed_after_kill(test: &str, locks: &Locks) {
    if let Ok(name) = std::env::var(LOCK_NAME_VARIABLE) {
        let _guard = locks.mutex(&name).acquire().unwrap();
        std::thread::sleep(TIMEOUT * 2);
    }
    let name = unique(test);
    let mut child = spawn_holder(test, &name);
    let start = Instant::now();
    while locks.mutex(&name).try_acquire().unwrap().is_some() {
        assert!(start.elapsed() < TIMEOUT, "the other process never gets the lock");
        std::thread::sleep(Duration::from_millis(20));
    }
    let lock_for_waiter = locks.mutex(&name);
    let waiter = std::thread::spawn(move || lock_for_waiter.try_acquire_for(TIMEOUT).unwrap());
    std::thread::sleep(Duration::from_millis(100));
    let start = Instant::now();
    child.kill().unwrap();
    assert!(waiter.join().unwrap().is_some());
    println!("{test}: free {:?} after the kill", start.elapsed());
    child.wait().unwrap();
}

#[test]
fn mutex_of_killed_holder_is_free_at_once() {
    assert_freed_after_kill("windows::mutex_of_killed_holder_is_free_at_once", &locks_with(OsOptions::new()));
}

#[test]
fn event_of_killed_holder_is_free_after_reopening() {
    assert_freed_after_kill("windows::event_of_killed_holder_is_free_after_reopening", &dotnet());
}
