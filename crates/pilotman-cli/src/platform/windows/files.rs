//! Executable files, and the streams for output.

use std::fs::File;
use std::os::windows::io::AsHandle;
use std::path::{Path, PathBuf};
use std::{fmt, io};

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
    match path.extension().is_some_and(|own| EXTENSIONS.iter().any(|known| own.eq_ignore_ascii_case(known))) {
        true => Ok(()),
        false => Err("Windows starts only .exe, .com, .bat and .cmd files; put its interpreter first".into()),
    }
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
