//! URL options for TLS certificate and key files.

use super::pem::{self, Content};
use super::{Query, Reloadable, UrlOption};
use crate::{Error, Result};

/// The size limit of a certificate bundle, in bytes.
pub const MAX_PEM_SIZE: u64 = 16 << 20;

/// A file with certificates or a key. The file can change while the program runs.
#[derive(Debug, Clone)]
pub struct Pem {
    file: Reloadable,
    content: Content,
}

impl Pem {
    fn new((option, path): (&'static str, String), content: Content) -> Result<Self> {
        let pem = Self { file: Reloadable::file(option, path, MAX_PEM_SIZE), content };
        // Report a bad file now, not at the first connection.
        pem.read()?;
        Ok(pem)
    }

    /// Returns the current content in PEM, or `Misconfigured` if the file is unusable.
    pub fn read(&self) -> Result<Vec<u8>> {
        pem::read(&self.file.read()?, self.content).map_err(|problem| self.file.invalid(problem))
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

/// Consumes the query option that names the file of trusted certificate authorities, and checks that file.
pub fn authorities(query: &mut Query, option: UrlOption) -> Result<Option<Pem>> {
    query.take_named(option).map(|given| Pem::new(given, Content::Certificates)).transpose()
}

/// Consumes the options for the client's certificate and key, and checks their files. A URL must set both options or
/// neither.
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
