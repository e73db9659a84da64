//! Tests files and directories that are unsafe or of the wrong type.

use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::sync::Arc;

use crate::common::listing;
use crate::common::*;
use pilotman_core::backend::{Backend, Diagnose};
use pilotman_core::{ErrorKind, Primitive};
use pilotman_file::{FileBackend, FileOptions};

const MUTEX: Primitive = Primitive::Mutex;
const NOBODY: u32 = 65534;

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

fn path_of(lock: &Lock) -> std::path::PathBuf {
    lock.backend.physical_name(&lock.spec.target).unwrap().into()
}

fn assert_refused(lock: &Lock, expected_text: &str) {
    let error = lock.refusal();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains(expected_text), "{error}");
    assert!(error.has_no_effect() && error.advice().is_some(), "{error}");
}

#[test]
fn regular_file_is_refused_as_lock_directory() {
    let file = tempfile::NamedTempFile::new().unwrap();
    assert_refused(&lock(file.path(), "a", MUTEX), "is a file");
    assert_refused(&lock(&file.path().join("below"), "a", MUTEX), "is a file");
    let backend = backend(file.path());
    assert_eq!(pollster::block_on(backend.check()).unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(listing(&*backend).unwrap_err().kind(), ErrorKind::Misconfigured);
}

#[test]
fn directory_without_write_permission_is_refused() {
    const TEST: &str = "refusals::directory_without_write_permission_is_refused";
    if role().is_some() {
        let error = lock(&child_directory(), "a", MUTEX).refusal();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("write"), "{error}");
        let error = lock(&child_directory().join("below"), "a", MUTEX).refusal();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        return;
    }
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let directory = root.path().join("locks");
    std::fs::create_dir(&directory).unwrap();
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o555)).unwrap();
    let mut command = child(TEST, "reader", &directory);
    if is_root() {
        // Root can write everywhere, so another user has to try. That user must be able to read the test program.
        let copy = root.path().join("test");
        std::fs::copy(std::env::current_exe().unwrap(), &copy).unwrap();
        let mut other = std::process::Command::new(copy);
        other.args(command.get_args()).envs(command.get_envs().filter_map(|(key, value)| Some((key, value?))));
        other.current_dir("/").uid(NOBODY).gid(NOBODY);
        command = other;
    }
    assert_succeeds(command.spawn().unwrap());
}

#[test]
fn directory_that_others_can_write_is_refused() {
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o1777)).unwrap();
    assert_refused(&lock(root.path(), "a", MUTEX), "writable by other users");
    let message = lock(root.path(), "a", MUTEX).refusal().to_string();
    assert!(!message.contains("chmod"), "a directory such as /tmp must stay writable: {message}");
    let shared_backend = Arc::new(FileBackend::new(FileOptions::new(root.path()).shared(true)).unwrap());
    assert!(lock_of(&shared_backend, "a", MUTEX).is_free());
    assert!(lock_of(&shared_backend, "a", Primitive::Write).is_free());
    assert!(lock_of(&shared_backend, "a", permits(2)).is_free());
    // The subdirectories that the backend creates in a shared directory are world-writable too.
    let permit_directory = Path::new(&shared_backend.physical_name(&target("a", permits(2))).unwrap()).to_owned();
    assert_eq!(std::fs::metadata(permit_directory).unwrap().permissions().mode() & 0o7777, 0o1777);
}

#[test]
fn directory_fifo_and_socket_are_refused_as_lock_files() {
    let directory = tempfile::tempdir().unwrap();
    let lock = |name| lock(directory.path(), name, MUTEX);
    std::fs::create_dir(path_of(&lock("directory"))).unwrap();
    assert_refused(&lock("directory"), "directory");
    // Apple's systems don't support `mknodat`.
    #[cfg(not(target_vendor = "apple"))]
    {
        let fifo = path_of(&lock("fifo"));
        rustix::fs::mknodat(rustix::fs::CWD, &fifo, rustix::fs::FileType::Fifo, 0o600.into(), 0).unwrap();
        assert_refused(&lock("fifo"), "not a regular file");
    }
    // On macOS, `bind` accepts only 104 bytes, and a lock file's name is long.
    let socket = directory.path().join("s");
    let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
    std::fs::rename(socket, path_of(&lock("socket"))).unwrap();
    assert_refused(&lock("socket"), "not a regular file, so it can't be a lock file");
}

