//! A test CA that issues a loopback server certificate and a client certificate.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};

/// The host name in the server certificate. The certificate is also valid for the address 127.0.0.1.
pub const HOST: &str = "localhost";

/// The PEM files of one CA and its certificates. Dropping this value doesn't remove the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificates {
    /// The CA certificate, which the peer must trust.
    pub ca: PathBuf,
    /// The server certificate, for `localhost` and `127.0.0.1`.
    pub server: PathBuf,
    /// The server's private key.
    pub server_key: PathBuf,
    /// The client certificate.
    pub client: PathBuf,
    /// The client's private key.
    pub client_key: PathBuf,
}

impl Certificates {
    /// Returns the paths of the files that [`Self::make`] creates in `directory`.
    pub fn of(directory: &Path) -> Self {
        Self {
            ca: directory.join("ca.pem"),
            server: directory.join("server.pem"),
            server_key: directory.join("server.key"),
            client: directory.join("client.pem"),
            client_key: directory.join("client.key"),
        }
    }

    /// Creates a CA and its certificates in `directory`. Each call creates a different CA, so a peer that trusts this
    /// CA rejects the certificates from other calls.
    ///
    /// # Errors
    ///
    /// Fails if a key can't be created or a file can't be written.
    pub fn make(directory: &Path) -> io::Result<Self> {
        let files = Self::of(directory);
        let ca = CertifiedIssuer::self_signed(ca_params(), generate_key()?).map_err(io::Error::other)?;
        fs::write(&files.ca, ca.pem())?;
        let (server, client) = (ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth);
        let names = vec![HOST.to_owned(), "127.0.0.1".to_owned()];
        issue(&ca, "pilotman test server", names, server, &files.server, &files.server_key)?;
        issue(&ca, "pilotman test client", Vec::new(), client, &files.client, &files.client_key)?;
        Ok(files)
    }
}

fn generate_key() -> io::Result<KeyPair> {
    KeyPair::generate().map_err(io::Error::other)
}

fn ca_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, "pilotman test authority");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

/// Issues a certificate for a new key, and writes both to their files.
fn issue(
    ca: &CertifiedIssuer<'_, KeyPair>,
    subject: &str,
    names: Vec<String>,
    purpose: ExtendedKeyUsagePurpose,
    certificate_file: &Path,
    key_file: &Path,
) -> io::Result<()> {
    let mut params = CertificateParams::new(names).map_err(io::Error::other)?;
    params.distinguished_name.push(DnType::CommonName, subject);
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![purpose];
    let key = generate_key()?;
    let certificate = params.signed_by(&key, ca).map_err(io::Error::other)?;
    fs::write(certificate_file, certificate.pem())?;
    fs::write(key_file, key.serialize_pem())
}
