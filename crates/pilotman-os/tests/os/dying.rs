//! Tests a killed holder whose last thread is still in a system call.

use std::path::Path;
use std::process::Command;

use pilotman_testkit::harness::skip;
use pilotman_testkit::wait;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::linux::{child, child_through, eventually, locks, role};

const TEST: &str = "dying::killed_holder_keeps_its_lock_while_a_thread_waits_for_the_disk";
/// Gives a command its own process ids, mounts and `/proc`.
const UNSHARE: [&str; 4] = ["unshare", "--pid", "--fork", "--mount-proc"];
/// The status of a thread that sleeps uninterruptibly, with a pending SIGKILL.
const STUCK_THREAD: &str = "State:\tD (disk sleep)\nSigPnd:\t0000000000000100\n";

#[test]
fn killed_holder_keeps_its_lock_while_a_thread_waits_for_the_disk() {
    if let Some((role, directory)) = role() {
        return if role == "holder" { hold(&directory) } else { succeed_killed_holder(&directory) };
    }
    if !Command::new(UNSHARE[0]).args(&UNSHARE[1..]).arg("true").status().is_ok_and(|status| status.success()) {
        return skip("needs root and unshare(1) to create a PID namespace");
    }
    let directory = tempfile::tempdir().unwrap();
    assert!(child_through(&UNSHARE, TEST, "successor", directory.path()).wait().unwrap().success());
}

fn hold(directory: &Path) {
    let _guard = locks(directory).mutex("a").acquire().unwrap();
    std::fs::write(directory.join("held"), "").unwrap();
    std::thread::sleep(wait::LIMIT);
}

fn succeed_killed_holder(directory: &Path) {
    let mut holder = child(TEST, "holder", directory);
    eventually("the child holds the lock", || directory.join("held").exists());
    holder.kill().unwrap();
    waitid(WaitId::Pid(Pid::from_child(&holder)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
    // A test can't stall a disk. But the holder stays in `/proc` until it is reaped, so show it as stuck there.
    let (stuck, status) = (directory.join("status"), format!("/proc/{0}/task/{0}/status", holder.id()));
    std::fs::write(&stuck, STUCK_THREAD).unwrap();
    assert!(Command::new("mount").arg("--bind").arg(stuck).arg(status).status().unwrap().success());

    let mutex = locks(directory).mutex("a");
    assert!(mutex.try_acquire().unwrap().is_none(), "the lock passed on while its holder could still write");
    holder.wait().unwrap();
    assert!(mutex.try_acquire().unwrap().is_some());
}
