//! Spawns the job's process, with a hook that runs before `exec`.

use std::ffi::{OsString, c_char};
use std::io;
use std::path::Path;

use nix::errno::Errno;
use nix::unistd::Pid;

/// An environment in the form that `exec` takes.
pub(super) type Variables = *const *const c_char;

/// Starts `file` with `command_line`, which includes `argv[0]`. The new process first calls `prepare`, which
/// returns its environment.
///
/// The new process shares the memory of this one until `exec`, as with `posix_spawn`. A `fork` would be slower: it
/// copies the page tables, and later each page that either process writes to.
///
/// # Safety
///
/// `prepare` must be async-signal-safe, and its result must be valid as long as `prepare` exists.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "posix_spawn can't set the parent-death signal")]
pub(super) unsafe fn spawn(
    file: &Path,
    command_line: &[OsString],
    mut prepare: impl FnMut() -> Result<Variables, Errno>,
) -> io::Result<Pid> {
    use std::ffi::{CString, c_int, c_void};
    use std::os::unix::ffi::OsStrExt;

    use nix::libc;

    const STACK_BYTES: usize = 64 * 1024;

    extern "C" fn child_main(child: *mut c_void) -> c_int {
        // SAFETY: `spawn` passes a pointer of this type, and is suspended until this process execs or exits.
        unsafe { (*child.cast::<&mut dyn FnMut()>())() };
        crate::exit::Code::NotFound as c_int
    }

    let file = CString::new(file.as_os_str().as_bytes())?;
    let words = command_line.iter().map(|word| CString::new(word.as_bytes())).collect::<Result<Vec<_>, _>>()?;
    let arguments: Vec<_> = words.iter().map(|word| word.as_ptr()).chain([std::ptr::null()]).collect();
    let mut failure = None;
    let mut child: &mut dyn FnMut() = &mut || match prepare() {
        Ok(variables) => {
            // SAFETY: both arrays end with a null pointer, and their strings outlive the call.
            unsafe { libc::execvpe(file.as_ptr(), arguments.as_ptr(), variables) };
            failure = Some(Errno::last());
        }
        Err(errno) => failure = Some(errno),
    };
    // For a script without `#!`, `execvpe` copies the arguments to the stack.
    let mut stack = Vec::<u8>::with_capacity(STACK_BYTES + size_of_val(&arguments[..]));
    let top = stack.spare_capacity_mut().as_mut_ptr_range().end.map_addr(|address| address & !15);
    let flags = libc::CLONE_VM | libc::CLONE_VFORK | libc::SIGCHLD;
    // SAFETY: the child has its own aligned stack, and uses only values of this thread, which is suspended meanwhile.
    let pid =
        Pid::from_raw(Errno::result(unsafe { libc::clone(child_main, top.cast(), flags, (&raw mut child).cast()) })?);
    let Some(errno) = failure else { return Ok(pid) };
    nix::sys::wait::waitpid(pid, None)?;
    Err(errno.into())
}

/// Starts `file` with `command_line`, which includes `argv[0]`. The new process first calls `prepare`, which
/// returns its environment.
///
/// # Safety
///
/// `prepare` must be async-signal-safe, and its result must be valid as long as `prepare` exists.
#[cfg(not(target_os = "linux"))]
#[expect(unsafe_code, reason = "the standard library can't change a variable after the fork")]
pub(super) unsafe fn spawn(
    file: &Path,
    command_line: &[OsString],
    mut prepare: impl FnMut() -> Result<Variables, Errno> + Send + Sync + 'static,
) -> io::Result<Pid> {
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
    command.spawn().map(|child| Pid::from_raw(child.id() as i32))
}
