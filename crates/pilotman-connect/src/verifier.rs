//! Verifies a server's certificate.

use std::sync::{Arc, Mutex, PoisonError};

use pilotman_core::Result;
use pilotman_core::unstable::logs;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, verify_tls12_signature, verify_tls13_signature, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};

use crate::certificate::Certificate;
use crate::{CertificateCheck, Certificates, crypto_provider};

/// What a client trusts.
#[derive(Debug, Default)]
pub(crate) struct Trust {
    /// `None` if no certificate authority is trusted.
    pub(crate) authorities: Option<Arc<WebPkiServerVerifier>>,
    /// The certificates that the user has named. A server may present one of them as its own.
    pub(crate) pins: Vec<CertificateDer<'static>>,
}

/// Makes the requested checks. Also verifies that the server has the certificate's private key, except on TLS 1.2 with
/// [`CertificateCheck::Nothing`].
#[derive(Debug)]
pub(crate) struct Verifier {
    pub(crate) provider: Arc<CryptoProvider>,
    check: CertificateCheck,
    /// Whether to accept a common name and X.509 version 1, as database clients do.
    accepts_legacy: bool,
    trust: Mutex<Trust>,
    /// The certificates from which each handshake reloads `trust`.
    reloaded: Option<Certificates>,
}

impl Verifier {
    pub(crate) fn new(certificates: &Certificates, check: CertificateCheck) -> Result<Self> {
        let provider = crypto_provider()?;
        let trust = if check.needs_authority() { certificates.trust(&provider)? } else { Trust::default() };
        Ok(Self { provider, check, accepts_legacy: true, trust: trust.into(), reloaded: None })
    }

    pub(crate) fn for_https(certificates: &Certificates) -> Result<Self> {
        let reloaded = certificates.authorities.is_some().then(|| certificates.clone());
        Ok(Self { accepts_legacy: false, reloaded, ..Self::new(certificates, CertificateCheck::AuthorityAndName)? })
    }

    fn read_legacy(&self, der: &[u8]) -> Option<Certificate> {
        Certificate::read(der).filter(|_| self.accepts_legacy)
    }

