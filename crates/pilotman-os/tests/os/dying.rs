//! Tests a killed holder whose last thread is still in a system call.

use std::path::Path;
use std::process::Command;

use pilotman_testkit::harness::skip;
use pilotman_testkit::wait;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};

use crate::linux::{child, child_through, eventually, locks, role};

/// Gives a command its own process ids, mounts and `/proc`.
const UNSHARE: [&str; 4] = ["unshare", "--pid", "--fork", "--mount-proc"];
/// The status of a thread that sleeps uninterruptibly, with a pending SIGKILL.
const STUCK_THREAD: &str = "State:\tD (disk sleep)\nSigPnd:\t0000000000000100\n";
/// Where a process's `stat` file has the number of threads, counted in words from the end of the command's name.
const THREADS_FIELD: usize = 17;

/// Returns the path of a file in `/proc` for this process id, and the text to show in its place.
type Disguise = fn(u32) -> (String, String);

#[test]
fn killed_holder_keeps_its_lock_while_a_thread_waits_for_the_disk() {
    let test = "dying::killed_holder_keeps_its_lock_while_a_thread_waits_for_the_disk";
    assert_killed_holder_keeps_its_lock(test, |pid| (format!("/proc/{pid}/task/{pid}/status"), STUCK_THREAD.into()));
}

/// The kernel can leave a thread out of its list while the thread's siblings end.
#[test]
fn killed_holder_keeps_its_lock_while_a_thread_is_not_listed() {
    assert_killed_holder_keeps_its_lock("dying::killed_holder_keeps_its_lock_while_a_thread_is_not_listed", |pid| {
        let path = format!("/proc/{pid}/stat");
        let stat = std::fs::read_to_string(&path).unwrap();
        let (name, fields) = stat.rsplit_once(')').unwrap();
        let mut fields: Vec<&str> = fields.split_whitespace().collect();
        assert_eq!(fields[THREADS_FIELD], "1");
        fields[THREADS_FIELD] = "2";
        (path, format!("{name}) {}\n", fields.join(" ")))
    });
}

fn assert_killed_holder_keeps_its_lock(test: &str, disguise: Disguise) {
    if let Some((role, directory)) = role() {
        return if role == "holder" { hold(&directory) } else { succeed_killed_holder(test, &directory, disguise) };
    }
    if !Command::new(UNSHARE[0]).args(&UNSHARE[1..]).arg("true").status().is_ok_and(|status| status.success()) {
        return skip("needs root and unshare(1) to create a PID namespace");
    }
    let directory = tempfile::tempdir().unwrap();
    assert!(child_through(&UNSHARE, test, "successor", directory.path()).wait().unwrap().success());
}

fn hold(directory: &Path) {
    let _guard = locks(directory).mutex("a").acquire().unwrap();
    std::fs::write(directory.join("held"), "").unwrap();
    std::thread::sleep(wait::LIMIT);
}

fn succeed_killed_holder(test: &str, directory: &Path, disguise: Disguise) {
    let mut holder = child(test, "holder", directory);
    eventually("the child holds the lock", || directory.join("held").exists());
    holder.kill().unwrap();
    waitid(WaitId::Pid(Pid::from_child(&holder)), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT).unwrap();
    // A test can't stall a disk. But the holder stays in `/proc` until it is reaped, so show it as running there.
    let (real_file, text) = disguise(holder.id());
    let shown_file = directory.join("shown");
    std::fs::write(&shown_file, text).unwrap();
    assert!(Command::new("mount").arg("--bind").arg(shown_file).arg(real_file).status().unwrap().success());

    let mutex = locks(directory).mutex("a");
    assert!(mutex.try_acquire().unwrap().is_none(), "the lock passed on while its holder could still write");
    holder.wait().unwrap();
    assert!(mutex.try_acquire().unwrap().is_some());
}
