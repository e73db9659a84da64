//! URL options for credentials. A secret can come from the URL, an environment variable or a file.

use std::fmt;

use super::{Decoded, Query, Reloadable, UrlOption};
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

/// The source of a secret. A variable or file can change while the program runs.
#[derive(Clone)]
pub enum Secret {
    /// The secret itself.
    Given(String),
    /// An environment variable.
    Variable(Reloadable),
    /// A file.
    File(Reloadable),
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

impl Secret {
    /// Returns the current secret, or `Misconfigured` if its variable or file is empty, isn't text, or has never been
    /// readable.
    pub fn read(&self) -> Result<String> {
        let source = match self {
            Self::Given(secret) => return Ok(secret.clone()),
            Self::Variable(source) | Self::File(source) => source,
        };
        let file = Decoded::new(&source.read()?);
        if let Some(problem) = file.problem_in(&file.text) {
            return Err(source.invalid(&problem).with_advice("save it as UTF-8"));
        }
        let mut secret = file.text.as_str();
        // Remove the trailing line breaks and blank lines that editors and `echo` add. Keep quotes and other spaces:
        // they belong to the secret.
        while let Some((before, last)) = secret.rsplit_once(['\r', '\n'])
            && last.trim().is_empty()
        {
            secret = before;
        }
        match secret {
            "" => Err(source.invalid("is empty")),
            secret => Ok(secret.to_owned()),
        }
    }
}

/// Removes a secret's option from the query, and reads the secret once. See [`find`] for the arguments.
pub fn take(query: &mut Query, option: UrlOption, in_url: Option<String>) -> Result<Option<String>> {
    find(query, option, in_url)?.map(|secret| secret.read()).transpose()
}

/// Removes a secret's option from the query and returns the secret's source, which the backend can read again for each
/// connection.
///
/// An option name ending in `-env` refers to an environment variable, and one ending in `-file` to a file. `in_url` is
/// the secret from the URL's `user:password@` part.
///
/// # Errors
///
/// `Misconfigured` if there are several sources. Errors never quote an option's value, because the value might be a
/// misplaced secret.
pub fn find(query: &mut Query, option: UrlOption, in_url: Option<String>) -> Result<Option<Secret>> {
    query.hide_after(|name, _| option.names.contains(&name) && !name.ends_with("-env") && !name.ends_with("-file"));
    let options = query.take_all(option).into_iter().map(|(name, value)| match name.rsplit_once('-') {
        Some((_, "env")) => Secret::Variable(Reloadable::variable(name, value)),
        Some((_, "file")) => Secret::File(Reloadable::file(name, value, MAX_SECRET_SIZE)),
        _ => Secret::Given(value),
    });
    let mut sources = in_url.map(Secret::Given).into_iter().chain(options);
    match (sources.next(), sources.count()) {
        (secret, 0) => Ok(secret),
        (_, more) => Err(Error::misconfigured(format!("the {} is given {} times", option.names[0], more + 1))
            .with_advice(format!("give it in the URL, or in one of the options {}", option.names.join(", ")))),
    }
}

/// Removes the user name option from the query, and returns the user name. `in_url` is the name from the URL's
/// `user:password@` part.
pub fn take_username(query: &mut Query, in_url: Option<String>) -> Result<Option<String>> {
    query.take_or(USERNAME, in_url, "user name")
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
            let file = Reloadable::file("password-file", path.display().to_string(), MAX_SECRET_SIZE);
            Secret::File(file).read().map_err(|error| error.to_string())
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
}
