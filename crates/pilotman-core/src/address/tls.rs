//! URL options for TLS certificate and key files.

use std::fmt;

use super::pem::{self, Content};
use super::secret::{invalid, is_pipe, read_file};
use super::{Query, UrlOption};
use crate::{Error, Result};

/// The size limit of a certificate bundle, in bytes.
const MAX_PEM_SIZE: u64 = 16 << 20;

/// A file with certificates or a key. It may change while the program runs.
#[derive(Clone)]
pub struct Pem {
    option: &'static str,
    path: String,
    content: Content,
    /// The content of a pipe, which can be read only once.
    cached: Option<Vec<u8>>,
}

impl Pem {
    fn new((option, path): (&'static str, String), content: Content) -> Result<Self> {
        let pem = Self { option, path, content, cached: None };
        // Report a bad file now, not at the first connection.
        let cached = is_pipe(&pem.path).then_some(pem.read()?);
        Ok(Self { cached, ..pem })
    }

    /// Returns the current content in PEM, or `Misconfigured` if the file is unusable.
    pub fn read(&self) -> Result<Vec<u8>> {
        if let Some(cached) = &self.cached {
            return Ok(cached.clone());
        }
        pem::read(&read_file(self.option, &self.path, MAX_PEM_SIZE)?, self.content)
            .map_err(|problem| invalid(self.option, &format!("names a file that {problem}")))
    }
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pem").field("option", &self.option).finish_non_exhaustive()
    }
}

/// The client certificate and key files.
#[derive(Debug, Clone)]
pub struct Identity {
    certificate: Pem,
    key: Pem,
}

impl Identity {
    /// Returns the current certificate and key in PEM, or `Misconfigured` if a file is unusable.
    pub fn read(&self) -> Result<(Vec<u8>, Vec<u8>)> {
        Ok((self.certificate.read()?, self.key.read()?))
    }
}

/// Takes the option for the trusted certificate authorities, and checks its file.
pub fn authorities(query: &mut Query, option: UrlOption) -> Result<Option<Pem>> {
    query.take_named(option).map(|given| Pem::new(given, Content::Certificates)).transpose()
}

/// Takes the options for the client's certificate and key, and checks their files. A URL needs both or neither.
pub fn identity(query: &mut Query, certificate: UrlOption, key: UrlOption) -> Result<Option<Identity>> {
    match (query.take_named(certificate), query.take_named(key)) {
        (None, None) => Ok(None),
        (Some(certificate), Some(key)) => {
            let certificate = Pem::new(certificate, Content::Certificates)?;
            Ok(Some(Identity { certificate, key: Pem::new(key, Content::Key)? }))
        }
        (Some((given, _)), None) | (None, Some((given, _))) => {
            // Name both options in the spelling that the URL uses.
            let mut pairs = certificate.names.iter().zip(key.names).map(|(certificate, key)| [*certificate, *key]);
            let [certificate, key] = pairs.find(|pair| pair.contains(&given)).unwrap_or(["certificate", "key"]);
            Err(Error::misconfigured(format!("{certificate} and {key} must be set together, but one is missing")))
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    #[test]
    fn certificate_from_a_pipe_stays_readable() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n").unwrap();
        drop(writer);
        let path = format!("/proc/self/fd/{}", reader.as_raw_fd());
        let pem = Pem::new(("ca-file", path), Content::Certificates).unwrap();
        assert!(pem.read().unwrap().starts_with(b"-----BEGIN CERTIFICATE-----\nAAAA"));
    }
}