    /// Checks a certificate that the TLS library can't read. It follows no chain, so one of `authorities` must have
    /// signed the certificate itself.
    fn verify_version_1(
        &self,
        certificate: &Certificate,
        authorities: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, CertificateError> {
        let algorithms = self.provider.signature_verification_algorithms.all;
        let mut authorities = authorities.iter().filter_map(|der| Certificate::read(der));
        if !authorities.any(|authority| certificate.is_signed_by(&authority, algorithms)) {
            return Err(CertificateError::UnknownIssuer);
        }
        certificate.check_dates(now)?;
        if self.check != CertificateCheck::Authority && !certificate.matches_host(&server_name.to_str()) {
            return Err(CertificateError::NotValidForName);
        }
        Ok(ServerCertVerified::assertion())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let reloaded = self.reloaded.as_ref().map(|certificates| certificates.trust(&self.provider));
        let mut trust = self.trust.lock().unwrap_or_else(PoisonError::into_inner);
        match reloaded {
            Some(Ok(current)) => *trust = current,
            // A half-replaced file must not make a lease renewal fail.
            Some(Err(error)) => logs::warn!(%error, "can't reload the authorities; keeping the old ones"),
            None => {}
        }
        if !self.check.needs_authority() || trust.pins.iter().any(|pin| pin == end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        if let Some(certificate) = self.read_legacy(end_entity).filter(Certificate::is_version_1) {
            return Ok(self.verify_version_1(&certificate, &trust.pins, server_name, now)?);
        }
        let Some(authorities) = &trust.authorities else {
            return Err(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer));
        };
        let matches_common_name =
            || self.read_legacy(end_entity).is_some_and(|certificate| certificate.matches_host(&server_name.to_str()));
        match authorities.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, now) {
            // The TLS library checks the name last, so all other checks have passed.
            Err(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) if self.check == CertificateCheck::Authority || matches_common_name() => {
                Ok(ServerCertVerified::assertion())
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        match verify_tls12_signature(message, cert, signed, algorithms) {
            // If nothing is to be checked, ignore any error, so that unreadable certificates are accepted.
            Err(_) if self.check == CertificateCheck::Nothing => Ok(HandshakeSignatureValid::assertion()),
            // The TLS library can't read X.509 version 1, and on TLS 1.2 it can't verify a signature with just a public
            // key.
            Err(error) if ParsedCertificate::try_from(cert).is_err() => {
                let (key_algorithm, key) =
                    self.read_legacy(cert).and_then(|certificate| certificate.split_key()).ok_or(error)?;
                let schemes = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
                let is_valid = schemes
                    .flat_map(|(_, algorithms)| *algorithms)
                    .filter(|algorithm| algorithm.public_key_alg_id().as_ref() == key_algorithm.as_slice())
                    .any(|algorithm| algorithm.verify_signature(&key, message, signed.signature()).is_ok());
                is_valid.then(HandshakeSignatureValid::assertion).ok_or(CertificateError::BadSignature.into())
            }
            verified => verified,
        }
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, cert, signed, algorithms).or_else(|error| {
            let key = self.read_legacy(cert).and_then(|certificate| certificate.key()).ok_or(error)?;
            verify_tls13_signature_with_raw_key(message, &key.into(), signed, algorithms)
        })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
    use rustls::pki_types::PrivateKeyDer;
    use rustls::pki_types::pem::PemObject;
    use rustls::sign::{CertifiedKey, SingleCertAndKey};
    use rustls::version::{TLS12, TLS13};
    use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

    use super::*;
    use crate::Source;

    /// Runs a handshake with a server at `a.db.test` that presents `certificate` and signs with `key`.
    fn handshake(client: &ClientConfig, certificate: &[u8], key: &[u8]) -> Result<(), rustls::Error> {
        let provider = crypto_provider().unwrap();
        let key = provider.key_provider.load_private_key(PrivateKeyDer::from_pem_slice(key).unwrap())?;
        let presented = CertifiedKey::new(vec![CertificateDer::from_pem_slice(certificate).unwrap()], key);
        let server = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
        let server = server.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(presented)));
        let mut from = Connection::from(ClientConnection::new(client.clone().into(), "a.db.test".try_into().unwrap())?);
        let mut to = Connection::from(ServerConnection::new(server.into())?);
        while from.is_handshaking() || to.is_handshaking() {
            let mut bytes = Vec::new();
            from.write_tls(&mut bytes).unwrap();
            assert_eq!(to.read_tls(&mut &bytes[..]).unwrap(), bytes.len().max(1));
            to.process_new_packets()?;
            std::mem::swap(&mut from, &mut to);
        }
        Ok(())
    }

    fn trusting(pem: impl Into<Vec<u8>>) -> Certificates {
        Certificates { authorities: Some(Source::given(pem.into())), ..Certificates::default() }
    }

