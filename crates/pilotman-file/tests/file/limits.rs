//! Tests resource limits, temp directory cleaners, and multi-user permissions.

use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use crate::common::listing;
use crate::common::*;
use pilotman_core::backend::{Backend, Diagnose, ForceRelease, Inspect};
use pilotman_core::{ErrorKind, NameRule, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pilotman_testkit::harness::skip_unless_root;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

const MUTEX: Primitive = Primitive::Mutex;
const NOBODY: u32 = 65534;

fn shared_backend(directory: &Path) -> Arc<FileBackend> {
    Arc::new(FileBackend::new(FileOptions::new(directory).shared(true).record_holder(true)).unwrap())
}

fn path_of(lock: &Lock) -> PathBuf {
    lock.backend.physical_name(&lock.spec.target).unwrap().into()
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files_below(&path) } else { vec![path] }).collect()
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn all_files_have_the_sticky_bit() {
    let directory = tempfile::tempdir().unwrap();
    let backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).record_holder(true)).unwrap());
    let mut options = pilotman_core::LockOptions::default();
    options.token = true;
    for primitive in [MUTEX, Primitive::Read, Primitive::Write, permits(2)] {
        assert!(lock_with(&backend, "a", primitive, options.clone()).is_free());
    }
    let is_sticky = |path: &PathBuf| std::fs::metadata(path).unwrap().mode() & 0o1000 != 0;
    let files = files_below(directory.path());
    assert!(files.len() > 8, "{files:?}");
    for file in &files {
        assert!(is_sticky(file), "{}", file.display());
        // Simulate an older version, which didn't set the sticky bit.
        std::fs::set_permissions(file, std::fs::Permissions::from_mode(0o600)).unwrap();
    }
    assert!(fenced(directory.path(), "a", MUTEX).is_free());
    let path = path_of(&lock(directory.path(), "a", MUTEX));
    assert!(is_sticky(&path) && is_sticky(&path.with_extension("lock.token")));
}

#[test]
fn file_size_limit_causes_an_error_not_a_signal() {
    const TEST: &str = "limits::file_size_limit_causes_an_error_not_a_signal";
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        return assert_succeeds(child(TEST, "limited", directory.path()).spawn().unwrap());
    }
    let directory = child_directory();
    let before = getrlimit(Resource::Fsize);
    // A token counter needs 21 bytes, so only the last limit leaves room for it.
    for limit in [0, 10, 60 << 10] {
        setrlimit(Resource::Fsize, Rlimit { current: Some(limit), ..before }).unwrap();
        assert!(lock(&directory, "a", MUTEX).is_free(), "a lock without a token needs no space");
        let token = fenced(&directory, &limit.to_string(), MUTEX).try_acquire().map(|held| held.unwrap().token);
        let fence = pilotman_core::Fence::new("a", "file/mutex", 1).unwrap();
        let written = pilotman_file::fence::write(directory.join("data"), &fence, "12345");
        setrlimit(Resource::Fsize, before).unwrap();
        assert_eq!(written.is_ok(), limit > 10, "{written:?}");
        match token {
            Ok(token) => assert!(limit > 21 && token.is_some()),
            Err(error) => {
                assert!(limit < 21 && error.kind() == ErrorKind::Unavailable, "{error}");
                assert!(error.advice().unwrap().contains("ulimit -f"), "{error:?}");
            }
        }
    }
}

#[test]
fn process_without_free_descriptors_gets_errors() {
    const TEST: &str = "limits::process_without_free_descriptors_gets_errors";
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        return assert_succeeds(child(TEST, "limited", directory.path()).spawn().unwrap());
    }
    let directory = child_directory();
    let before = getrlimit(Resource::Nofile);
    let used = std::fs::read_dir("/dev/fd").unwrap().count() as u64;
    for spare_descriptors in 0..8 {
        setrlimit(Resource::Nofile, Rlimit { current: Some(used + spare_descriptors), ..before }).unwrap();
        for primitive in [MUTEX, Primitive::Read, Primitive::Write, permits(2)] {
            let lock = fenced(&directory, "a", primitive);
            match lock.try_acquire() {
                Ok(held) => _ = lock.release(&held.expect("the lock should be free")),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
            }
            // These may fail, but must not panic.
            drop(pollster::block_on(lock.backend.inspect(&lock.spec.target)));
            drop(pollster::block_on(lock.backend.diagnose()));
        }
    }
    setrlimit(Resource::Nofile, before).unwrap();
    assert!(lock(&directory, "a", MUTEX).is_free());
}

