//! Configures TLS, and explains failed handshakes.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use pilotman_connect::{CertificateCheck, crypto_provider, install_crypto_provider, tls_cause, tls_error};
use pilotman_core::address::normalize_pem;
use pilotman_core::backend::{BackendError, OPERATION_LIMIT, within};
use pilotman_core::clock::Clock;
use pilotman_core::unstable::logs;
use pilotman_core::{Error, ErrorKind, Result};
use rustls::client::WebPkiServerVerifier;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zookeeper_client::{TlsCa, TlsCerts, TlsDynamicCerts, TlsIdentity, TlsOptions};

use crate::options::Tls;
use crate::options::host::Host;

/// How long to wait after the handshake in case the server rejects the client's certificate.
const ALERT_TIMEOUT: Duration = Duration::from_millis(300);

/// The rules for verifying a server certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CertificateRules {
    /// The driver's rules, which require a CA, X.509 version 3, and a subject alternative name.
    Driver,
    /// The rules of the loopback proxy in `tunnel.rs`. Like the SQL backends, the proxy also accepts a pinned
    /// certificate, or a host name that appears only as the common name.
    Tunnel,
}

/// Returns whether the driver itself can connect to these hosts. It can't verify another name than the host's, panics
/// if the host is no valid name for TLS, and refuses a client certificate in DER or of X.509 version 1.
pub(crate) fn suits_driver(tls: &Tls, hosts: &[Host]) -> Result<bool> {
    if let Some(identity) = &tls.certificates.client {
        let certificate = CertificateDer::from_pem_slice(normalize_pem(&identity.read()?.0).as_bytes());
        if !certificate.is_ok_and(|certificate| ParsedCertificate::try_from(&certificate).is_ok()) {
            // Report a certificate that the tunnel can't use either, even if no member is reachable.
            return config(tls, CertificateRules::Tunnel).map(|_| false);
        }
    }
    Ok(tls.server_name.is_none() && hosts.iter().all(|host| tls.name_of(host).is_ok()))
}

/// Returns the process-wide provider, and installs one if necessary: the driver can't be given a provider.
pub(crate) fn driver_provider() -> Result<Arc<CryptoProvider>> {
    install_crypto_provider();
    crypto_provider()
}

/// Returns the options for the driver.
pub(crate) fn options(tls: &Tls) -> Result<TlsOptions> {
    driver_provider()?;
    let certificates = certificates(tls)?;
    let driver_certificates = tls.driver_certificates.get_or_init(|| TlsDynamicCerts::new(certificates.clone()));
    driver_certificates.update(certificates);
    Ok(TlsOptions::new().with_certs(driver_certificates.clone()))
}

/// Reads the certificates again for the driver's next connections.
pub(crate) fn refresh(tls: &Tls) {
    // The tunnel reads the certificates itself, and accepts some that the driver refuses.
    let Some(driver_certificates) = tls.driver_certificates.get() else { return };
    match certificates(tls) {
        Ok(certificates) => driver_certificates.update(certificates),
        Err(error) => logs::warn!(%error, "can't reload the certificates; keeping the old ones"),
    }
}

fn certificates(tls: &Tls) -> Result<TlsCerts> {
    let bad = |message: &str| Error::misconfigured(message.to_owned());
    let ca = TlsCa::from_pem(&authorities(tls)?)
        .map_err(|_| bad("no usable certificate authority is known").with_advice("set ca-file"))?;
    let mut certs = TlsCerts::builder().with_ca(ca);
    if let Some(identity) = &tls.certificates.client {
        let (certificate, key) = identity.read()?;
        // Discard the driver's error, because it could quote the key.
        let identity = TlsIdentity::from_pem(&normalize_pem(&certificate), &normalize_pem(&key)).map_err(|_| {
            bad("the client's certificate and key can't be used").with_advice("provide both in PEM format")
        })?;
        certs = certs.with_identity(identity);
    }
    certs.build().map_err(|_| bad("the certificates can't be used"))
}

/// Returns the authorities and their revocation lists in PEM, the only format that the driver reads.
fn authorities(tls: &Tls) -> Result<String> {
    let pem = |label, der: &[u8]| {
        format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", BASE64_STANDARD.encode(der))
    };
    let trusted = tls.certificates.trusted()?;
    let revoked = revocation_lists(tls)?;
    Ok(trusted
        .iter()
        .map(|der| pem("CERTIFICATE", der))
        .chain(revoked.iter().map(|der| pem("X509 CRL", der)))
        .collect())
}

