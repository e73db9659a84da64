//! Tests processes that join a table after a crash or a restart, or from a sandbox.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use pilotman_core::backend::Backend;
use pilotman_core::{ErrorKind, Primitive};
use pilotman_os::{OsBackend, OsOptions};
use pilotman_testkit::harness::skip;

use crate::linux::{child, child_through, eventually, locks, role, table_path};

/// Creates a table that no process uses, and opens its file.
fn unused_table(directory: &Path) -> File {
    drop(locks(directory).mutex("a").try_acquire().unwrap());
    let table = File::options().read(true).write(true).open(table_path(directory)).unwrap();
    eventually("the lock thread leaves the table", || table.try_lock().is_ok());
    table.unlock().unwrap();
    table
}

#[test]
fn table_whose_processes_were_all_killed_is_usable() {
    let directory = tempfile::tempdir().unwrap();
    let table = unused_table(directory.path());
    // A slot as a killed process leaves it: the futex word has `FUTEX_OWNER_DIED`, and the slot is still claimed.
    let (died, gone) = (0x4000_0000_u32, 0x3fff_fff0);
    let slot = [died, 0, 1, gone, 0, 0, 0, gone, 0, 0, 0, 0, 0, 0, 0, 0].map(u32::to_ne_bytes).concat();
    table.write_all_at(&slot.repeat(2048), 4096).unwrap();
    let locks = locks(directory.path());
    assert!(locks.mutex("a").try_acquire().unwrap().is_some());
    let findings = locks.diagnose().unwrap();
    assert!(findings[0].what.contains(" 1 of 2048 processes"), "{findings:?}");
}

#[test]
fn processes_of_a_restarted_container_do_not_refuse_each_other_in_real_time() {
    const TEST: &str = "joining::processes_of_a_restarted_container_do_not_refuse_each_other_in_real_time";
    if let Some((name, directory)) = role() {
        std::fs::write(directory.join(&name), "").unwrap();
        File::open(directory.join("gate")).unwrap().lock_shared().unwrap();
        return assert!(locks(&directory).mutex(&name).try_acquire().unwrap().is_some());
    }
    for _ in 0..10 {
        let directory = tempfile::tempdir().unwrap();
        let table = unused_table(directory.path());
        // Change the header's `pid_namespace` field.
        table.write_all_at(&[1; 8], 16).unwrap();
        // Hold the processes back, so that they open the table together.
        let gate = File::create(directory.path().join("gate")).unwrap();
        gate.lock().unwrap();
        let names = ["a", "b", "c", "d", "e", "f", "g", "h"];
        let children = names.map(|name| child(TEST, name, directory.path()));
        eventually("the processes start", || names.iter().all(|name| directory.path().join(name).exists()));
        gate.unlock().unwrap();
        assert_eq!(children.map(|mut child| child.wait().unwrap().success()), [true; 8]);
    }
}

#[test]
fn proc_of_another_pid_namespace_does_not_make_a_holder_look_dead() {
    const TEST: &str = "joining::proc_of_another_pid_namespace_does_not_make_a_holder_look_dead";
    let Some((role, directory)) = role() else {
        let unshare = Command::new("unshare").args(["--pid", "--fork", "--mount-proc", "true"]).status();
        if !unshare.is_ok_and(|status| status.success()) {
            return skip("needs root and unshare(1) to create a PID namespace");
        }
        let directory = tempfile::tempdir().unwrap();
        let mut waiter = child_through(&["unshare", "--pid", "--fork"], TEST, "waiter", directory.path());
        return assert!(waiter.wait().unwrap().success());
    };
    let locks = locks(&directory);
    if role == "holder" {
        let _guard = locks.mutex("a").acquire().unwrap();
        return std::thread::sleep(Duration::from_secs(60));
    }
    // This process sees the `/proc` of the parent namespace. The holder mounts the right one.
    let mut holder = child_through(&["unshare", "--mount-proc"], TEST, "holder", &directory);
    let holders = || locks.inspect("a", Primitive::Mutex).unwrap().holders;
    eventually("the child holds the lock", || holders().len() == 1);
    assert!(locks.mutex("a").try_acquire_for(Duration::from_millis(600)).unwrap().is_none());
    assert!(holders()[0].owner.contains("(unknown)"), "{:?}", holders());
    holder.kill().unwrap();
    holder.wait().unwrap();
    eventually("the lock is free", || locks.mutex("a").try_acquire().unwrap().is_some());
}

#[test]
fn timeout_applies_while_another_process_resets_the_table_in_real_time() {
    let directory = tempfile::tempdir().unwrap();
    let table = unused_table(directory.path());
    table.lock().unwrap();
    let locks = locks(directory.path());
    // A wait that ignored its timeout would last two seconds.
    let (limit, start) = (Duration::from_millis(50), Instant::now());
    let one = locks.mutex("a").try_acquire_for(limit).map(drop);
    let all = locks.try_acquire_all_for(["a", "b"], limit, None).map(drop);
    assert!(start.elapsed() < Duration::from_secs(2), "{:?}", start.elapsed());
    for error in [one.unwrap_err(), all.unwrap_err()] {
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("resetting"), "{error:?}");
    }
    let waiting = locks.mutex("a");
    let waiter = std::thread::spawn(move || waiting.acquire().map(drop));
    std::thread::sleep(Duration::from_millis(100));
    table.unlock().unwrap();
    waiter.join().unwrap().unwrap();
}

#[test]
fn reset_that_does_not_end_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let table = unused_table(directory.path());
    table.lock().unwrap();
    for waits in [false, true] {
        let (mutex, start) = (locks(directory.path()).mutex("a"), Instant::now());
        let error = if waits { mutex.acquire().map(drop) } else { mutex.try_acquire().map(drop) }.unwrap_err();
        assert!(start.elapsed() >= Duration::from_secs(2), "gave up too early: {:?}", start.elapsed());
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("resetting"), "{error:?}");
    }
}

#[test]
fn child_that_is_forked_while_another_thread_joins_can_join() {
    const TEST: &str = "joining::child_that_is_forked_while_another_thread_joins_can_join";
    let Some((_, directory)) = role() else {
        let directory = tempfile::tempdir().unwrap();
        return assert!(child(TEST, "parent", directory.path()).wait().unwrap().success());
    };
    let join = move || {
        let backend = OsBackend::new(OsOptions::new().directory(&directory))?;
        pollster::block_on(backend.check()).map(|()| backend)
    };
    // Stay in the table, so that the other thread starts no lock threads.
    let _member = join().unwrap();
    let (join_again, (started, has_started)) = (join.clone(), std::sync::mpsc::channel());
    std::thread::spawn(move || {
        started.send(()).unwrap();
        while join_again().is_ok() {}
    });
    has_started.recv().unwrap();
    for _ in 0..30 {
        let mut status = -1;
        // SAFETY: the C library keeps the allocator usable across `fork`. The child leaves through `_exit`, or through
        // the alarm if it hangs.
        #[allow(unsafe_code)]
        unsafe {
            let pid = libc::fork();
            if pid == 0 {
                libc::alarm(20);
                libc::_exit(i32::from(join().is_err()));
            }
            libc::waitpid(pid, &raw mut status, 0);
        }
        assert_eq!(status, 0, "the child hung or failed");
    }
}
