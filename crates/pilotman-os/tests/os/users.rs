//! Tests a table shared by two users. Needs root.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use pilotman_core::blocking::Locks;
use pilotman_os::{OsBackend, OsOptions};
use pilotman_testkit::harness::{only, skip};

const TIMEOUT: Duration = Duration::from_secs(30);
const ROLE: &str = "PILOTMAN_OS_TEST_ROLE";
const USER: &str = "PILOTMAN_OS_TEST_USER";
const DIRECTORY: &str = "PILOTMAN_OS_TEST_DIRECTORY";
/// The prefix of the lines in which a child process reports to the test.
const MESSAGE_PREFIX: &str = "to the test: ";

const FIRST_USER: u32 = 65_534;
const SECOND_USER: u32 = 54_321;

fn locks(directory: &Path, shared: bool) -> Locks {
    let options = OsOptions::new().directory(directory).shared(shared);
    Locks::from(pilotman_core::Locks::builder_shared(Arc::new(OsBackend::new(options).unwrap())).build())
}

/// Returns whether this process can become two other users.
fn can_switch_users() -> bool {
    // Being root is not enough: in a user namespace, the other user ids might not be mapped.
    let can_become =
        |user: &u32| Command::new("true").uid(*user).gid(*user).status().is_ok_and(|status| status.success());
    let can_switch = rustix::process::geteuid().is_root() && [FIRST_USER, SECOND_USER].iter().all(can_become);
    if !can_switch {
        skip("needs root to become two other users");
    }
    can_switch
}

/// Returns a directory in which any user can create files, as in `/tmp`. It is in `/dev/shm`, because other users
/// might have no access to this user's temporary directory.
fn world_writable_directory() -> tempfile::TempDir {
    let directory = tempfile::tempdir_in("/dev/shm").unwrap();
    set_mode(directory.path(), 0o1777);
    directory
}

fn set_mode(path: &Path, mode: u32) {
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode)).unwrap();
}

/// A process of another user. It performs one role and prints the result.
struct UserProcess {
    child: Child,
    stdin: ChildStdin,
    stdout: BufReader<ChildStdout>,
}

