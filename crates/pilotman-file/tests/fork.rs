//! Tests that a lock file which stays open between holds still excludes a forked child, which inherits its descriptor.
#![cfg(all(target_os = "linux", not(pilotman_portable)))]
#![allow(unsafe_code)]

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::Duration;

use pilotman_core::clock::ManualClock;
use pilotman_core::{Guard, Locks, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pollster::block_on;

const TRY_ACQUIRE: u8 = b'a';
const RELEASE: u8 = b'r';
const DROP_INHERITED: u8 = b'd';

/// This must be the only test in the binary: forking during another test could copy a locked mutex.
#[test]
fn kept_descriptor_excludes_a_forked_child() {
    let permit = Primitive::Permit(1.try_into().unwrap());
    for (in_parent, in_child) in [
        (Primitive::Mutex, Primitive::Mutex),
        (Primitive::Write, Primitive::Write),
        (Primitive::Write, Primitive::Read),
        (Primitive::Read, Primitive::Write),
        (permit, permit),
    ] {
        for is_held_at_fork in [false, true] {
            parent_and_child_take_turns(in_parent, in_child, is_held_at_fork);
        }
    }
}

fn parent_and_child_take_turns(in_parent: Primitive, in_child: Primitive, is_held_at_fork: bool) {
    let case = format!("{in_parent} against {in_child}, held at the fork: {is_held_at_fork}");
    let directory = tempfile::tempdir().unwrap();
    // The clock stands still, so the idle lock is never dropped.
    let clock = ManualClock::new();
    clock.advance(Duration::from_secs(1));
    let locks = Locks::builder(backend(directory.path())).clock(clock).build();
    drop(try_acquire(&locks, in_parent).expect(&case));
    assert!(is_open(&locks.physical_name("a", in_parent).unwrap()), "the lock file should stay open: {case}");

    let guard = is_held_at_fork.then(|| try_acquire(&locks, in_parent).expect(&case));
    let mut inherited = Some((locks, guard));
    let mut child = Child::fork(directory.path(), in_child, || inherited = None);
    let (locks, mut guard) = inherited.unwrap();

    for round in 0..3 {
        let held = guard.take().or_else(|| try_acquire(&locks, in_parent)).expect(&case);
        assert!(!child.ask(TRY_ACQUIRE), "the parent holds the lock: {case}");
        if round == 1 {
            child.ask(DROP_INHERITED);
            assert!(!child.ask(TRY_ACQUIRE), "the child has unlocked the parent's file: {case}");
        }
        block_on(held.finish()).expect(&case);
        assert!(child.ask(TRY_ACQUIRE), "the parent has released the lock: {case}");
        assert!(try_acquire(&locks, in_parent).is_none(), "the child holds the lock: {case}");
        child.ask(RELEASE);
    }
}

fn backend(directory: &Path) -> FileBackend {
    FileBackend::new(FileOptions::new(directory)).unwrap()
}

fn try_acquire(locks: &Locks, primitive: Primitive) -> Option<Guard> {
    block_on(locks.lock("a", primitive).try_acquire()).unwrap()
}

/// Returns whether this process has a descriptor of `path`, or of a file in that directory.
fn is_open(path: &str) -> bool {
    let path = std::fs::canonicalize(path).unwrap();
    let descriptors = std::fs::read_dir("/proc/self/fd").unwrap();
    descriptors.filter_map(|entry| entry.unwrap().path().read_link().ok()).any(|file| file.starts_with(&path))
}

/// A forked child that has a `Locks` of its own and follows commands. It is killed when it is dropped.
struct Child {
    pid: libc::pid_t,
    socket: UnixStream,
}

impl Child {
    fn fork(directory: &Path, primitive: Primitive, mut drop_inherited: impl FnMut()) -> Self {
        let (socket, mut to_parent) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        // SAFETY: the child leaves through `_exit`, so none of the parent's exit handlers run. The C library keeps the
        // allocator usable across `fork`. This is the only test in the binary, so no other thread is busy.
        let pid = unsafe { libc::fork() };
        assert!(pid >= 0, "fork: {}", std::io::Error::last_os_error());
        if pid > 0 {
            return Self { pid, socket };
        }
        drop(socket);
        let served = catch_unwind(AssertUnwindSafe(|| {
            let locks = Locks::new(backend(directory));
            let (mut command, mut guard) = ([0], None);
            while to_parent.read_exact(&mut command).is_ok() {
                match command[0] {
                    TRY_ACQUIRE => guard = try_acquire(&locks, primitive),
                    RELEASE => block_on(guard.take().unwrap().finish()).unwrap(),
                    _ => drop_inherited(),
                }
                to_parent.write_all(&[u8::from(guard.is_some())]).unwrap();
            }
        }));
        // SAFETY: `_exit` has no preconditions.
        unsafe { libc::_exit(i32::from(served.is_err())) }
    }

    /// Sends a command, and returns whether the child holds the lock afterwards.
    fn ask(&mut self, command: u8) -> bool {
        let mut reply = [0];
        self.socket.write_all(&[command]).unwrap();
        self.socket.read_exact(&mut reply).expect("the child hung or panicked");
        reply == [1]
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        // SAFETY: the child has not been reaped, so its pid can't have been reused.
        unsafe {
            libc::kill(self.pid, libc::SIGKILL);
            libc::waitpid(self.pid, std::ptr::null_mut(), 0);
        }
    }
}
