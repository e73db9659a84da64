//! Chooses the TLS settings of the driver.
//!
//! The workarounds here are for `mysql_async` 0.37.1.

use mysql_async::{ClientIdentity, SslOpts};
use pilotman_connect::{CertificateCheck, install_crypto_provider, require_crypto_provider};
use pilotman_core::Result;
use pilotman_core::address::normalize_pem;

use crate::options::{MySql, TlsMode};

/// Returns how strictly the server's certificate is checked.
pub(crate) fn certificate_check(mysql: &MySql) -> CertificateCheck {
    match (mysql.tls, mysql.certificates.authorities.is_some()) {
        (TlsMode::Disable | TlsMode::Prefer, _) | (TlsMode::Require, false) => CertificateCheck::Nothing,
        (TlsMode::VerifyCa, true) => CertificateCheck::Authority,
        // Anybody can get a certificate from the system's authorities, so only its name identifies the server.
        (TlsMode::VerifyCa, false) | (TlsMode::VerifyFull, _) | (TlsMode::Require, true) => {
            CertificateCheck::AuthorityAndName
        }
    }
}

/// Returns the settings for one connection. The driver can't verify the certificate authority without also verifying
/// the host name.
pub(crate) fn options(mysql: &MySql) -> Result<SslOpts> {
    let verifies_certificate = certificate_check(mysql) != CertificateCheck::Nothing;
    // The driver takes no provider, and panics if the process has none.
    require_crypto_provider("ssl-mode=disabled")?;
    install_crypto_provider();
    let mut options = SslOpts::default();
    if verifies_certificate {
        let roots = mysql.certificates.trusted()?.into_iter().map(|root| root.as_ref().to_vec().into()).collect();
        options = options.with_root_certs(roots).with_disable_built_in_roots(true);
    } else {
        options = options.with_danger_accept_invalid_certs(true).with_danger_skip_domain_validation(true);
    }
    if let Some(name) = &mysql.tls_name {
        options = options.with_danger_tls_hostname_override(Some(name.clone()));
    }
    if let Some(client) = &mysql.certificates.client {
        let (certificate, key) = client.read()?;
        options =
            options.with_client_identity(Some(ClientIdentity::new(repair(certificate).into(), repair(key).into())));
    }
    Ok(options)
}

/// Repairs PEM text. Leaves anything else unchanged, because the driver also reads DER.
fn repair(bytes: Vec<u8>) -> Vec<u8> {
    let text = normalize_pem(&bytes);
    if text.contains("-----BEGIN ") { text.into_bytes() } else { bytes }
}