#[test]
fn symbolic_links_are_refused() {
    let directory = tempfile::tempdir().unwrap();
    let link_target = directory.path().join("value");
    for primitive in [MUTEX, Primitive::Read, Primitive::Write, permits(1)] {
        let lock = lock(directory.path(), "a", primitive);
        let path = if matches!(primitive, Primitive::Permit(_)) {
            std::fs::create_dir_all(path_of(&lock)).unwrap();
            std::fs::set_permissions(path_of(&lock), std::fs::Permissions::from_mode(0o700)).unwrap();
            path_of(&lock).join("0")
        } else {
            path_of(&lock)
        };
        // Following a dangling link would create the file that it names.
        symlink(&link_target, &path).unwrap();
        assert_refused(&lock, "symbolic link");
        assert!(!link_target.exists());
        std::fs::write(&link_target, "gold").unwrap();
        assert_refused(&lock, "symbolic link");
        assert_eq!(std::fs::read_to_string(&link_target).unwrap(), "gold");
        std::fs::remove_file(&path).unwrap();
        std::fs::remove_file(&link_target).unwrap();
    }
    for (primitive, suffix) in [(MUTEX, ".token"), (Primitive::Read, ".token"), (permits(1), ".token")] {
        let lock = fenced(directory.path(), "b", primitive);
        symlink(&link_target, format!("{}{suffix}", path_of(&lock).display())).unwrap();
        assert_refused(&lock, "symbolic link");
        assert!(!link_target.exists());
    }
}

#[test]
fn file_of_another_user_is_refused() {
    if pilotman_testkit::harness::skip_unless_root() {
        // Only root can give a file to another user. The unit tests in `directory.rs` cover the ownership check.
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let foreign = lock(directory.path(), "a", MUTEX);
    std::fs::write(path_of(&foreign), "").unwrap();
    chown(path_of(&foreign), Some(NOBODY), None).unwrap();
    assert_refused(&foreign, "another user");
    let shared_backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).shared(true)).unwrap());
    assert!(lock_of(&shared_backend, "a", MUTEX).is_free());
    chown(directory.path(), Some(NOBODY), None).unwrap();
    assert_refused(&lock(directory.path(), "b", MUTEX), "another user");
}

#[test]
fn invalid_options_are_refused() {
    assert_eq!(FileBackend::new(FileOptions::new("")).unwrap_err().kind(), ErrorKind::Misconfigured);
    assert_eq!(FileBackend::new(FileOptions::new("/a\0b")).unwrap_err().kind(), ErrorKind::Misconfigured);
    let relative = FileBackend::new(FileOptions::new("locks/./")).unwrap();
    assert_eq!(relative.options().directory, std::env::current_dir().unwrap().join("locks"));
}

#[test]
fn check_leaves_no_files() {
    let root = tempfile::tempdir().unwrap();
    let directory = root.path().join("locks");
    pollster::block_on(backend(&directory).check()).unwrap();
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 0);
}

#[cfg(feature = "url")]
#[test]
fn relative_fallback_in_a_url_is_refused() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    let open = |fallback: &str| pilotman_file::URL_FORMAT.open(&format!("file://{path}/locks?fallback={fallback}"));
    for relative in ["fb", "./fb", "~/fb"] {
        let error = open(relative).unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("absolute"), "{error}");
    }
    open(&format!("{path}/fb")).unwrap();
}

#[test]
fn doctor_reports_a_link_to_a_missing_directory() {
    let root = tempfile::tempdir().unwrap();
    let link = root.path().join("link");
    symlink(root.path().join("missing"), &link).unwrap();
    for directory in [link.join("locks"), link] {
        assert_refused(&lock(&directory, "a", MUTEX), "link to a missing directory");
        let error = pollster::block_on(backend(&directory).diagnose()).unwrap_err();
        assert!(error.to_string().contains("link to a missing directory"), "{error}");
    }
}

#[test]
fn exact_names_work_in_a_directory_whose_path_has_two_dots() {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join("bin")).unwrap();
    let exact = |directory: &str, name| {
        let options = FileOptions::new(root.path().join(directory)).names(pilotman_core::NameRule::Exact);
        lock_of(&Arc::new(FileBackend::new(options).unwrap()), name, MUTEX)
    };
    let holder = exact("bin/../locks", "a");
    let _held = holder.take();
    assert!(!exact("locks", "a").is_free());
}