/// Starts a test from this test binary as the user `nobody`.
fn as_nobody(test: &str, role: &str, directory: &Path) -> std::process::Child {
    let command = child(test, role, directory);
    // The other user must be able to read the test program.
    let copy = directory.parent().unwrap().join("test");
    if !copy.exists() {
        std::fs::copy(std::env::current_exe().unwrap(), &copy).unwrap();
    }
    let mut other = Command::new(copy);
    other.args(command.get_args()).envs(command.get_envs().filter_map(|(key, value)| Some((key, value?))));
    other.current_dir("/").uid(NOBODY).gid(NOBODY).spawn().unwrap()
}

#[test]
fn users_share_locks_with_any_umask() {
    const TEST: &str = "limits::users_share_locks_with_any_umask";
    let primitives = [MUTEX, Primitive::Write, Primitive::Read, permits(2)];
    let mut options = pilotman_core::LockOptions::default();
    options.token = true;
    let use_all = |directory: &Path, min_token: u64| {
        let backend = shared_backend(directory);
        for primitive in primitives {
            let lock = lock_with(&backend, "a", primitive, options.clone());
            let held = lock.take();
            assert!(held.token >= Some(min_token), "{primitive}: {:?}", held.token);
            lock.release(&held);
        }
        assert_eq!(listing(&*backend).unwrap().len(), 1);
    };
    match role().as_deref() {
        Some("first") => {
            rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
            return use_all(&child_directory(), 1);
        }
        Some(_) => return use_all(&child_directory(), 2),
        None => {}
    }
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let directory = root.path().join("on the way/locks");
    assert_succeeds(child(TEST, "first", &directory).spawn().unwrap());
    if rustix::process::geteuid().is_root() {
        std::fs::copy(std::env::current_exe().unwrap(), root.path().join("on the way/test")).unwrap();
        assert_succeeds(as_nobody(TEST, "second", &directory));
    }
}

#[test]
fn inaccessible_file_is_reported_or_skipped() {
    const TEST: &str = "limits::inaccessible_file_is_reported_or_skipped";
    if role().is_some() {
        let backend = shared_backend(&child_directory());
        let error = lock_of(&backend, "closed", MUTEX).refusal();
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        assert!(error.to_string().contains("user 0 and has mode 600"), "{error}");
        let mut options = pilotman_core::LockOptions::default();
        options.token = true;
        let error = lock_with(&backend, "counted", MUTEX, options).refusal();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("mode 644"), "{error}");
        let permits = lock_of(&backend, "half", permits(2));
        for _ in 0..20 {
            assert!(permits.is_free(), "the other permit is free");
        }
        assert_eq!(listing(&*backend).unwrap().len(), 2);
        return;
    }
    if skip_unless_root() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let directory = root.path().join("locks");
    let backend = shared_backend(&directory);
    let set_mode = |path: PathBuf, mode| std::fs::set_permissions(path, PermissionsExt::from_mode(mode)).unwrap();
    let inaccessible = lock_of(&backend, "closed", MUTEX);
    assert!(inaccessible.is_free());
    set_mode(path_of(&inaccessible), 0o600);
    let mut options = pilotman_core::LockOptions::default();
    options.token = true;
    let with_token = lock_with(&backend, "counted", MUTEX, options);
    assert!(with_token.is_free());
    set_mode(format!("{}.token", path_of(&with_token).display()).into(), 0o644);
    let half_accessible = lock_of(&backend, "half", permits(2));
    let held = (half_accessible.take(), half_accessible.take());
    half_accessible.release(&held.0);
    half_accessible.release(&held.1);
    set_mode(path_of(&half_accessible).join("0"), 0o600);
    assert_succeeds(as_nobody(TEST, "other", &directory));
}