impl UserProcess {
    fn start(test: &str, role: &str, user: u32, directory: &Path) -> Self {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(only(test))
            .env(ROLE, role)
            .env(USER, user.to_string())
            .env(DIRECTORY, directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (stdin, stdout) = (child.stdin.take().unwrap(), BufReader::new(child.stdout.take().unwrap()));
        Self { child, stdin, stdout }
    }

    /// Returns the process's next message.
    fn next_message(&mut self) -> String {
        loop {
            let mut line = String::new();
            assert_ne!(self.stdout.read_line(&mut line).unwrap(), 0, "the process ended without a message");
            if let Some((_, message)) = line.trim_end().split_once(MESSAGE_PREFIX) {
                return message.to_owned();
            }
        }
    }

    /// Tells a holder to release.
    fn release(&mut self) {
        self.stdin.write_all(b"\n").unwrap();
    }
}

impl Drop for UserProcess {
    fn drop(&mut self) {
        // The child may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs a role as this user, and returns its first message.
fn run_role(test: &str, role: &str, user: u32, directory: &Path) -> String {
    UserProcess::start(test, role, user, directory).next_message()
}

fn token(message: &str) -> u64 {
    message.strip_prefix("taken, token ").unwrap_or_else(|| panic!("{message}")).parse().unwrap()
}

/// In a child process, switches user and performs the assigned role. Returns whether this process is such a child.
fn perform_role() -> bool {
    let Ok(role) = std::env::var(ROLE) else { return false };
    let directory = PathBuf::from(std::env::var_os(DIRECTORY).unwrap());
    become_user(std::env::var(USER).unwrap().parse().unwrap());
    if role == "try with umask 777" {
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o777));
    }
    let client = locks(&directory, role != "private");
    let mutex = client.mutex("a");
    let guard = match role.as_str() {
        "wait" => {
            println!("{MESSAGE_PREFIX}waits");
            mutex.try_acquire_for(TIMEOUT)
        }
        _ => mutex.try_acquire(),
    };
    match guard {
        Ok(Some(guard)) => {
            println!("{MESSAGE_PREFIX}taken, token {}", guard.token().unwrap());
            if role == "hold" {
                // Hold the lock until the test sends a line or ends.
                std::io::stdin().read_line(&mut String::new()).unwrap();
                guard.release().unwrap();
                println!("{MESSAGE_PREFIX}released");
            }
        }
        Ok(None) => println!("{MESSAGE_PREFIX}contended"),
        Err(error) => println!("{MESSAGE_PREFIX}{:?}: {error} ({})", error.kind(), error.advice().unwrap_or_default()),
    }
    true
}

/// Switches to the user permanently, and sets a umask that denies all other users access.
fn become_user(user: u32) {
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    // SAFETY: plain system calls, which the C library applies to all threads.
    #[allow(unsafe_code)]
    let failed = unsafe {
        libc::setgroups(0, std::ptr::null()) | libc::setresgid(user, user, user) | libc::setresuid(user, user, user)
    };
    assert_eq!(failed, 0, "{}", std::io::Error::last_os_error());
}

#[test]
fn users_exclude_each_other_in_new_shared_directory() {
    const TEST: &str = "users::users_exclude_each_other_in_new_shared_directory";
    if perform_role() || !can_switch_users() {
        return;
    }
    let top = world_writable_directory();
    let directory = top.path().join("above/locks");
    let mut holder = UserProcess::start(TEST, "hold", FIRST_USER, &directory);
    let first = token(&holder.next_message());
    // All users have access, despite the first user's umask of 077.
    let modes = [&directory, &top.path().join("above")].map(|path| {
        let stat = std::fs::metadata(path).unwrap();
        assert_eq!(stat.uid(), FIRST_USER);
        stat.mode() & 0o7777
    });
    assert_eq!(modes, [0o1777, 0o755]);
    let entries: Vec<_> = std::fs::read_dir(top.path().join("above")).unwrap().collect();
    assert_eq!(entries.len(), 1, "{entries:?}");

    assert_eq!(run_role(TEST, "try", SECOND_USER, &directory), "contended");
    assert!(run_role(TEST, "private", SECOND_USER, &directory).contains("belongs to another user"));
    let mut waiter = UserProcess::start(TEST, "wait", SECOND_USER, &directory);
    assert_eq!(waiter.next_message(), "waits");
    let observer = locks(&directory, true);
    let holders = observer.inspect("a", pilotman_core::Primitive::Mutex).unwrap().holders;
    assert!(holders.len() == 1 && holders[0].owner.ends_with(&format!("user {FIRST_USER}")), "{holders:?}");
    holder.release();
    assert_eq!(holder.next_message(), "released");
    let second = token(&waiter.next_message());
    assert!(second > first);
    drop(waiter);

    // A waiter also notices when a holder that runs as another user dies.
    let mut holder = UserProcess::start(TEST, "hold", SECOND_USER, &directory);
    let third = token(&holder.next_message());
    let mut waiter = UserProcess::start(TEST, "wait", FIRST_USER, &directory);
    assert_eq!(waiter.next_message(), "waits");
    holder.child.kill().unwrap();
    assert!(token(&waiter.next_message()) > third);
}

#[test]
fn shared_directory_is_created_with_a_umask_that_excludes_its_owner() {
    const TEST: &str = "users::shared_directory_is_created_with_a_umask_that_excludes_its_owner";
    if perform_role() || !can_switch_users() {
        return;
    }
    let top = world_writable_directory();
    let directory = top.path().join("above/locks");
    let first = token(&run_role(TEST, "try with umask 777", FIRST_USER, &directory));
    assert_eq!(std::fs::metadata(&directory).unwrap().mode() & 0o7777, 0o1777);
    assert!(token(&run_role(TEST, "try", SECOND_USER, &directory)) > first);
}

#[test]
fn table_of_other_user_works_after_reboot() {
    const TEST: &str = "users::table_of_other_user_works_after_reboot";
    if perform_role() || !can_switch_users() {
        return;
    }
    let top = world_writable_directory();
    let before = token(&run_role(TEST, "try", FIRST_USER, top.path()));
    let table = top.path().join("pilotman-os-1-shared");
    let file = std::fs::File::options().write(true).open(&table).unwrap();
    // Simulate a reboot by changing the header's boot id, at offset 8. The second user can't remove the table, and so
    // must reset it.
    file.write_all_at(&[1; 8], 8).unwrap();
    // Set the table's last token, at offset 64, higher than a token derived from the current time would be.
    let before = before + 1_000_000_000_000;
    file.write_all_at(&before.to_le_bytes(), 64).unwrap();
    let mut holder = UserProcess::start(TEST, "hold", SECOND_USER, top.path());
    assert!(token(&holder.next_message()) > before);
    assert_eq!(run_role(TEST, "try", FIRST_USER, top.path()), "contended");
    assert_eq!(std::fs::metadata(&table).unwrap().uid(), FIRST_USER, "the file must not be replaced");
    holder.release();
    assert_eq!(holder.next_message(), "released");
    assert!(token(&run_role(TEST, "try", FIRST_USER, top.path())) > before);
}

#[test]
fn directory_without_access_is_an_error_with_advice() {
    const TEST: &str = "users::directory_without_access_is_an_error_with_advice";
    if perform_role() || !can_switch_users() {
        return;
    }
    let top = world_writable_directory();
    let directory = top.path().join("mine");
    std::fs::create_dir(&directory).unwrap();
    set_mode(&directory, 0o755);
    chown(&directory, Some(FIRST_USER), None).unwrap();
    let refused = run_role(TEST, "try", SECOND_USER, &directory);
    assert!(refused.starts_with("Misconfigured") && refused.contains("chmod 1777"), "{refused}");
    // Once the table exists, all users can use it.
    let first = token(&run_role(TEST, "try", FIRST_USER, &directory));
    assert!(token(&run_role(TEST, "try", SECOND_USER, &directory)) > first);
    // A table without access for others is refused.
    set_mode(&directory.join("pilotman-os-1-shared"), 0o600);
    let refused = run_role(TEST, "try", SECOND_USER, &directory);
    assert!(refused.starts_with("Misconfigured") && refused.contains("chmod 666"), "{refused}");
}
