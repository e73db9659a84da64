//! Explains why a TLS handshake failed.

use std::error::Error as StdError;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use pilotman_core::Error;
use pilotman_core::backend::{BackendError, Effect};
use rustls::{AlertDescription as Alert, CertificateError};

/// Finds the error of rustls in an error or its causes.
pub fn tls_cause<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a rustls::Error> {
    // The `source` of these two types skips the error that they wrap.
    if let Some(shared) = error.downcast_ref::<Arc<dyn StdError + Send + Sync>>() {
        return tls_cause(&**shared);
    }
    if let Some(io) = error.downcast_ref::<io::Error>() {
        return tls_cause(io.get_ref()?);
    }
    error.downcast_ref().or_else(|| tls_cause(error.source()?))
}

/// Returns the error for a failed handshake with `server`: `Unavailable` if the next one may succeed, and otherwise
/// `Misconfigured`. The advice names the URL options `ca-file`, `cert-file`, `key-file` and `server-name`.
pub fn tls_error(server: &impl Display, cause: &rustls::Error) -> Error {
    use rustls::Error::{AlertReceived, InvalidCertificate, InvalidMessage, NoCertificatesPresented, PeerIncompatible};
    let failed = format!("TLS with {server} failed");
    let refused = |why: &str, advice: &'static str| Error::misconfigured(format!("{failed}{why}")).with_advice(advice);
    let transient = || Error::unavailable(failed.clone()).with_advice("check that the server runs, and check its log");
    match cause {
        InvalidCertificate(why) => refused(": the certificate is not trusted", certificate_advice(why)),
        NoCertificatesPresented => refused("", "give the server a certificate"),
        InvalidMessage(_) => refused("", "check that the port speaks TLS 1.2 or newer"),
        // A proxy sends `InternalError` while it has no certificate or no memory.
        AlertReceived(Alert::InternalError | Alert::BadRecordMac) => transient(),
        // With TLS 1.2, a server also sends `HandshakeFailure` for a missing client certificate.
        AlertReceived(Alert::HandshakeFailure | Alert::ProtocolVersion | Alert::InsufficientSecurity)
        | PeerIncompatible(_) => refused(
            "",
            "check that the server allows TLS 1.3, or TLS 1.2 with ECDHE and AES-GCM or ChaCha20, and common curves; \
             it may also require a client certificate (cert-file, key-file)",
        ),
        AlertReceived(_) => refused("", "provide a client certificate that the server trusts (cert-file, key-file)"),
        _ => transient(),
    }
    .with_source(cause.clone())
    .with_effect(Effect::None)
}

fn certificate_advice(why: &CertificateError) -> &'static str {
    use CertificateError as Why;
    match why {
        Why::NotValidForName | Why::NotValidForNameContext { .. } => {
            "the certificate has another name: connect to that name, or set it as server-name"
        }
        Why::Expired | Why::ExpiredContext { .. } | Why::NotValidYet | Why::NotValidYetContext { .. } => {
            "renew the server's certificate, or correct this machine's clock"
        }
        Why::Revoked => "give the server a new certificate",
        // rustls has no variants for a version 1 certificate, or for an authority's that a server uses as its own.
        Why::Other(_) => {
            "give the server an X.509 version 3 certificate that is not a CA, or put its current one into ca-file"
        }
        _ => "set ca-file to the authority that signed the server's certificate, or to that certificate",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_found_by_its_type_and_not_by_its_text() {
        let cause = rustls::Error::from(CertificateError::UnknownIssuer);
        let wrapped: Arc<dyn StdError + Send + Sync> = Arc::new(io::Error::other(io::Error::other(cause.clone())));
        assert_eq!(tls_cause(&wrapped), Some(&cause));
        assert_eq!(tls_cause(&io::Error::other(cause.to_string())), None);
    }
}
