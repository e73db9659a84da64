//! URL options for credentials. A secret can come from the URL, an environment variable or a file.

use std::env::{self, VarError};
use std::fmt;
use std::fs::File;
use std::io::Read;

use super::{Query, UrlOption, text};
use crate::{Error, Result};

/// The maximum size of a secret file, in bytes.
const MAX_SECRET_SIZE: u64 = 64 << 10;

crate::url_options! {
    /// The options for logging in with a user name and password.
    pub const LOGIN_OPTIONS;
    /// The user name, as an alternative to `USER@` in the URL.
    USERNAME = "username" | "user";
    /// The password, or the environment variable or file that contains it. A file is read for each new connection.
    pub PASSWORD = "password" | "password-env" | "password-file";
}

/// The source of a secret. Its content can change while the program runs.
#[derive(Clone)]
pub enum Secret {
    /// The secret itself.
    Given(String),
    /// The option, and the environment variable that it names.
    Variable(&'static str, String),
    /// The option, and the path that it names.
    File(&'static str, String),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

impl Secret {
    /// Reads a pipe such as `/dev/stdin` or `<(…)` now, because a second read would find it empty.
    fn read_if_pipe(self) -> Result<Self> {
        match &self {
            Self::File(_, path) if is_pipe(path) => self.read().map(Self::Given),
            _ => Ok(self),
        }
    }

    /// Returns the current secret, or `Misconfigured` if its variable or file is missing, unreadable or empty.
    pub fn read(&self) -> Result<String> {
        let (option, text) = match self {
            Self::Given(secret) => return Ok(secret.clone()),
            Self::Variable(option, variable) => (*option, from_variable(option, variable)?),
            Self::File(option, path) => {
                let bytes = read_file(option, path, MAX_SECRET_SIZE)?;
                let text = text::decode(&bytes).map_err(|what| {
                    invalid(option, &format!("names a file that {what}")).with_advice("save it as UTF-8")
                })?;
                (*option, text)
            }
        };
        let mut secret = text.as_str();
        // Editors and `echo` add trailing empty lines. Quotes and spaces belong to the secret.
        while let Some((before, last)) = secret.rsplit_once(['\r', '\n'])
            && last.trim().is_empty()
        {
            secret = before;
        }
        match secret {
            "" if matches!(self, Self::File(..)) => Err(invalid(option, "names a file that is empty")),
            "" => Err(invalid(option, "names an environment variable that is empty")),
            secret => Ok(secret.to_owned()),
        }
    }
}

/// Takes a secret and reads it once. See [`find`] for the arguments.
pub fn take(query: &mut Query, option: UrlOption, in_url: Option<String>) -> Result<Option<String>> {
    find(query, option, in_url)?.map(|secret| secret.read()).transpose()
}

/// Takes the source of a secret, so that the backend can read it again for each connection.
///
/// An option name ending in `-env` refers to an environment variable, and one ending in `-file` to a file. `in_url` is
/// the secret from the URL's `user:password@` part.
///
/// # Errors
///
/// `Misconfigured` if there are several sources. No error quotes a value, because it may be a misplaced secret.
pub fn find(query: &mut Query, option: UrlOption, in_url: Option<String>) -> Result<Option<Secret>> {
    let options = query.take_all(option).into_iter().map(|(name, value)| match name.rsplit_once('-') {
        Some((_, "env")) => Secret::Variable(name, value),
        Some((_, "file")) => Secret::File(name, value),
        _ => Secret::Given(value),
    });
    let mut sources = in_url.map(Secret::Given).into_iter().chain(options);
    match (sources.next(), sources.count()) {
        (secret, 0) => secret.map(Secret::read_if_pipe).transpose(),
        (_, more) => Err(Error::misconfigured(format!("the {} is given {} times", option.names[0], more + 1))
            .with_advice(format!("give it in the URL, or in one of the options {}", option.names.join(", ")))),
    }
}

/// Takes the user name. `in_url` is the name from the URL's `user:password@` part.
pub fn take_username(query: &mut Query, in_url: Option<String>) -> Result<Option<String>> {
    query.take_or(USERNAME, in_url, "user name")
}

fn from_variable(option: &'static str, variable: &str) -> Result<String> {
    env::var(variable).map_err(|error| match error {
        VarError::NotUnicode(_) => invalid(option, "names an environment variable that is not UTF-8"),
        VarError::NotPresent => invalid(option, "names an environment variable that is not set"),
    })
}

pub(super) fn is_pipe(path: &str) -> bool {
    std::fs::metadata(path).is_ok_and(|found| !found.is_file() && !found.is_dir())
}

pub(super) fn read_file(option: &'static str, path: &str, max_size: u64) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    // The extra byte reveals a file that is too long.
    let read = File::open(path).and_then(|file| file.take(max_size + 1).read_to_end(&mut bytes));
    read.map_err(|error| invalid(option, "names a file that can't be read").with_source(error))?;
    match bytes.len() as u64 > max_size {
        true => Err(invalid(option, "names a file that is too long")),
        false => Ok(bytes),
    }
}

pub(super) fn invalid(option: &'static str, how: &str) -> Error {
    Error::misconfigured(format!("the option '{option}' {how}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_is_independent_of_encoding_and_line_ends() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("my password");
        let read = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            Secret::File("password-file", path.display().to_string()).read().map_err(|error| error.to_string())
        };
        let password = " \"hunter 2ß\" ";
        for after in ["", "\n", "\r\n", "\r", "\n\n", "\n  \n"] {
            let text = format!("{password}{after}");
            assert_eq!(read(text.as_bytes()).as_deref(), Ok(password), "{after:?}");
            assert_eq!(read(format!("\u{feff}{text}").as_bytes()).as_deref(), Ok(password), "{after:?}");
            let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
            assert_eq!(read(&utf16).as_deref(), Ok(password), "{after:?}");
        }
        assert!(read(b"hunter2\xDF").unwrap_err().contains("save it as UTF-8"));
        assert!(read(b"\r\n").unwrap_err().contains("is empty"));
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn secret_in_a_pipe_is_read_once() {
        use std::io::Write;
        use std::os::fd::AsRawFd;

        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"hunter2\n").unwrap();
        drop(writer);
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let secret = Secret::File("password-file", path).read_if_pipe().unwrap();
        assert_eq!((secret.read().unwrap(), secret.read().unwrap()), ("hunter2".into(), "hunter2".into()));
    }

    #[test]
    fn secret_in_a_file_is_read_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "old").unwrap();
        let secret = Secret::File("password-file", file.path().display().to_string());
        assert_eq!(secret.read().unwrap(), "old");
        std::fs::write(&file, "new").unwrap();
        assert_eq!(secret.read().unwrap(), "new");
    }
}