#[test]
fn executable_can_be_its_own_lock_file() {
    let directory = tempfile::tempdir().unwrap();
    let program = directory.path().join("job");
    // If this process wrote the file, a child of another test could inherit it while it is open for writing.
    assert_succeeds(Command::new("cp").arg("/bin/sleep").arg(&program).spawn().unwrap());
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let exact = FileOptions::new(directory.path()).names(NameRule::Exact);
    let lock = lock_of(&Arc::new(FileBackend::new(exact).unwrap()), "job", MUTEX);
    let held = lock.take();
    // The system refuses to start a program that is open for writing.
    let mut running = Command::new(&program).arg("60").spawn().expect("can't start a locked program");
    lock.release(&held);
    let other = self::lock_of(&lock.backend, "job", MUTEX);
    assert!(other.is_free(), "can't lock a running program");
    running.kill().unwrap();
    running.wait().unwrap();
    assert_eq!(std::fs::metadata(&program).unwrap().mode() & 0o7777, 0o755, "the mode of a user's file changed");
}

#[test]
fn parents_of_a_private_directory_are_private() {
    let root = tempfile::tempdir().unwrap();
    assert!(lock(&root.path().join("a/b/c"), "a", MUTEX).is_free());
    for path in ["a", "a/b", "a/b/c"] {
        assert_eq!(std::fs::metadata(root.path().join(path)).unwrap().mode() & 0o7777, 0o700, "{path}");
    }
}

#[test]
fn unusable_permit_file_beyond_the_permit_count_is_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock(directory.path(), "a", permits(1));
    assert!(lock.is_free());
    std::fs::create_dir(path_of(&lock).join("5")).unwrap();
    assert!(lock.is_free());
}

#[test]
fn holders_in_fallback_directory_are_not_missed_when_descriptors_run_out() {
    const TEST: &str = "limits::holders_in_fallback_directory_are_not_missed_when_descriptors_run_out";
    if role().is_none() {
        let directory = tempfile::tempdir().unwrap();
        return assert_succeeds(child(TEST, "limited", directory.path()).spawn().unwrap());
    }
    let (main, fallback) = (child_directory().join("main"), child_directory().join("fallback"));
    let both = FileBackend::new(FileOptions::new(main)).unwrap().with_fallback(&fallback).unwrap();
    let mutex = pilotman_core::Locks::new(both).mutex("a");
    // The lock file in the main directory stays open.
    pollster::block_on(async { mutex.acquire().await?.release().await }).unwrap();
    let (other, permit) = (lock(&fallback, "a", MUTEX), lock(&fallback, "b", permits(1)));
    let _held = (other.take(), permit.take());
    let before = getrlimit(Resource::Nofile);
    for limit in 0..32 {
        setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..before }).unwrap();
        assert!(!matches!(pollster::block_on(mutex.try_acquire()), Ok(Some(_))), "two holders at {limit}");
        if let Ok(list) = listing(&*permit.backend) {
            assert_eq!(list.iter().flat_map(|lock| &lock.holders).count(), 2, "at {limit}");
        }
    }
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn directories_of_unused_locks_keep_no_descriptors_or_mappings() {
    let directory = tempfile::tempdir().unwrap();
    let backend = Arc::new(FileBackend::new(FileOptions::new(directory.path()).names(NameRule::Exact)).unwrap());
    for tenant in 0..20 {
        assert!(lock_of(&backend, &format!("{tenant}/lock"), MUTEX).is_free());
    }
    let root = directory.path().canonicalize().unwrap();
    let mapped = std::fs::read_to_string("/proc/self/maps").unwrap().matches(root.to_str().unwrap()).count();
    let open = std::fs::read_dir("/proc/self/fd").unwrap().filter_map(|fd| fd.ok()?.path().read_link().ok());
    let kept = mapped + open.filter(|path| path.starts_with(&root)).count();
    assert!(kept <= 1, "{kept}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[test]
fn holder_that_proc_hides_is_not_shown_as_ended() {
    use rustix::process::{Gid, Uid};
    const TEST: &str = "limits::holder_that_proc_hides_is_not_shown_as_ended";
    if role().is_some() {
        let (user, group) = (Uid::from_raw(NOBODY), Gid::from_raw(NOBODY));
        rustix::thread::set_thread_groups(&[]).unwrap();
        rustix::thread::set_thread_res_gid(group, group, group).unwrap();
        rustix::thread::set_thread_res_uid(user, user, user).unwrap();
        let found = pollster::block_on(shared_backend(&child_directory()).inspect(&target("a", Primitive::Read)));
        let holders = found.unwrap().holders;
        return assert!(holders.len() == 1 && holders[0].owner.ends_with("(unknown)"), "{holders:?}");
    }
    let with_hidepid = || {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", "mount -t proc -o hidepid=2 proc /proc && exec \"$@\"", "sh"]);
        unshare
    };
    if !with_hidepid().arg("true").status().is_ok_and(|status| status.success()) {
        return pilotman_testkit::harness::skip("needs root and unshare(1) to mount /proc");
    }
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let directory = root.path().join("locks");
    let _held = lock_of(&shared_backend(&directory), "a", Primitive::Read).take();
    let test = child(TEST, "stranger", &directory);
    let variables = test.get_envs().filter_map(|(key, value)| Some((key, value?)));
    assert_succeeds(with_hidepid().arg(test.get_program()).args(test.get_args()).envs(variables).spawn().unwrap());
}

