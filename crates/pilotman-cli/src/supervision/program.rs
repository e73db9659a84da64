//! Finds the job's program before any lock is acquired.

use std::env;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use crate::exit::{Code, Failure};
use crate::platform::{self, StartError};
use crate::text::printable;

/// Resolves `program` to an executable file, searching `PATH` like `execvp`.
pub(crate) fn resolve(program: &OsStr) -> Result<PathBuf, Failure> {
    find(program, &env::var_os("PATH").unwrap_or_else(|| platform::DEFAULT_PATH.into()))
}

/// Returns whether a shell would find the program, in `path` or else in this process's `PATH`.
#[cfg(unix)]
pub(crate) fn exists(program: &str, path: Option<&str>) -> bool {
    match path {
        Some(path) => find(program.as_ref(), path.as_ref()).is_ok(),
        None => resolve(program.as_ref()).is_ok(),
    }
}

fn find(program: &OsStr, path: &OsStr) -> Result<PathBuf, Failure> {
    if program.is_empty() {
        return Err(Failure::new(Code::NotFound, "the command is empty"));
    }

    let places: Vec<PathBuf> = if program.to_string_lossy().contains(std::path::is_separator) {
        vec![program.into()]
    } else {
        // An empty entry means the working directory on Unix. On Windows it is a stray semicolon.
        env::split_paths(path)
            .filter(|directory| cfg!(unix) || !directory.as_os_str().is_empty())
            .map(|directory| Path::new(".").join(directory).join(program))
            .collect()
    };

    let mut refusal = None;
    for file in places.into_iter().flat_map(platform::executable_names) {
        let check = match file.metadata() {
            Ok(meta) if meta.is_dir() => Err("it is a directory".into()),
            Ok(_) => platform::check_executable(&file),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => continue,
            Err(error) => Err(error.to_string()),
        };
        match check {
            Ok(()) => return Ok(file),
            Err(why) => refusal = Some(why),
        }
    }
    Err(refusal.map_or_else(|| not_found(program), |why| not_executable(program, &why)))
}

pub(crate) fn start_failure(program: &OsStr, error: StartError) -> Failure {
    match error {
        StartError::Program(error) => spawn_failure(program, &error),
        StartError::Other(failure) => failure,
    }
}

/// Turns a failed start of `program` into a message and a status.
fn spawn_failure(program: &OsStr, error: &std::io::Error) -> Failure {
    match error.kind() {
        // The file existed a moment ago. Its interpreter is missing, or it was just removed.
        ErrorKind::NotFound => Failure::new(
            Code::NotFound,
            format!("'{}' or the interpreter in its #! line was not found", printable_name(program)),
        ),
        // A resource limit was reached. A later attempt may succeed.
        ErrorKind::WouldBlock | ErrorKind::OutOfMemory => {
            Failure::new(Code::Unavailable, format!("'{}' can't be started: {error}", printable_name(program)))
        }
        _ => not_executable(program, &error.to_string()),
    }
}

fn not_found(program: &OsStr) -> Failure {
    let looks_like_command_line = program.as_encoded_bytes().iter().any(u8::is_ascii_whitespace);
    let shell = if cfg!(windows) { "cmd /c" } else { "sh -c" };
    let advice = if looks_like_command_line { &format!("; use {shell} to run a shell command line") } else { "" };
    Failure::new(Code::NotFound, format!("'{}' was not found{advice}", printable_name(program)))
}

fn not_executable(program: &OsStr, why: &str) -> Failure {
    Failure::new(Code::NotExecutable, format!("'{}' can't be executed: {why}", printable_name(program)))
}

fn printable_name(program: &OsStr) -> String {
    printable(&program.to_string_lossy())
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn commands_are_found_as_the_shell_finds_them() {
        let [first, second] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let path = env::join_paths([first.path(), second.path()]).unwrap();
        let code = |program: &str| find(program.as_ref(), &path).err().map(|failure| failure.code);

        assert_eq!(code("job"), Some(Code::NotFound));
        std::fs::write(first.path().join("job"), "").unwrap();
        assert_eq!(code("job"), Some(Code::NotExecutable));
        std::fs::write(second.path().join("job"), "").unwrap();
        std::fs::set_permissions(second.path().join("job"), PermissionsExt::from_mode(0o755)).unwrap();
        assert_eq!(code("job"), None);
        assert_eq!(find("job".as_ref(), &path).unwrap(), second.path().join("job"));

        assert_eq!(code(""), Some(Code::NotFound));
        assert_eq!(code("./no/such"), Some(Code::NotFound));
        assert!(find("job --all".as_ref(), &path).unwrap_err().message.contains("sh -c"));
        assert_eq!(code("/dev/null/x"), Some(Code::NotFound));
        assert_eq!(code(first.path().to_str().unwrap()), Some(Code::NotExecutable));
        assert_eq!(code(second.path().join("job").to_str().unwrap()), None);
    }
}
