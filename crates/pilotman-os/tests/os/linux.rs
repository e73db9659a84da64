//! Tests the lock table: rejected files, corruption, dead processes' entries, and inspection.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use pilotman_core::blocking::Locks;
use pilotman_core::{Error, ErrorKind, HoldState, NameRule, Primitive, Release};
use pilotman_os::{OsBackend, OsOptions};
use pilotman_testkit::harness::{only, skip};
pub(crate) use pilotman_testkit::wait::eventually;
use rustix::process::{Pid, Signal, WaitOptions, kill_process, waitpid};

const TIMEOUT: Duration = Duration::from_secs(30);
const ROLE_ENV_VAR: &str = "PILOTMAN_OS_TEST_ROLE";
const DIRECTORY_ENV_VAR: &str = "PILOTMAN_OS_TEST_DIRECTORY";

fn locks_with(options: OsOptions) -> Locks {
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(OsBackend::new(options).unwrap())).build())
}

pub(crate) fn locks(directory: &Path) -> Locks {
    locks_with(OsOptions::new().directory(directory))
}

pub(crate) fn table_path(directory: &Path) -> PathBuf {
    directory.join(format!("pilotman-os-1-{}", rustix::process::geteuid().as_raw()))
}

#[track_caller]
fn assert_refused(error: Error, kind: ErrorKind, word: &str) {
    assert_eq!(error.kind(), kind, "{error:?}");
    assert!(error.to_string().contains(word), "{error} doesn't contain {word:?}");
    assert!(error.has_no_effect() && error.advice().is_some(), "{error:?}");
}

/// Returns the error of an attempt to take a lock whose table is in `directory`.
fn refusal(directory: &Path) -> Error {
    locks(directory).mutex("a").try_acquire().map(drop).unwrap_err()
}

/// Runs one test of this program again, in another process.
pub(crate) fn child(test: &str, role: &str, directory: &Path) -> Child {
    child_through(&["env"], test, role, directory)
}

