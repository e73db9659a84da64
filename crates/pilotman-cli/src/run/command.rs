//! Finds the job's program before any lock is acquired.

use std::env;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, access, faccessat};

use crate::events::printable;
use crate::exit::{Code, Failure};

/// Resolves `program` to an executable file, searching `PATH` like `execvp`.
pub(crate) fn resolve(program: &OsStr) -> Result<PathBuf, Failure> {
    // If `PATH` is unset, use the C library's default.
    let path = env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    find(program, &path)
}

fn find(program: &OsStr, path: &OsStr) -> Result<PathBuf, Failure> {
    if program.is_empty() {
        return Err(Failure::new(Code::NotFound, "the command is empty"));
    }
    if program.as_bytes().contains(&b'/') {
        return match probe(Path::new(program)) {
            ProbeResult::Executable => Ok(program.into()),
            ProbeResult::NotExecutable(why) => Err(not_executable(program, &why)),
            ProbeResult::Missing => Err(not_found(program)),
        };
    }
    let mut not_executable_reason = None;
    for directory in env::split_paths(path) {
        let directory = if directory.as_os_str().is_empty() { Path::new(".") } else { &directory };
        let candidate = directory.join(program);
        match probe(&candidate) {
            ProbeResult::Executable => return Ok(candidate),
            ProbeResult::NotExecutable(why) => not_executable_reason = Some(why),
            ProbeResult::Missing => {}
        }
    }
    Err(not_executable_reason.map_or_else(|| not_found(program), |why| not_executable(program, &why)))
}

enum ProbeResult {
    Executable,
    NotExecutable(String),
    Missing,
}

fn probe(path: &Path) -> ProbeResult {
    match path.metadata() {
        Ok(meta) if meta.is_dir() => ProbeResult::NotExecutable("it is a directory".into()),
        // Only this check counts capabilities, as `exec` does. Old container runtimes refuse it, so try `access` too.
        Ok(_) if faccessat(AT_FDCWD, path, AccessFlags::X_OK, AtFlags::AT_EACCESS).is_ok() => ProbeResult::Executable,
        Ok(_) => match access(path, AccessFlags::X_OK) {
            Ok(()) => ProbeResult::Executable,
            Err(error) => ProbeResult::NotExecutable(error.desc().into()),
        },
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => ProbeResult::Missing,
        Err(error) => ProbeResult::NotExecutable(error.to_string()),
    }
}

/// Turns a failed start of `program` into a message and a status.
pub(crate) fn spawn_failure(program: &OsStr, error: &std::io::Error) -> Failure {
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
    let looks_like_command_line = program.as_bytes().iter().any(u8::is_ascii_whitespace);
    let advice = if looks_like_command_line { "; use sh -c to run a shell command line" } else { "" };
    Failure::new(Code::NotFound, format!("'{}' was not found{advice}", printable_name(program)))
}

fn not_executable(program: &OsStr, why: &str) -> Failure {
    Failure::new(Code::NotExecutable, format!("'{}' can't be executed: {why}", printable_name(program)))
}

fn printable_name(program: &OsStr) -> String {
    printable(&program.to_string_lossy())
}

#[cfg(test)]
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
