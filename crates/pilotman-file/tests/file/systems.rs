//! Tests unusual file systems, sandboxes and leases. The tests that mount file systems run only as root.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::common::*;
use pilotman_core::backend::{Backend, ForceRelease, Holder, Inspect};
use pilotman_core::{ErrorKind, Primitive};
use pilotman_file::{FileBackend, FileOptions};
use pilotman_testkit::harness::skip;

fn holders(lock: &Lock) -> Vec<Holder> {
    pollster::block_on(lock.backend.inspect(&lock.spec.target)).unwrap().holders
}

fn path_of(lock: &Lock) -> PathBuf {
    lock.backend.physical_name(&lock.spec.target).unwrap().into()
}

/// Runs `test` again in its own mount namespace. Returns an empty directory there, and `None` in the parent.
fn in_mount_namespace(test: &str) -> Option<PathBuf> {
    if role().is_some() {
        return Some(child_directory());
    }
    let can_unshare = Command::new("unshare").args(["-m", "true"]).stderr(Stdio::null()).status();
    if can_unshare.is_ok_and(|status| status.success()) {
        let directory = tempfile::tempdir().unwrap();
        let child = child(test, "mounts", directory.path());
        let mut command = Command::new("unshare");
        command.arg("-m").arg(child.get_program()).args(child.get_args());
        command.envs(child.get_envs().map(|(name, value)| (name, value.unwrap())));
        assert_succeeds(command.spawn().unwrap());
    } else {
        skip("needs root and unshare(1) to mount file systems");
    }
    None
}

/// Mounts a file system on a new directory. Returns whether that worked.
fn mount(kind: &str, options: &str, path: &Path) -> bool {
    std::fs::create_dir(path).unwrap();
    Command::new("mount").args(["-t", kind, "-o", options, kind]).arg(path).status().unwrap().success()
}

/// Like Btrfs, an overlay of two file systems has several device numbers, and its inode numbers repeat.
#[test]
fn holders_are_found_on_a_file_system_with_several_device_numbers() {
    const TEST: &str = "systems::holders_are_found_on_a_file_system_with_several_device_numbers";
    let Some(root) = in_mount_namespace(TEST) else { return };
    let [lower, upper, merged] = ["lower", "upper", "merged"].map(|name| root.join(name));
    assert!(mount("tmpfs", "mode=700", &lower) && mount("tmpfs", "mode=700", &upper));
    (0..100).for_each(|number| std::fs::write(lower.join(number.to_string()), "").unwrap());
    for name in ["data", "work"].iter() {
        std::fs::create_dir(upper.join(name)).unwrap();
    }
    let options = format!("lowerdir={},upperdir={1}/data,workdir={1}/work,xino=off", lower.display(), upper.display());
    if !mount("overlay", &options, &merged) {
        return skip("needs overlayfs");
    }
    let [mutex, read] = [Primitive::Mutex, Primitive::Read].map(|kind| lock(&merged.join("locks"), "a", kind));
    let held = [read.take(), read.take()];
    let (shown, me) = (holders(&read), format!("pid {} ", std::process::id()));
    assert!(shown.len() == 2 && shown.iter().all(|holder| holder.owner.starts_with(&me)), "{shown:?}");
    assert!(shown.iter().all(|holder| !holder.owner.contains("ended")), "{shown:?}");
    let waiter = File::open(path_of(&read)).unwrap();
    let inode = format!(":{} ", waiter.metadata().unwrap().ino());
    let waiter = std::thread::spawn(move || waiter.lock().unwrap());
    eventually("the waiter is blocked", || {
        let list = std::fs::read_to_string("/proc/locks").unwrap();
        list.lines().any(|line| line.contains("->") && line.contains(&me[3..]) && line.contains(&inode))
    });
    assert!(pollster::block_on(read.backend.force_release(&read.spec.target, None)).is_err());
    for held in &held {
        _ = read.release(held);
    }
    waiter.join().unwrap();

    assert!(mutex.is_free());
    let outsider = File::open(path_of(&mutex)).unwrap();
    outsider.lock_shared().unwrap();
    assert_eq!(holders(&mutex).len(), 1, "a shared lock on the file of a mutex was missed");
    outsider.unlock().unwrap();

    let mut others = (0..100).map(|number| File::open(merged.join(number.to_string())).unwrap());
    let inode = outsider.metadata().unwrap().ino();
    // Before Linux 5.9, all tmpfs mounts share one sequence of inode numbers.
    let Some(twin) = others.find(|other| other.metadata().unwrap().ino() == inode) else {
        return pilotman_testkit::harness::skip("needs Linux 5.9");
    };
    for lock_twin in [File::lock_shared, File::lock] {
        lock_twin(&twin).unwrap();
        assert_eq!(holders(&mutex), [], "the lock of another file was shown");
        let held = mutex.take();
        assert_eq!(holders(&mutex).len(), 1);
        mutex.release(&held);
    }
}