/// Like [`child`], but starts the process through the command `wrapper`.
pub(crate) fn child_through(wrapper: &[&str], test: &str, role: &str, directory: &Path) -> Child {
    Command::new(wrapper[0])
        .args(&wrapper[1..])
        .arg(std::env::current_exe().unwrap())
        .args(only(test))
        .env(ROLE_ENV_VAR, role)
        .env(DIRECTORY_ENV_VAR, directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .unwrap()
}

/// Returns the role and directory that [`child`] passed to this process, or `None` in the parent.
pub(crate) fn role() -> Option<(String, PathBuf)> {
    Some((std::env::var(ROLE_ENV_VAR).ok()?, std::env::var_os(DIRECTORY_ENV_VAR).unwrap().into()))
}

#[test]
fn windows_options_and_invalid_directory_are_refused() {
    use pilotman_os::Scope;
    for options in [
        OsOptions::new().dotnet_compatible(true),
        OsOptions::new().security("D:(A;;GA;;;AU)"),
        OsOptions::new().scope(Scope::Session),
        OsOptions::new().directory("/a\0b"),
    ] {
        assert_eq!(OsBackend::new(options).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
}

#[test]
fn non_table_file_is_refused_and_unchanged() {
    let directory = tempfile::tempdir().unwrap();
    let path = table_path(directory.path());
    std::fs::write(&path, "gold").unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
    assert_refused(refusal(directory.path()), ErrorKind::Misconfigured, "not a lock table");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "gold");
    // The length alone doesn't make it a table.
    let other = tempfile::tempdir().unwrap();
    drop(locks(other.path()).mutex("a").try_acquire().unwrap());
    let length = std::fs::metadata(table_path(other.path())).unwrap().len();
    std::fs::File::options().write(true).open(&path).unwrap().set_len(length).unwrap();
    assert_refused(refusal(directory.path()), ErrorKind::Misconfigured, "not a lock table");

    std::fs::remove_file(&path).unwrap();
    std::fs::create_dir(&path).unwrap();
    assert_refused(refusal(directory.path()), ErrorKind::Misconfigured, "");
    std::fs::remove_dir(&path).unwrap();
    symlink(table_path(other.path()), &path).unwrap();
    assert_refused(refusal(directory.path()), ErrorKind::Misconfigured, "");
}

#[test]
fn unsafe_directory_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("file");
    std::fs::write(&file, "").unwrap();
    assert_refused(refusal(&file), ErrorKind::Misconfigured, "directory");
    let world_writable = directory.path().join("open");
    std::fs::create_dir(&world_writable).unwrap();
    std::fs::set_permissions(&world_writable, std::fs::Permissions::from_mode(0o777)).unwrap();
    assert_refused(refusal(&world_writable), ErrorKind::Misconfigured, "writable by other users");
    std::fs::set_permissions(&world_writable, std::fs::Permissions::from_mode(0o1777)).unwrap();
    assert!(locks(&world_writable).mutex("a").try_acquire().unwrap().is_some());
    assert_refused(refusal(Path::new("/proc")), ErrorKind::Misconfigured, "");
}

#[test]
fn table_is_private_unless_shared() {
    let directory = tempfile::tempdir().unwrap();
    let private = locks(directory.path());
    let _held = private.mutex("a").try_acquire().unwrap().unwrap();
    assert_eq!(std::fs::metadata(table_path(directory.path())).unwrap().mode() & 0o777, 0o600);
    let sharing = locks_with(OsOptions::new().directory(directory.path()).shared(true));
    assert!(sharing.mutex("a").try_acquire().unwrap().is_some(), "a shared table is separate");
    let shared = directory.path().join("pilotman-os-1-shared");
    assert_eq!(std::fs::metadata(shared).unwrap().mode() & 0o777, 0o666, "the umask doesn't matter");

    let exposed = tempfile::tempdir().unwrap();
    drop(locks(exposed.path()).mutex("a").try_acquire().unwrap());
    std::fs::set_permissions(table_path(exposed.path()), std::fs::Permissions::from_mode(0o660)).unwrap();
    assert_refused(refusal(exposed.path()), ErrorKind::Misconfigured, "accessible to other users");
    if rustix::process::geteuid().is_root() {
        std::fs::set_permissions(table_path(exposed.path()), std::fs::Permissions::from_mode(0o600)).unwrap();
        chown(table_path(exposed.path()), Some(65534), None).unwrap();
        assert_refused(refusal(exposed.path()), ErrorKind::Misconfigured, "another user");
    }
}

#[test]
fn running_out_of_file_descriptors_is_an_error() {
    const TEST: &str = "linux::running_out_of_file_descriptors_is_an_error";
    if let Some((_, directory)) = role() {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let before = getrlimit(Resource::Nofile);
        let used = std::fs::read_dir("/proc/self/fd").unwrap().count() as u64;
        let locks = locks(&directory);
        for limit in std::iter::once(0).chain(used - 2..used + 3) {
            setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..before }).unwrap();
            let answer = locks.mutex("a").try_acquire().map(|guard| guard.is_some());
            setrlimit(Resource::Nofile, before).unwrap();
            match answer {
                Err(error) => assert_refused(error, ErrorKind::Unavailable, "lock table"),
                Ok(granted) => assert!(limit > 0 && granted),
            }
        }
        assert!(locks.mutex("a").try_acquire().unwrap().is_some(), "an attempt works after the limit is raised");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    assert!(child(TEST, "limited", directory.path()).wait().unwrap().success());
    assert!(table_path(directory.path()).exists());
}

#[test]
fn file_size_limit_is_an_error_not_a_signal() {
    const TEST: &str = "linux::file_size_limit_is_an_error_not_a_signal";
    if let Some((_, directory)) = role() {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let before = getrlimit(Resource::Fsize);
        setrlimit(Resource::Fsize, Rlimit { current: Some(60 << 10), ..before }).unwrap();
        let refusal = refusal(&directory);
        setrlimit(Resource::Fsize, before).unwrap();
        assert!(refusal.advice().is_some_and(|advice| advice.contains("ulimit -f")), "{refusal:?}");
        return assert_refused(refusal, ErrorKind::Unavailable, "lock table");
    }
    let directory = tempfile::tempdir().unwrap();
    assert!(child(TEST, "limited", directory.path()).wait().unwrap().success());
}

