//! Loads certificates, and builds the TLS settings.

use std::sync::{Arc, OnceLock};

use pilotman_core::address::normalize_pem;
use pilotman_core::{Error, Result};
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

use crate::Source;
use crate::certificate::Certificate;
use crate::verifier::{Trust, Verifier};

/// The first byte of a certificate in DER.
const SEQUENCE: u8 = 0x30;

/// How strictly a server's certificate is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CertificateCheck {
    /// Check nothing; accept even unreadable certificates.
    Nothing,
    /// Accept any certificate, if the server has its private key.
    Key,
    /// A trusted authority must have issued the certificate.
    Authority,
    /// A trusted authority must have issued the certificate for this host.
    AuthorityAndName,
}

impl CertificateCheck {
    pub(crate) fn needs_authority(self) -> bool {
        matches!(self, Self::Authority | Self::AuthorityAndName)
    }
}

/// The certificates for connections to one server. They are reloaded for each connection, except for the system's root
/// certificates.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Certificates {
    /// The trusted authorities, in PEM or DER. `None` means those of the system. A server's own certificate in this
    /// list is *pinned*: it is accepted whatever its name, issuer and expiry.
    pub authorities: Option<Source<Vec<u8>>>,
    /// Whether to trust the system's authorities in addition to `authorities`.
    pub with_system: bool,
    /// The client's certificate and key, in PEM.
    pub client: Option<Source<(Vec<u8>, Vec<u8>)>>,
}

impl Certificates {
    /// Returns the settings for one connection with one of these TLS versions.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if a certificate or key can't be read or used, or if the check needs an authority and there is
    /// none, or if there is no [provider](crate::crypto_provider). `Unavailable` if no file descriptor is left to read
    /// the system's authorities.
    pub fn config(
        &self,
        check: CertificateCheck,
        versions: &[&'static SupportedProtocolVersion],
    ) -> Result<ClientConfig> {
        self.config_with(Verifier::new(self, check)?, versions)
    }

    /// Returns the settings for an HTTPS client, which keeps them for all its connections. Each handshake reloads
    /// `authorities`, or keeps the last usable ones.
    ///
    /// The check is stricter than [`CertificateCheck::AuthorityAndName`]: the common name doesn't count, and a pinned
    /// certificate must be X.509 version 3.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Self::config`].
    pub fn https_config(&self) -> Result<ClientConfig> {
        let mut config = self.config_with(Verifier::for_https(self)?, rustls::DEFAULT_VERSIONS)?;
        if self.authorities.is_some() {
            // A resumed session would skip the check against the current authorities.
            config.resumption = Resumption::disabled();
        }
        Ok(config)
    }

    fn config_with(&self, verifier: Verifier, versions: &[&'static SupportedProtocolVersion]) -> Result<ClientConfig> {
        let provider = verifier.provider.clone();
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(versions)
            .map_err(|error| config_error("no TLS version is available").with_source(error))?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier));
        let Some(client) = &self.client else { return Ok(builder.with_no_client_auth()) };
        let (certificate, key) = client.read()?;
        let certificates = parse_certificates(&certificate, "the client's certificate")?;
        let key = PrivateKeyDer::from_pem_slice(normalize_pem(&key).as_bytes())
            .map_err(|_| config_error("the client's key is not in PEM format"))?;
        certified_key(certificates, key, &provider)
            .map(|key| builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key))))
            .map_err(|error| config_error("the client's certificate and key can't be used").with_source(error))
    }

    /// Returns the trusted authorities, for drivers that check certificates themselves.
    ///
    /// # Errors
    ///
    /// `Misconfigured` if `authorities` can't be read, or no authority is usable. `Unavailable` if no file descriptor
    /// is left to read the system's authorities.
    pub fn trusted(&self) -> Result<Vec<CertificateDer<'static>>> {
        match self.usable_authorities(self.configured_authorities()?)? {
            usable if usable.is_empty() => Err(no_authority()),
            usable => Ok(usable),
        }
    }

    fn configured_authorities(&self) -> Result<Vec<CertificateDer<'static>>> {
        match &self.authorities {
            Some(authorities) => parse_certificates(&authorities.read()?, "the certificate authority"),
            None => Ok(Vec::new()),
        }
    }

    /// Keeps the certificates that the TLS library can read, and adds the system's authorities if those are trusted.
    fn usable_authorities(
        &self,
        mut certificates: Vec<CertificateDer<'static>>,
    ) -> Result<Vec<CertificateDer<'static>>> {
        certificates.retain(is_usable);
        if self.with_system || self.authorities.is_none() {
            certificates.extend_from_slice(system_authorities()?);
        }
        Ok(certificates)
    }

    pub(crate) fn trust(&self, provider: &Arc<CryptoProvider>) -> Result<Trust> {
        let pins = self.configured_authorities()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.usable_authorities(pins.clone())?);
        let authorities = if !roots.is_empty() {
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider.clone()).build();
            Some(
                verifier
                    .map_err(|error| config_error("the certificate authorities can't be used").with_source(error))?,
            )
        } else if pins.is_empty() {
            // Without a usable authority, a server can be accepted only by its pinned certificate.
            return Err(no_authority());
        } else {
            None
        };
        Ok(Trust { authorities, pins })
    }
}