fn revocation_lists(tls: &Tls) -> Result<Vec<CertificateRevocationListDer<'static>>> {
    let Some(source) = &tls.certificates.authorities else { return Ok(Vec::new()) };
    let pem = normalize_pem(&source.read()?);
    let lists: Result<_, _> = CertificateRevocationListDer::pem_slice_iter(pem.as_bytes()).collect();
    lists.map_err(|_| Error::misconfigured("the certificate authority is not in PEM format"))
}

fn config(tls: &Tls, rules: CertificateRules) -> Result<ClientConfig> {
    let mut config = tls.certificates.config(CertificateCheck::AuthorityAndName, rustls::DEFAULT_VERSIONS)?;
    // Only the driver's rules check revocation lists. So if there are any lists, the tunnel uses the driver's rules.
    let revoked = revocation_lists(tls)?;
    if rules == CertificateRules::Driver || !revoked.is_empty() {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(tls.certificates.trusted()?);
        let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), config.crypto_provider().clone())
            .with_crls(revoked)
            .build()
            .map_err(|error| Error::misconfigured("the certificate authorities can't be used").with_source(error))?;
        config.dangerous().set_certificate_verifier(verifier);
    }
    Ok(config)
}

/// Encrypts a connection to a ZooKeeper server, with the current certificates.
pub(crate) async fn handshake(
    tls: &Tls,
    rules: CertificateRules,
    host: &Host,
    stream: TcpStream,
) -> Result<TlsStream<TcpStream>> {
    let connector = TlsConnector::from(Arc::new(config(tls, rules)?));
    connector.connect(tls.name_of(host)?, stream).await.map_err(|error| explain(error, host))
}

/// Performs a trial handshake, and fails if either side rejects the other's certificate. The driver would only log
/// such a rejection.
pub(crate) async fn probe(
    tls: &Tls,
    rules: CertificateRules,
    host: &Host,
    stream: TcpStream,
    clock: &Arc<dyn Clock>,
) -> Result<()> {
    let Some(stream) = within(clock, OPERATION_LIMIT, handshake(tls, rules, host, stream)).await else { return Ok(()) };
    let mut stream = stream?;
    match within(clock, ALERT_TIMEOUT, stream.read_u8()).await.map(|read| read.map_err(|error| explain(error, host))) {
        // The handshake has succeeded, so a close without an alert doesn't count as its failure.
        Some(Err(error)) if error.kind() == ErrorKind::Misconfigured => Err(error),
        _ => Ok(()),
    }
}

/// Returns whether the server answers a TLS handshake. No data is sent, so its certificate doesn't matter.
pub(crate) async fn is_offered(host: &Host, stream: TcpStream, clock: &Arc<dyn Clock>) -> bool {
    let tls = Tls::default();
    let handshake = async {
        let config = tls.certificates.config(CertificateCheck::Nothing, rustls::DEFAULT_VERSIONS).ok()?;
        Some(TlsConnector::from(Arc::new(config)).connect(tls.name_of(host).ok()?, stream).await)
    };
    match within(clock, OPERATION_LIMIT, handshake).await.flatten() {
        Some(Ok(_)) => true,
        Some(Err(error)) => tls_cause(&error).is_some_and(|cause| !matches!(cause, rustls::Error::InvalidMessage(_))),
        None => false,
    }
}

/// Converts a TLS failure to an error that names its cause.
fn explain(error: io::Error, host: &Host) -> Error {
    match tls_cause(&error) {
        // Whether the port speaks TLS at all is for the caller to find out, with a request in plain text.
        None | Some(rustls::Error::InvalidMessage(_)) => {
            Error::unsent(format!("TLS with {host} failed")).with_source(error)
        }
        Some(cause) => tls_error(host, cause),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ZooKeeper;

    #[test]
    fn system_ca_certificates_are_loaded() {
        if Tls::default().certificates.trusted().is_err() {
            return pilotman_testkit::harness::skip("needs the system's CA certificates");
        }
        assert!(options(&Tls::default()).is_ok());
    }

    #[test]
    fn invalid_certificate_is_rejected_and_not_quoted() {
        let tls_with = |change: fn(ZooKeeper) -> ZooKeeper| change(ZooKeeper::host("h").unwrap()).tls.unwrap();
        let error = options(&tls_with(|zookeeper| zookeeper.ca("hunter2"))).unwrap_err().to_string();
        assert!(error.contains("authority") && !error.contains("hunter2"), "{error}");
        let identity = tls_with(|zookeeper| zookeeper.client_certificate("x", "hunter2"));
        let error = options(&identity).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
}