#[test]
fn odd_names_are_distinct() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let long = "x".repeat(300);
    let held: Vec<_> = [r"a\b", "a_b", &long, &long[1..], "é", "\u{1}"]
        .into_iter()
        .map(|name| locks.mutex(name).try_acquire().unwrap().unwrap_or_else(|| panic!("{name:?} collides")))
        .collect();
    // As in .NET, the `Global\` prefix is added if it is missing, so this is the same lock as `a_b`.
    assert!(locks.mutex(r"Global\a_b").try_acquire().unwrap().is_none());
    let strict = locks_with(OsOptions::new().directory(directory.path()).names(NameRule::Strict));
    assert!(strict.mutex(r"Global\a_b").try_acquire().unwrap().is_some());
    drop(held);
}

#[test]
fn removing_the_table_ends_its_holds_and_a_new_one_is_created() {
    let directory = tempfile::tempdir().unwrap();
    let (one, other) = (locks(directory.path()), locks(directory.path()));
    let (watched, polled) = (one.mutex("a").acquire().unwrap(), one.mutex("b").acquire().unwrap());
    let lost = watched.lost();
    std::fs::remove_file(table_path(directory.path())).unwrap();
    assert_eq!(polled.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
    pollster::block_on(lost);
    assert_eq!(watched.state(), HoldState::Lost);
    // Within a second, all processes find the new table.
    eventually("both use the new table", || {
        let (mine, theirs) = (one.mutex("c").try_acquire().unwrap(), other.mutex("c").try_acquire().unwrap());
        mine.is_some() && theirs.is_none() && table_path(directory.path()).exists()
    });
    assert!(matches!(watched.release().unwrap(), Release::AlreadyLost(_)));
}

#[test]
fn unused_table_of_other_boot_or_namespace_is_reset() {
    use std::os::unix::fs::FileExt;
    const TEST: &str = "linux::unused_table_of_other_boot_or_namespace_is_reset";
    if let Some((_, directory)) = role() {
        assert_refused(refusal(&directory), ErrorKind::Misconfigured, "PID namespace");
        std::fs::write(directory.join("refused"), "").unwrap();
        return;
    }
    // The offsets of the header's `boot` and `pid_namespace` fields.
    for offset in [8, 16] {
        let directory = tempfile::tempdir().unwrap();
        let path = table_path(directory.path());
        let first_locks = locks(directory.path());
        let guard = first_locks.mutex("a").acquire().unwrap();
        std::fs::File::options().write(true).open(&path).unwrap().write_all_at(&[1; 8], offset).unwrap();
        let is_reset = || {
            let mut number = [0; 8];
            std::fs::File::open(&path).unwrap().read_exact_at(&mut number, offset).unwrap();
            number != [1; 8]
        };
        if offset == 16 {
            // The table is in use, so a process of another namespace gets an error.
            assert!(child(TEST, "stranger", directory.path()).wait().unwrap().success());
            assert!(directory.path().join("refused").exists());
        }
        drop(guard);
        drop(first_locks);
        // The lock thread of this process stops using the table a moment later.
        eventually("the table is reset", || {
            locks(directory.path()).mutex("a").try_acquire().is_ok_and(|guard| guard.is_some()) && is_reset()
        });
    }
}

#[test]
fn process_of_other_pid_namespace_is_refused() {
    const TEST: &str = "linux::process_of_other_pid_namespace_is_refused";
    if let Some((_, directory)) = role() {
        assert_refused(refusal(&directory), ErrorKind::Misconfigured, "PID namespace");
        // A table in a separate directory works in this namespace.
        let own = tempfile::tempdir_in(&directory).unwrap();
        assert!(locks(own.path()).mutex("a").try_acquire().unwrap().is_some());
        std::fs::write(directory.join("refused"), "").unwrap();
        return;
    }
    let unshare_command = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--pid", "--fork", "--mount-proc"]).stdin(Stdio::null()).stdout(Stdio::null());
        unshare
    };
    if !unshare_command().arg("true").status().is_ok_and(|status| status.success()) {
        skip("needs root and unshare(1) to create a PID namespace");
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let guard = locks.mutex("a").acquire().unwrap();
    let status = unshare_command()
        .arg(std::env::current_exe().unwrap())
        .args(only(TEST))
        .env(ROLE_ENV_VAR, "stranger")
        .env(DIRECTORY_ENV_VAR, directory.path())
        .status()
        .unwrap();
    assert!(status.success() && directory.path().join("refused").exists(), "{status}");
    assert!(guard.ensure_held().is_ok());
}

#[test]
fn entries_of_dead_processes_are_reused() {
    const TEST: &str = "linux::entries_of_dead_processes_are_reused";
    if let Some((_, directory)) = role() {
        let locks = locks(&directory);
        let held: Vec<_> = (0..500).map(|number| locks.mutex(format!("{number}")).acquire().unwrap()).collect();
        std::fs::write(directory.join("holding"), "").unwrap();
        std::thread::sleep(TIMEOUT * 2);
        drop(held);
    }
    let directory = tempfile::tempdir().unwrap();
    // Each killed holder leaves 500 entries behind.
    for _ in 0..4 {
        let mut holder = child(TEST, "holder", directory.path());
        eventually("the child holds its locks", || directory.path().join("holding").exists());
        holder.kill().unwrap();
        holder.wait().unwrap();
        std::fs::remove_file(directory.path().join("holding")).unwrap();
    }
    let locks = locks(directory.path());
    assert!(locks.mutex("7").try_acquire_for(TIMEOUT).unwrap().is_some());
    assert_eq!(locks.list().unwrap().len(), 0, "no entry is left");
    let findings = locks.diagnose().unwrap();
    assert!(findings[0].what.contains("1 of 2048 processes, 0 of 32768 holds"), "{findings:?}");
}

#[test]
fn full_table_is_an_error_until_a_release() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let unlimited = locks.semaphore("many", u32::MAX);
    let mut held = Vec::new();
    // Use many names, like a program that forgets to release. One name would make one long hash chain.
    let error = loop {
        match locks.mutex(format!("{}", held.len())).try_acquire() {
            Ok(guard) => held.push(guard.unwrap()),
            Err(error) => break error,
        }
    };
    assert_eq!(held.len(), 32_768);
    assert_refused(error, ErrorKind::Unavailable, "is full");
    assert_eq!(unlimited.try_acquire().map(drop).unwrap_err().kind(), ErrorKind::Unavailable);
    held.pop();
    assert!(unlimited.try_acquire().unwrap().is_some());
}

