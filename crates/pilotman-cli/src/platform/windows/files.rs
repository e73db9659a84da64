//! Executable files, the user's profile, and the streams for output.

use std::fs::File;
use std::os::windows::io::{AsHandle, AsRawHandle, FromRawHandle, OwnedHandle};
use std::path::{Path, PathBuf};
use std::{fmt, io};

use windows_sys::Win32::Foundation::{FALSE, MAX_PATH};
use windows_sys::Win32::Security::TOKEN_QUERY;
use windows_sys::Win32::System::Threading::{GetCurrentProcess, OpenProcessToken};
use windows_sys::Win32::UI::Shell::GetUserProfileDirectoryW;

use crate::exit::Failure;
use crate::platform::common::Output;

/// Where to search for programs if `PATH` is unset.
pub(crate) const DEFAULT_PATH: &str = r"C:\Windows\System32";

/// The kinds of files that start without naming an interpreter, in the order in which `cmd.exe` tries them.
const EXTENSIONS: [&str; 4] = ["com", "exe", "bat", "cmd"];

/// Returns the files that the program `path` may mean.
pub(crate) fn executable_names(path: PathBuf) -> Vec<PathBuf> {
    let with_extension = EXTENSIONS.map(|extension| {
        let mut name = path.clone().into_os_string();
        name.extend([".".as_ref(), std::ffi::OsStr::new(extension)]);
        PathBuf::from(name)
    });
    std::iter::once(path).chain(with_extension).collect()
}

/// Says why an existing file can't be executed.
pub(crate) fn check_executable(path: &Path) -> Result<(), String> {
    if path.extension().is_some_and(|own| EXTENSIONS.iter().any(|known| own.eq_ignore_ascii_case(known))) {
        Ok(())
    } else {
        Err("Windows starts only .exe, .com, .bat and .cmd files; put its interpreter first".into())
    }
}

/// Returns the profile directory of this process's user. In a scheduled task, `USERPROFILE` can name another one.
#[expect(unsafe_code, reason = "system calls without a safe wrapper")]
pub(crate) fn profile_directory() -> io::Result<String> {
    let mut token = std::ptr::null_mut();
    let mut path = [0; MAX_PATH as usize];
    let mut length = MAX_PATH;
    // SAFETY: the first call returns a new handle if it succeeds. The buffer has the stated length.
    unsafe {
        if OpenProcessToken(GetCurrentProcess(), TOKEN_QUERY, &raw mut token) == FALSE {
            return Err(io::Error::last_os_error());
        }
        let token = OwnedHandle::from_raw_handle(token);
        if GetUserProfileDirectoryW(token.as_raw_handle(), path.as_mut_ptr(), &raw mut length) == FALSE {
            return Err(io::Error::last_os_error());
        }
    }
    String::from_utf16(path.split(|unit| *unit == 0).next().unwrap_or_default()).map_err(io::Error::other)
}

/// Duplicates the standard stream `number`.
pub(crate) fn open_status_output(number: i32) -> io::Result<File> {
    match number {
        1 => io::stdout().as_handle().try_clone_to_owned().map(File::from),
        2 => io::stderr().as_handle().try_clone_to_owned().map(File::from),
        _ => Err(io::Error::other("Windows has no numbered descriptors; use 1 for standard output, or --json")),
    }
}

/// Returns `false`: only a write shows whether a pipe still has a reader.
pub(crate) fn wait_until_output_is_unread() -> bool {
    false
}

/// Returns `failure` unchanged: nothing keeps this process from reading the console.
pub(crate) fn advise_on_secret(failure: Failure) -> Failure {
    failure
}

impl<T: fmt::Debug + Send + Sync + 'static> Output for T
where
    for<'a> &'a T: io::Write,
{
    fn write(&self, bytes: &[u8]) -> io::Result<usize> {
        io::Write::write(&mut &*self, bytes)
    }

    fn is_ready(&self) -> bool {
        false
    }
}
