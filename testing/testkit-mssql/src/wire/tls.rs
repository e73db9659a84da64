//! The server's TLS configuration.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use pilotman_testkit::certificates::Certificates;
use rustls::ServerConfig;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// Builds a configuration for TLS 1.2, the version that servers used before TDS 8.
pub(crate) fn config(directory: &Path) -> io::Result<Arc<ServerConfig>> {
    let files = Certificates::of(directory);
    let certificate = CertificateDer::from_pem_slice(&fs::read(&files.server)?).map_err(io::Error::other)?;
    let key = PrivateKeyDer::from_pem_slice(&fs::read(&files.server_key)?).map_err(io::Error::other)?;
    // TDS 7.4 wraps the TLS handshake in TDS packets. That doesn't work for the post-handshake messages of TLS 1.3,
    // so TLS 1.3 needs TDS 8.
    let config = ServerConfig::builder_with_provider(Arc::new(default_provider()))
        .with_protocol_versions(&[&rustls::version::TLS12])
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], key)
        .map_err(io::Error::other)?;
    Ok(Arc::new(config))
}