#[test]
fn inspect_and_list_show_holders_and_waiters() {
    let directory = tempfile::tempdir().unwrap();
    let (one, other) = (locks(directory.path()), locks(directory.path()));
    assert_eq!(one.list().unwrap(), []);
    let guard = one.mutex("invoice:42").acquire().unwrap();
    let permits: Vec<_> = (0..3).map(|_| one.semaphore("smtp", 5).acquire().unwrap()).collect();
    let long = "n".repeat(200);
    let _long = one.mutex(&long).acquire().unwrap();
    let waiting = other.mutex("invoice:42");
    let waiter = std::thread::spawn(move || waiting.acquire().map(drop));
    eventually("the waiter is seen", || one.inspect("invoice:42", Primitive::Mutex).unwrap().waiters == Some(1));
    let found = one.inspect("invoice:42", Primitive::Mutex).unwrap();
    let holder = &found.holders[0];
    assert!(holder.owner.starts_with(&format!("pid {} (", std::process::id())), "{holder:?}");
    assert_eq!((holder.token, holder.primitive), (guard.token(), Some("mutex")));
    assert!(holder.since.unwrap().elapsed().unwrap_or_default() < TIMEOUT);
    let list = one.list().unwrap();
    let names: Vec<_> = list.iter().map(|found| (found.name.as_deref(), found.holders.len())).collect();
    assert!(names.contains(&(Some("invoice:42"), 1)) && names.contains(&(Some("smtp"), 3)), "{names:?}");
    assert!(names.contains(&(None, 1)), "a long name is not kept: {names:?}");
    drop(guard);
    waiter.join().unwrap().unwrap();
    drop(permits);
}

