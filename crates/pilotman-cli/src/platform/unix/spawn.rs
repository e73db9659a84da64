//! Spawns the job's process, with a hook that runs before `exec`.

use std::ffi::{OsString, c_char};
use std::io;
use std::os::fd::BorrowedFd;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::Pid;
use pilotman::clock::Time;

/// An environment in the form that `exec` takes.
pub(super) type Variables = *const *const c_char;

/// When to give up on an `exec` that blocks, for example on a file system that hangs.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(
    any(not(target_os = "linux"), pilotman_portable),
    expect(dead_code, reason = "the standard library waits for `exec` without limit")
)]
pub(super) struct StartLimit<'a> {
    pub(super) deadline: Time,
    /// The socket that the wrapper closes when it dies.
    pub(super) wrapper: Option<BorrowedFd<'a>>,
}

/// Why the new process was killed before it was known to have started.
#[derive(Debug, Clone, Copy)]
#[cfg_attr(
    any(not(target_os = "linux"), pilotman_portable),
    expect(dead_code, reason = "the standard library waits for `exec` without limit")
)]
pub(super) enum Aborted {
    LimitReached,
    WaitFailed(rustix::io::Errno),
}

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
impl StartLimit<'_> {
    /// Waits until the other end of `pipe` is closed.
    fn wait_for_close(self, pipe: BorrowedFd<'_>) -> Result<(), Aborted> {
        use rustix::event::{PollFd, PollFlags, poll};

        // A hangup is reported without asking for it.
        let mut ends =
            [pipe, self.wrapper.unwrap_or(pipe)].map(|end| PollFd::from_borrowed_fd(end, PollFlags::empty()));
        loop {
            let timeout = self.deadline.since(crate::platform::common::now()).try_into().ok();
            match poll(&mut ends, timeout.as_ref()) {
                Ok(_) if ends[0].revents().is_empty() => return Err(Aborted::LimitReached),
                Ok(_) => return Ok(()),
                Err(rustix::io::Errno::INTR) => {}
                Err(errno) => return Err(Aborted::WaitFailed(errno)),
            }
        }
    }
}

/// Starts `file` with `command_line`, which includes `argv[0]`. The new process first calls `prepare`, which
/// returns its environment. The inner `Err` says why the process was killed while it was starting.
///
/// The new process shares the memory of this one until `exec`, as with `posix_spawn`. A `fork` would be slower: it
/// copies the page tables, and later each page that either process writes to.
///
/// # Safety
///
/// `prepare` must be async-signal-safe, and its result must be valid as long as `prepare` exists.
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[expect(unsafe_code, reason = "posix_spawn can't set the parent-death signal")]
pub(super) unsafe fn spawn(
    file: &Path,
    command_line: &[OsString],
    limit: StartLimit<'_>,
    mut prepare: impl FnMut() -> Result<Variables, Errno>,
) -> io::Result<Result<Pid, Aborted>> {
    use std::ffi::{CString, c_int, c_void};
    use std::os::fd::AsFd;
    use std::os::unix::ffi::OsStrExt;

    use nix::libc;

    const STACK_BYTES: usize = 64 * 1024;

    extern "C" fn child_main(child: *mut c_void) -> c_int {
        // SAFETY: `spawn` passes a pointer of this type, and waits until this process execs or exits.
        unsafe { (*child.cast::<&mut dyn FnMut()>())() };
        crate::exit::Code::NotFound as c_int
    }

    let file = CString::new(file.as_os_str().as_bytes())?;
    let words = command_line.iter().map(|word| CString::new(word.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let arguments: Vec<_> = words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]).collect();
    // A script without `#!` goes to the shell. The `execvpe` of glibc does that too, but that of musl doesn't.
    let shell_arguments: Vec<_> = [c"/bin/sh".as_ptr(), file.as_ptr()]
        .into_iter()
        .chain(words.iter().skip(1).map(|word| word.as_ptr()))
        .chain([std::ptr::null()])
        .collect();
    let mut failure = None;
    let mut child: &mut dyn FnMut() = &mut || match prepare() {
        Ok(variables) => {
            // SAFETY: both arrays end with a null pointer, and their strings outlive the call.
            unsafe { libc::execve(file.as_ptr(), arguments.as_ptr(), variables) };
            if Errno::last() == Errno::ENOEXEC {
                // SAFETY: as above.
                unsafe { libc::execve(shell_arguments[0], shell_arguments.as_ptr(), variables) };
            }
            failure = Some(Errno::last());
        }
        Err(errno) => failure = Some(errno),
    };
    let mut stack = Vec::<u8>::with_capacity(STACK_BYTES);
    let top = stack.spare_capacity_mut().as_mut_ptr_range().end.map_addr(|address| address & !15);
    let mut clone = |flags| {
        let flags = flags | libc::CLONE_VM | libc::SIGCHLD;
        // SAFETY: the child has its own aligned stack, and uses only values of this thread, including `errno`. Until
        // the child execs or exits, this thread is suspended, or makes only the calls below, which touch none of them.
        Errno::result(unsafe { libc::clone(child_main, top.cast(), flags, (&raw mut child).cast()) }).map(Pid::from_raw)
    };
    // The pipe closes when the child execs or exits. Unlike the wait of `CLONE_VFORK`, the wait for it can end early.
    let (pid, waited) = match io::pipe().and_then(|(reader, _writer)| Ok((clone(0)?, reader))) {
        Ok((pid, reader)) => (pid, limit.wait_for_close(reader.as_fd())),
        // No descriptors are left, or this is an emulator, which can share memory only with `CLONE_VFORK`.
        Err(_) => (clone(libc::CLONE_VFORK)?, Ok(())),
    };
    if waited.is_err() {
        let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
    } else if failure.is_none() {
        return Ok(Ok(pid));
    }
    while nix::sys::wait::waitpid(pid, None) == Err(Errno::EINTR) {}
    failure.map_or(Ok(waited.map(|()| pid)), |errno| Err(errno.into()))
}

/// Starts `file` with `command_line`, which includes `argv[0]`. The new process first calls `prepare`, which
/// returns its environment.
///
/// # Safety
///
/// `prepare` must be async-signal-safe, and its result must be valid as long as `prepare` exists.
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
#[expect(unsafe_code, reason = "the standard library can't change a variable after the fork")]
pub(super) unsafe fn spawn(
    file: &Path,
    command_line: &[OsString],
    _: StartLimit<'_>,
    mut prepare: impl FnMut() -> Result<Variables, Errno> + Send + Sync + 'static,
) -> io::Result<Result<Pid, Aborted>> {
    use std::os::unix::process::CommandExt;

    unsafe extern "C" {
        static mut environ: Variables;
    }

    let mut command = std::process::Command::new(file);
    if let Some((program, arguments)) = command_line.split_first() {
        command.arg0(program).args(arguments);
    }
    // SAFETY: the caller vouches for `prepare`. The child has one thread, so it may replace its environment.
    unsafe {
        command.pre_exec(move || {
            environ = prepare()?;
            Ok(())
        });
    }
    command.spawn().map(|child| Ok(Pid::from_raw(child.id() as i32)))
}
