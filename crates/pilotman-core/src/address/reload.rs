//! Files and environment variables that are read again for each connection.

use std::env::{self, VarError};
use std::fmt;
use std::fs::{self, File};
use std::io::Read;
use std::sync::{Arc, Mutex};

use crate::sync::lock;
use crate::{Error, Result, logs};

/// A file or environment variable whose content may change while the program runs.
///
/// If it becomes unreadable, its last content stays in use, because some programs delete their secrets after startup,
/// or drop the privileges to read them.
#[derive(Clone)]
pub struct Reloadable {
    option: &'static str,
    origin: Origin,
    last_content: Arc<Mutex<Option<Vec<u8>>>>,
}

#[derive(Clone)]
enum Origin {
    Variable(String),
    File { path: String, max_size: u64, is_pipe: bool },
}

impl Reloadable {
    /// Refers to the file at `path`, which must not exceed `max_size` bytes. `option` is the URL option to name in
    /// errors. A pipe, such as `/dev/stdin`, is read only once.
    pub fn file(option: &'static str, path: String, max_size: u64) -> Self {
        let is_pipe = fs::metadata(&path).is_ok_and(|found| !found.is_file() && !found.is_dir());
        Self { option, origin: Origin::File { path, max_size, is_pipe }, last_content: Arc::default() }
    }

    pub(super) fn variable(option: &'static str, name: String) -> Self {
        Self { option, origin: Origin::Variable(name), last_content: Arc::default() }
    }

    /// Returns the current content, or else the last readable content. Fails with `Misconfigured` if the file or
    /// variable has never been readable, or with `Unavailable` if file descriptors ran out.
    pub fn read(&self) -> Result<Vec<u8>> {
        let last_content = lock(&self.last_content).clone();
        if let (Origin::File { is_pipe: true, .. }, Some(last_content)) = (&self.origin, &last_content) {
            return Ok(last_content.clone());
        }
        match (self.load(), last_content) {
            (Ok(content), _) => Ok(lock(&self.last_content).insert(content).clone()),
            (Err(error), Some(last_content)) => {
                logs::debug!(%error, "using the content that was read last");
                Ok(last_content)
            }
            (Err(error), None) => Err(error),
        }
    }

    fn load(&self) -> Result<Vec<u8>> {
        match &self.origin {
            Origin::Variable(name) => env::var(name).map(String::into_bytes).map_err(|error| match error {
                VarError::NotUnicode(_) => self.invalid("is not UTF-8"),
                VarError::NotPresent => self.invalid("is not set"),
            }),
            Origin::File { path, max_size, .. } => {
                let mut bytes = Vec::new();
                // The extra byte reveals a file that is too long.
                match File::open(path).and_then(|file| file.take(max_size.saturating_add(1)).read_to_end(&mut bytes)) {
                    Ok(size) if size as u64 > *max_size => {
                        Err(self.invalid(&format!("is too long: the limit is {max_size} bytes")))
                    }
                    Ok(_) => Ok(bytes),
                    Err(error) => Err(self.invalid("can't be read").with_source(error)),
                }
            }
        }
    }

    /// Returns an error that names the option but not its value, which may be a misplaced secret.
    pub(super) fn invalid(&self, problem: &str) -> Error {
        let origin = if matches!(self.origin, Origin::Variable(_)) { "an environment variable" } else { "a file" };
        Error::misconfigured(format!("the option '{}' names {origin} that {problem}", self.option))
    }
}

impl fmt::Debug for Reloadable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reloadable").field("option", &self.option).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_is_read_again_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("password");
        let file = Reloadable::file("password-file", path.display().to_string(), 3);
        assert!(file.read().unwrap_err().to_string().contains("can't be read"));
        for content in [b"old", b"new"] {
            fs::write(&path, content).unwrap();
            assert_eq!(file.read().unwrap(), content);
        }
        fs::remove_file(&path).unwrap();
        assert_eq!(file.read().unwrap(), b"new");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn pipe_is_read_once() {
        use std::io::Write;
        use std::os::fd::AsRawFd;

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"pem").unwrap();
        drop(writer);
        let pipe = Reloadable::file("ca-file", format!("/proc/self/fd/{}", reader.as_raw_fd()), 3);
        assert_eq!([pipe.read().unwrap(), pipe.read().unwrap()], [b"pem"; 2]);
    }
}