#[test]
fn force_release_spares_holders_that_were_not_shown() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let semaphore = locks.semaphore("a", 2);
    let kind = Primitive::Permit(2.try_into().unwrap());
    let (first, shown_and_held) = (semaphore.acquire().unwrap(), semaphore.acquire().unwrap());
    let shown = locks.inspect("a", kind).unwrap().holders;
    first.release().unwrap();
    let second = semaphore.acquire().unwrap();
    assert_eq!(locks.force_release_of("a", kind, &shown).unwrap().len(), 1);
    assert!(shown_and_held.ensure_held().is_err() && second.ensure_held().is_ok());
}

/// Stops a child that waits for the lock `a`. In the middle of an attempt, it would block every use of that lock.
fn stop_between_attempts(child: &Child, locks: &Locks, primitive: Primitive) -> Pid {
    let pid = Pid::from_raw(child.id().try_into().unwrap()).unwrap();
    eventually("the child stops between two attempts", || {
        kill_process(pid, Signal::CONT).unwrap();
        // Let the child finish the attempt in which it was last stopped.
        eventually("the lock is usable", || locks.inspect("a", primitive).is_ok());
        kill_process(pid, Signal::STOP).unwrap();
        assert!(waitpid(Some(pid), WaitOptions::UNTRACED).unwrap().unwrap().1.stopped(), "the child has ended");
        locks.inspect("a", primitive).is_ok()
    });
    pid
}

#[test]
fn stopped_waiter_blocks_nobody() {
    const TEST: &str = "linux::stopped_waiter_blocks_nobody";
    if let Some((_, directory)) = role() {
        let _ = locks(&directory).mutex("a").acquire().unwrap();
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let (one, other) = (locks(directory.path()), locks(directory.path()));
    let guard = one.mutex("a").acquire().unwrap();
    let mut first = child(TEST, "waiter", directory.path());
    let has_waiters = |count| one.inspect("a", Primitive::Mutex).unwrap().waiters == Some(count);
    eventually("the child waits", || has_waiters(1));
    let pid = stop_between_attempts(&first, &one, Primitive::Mutex);
    let waiting = other.mutex("a");
    let second = std::thread::spawn(move || waiting.acquire().map(drop));
    eventually("both wait", || has_waiters(2));
    guard.release().unwrap();
    // The first waiter is notified but can't act. The second waiter's timer finds the free lock.
    second.join().unwrap().unwrap();
    kill_process(pid, Signal::CONT).unwrap();
    assert!(first.wait().unwrap().success());
}

#[test]
fn stopped_writer_blocks_readers_only_briefly() {
    const TEST: &str = "linux::stopped_writer_blocks_readers_only_briefly";
    if let Some((_, directory)) = role() {
        return drop(locks(&directory).rw_lock("a").writer().acquire().unwrap());
    }
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let admits_readers = || locks.rw_lock("a").reader().try_acquire().unwrap().is_some();
    let reading = locks.rw_lock("a").reader().acquire().unwrap();
    let mut writer = child(TEST, "writer", directory.path());
    eventually("the writer keeps readers out", || !admits_readers());
    let pid = stop_between_attempts(&writer, &locks, Primitive::Read);
    reading.release().unwrap();
    let holders = || locks.inspect("a", Primitive::Read).unwrap().holders;
    if !admits_readers() {
        let writer_prefix = format!("pid {} ", writer.id());
        let holders = holders();
        assert!(holders.is_empty() || holders[0].owner.starts_with(&writer_prefix), "{holders:?}");
    }
    eventually("the writer loses its turn", admits_readers);
    assert_eq!(holders(), [], "nobody keeps readers out");
    kill_process(pid, Signal::CONT).unwrap();
    assert!(writer.wait().unwrap().success(), "the writer gets its turn when it continues");
}

#[test]
fn exec_ends_the_holds_of_a_process() {
    const TEST: &str = "linux::exec_ends_the_holds_of_a_process";
    if let Some((_, directory)) = role() {
        use std::os::unix::process::CommandExt;
        std::mem::forget(locks(&directory).mutex("a").acquire().unwrap());
        std::fs::write(directory.join("holding"), "").unwrap();
        panic!("{}", Command::new("sleep").arg("100").exec());
    }
    let directory = tempfile::tempdir().unwrap();
    let mut holder = child(TEST, "holder", directory.path());
    eventually("the child holds its locks", || directory.path().join("holding").exists());
    let guard = locks(directory.path()).mutex("a").try_acquire_for(TIMEOUT).unwrap();
    assert!(guard.is_some());
    assert!(holder.try_wait().unwrap().is_none(), "the other program still runs");
    holder.kill().unwrap();
    holder.wait().unwrap();
}

#[test]
fn forked_child_has_its_own_locks() {
    const TEST: &str = "linux::forked_child_has_its_own_locks";
    if let Some((_, directory)) = role() {
        let parent = locks(&directory);
        let guard = parent.mutex("a").acquire().unwrap();
        // SAFETY: this process has threads, but none of them is in the middle of an operation, so the child can
        // continue.
        #[allow(unsafe_code)]
        let child_pid = unsafe { libc::fork() };
        if child_pid == 0 {
            let passed = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
                // The parent's `Locks` value doesn't work in the child.
                let refused = parent.mutex("b").try_acquire().map(drop).unwrap_err().kind() == ErrorKind::Closed;
                drop(guard);
                let own = locks(&directory);
                let taken = own.mutex("b").try_acquire().unwrap();
                let is_still_held_by_parent = own.mutex("a").try_acquire().unwrap().is_none();
                std::mem::forget(taken);
                refused && is_still_held_by_parent && locks(&directory).mutex("b").try_acquire().unwrap().is_none()
            }));
            let passed = passed.unwrap_or(false);
            // SAFETY: ends the child at once, without the exit handlers of the parent.
            #[allow(unsafe_code)]
            unsafe {
                libc::_exit(if passed { 7 } else { 1 })
            }
        }
        let mut status = 0;
        // SAFETY: waits for the child of the fork above.
        #[allow(unsafe_code)]
        let ended_pid = unsafe { libc::waitpid(child_pid, &raw mut status, 0) };
        assert!(ended_pid == child_pid && libc::WIFEXITED(status) && libc::WEXITSTATUS(status) == 7, "{status}");
        assert!(parent.mutex("a").try_acquire().unwrap().is_none(), "the child released nothing");
        assert!(parent.mutex("b").try_acquire_for(TIMEOUT).unwrap().is_some(), "the locks of the child ended with it");
        guard.release().unwrap();
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let mut forking = child(TEST, "parent", directory.path());
    let start = Instant::now();
    let status = loop {
        if let Some(status) = forking.try_wait().unwrap() {
            break status;
        }
        if start.elapsed() > TIMEOUT {
            forking.kill().unwrap();
            panic!("parent or child hangs");
        }
        std::thread::sleep(Duration::from_millis(5));
    };
    assert!(status.success());
}