    fn authority() -> CertifiedIssuer<'static, KeyPair> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
    }

    /// Returns whether the client accepts a certificate from `ca` with these names.
    fn accepts(client: &ClientConfig, ca: &CertifiedIssuer<'_, KeyPair>, common: &str, other: Option<&str>) -> bool {
        let mut params = CertificateParams::new(Vec::from_iter(other.map(str::to_owned))).unwrap();
        params.distinguished_name.push(DnType::CommonName, common);
        let key = KeyPair::generate().unwrap();
        handshake(client, params.signed_by(&key, ca).unwrap().pem().as_bytes(), key.serialize_pem().as_bytes()).is_ok()
    }

    #[test]
    fn pinned_version_1_certificate_is_accepted_only_with_its_key_and_never_for_https() {
        let pinned = include_bytes!("../tests/version-1.pem");
        let other = include_bytes!("../tests/other-key.pem");
        for version in [&TLS13, &TLS12] {
            let client = trusting(pinned).config(CertificateCheck::AuthorityAndName, &[version]).unwrap();
            assert_eq!(handshake(&client, pinned, pinned), Ok(()), "{version:?}");
            assert_eq!(handshake(&client, pinned, other), Err(CertificateError::BadSignature.into()), "{version:?}");
        }
        assert!(handshake(&trusting(pinned).https_config().unwrap(), pinned, pinned).is_err());
    }

    #[test]
    fn version_1_certificate_needs_its_authority_its_dates_and_its_name() {
        let signed = include_bytes!("../tests/version-1-signed.pem");
        let signer = trusting(include_bytes!("../tests/version-1-authority.pem"));
        for version in [&TLS13, &TLS12] {
            let client = signer.config(CertificateCheck::AuthorityAndName, &[version]).unwrap();
            assert_eq!(handshake(&client, signed, signed), Ok(()), "{version:?}");
        }
        assert!(handshake(&signer.https_config().unwrap(), signed, signed).is_err());

        let mut namesake = CertificateParams::default();
        namesake.distinguished_name.push(DnType::CommonName, "authority");
        let namesake = trusting(namesake.self_signed(&KeyPair::generate().unwrap()).unwrap().pem());
        let certificate = CertificateDer::from_pem_slice(signed).unwrap();
        let [before, during, after] = [2000, 2050, 2150].map(|year| Duration::from_secs((year - 1970) * 365 * 86_400));
        for (trusted, check, host, time, expected) in [
            (&signer, CertificateCheck::Authority, "b.db.test", during, None),
            (&signer, CertificateCheck::AuthorityAndName, "b.db.test", during, Some(CertificateError::NotValidForName)),
            (&signer, CertificateCheck::Authority, "a.db.test", before, Some(CertificateError::NotValidYet)),
            (&signer, CertificateCheck::Authority, "a.db.test", after, Some(CertificateError::Expired)),
            (&namesake, CertificateCheck::Authority, "a.db.test", during, Some(CertificateError::UnknownIssuer)),
        ] {
            let verifier = Verifier::new(trusted, check).unwrap();
            let now = UnixTime::since_unix_epoch(time);
            let verified = verifier.verify_server_cert(&certificate, &[], &host.try_into().unwrap(), &[], now);
            assert_eq!(verified.err(), expected.map(rustls::Error::from));
        }
    }

    #[test]
    fn key_check_accepts_an_unknown_certificate_only_with_its_key() {
        let unknown = include_bytes!("../tests/version-1.pem");
        let other = include_bytes!("../tests/other-key.pem");
        for version in [&TLS13, &TLS12] {
            let client = Certificates::default().config(CertificateCheck::Key, &[version]).unwrap();
            assert_eq!(handshake(&client, unknown, unknown), Ok(()), "{version:?}");
            assert_eq!(handshake(&client, unknown, other), Err(CertificateError::BadSignature.into()), "{version:?}");
        }
    }

    #[test]
    fn common_name_counts_only_without_alternative_names_and_never_for_https() {
        let ca = authority();
        let database = trusting(ca.pem()).config(CertificateCheck::AuthorityAndName, &[&TLS13]).unwrap();
        let https = trusting(ca.pem()).https_config().unwrap();
        for (common, other, expected) in [
            ("elsewhere", Some("a.db.test"), [true, true]),
            ("A.db.test", None, [true, false]),
            ("*.db.test", None, [true, false]),
            ("*.test", None, [false, false]),
            ("b.db.test", None, [false, false]),
            ("a.db.test", Some("elsewhere"), [false, false]),
        ] {
            assert_eq!([&database, &https].map(|client| accepts(client, &ca, common, other)), expected, "{common}");
        }
        assert!(!accepts(&database, &authority(), "a.db.test", None));
    }

    #[test]
    fn https_reloads_the_authorities_and_survives_a_failed_reload() {
        let old = authority();
        let new = authority();
        let file = Arc::new(Mutex::new(old.pem()));
        let source = file.clone();
        let authorities = Some(Source::asked(move || Ok(source.lock().unwrap().clone().into_bytes())));
        let client = Certificates { authorities, ..Certificates::default() }.https_config().unwrap();
        for (content, expected) in [(String::new(), [true, false]), (new.pem(), [false, true])] {
            *file.lock().unwrap() = content;
            assert_eq!([&old, &new].map(|ca| accepts(&client, ca, "server", Some("a.db.test"))), expected);
        }
    }
}