#[test]
fn stopped_writer_blocks_readers_only_briefly_on_a_full_disk() {
    const TEST: &str = "systems::stopped_writer_blocks_readers_only_briefly_on_a_full_disk";
    let Some(root) = in_mount_namespace(TEST) else { return };
    let disk = root.join("disk");
    assert!(mount("tmpfs", "size=256k,mode=700", &disk));
    let [reader, writer] = [Primitive::Read, Primitive::Write].map(|primitive| lock(&disk, "a", primitive));
    let _reading = reader.take();
    std::fs::write(disk.join("filler"), vec![0; 1 << 20]).unwrap_err();
    // A watch that nobody polls behaves like a stopped writer.
    let mut watch = None;
    eventually("the waiting writer blocks new readers", || {
        watch = None;
        watch = Some(pollster::block_on(writer.backend.watch(&writer.attempt(true))).unwrap());
        !reader.is_free()
    });
    eventually("the stopped writer no longer blocks readers", || reader.is_free());
    drop(watch);
    let gate = path_of(&reader).with_extension("gate");
    assert_eq!(std::fs::read(gate).unwrap(), b"", "a leftover would make a writer on a read-only mount look stopped");
}

/// Runs `work` on a thread for which the system call `call` fails with `EPERM`.
#[allow(unsafe_code)]
fn forbidding<T: Send>(call: libc::c_long, work: impl FnOnce() -> T + Send) -> T {
    let step = |code: u32, jf, k| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let mut steps = [
        step(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0),
        step(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, 1, call as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ERRNO | libc::EPERM as u32),
        step(libc::BPF_RET | libc::BPF_K, 0, libc::SECCOMP_RET_ALLOW),
    ];
    let sandboxed = move || {
        let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
        rustix::thread::set_no_new_privs(true).unwrap();
        // SAFETY: the call only reads the program.
        assert_eq!(unsafe { libc::prctl(libc::PR_SET_SECCOMP, libc::SECCOMP_MODE_FILTER, &raw const program) }, 0);
        work()
    };
    std::thread::scope(|scope| scope.spawn(sandboxed).join().unwrap())
}

#[test]
fn forbidden_system_call_is_avoided_or_blamed_on_the_sandbox() {
    let directory = tempfile::tempdir().unwrap();
    for call in [libc::SYS_fchmod, libc::SYS_flock] {
        let error = forbidding(call, || lock(directory.path(), "a", Primitive::Mutex).refusal());
        assert!(error.advice().unwrap().contains("sandbox"), "{error:?}");
    }
    assert!(forbidding(libc::SYS_renameat2, || lock(directory.path(), "b", Primitive::Mutex).is_free()));
}

#[test]
#[allow(unsafe_code)]
fn file_lease_is_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    let lock = lock(directory.path(), "a", Primitive::Mutex);
    std::fs::write(path_of(&lock), "").unwrap();
    let leased = File::open(path_of(&lock)).unwrap();
    // SAFETY: plain system calls on an open descriptor.
    let control = |command, value: libc::c_int| unsafe { libc::fcntl(leased.as_raw_fd(), command, value) } == 0;
    // Another test's child may still have the descriptor that wrote the file.
    eventually("the lease is granted", || control(libc::F_SETLEASE, libc::F_RDLCK));
    // Without an owner, the kernel sends no signal to break the lease.
    assert!(control(libc::F_SETOWN, 0));
    let error = lock.refusal();
    assert!(error.kind() == ErrorKind::Unavailable && error.is_retryable() && error.has_no_effect(), "{error:?}");
    assert!(error.to_string().contains("lease"), "{error:?}");
    assert!(control(libc::F_SETLEASE, libc::F_UNLCK) && lock.is_free());
}

/// A container may mount only the lock file, and not its directory.
#[test]
fn hold_through_a_bind_mount_is_lost_when_the_original_file_is_removed() {
    const TEST: &str = "systems::hold_through_a_bind_mount_is_lost_when_the_original_file_is_removed";
    let Some(root) = in_mount_namespace(TEST) else { return };
    let [host, guest] = ["host", "guest"].map(|name| lock(&root.join(name), "a", Primitive::Mutex));
    assert!(host.is_free() && guest.is_free());
    assert!(Command::new("mount").arg("--bind").args([&host, &guest].map(path_of)).status().unwrap().success());
    let guest = lock(&root.join("guest"), "a", Primitive::Mutex);
    let held = guest.take();
    assert!(!host.is_free() && guest.backend.verify(&held.holding).is_none());
    assert_eq!(pollster::block_on(host.backend.force_release(&host.spec.target, None)).unwrap().len(), 1);
    assert!(guest.backend.verify(&held.holding).is_some());
    guest.release(&held);
    assert!(guest.refusal().advice().unwrap().contains("bind mount"));
}

#[test]
fn refused_force_release_of_a_shared_lock_points_to_the_owner() {
    let directory = tempfile::tempdir().unwrap();
    let backend = FileBackend::new(FileOptions::new(directory.path()).shared(true)).unwrap();
    let lock = lock_of(&backend.into(), "a", Primitive::Mutex);
    let _held = lock.take();
    // A sticky directory gives another user the same error.
    let result =
        forbidding(libc::SYS_unlinkat, || pollster::block_on(lock.backend.force_release(&lock.spec.target, None)));
    assert!(result.as_ref().unwrap_err().advice().unwrap().contains("as the file's owner"), "{result:?}");
}

#[test]
fn status_of_a_name_fails_if_its_semaphore_cannot_be_checked() {
    let directory = tempfile::tempdir().unwrap();
    let semaphore = lock(directory.path(), "a", permits(2));
    let _held = semaphore.take();
    std::fs::set_permissions(path_of(&semaphore), PermissionsExt::from_mode(0o777)).unwrap();
    let result = pollster::block_on(semaphore.backend.inspect(&target("a", Primitive::Mutex)));
    assert_eq!(result.unwrap_err().kind(), ErrorKind::Misconfigured);
}