/// A holder may exit as soon as its hold is broken, so a description made after the break could differ, or be missing.
#[test]
fn force_release_returns_the_holders_as_they_were_shown() {
    let directory = tempfile::tempdir().unwrap();
    let locks = locks(directory.path());
    let _guard = locks.mutex("a").acquire().unwrap();
    let mut shown = locks.inspect("a", Primitive::Mutex).unwrap().holders;
    shown[0].owner = "the description before the break".into();
    assert_eq!(locks.force_release_of("a", Primitive::Mutex, &shown).unwrap(), shown);
}

#[test]
fn waiter_is_not_granted_a_lock_in_a_removed_table() {
    let directory = tempfile::tempdir().unwrap();
    let (one, other) = (locks(directory.path()), locks(directory.path()));
    let guard = one.mutex("a").acquire().unwrap();
    let waiter = std::thread::spawn(move || other.mutex("a").acquire().unwrap().ensure_held());
    eventually("the other waits", || one.inspect("a", Primitive::Mutex).unwrap().waiters == Some(1));
    std::fs::remove_file(table_path(directory.path())).unwrap();
    guard.release().unwrap();
    waiter.join().unwrap().unwrap();
}

#[test]
fn relative_directory_is_refused_with_the_path_that_keeps_its_locks() {
    for directory in ["locks", "~/locks"] {
        let error = OsBackend::new(OsOptions::new().directory(directory)).unwrap_err();
        let absolute = std::env::current_dir().unwrap().join(directory);
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        assert!(error.advice().unwrap().ends_with(absolute.to_str().unwrap()), "{error}");
    }
}