#[test]
fn doctor_reports_a_fallback_directory_in_which_locks_fail() {
    const TEST: &str = "limits::doctor_reports_a_fallback_directory_in_which_locks_fail";
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    if rustix::process::geteuid().is_root() {
        // Root can write to any directory.
        return assert_succeeds(as_nobody(TEST, "user", &root.path().join("unused")));
    }
    let fallback = root.path().join("fallback");
    std::fs::create_dir(&fallback).unwrap();
    std::fs::set_permissions(&fallback, std::fs::Permissions::from_mode(0o500)).unwrap();
    let both = FileBackend::new(FileOptions::new(root.path().join("home"))).unwrap().with_fallback(fallback).unwrap();
    for diagnosed in [pollster::block_on(both.diagnose()).map(drop), pollster::block_on(both.check())] {
        let error = diagnosed.unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("fallback"), "{error}");
    }
}

#[test]
fn force_release_skips_an_unusable_permit_file() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock(directory.path(), "a", permits(1));
    let _held = lock.take();
    std::fs::create_dir(path_of(&lock).join("5")).unwrap();
    assert_eq!(pollster::block_on(lock.backend.force_release(&lock.spec.target, None)).unwrap().len(), 1);
}

#[test]
fn force_release_that_fails_halfway_admits_its_effect() {
    const TEST: &str = "limits::force_release_that_fails_halfway_admits_its_effect";
    if role().is_some() {
        let (backend, target) = (shared_backend(&child_directory()), target("a", permits(2)));
        let has_no_effect = || pollster::block_on(backend.force_release(&target, None)).unwrap_err().has_no_effect();
        return assert_eq!([has_no_effect(), has_no_effect()], [false, true]);
    }
    if skip_unless_root() {
        return;
    }
    let root = tempfile::tempdir().unwrap();
    std::fs::set_permissions(root.path(), std::fs::Permissions::from_mode(0o755)).unwrap();
    let directory = root.path().join("locks");
    let lock = lock_of(&shared_backend(&directory), "a", permits(2));
    let _held = (lock.take(), lock.take());
    // In the sticky directory, the other user can remove only this permit's file.
    std::os::unix::fs::chown(path_of(&lock).join("0"), Some(NOBODY), None).unwrap();
    assert_succeeds(as_nobody(TEST, "other", &directory));
}
