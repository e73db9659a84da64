//! Tests that while a process is stopped mid-operation, timeouts still apply, failed releases are retried, and other
//! locks work.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::blocking::Locks;
use pilotman_core::{ErrorKind, Primitive};
use pilotman_os::{OsBackend, OsOptions};
use pilotman_testkit::wait::eventually;
use rustix::process::{Pid, Signal, kill_process};

const TIMEOUT: Duration = Duration::from_secs(30);
/// The limit for steps that should time out quickly. It allows for a busy machine, but is below two seconds. A step
/// that ignored its timeout would wait that long for the stopped process.
const SHORT_TIMEOUT: Duration = Duration::from_millis(1900);
const ROLE: &str = "PILOTMAN_OS_TEST_ROLE";
const DIRECTORY: &str = "PILOTMAN_OS_TEST_DIRECTORY";

/// The layout of the shared lock table: its *members* (per-process slots) and hash buckets.
const MEMBERS_OFFSET: u64 = 4096;
const MEMBER_BYTES: u64 = 64;
const BUCKETS_OFFSET: u64 = MEMBERS_OFFSET + 2048 * MEMBER_BYTES;
const BUCKET_BYTES: u64 = 8;
const TID_MASK: u32 = 0x3fff_ffff;

fn locks(directory: &Path) -> Locks {
    let backend = OsBackend::new(OsOptions::new().directory(directory)).unwrap();
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(backend)).build())
}

/// A stopped process that uses the table, and the *latch* (a bucket's internal lock) that it owns.
struct Stopped {
    child: Child,
    table: File,
    /// The offset of the latch.
    latch: u64,
}

impl Stopped {
    /// Starts and stops a process, then writes its thread id into the latch of the mutex `a`. A real latch is held
    /// so briefly that a test could not stop its owner in time.
    fn owning_latch(directory: &Path, locks: &Locks) -> Self {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["stopped::another_process", "--exact", "--nocapture", "--test-threads=1"])
            .env(ROLE, "another")
            .env(DIRECTORY, directory)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        eventually("the other process holds its lock", || {
            locks.inspect("other", Primitive::Mutex).unwrap().holders.len() == 1
        });
        let pid = Pid::from_raw(child.id().try_into().unwrap()).unwrap();
        kill_process(pid, Signal::STOP).unwrap();
        let status = format!("/proc/{}/status", child.id());
        eventually("the child is stopped", || std::fs::read_to_string(&status).unwrap().contains("State:\tT"));