/// Pairs the client's certificates with their key, if they match.
fn certified_key(
    certificates: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, rustls::Error> {
    let pair = CertifiedKey::new(certificates, provider.key_provider.load_private_key(key)?);
    // The TLS library's own check refuses X.509 version 1.
    let certificate_key = || Certificate::read(pair.cert.first()?)?.key();
    if pair.keys_match().is_err()
        && pair.key.public_key().is_some_and(|public| certificate_key().as_deref() != Some(&*public))
    {
        return Err(rustls::InconsistentKeys::KeyMismatch.into());
    }
    Ok(pair)
}

/// Returns the system's authorities. They are read once, because that takes longer than the rest of a connect. The list
/// is not cached if it is empty, or if file descriptors ran out while it was being read.
fn system_authorities() -> Result<&'static [CertificateDer<'static>]> {
    static CERTIFICATES: OnceLock<Vec<CertificateDer<'static>>> = OnceLock::new();
    if let Some(certificates) = CERTIFICATES.get() {
        return Ok(certificates);
    }
    let mut loaded = rustls_native_certs::load_native_certs();
    let describe = |error| config_error("can't read the system's certificate authorities").with_source(error);
    // Skip unusable files, but not those that could be read later, when the process has descriptors again.
    if let Some(error) = loaded.errors.into_iter().map(describe).find(Error::is_retryable) {
        return Err(error.with_advice("check the process's limit on open files"));
    }
    loaded.certs.retain(is_usable);
    Ok(if loaded.certs.is_empty() { &[] } else { CERTIFICATES.get_or_init(|| loaded.certs) })
}

/// Returns whether the TLS library accepts the certificate as an authority.
fn is_usable(certificate: &CertificateDer<'static>) -> bool {
    RootCertStore::empty().add(certificate.clone()).is_ok()
}

/// Parses a PEM bundle or a single DER certificate.
fn parse_certificates(file: &[u8], what: &str) -> Result<Vec<CertificateDer<'static>>> {
    match CertificateDer::pem_slice_iter(normalize_pem(file).as_bytes()).collect::<Result<Vec<_>, _>>() {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        _ if file.first() == Some(&SEQUENCE) => Ok(vec![file.to_vec().into()]),
        _ => Err(config_error(format!("{what} is neither DER nor PEM with a valid `BEGIN CERTIFICATE` block"))
            .with_advice("convert other forms, such as `BEGIN TRUSTED CERTIFICATE`, with `openssl x509`")),
    }
}

fn no_authority() -> Error {
    config_error("no usable certificate authority is known").with_advice("name a file that contains one (ca-file)")
}

fn config_error(message: impl Into<String>) -> Error {
    Error::misconfigured(message.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_never_quote_an_invalid_certificate_file() {
        let invalid_file = Some(Source::given(b"hunter2".to_vec()));
        let certificates = Certificates { authorities: invalid_file.clone(), ..Certificates::default() };
        for error in [
            certificates.trusted().unwrap_err(),
            certificates.config(CertificateCheck::Authority, rustls::ALL_VERSIONS).unwrap_err(),
        ] {
            assert!(error.to_string().contains("authority") && !error.to_string().contains("hunter2"), "{error}");
        }
        assert!(certificates.config(CertificateCheck::Nothing, rustls::ALL_VERSIONS).is_ok());
    }

    #[test]
    fn error_names_the_pem_block_that_is_needed() {
        let trusted = b"-----BEGIN TRUSTED CERTIFICATE-----\nZm9v\n-----END TRUSTED CERTIFICATE-----\n";
        let error = parse_certificates(trusted, "the certificate authority").unwrap_err();
        assert!(error.to_string().contains("`BEGIN CERTIFICATE`"), "{error}");
    }
}
