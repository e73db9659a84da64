//! Tests a table that is removed while it is in use, as systemd does at a user's last logout.

use std::path::Path;
use std::process::Child;
use std::time::{Duration, Instant};

use pilotman_core::Primitive;

use crate::linux::{child, eventually, locks, role, table_path};

/// Starts a process that uses the table, and then removes the table. A `holder` keeps the lock `a`, without watching
/// it. An `idler` only keeps the table open.
fn user_of_a_removed_table(test: &str, role: &str, directory: &Path) -> Child {
    let user = child(test, role, directory);
    eventually("the child has used the table", || directory.join("ready").exists());
    std::fs::remove_file(table_path(directory)).unwrap();
    user
}

/// Plays the child of [`user_of_a_removed_table`], if this process is one.
fn plays_user() -> bool {
    let Some((role, directory)) = role() else { return false };
    let locks = locks(&directory);
    let guard = locks.mutex("a").acquire().unwrap();
    let guard = (role == "holder").then_some(guard);
    std::fs::write(directory.join("ready"), "").unwrap();
    eventually("the parent says so", || directory.join("release").exists());
    drop(guard);
    eventually("the parent says so", || directory.join("exit").exists());
    true
}

fn end(mut user: Child, directory: &Path) {
    for step in ["release", "exit"] {
        std::fs::write(directory.join(step), "").unwrap();
    }
    assert!(user.wait().unwrap().success());
}

#[test]
fn lock_stays_taken_until_its_holder_in_the_removed_table_lets_go() {
    const TEST: &str = "removed::lock_stays_taken_until_its_holder_in_the_removed_table_lets_go";
    if plays_user() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let holder = user_of_a_removed_table(TEST, "holder", directory.path());
    // The first client creates the new table, and the second one finds it.
    for _ in 0..2 {
        let locks = locks(directory.path());
        assert!(locks.mutex("a").try_acquire().unwrap().is_none());
        assert!(locks.mutex("a").try_acquire_for(Duration::from_millis(50)).unwrap().is_none());
        assert_eq!(locks.inspect("a", Primitive::Mutex).unwrap().holders[0].pid, Some(holder.id()));
        assert_eq!(locks.list().unwrap()[0].holders[0].pid, Some(holder.id()));
    }
    let waiting = locks(directory.path()).mutex("a");
    let waiter = std::thread::spawn(move || waiting.acquire_timeout(Duration::from_secs(30))?.finish());
    std::fs::write(directory.path().join("release"), "").unwrap();
    waiter.join().unwrap().unwrap();
    end(holder, directory.path());
}

#[test]
fn holder_in_a_removed_table_blocks_no_other_lock() {
    const TEST: &str = "removed::holder_in_a_removed_table_blocks_no_other_lock";
    if plays_user() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let holder = user_of_a_removed_table(TEST, "holder", directory.path());
    assert!(locks(directory.path()).mutex("b").try_acquire().unwrap().is_some());
    end(holder, directory.path());
}

#[test]
fn idle_user_of_a_removed_table_blocks_nothing() {
    const TEST: &str = "removed::idle_user_of_a_removed_table_blocks_nothing";
    if plays_user() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let idler = user_of_a_removed_table(TEST, "idler", directory.path());
    assert!(locks(directory.path()).mutex("a").try_acquire().unwrap().is_some());
    end(idler, directory.path());
}

#[test]
fn hold_in_a_removed_table_ends_with_its_process_or_by_force() {
    const TEST: &str = "removed::hold_in_a_removed_table_ends_with_its_process_or_by_force";
    if plays_user() {
        return;
    }
    for is_forced in [false, true] {
        let directory = tempfile::tempdir().unwrap();
        let mut holder = user_of_a_removed_table(TEST, "holder", directory.path());
        let locks = locks(directory.path());
        if is_forced {
            assert_eq!(locks.force_release("a", Primitive::Mutex).unwrap()[0].pid, Some(holder.id()));
        } else {
            assert!(locks.mutex("a").try_acquire().unwrap().is_none());
            holder.kill().unwrap();
        }
        locks.mutex("a").acquire_timeout(Duration::from_secs(30)).unwrap().finish().unwrap();
        holder.kill().unwrap();
        holder.wait().unwrap();
    }
}

/// For up to a second, a process takes locks in its table without a look at the path.
#[test]
fn new_table_grants_nothing_while_the_removed_one_still_may() {
    const TEST: &str = "removed::new_table_grants_nothing_while_the_removed_one_still_may";
    if plays_user() {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let before_removal = Instant::now();
    let idler = user_of_a_removed_table(TEST, "idler", directory.path());
    drop(locks(directory.path()).mutex("a").acquire().unwrap());
    assert!(before_removal.elapsed() >= Duration::from_secs(1));
    end(idler, directory.path());
}
