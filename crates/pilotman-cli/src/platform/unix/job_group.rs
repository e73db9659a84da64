//! Tells the wrapper the job's process group, so that it can end the job without `/proc` if the guardian is killed.
//!
//! The id is in shared memory. The job's process stores it before `exec`, so no job runs that the wrapper can't find.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use nix::libc;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use super::tree::LONGEST_PAUSE;
use crate::platform::common::now;

/// How long to wait for a killed group. Its members stay until they are reaped, which may be up to PID 1.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Zero while no job runs.
static GROUP: OnceLock<&AtomicI32> = OnceLock::new();

/// Maps the memory. Call it before forking the guardian.
#[expect(unsafe_code, reason = "shared memory has no safe wrapper")]
pub(super) fn share() -> std::io::Result<()> {
    let access = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_SHARED | libc::MAP_ANON;
    // SAFETY: the system chooses the address, so no existing memory changes.
    let page = unsafe { libc::mmap(std::ptr::null_mut(), size_of::<AtomicI32>(), access, flags, -1, 0) };
    if page == libc::MAP_FAILED {
        return Err(std::io::Error::last_os_error());
    }
    // SAFETY: the page is aligned and zeroed, is never unmapped, and is accessed only through this value.
    GROUP.get_or_init(|| unsafe { AtomicI32::from_ptr(page.cast()) });
    Ok(())
}

/// Stores the group. Clear it before the id can be reused. Async-signal-safe.
pub(super) fn set(group: Option<Pid>) {
    if let Some(shared) = GROUP.get() {
        shared.store(group.map_or(0, Pid::as_raw), Ordering::SeqCst);
    }
}

/// Kills the group of a running job, and returns it.
pub(super) fn kill() -> Option<Pid> {
    // To `killpg`, 0 and 1 mean the caller's own group and every process.
    let group = Some(GROUP.get()?.load(Ordering::SeqCst)).filter(|id| *id > 1).map(Pid::from_raw)?;
    killpg(group, Signal::SIGKILL).is_ok().then_some(group)
}

pub(super) fn wait_until_gone(group: Pid) {
    let deadline = now().after(EXIT_TIMEOUT);
    while killpg(group, None) != Err(nix::errno::Errno::ESRCH) && now() < deadline {
        std::thread::sleep(LONGEST_PAUSE);
    }
}