        let path = directory.join(format!("pilotman-os-1-{}", rustix::process::geteuid().as_raw()));
        let table = File::options().read(true).write(true).open(path).unwrap();
        let read_u32 = |offset: u64| {
            let mut bytes = [0; 4];
            table.read_exact_at(&mut bytes, offset).unwrap();
            u32::from_ne_bytes(bytes)
        };
        // A member's fields have four bytes each. The first is its thread id, and the fourth is its pid.
        let member = (0..2048)
            .map(|index| MEMBERS_OFFSET + index * MEMBER_BYTES)
            .find(|offset| read_u32(offset + 12) == child.id())
            .unwrap();
        let thread = read_u32(member) & TID_MASK;
        assert_ne!(thread, 0);
        let physical = locks.physical_name("a", Primitive::Mutex).unwrap();
        let (_, key) = physical.rsplit_once('-').unwrap();
        let bucket = u64::from_str_radix(&key[..16], 16).unwrap() % 4096;
        let stopped = Self { child, table, latch: BUCKETS_OFFSET + bucket * BUCKET_BYTES };
        stopped.set_latch(thread);
        stopped
    }

    /// Sets the latch's futex word.
    fn set_latch(&self, word: u32) {
        self.table.write_all_at(&word.to_ne_bytes(), self.latch).unwrap();
    }

    /// Simulates the process finishing its operation, by clearing the latch.
    fn continues(&mut self) {
        self.set_latch(0);
    }

    /// Kills the process, and sets `FUTEX_OWNER_DIED` in the latch, as the kernel would.
    fn dies(&mut self) {
        self.dies_unnoticed();
        self.set_latch(0x4000_0000);
    }

    /// Kills the process, and leaves the latch unmarked.
    fn dies_unnoticed(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Not a real test: this is the code of the child process that [`Stopped::owning_latch`] starts.
#[test]
fn another_process() {
    if std::env::var_os(ROLE).is_none() {
        return;
    }
    let directory = PathBuf::from(std::env::var_os(DIRECTORY).unwrap());
    let _held = locks(&directory).mutex("other").acquire().unwrap();
    std::thread::sleep(TIMEOUT * 3);
}

#[test]
fn timeouts_still_apply_and_other_locks_work_in_real_time() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let mut stopped = Stopped::owning_latch(directory.path(), &locks);

    let stopped_at = Instant::now();
    let start = Instant::now();
    assert!(locks.mutex("a").try_acquire().unwrap().is_none());
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    let start = Instant::now();
    assert!(locks.mutex("a").try_acquire_for(Duration::from_millis(150)).unwrap().is_none());
    assert!(start.elapsed() < SHORT_TIMEOUT && start.elapsed() >= Duration::from_millis(150), "{:?}", start.elapsed());

    // Meanwhile, acquire and release another lock in a loop.
    let other = locks.mutex("b");
    let waiting = locks.mutex("a");
    let start = Instant::now();
    let waiter = std::thread::spawn(move || waiting.acquire().map(drop));
    let mut longest = Duration::ZERO;
    while !waiter.is_finished() {
        assert!(start.elapsed() < TIMEOUT);
        let cycle_start = Instant::now();
        other.acquire().unwrap().release().unwrap();
        longest = longest.max(cycle_start.elapsed());
    }
    let error = waiter.join().unwrap().unwrap_err();
    assert!(stopped_at.elapsed() >= Duration::from_secs(2), "gave up too early: {:?}", stopped_at.elapsed());
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert!(
        error.to_string().contains("was stopped") && error.has_no_effect() && error.advice().is_some(),
        "{error:?}"
    );
    assert!(longest < SHORT_TIMEOUT, "{longest:?}");
    let inspect_error = locks.inspect("a", Primitive::Mutex).unwrap_err();
    assert!(inspect_error.to_string().contains("was stopped"), "{inspect_error}");

    stopped.continues();
    assert!(locks.mutex("a").try_acquire_for(TIMEOUT).unwrap().is_some());
}

#[test]
fn waiter_gets_lock_when_stopped_process_continues_or_dies() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    for end in [Stopped::continues as fn(&mut Stopped), Stopped::dies, Stopped::dies_unnoticed] {
        let mut stopped = Stopped::owning_latch(directory.path(), &locks);
        let waiting = locks.mutex("a");
        let waiter = std::thread::spawn(move || waiting.try_acquire_for(TIMEOUT).unwrap().is_some());
        std::thread::sleep(Duration::from_millis(100));
        assert!(!waiter.is_finished());
        end(&mut stopped);
        assert!(waiter.join().unwrap());
    }
}

#[test]
fn failed_release_is_retried_in_real_time() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let (held, permit) = (locks.mutex("a").acquire().unwrap(), locks.semaphore("s", 2).acquire().unwrap());
    let mut stopped = Stopped::owning_latch(directory.path(), &locks);
    let start = Instant::now();
    let error = held.release().unwrap_err();
    assert!(start.elapsed() < SHORT_TIMEOUT, "{:?}", start.elapsed());
    assert!(error.kind() == ErrorKind::Unavailable && !error.has_no_effect(), "{error:?}");
    assert!(error.to_string().contains("was stopped"), "{error}");
    drop(permit);
    assert!(locks.semaphore("s", 2).try_acquire().unwrap().is_some(), "other buckets are not blocked");
    stopped.continues();
    // Only the background retry can release `a` now, because `inspect` doesn't try to acquire it.
    eventually("the lock is released", || locks.inspect("a", Primitive::Mutex).unwrap().holders.is_empty());
    assert!(locks.mutex("a").try_acquire().unwrap().is_some());
}
