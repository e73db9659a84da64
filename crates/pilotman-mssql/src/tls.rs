//! Chooses the TLS settings and certificate checks.

use pilotman_connect::CertificateCheck;
use pilotman_core::Result;
use rustls::ClientConfig;

use crate::options::{MsSql, TlsMode};

/// The ALPN protocol id of TDS 8, which encrypts from the first byte.
const TDS_8: &[u8] = b"tds/8.0";

/// Returns the TLS settings for one connection.
pub(crate) fn config(mssql: &MsSql) -> Result<ClientConfig> {
    let is_strict = mssql.tls == TlsMode::Strict;
    let check = match mssql.tls {
        TlsMode::VerifyFull | TlsMode::Strict => CertificateCheck::AuthorityAndName,
        _ if mssql.certificates.authorities.is_some() => CertificateCheck::AuthorityAndName,
        _ => CertificateCheck::Nothing,
    };
    // TLS 1.3 needs strict mode (TDS 8), because its post-handshake messages can't be wrapped in TDS packets.
    let versions = if is_strict { rustls::ALL_VERSIONS } else { &[&rustls::version::TLS12] };
    let mut config = mssql.certificates.config(check, versions)?;
    if is_strict {
        config.alpn_protocols.push(TDS_8.to_vec());
    }
    Ok(config)
}
