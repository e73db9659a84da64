//! Reads what the TLS library keeps to itself, or can't read. Other database clients check the common name if there are
//! no subject alternative names. They also accept version 1 certificates, which the commands in the manuals of
//! PostgreSQL and MySQL produce. The signature's hash function is needed for channel binding.

use rustls::CertificateError;
use rustls::pki_types::{SignatureVerificationAlgorithm, UnixTime};
use x509_cert::certificate::{CertificateInner, Raw, Version};
use x509_cert::der::oid::db::rfc5280::{ID_CE_NAME_CONSTRAINTS, ID_CE_SUBJECT_ALT_NAME};
use x509_cert::der::oid::db::{rfc4519::COMMON_NAME, rfc5912};
use x509_cert::der::{Any, Decode, Encode, oid::ObjectIdentifier};

/// RFC 3279 defines it, but the library's list lacks it.
const ECDSA_WITH_SHA_1: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.4.1");

/// The hash function with which a certificate was signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SignatureHash {
    /// SHA-1.
    Sha1,
    /// SHA-256.
    Sha256,
    /// SHA-384.
    Sha384,
    /// SHA-512.
    Sha512,
}

impl SignatureHash {
    /// Returns the hash function of a certificate in DER, or `None` for any other signature, such as Ed25519.
    pub fn of(der: &[u8]) -> Option<Self> {
        let hashes = [
            (Self::Sha1, [rfc5912::SHA_1_WITH_RSA_ENCRYPTION, ECDSA_WITH_SHA_1]),
            (Self::Sha256, [rfc5912::SHA_256_WITH_RSA_ENCRYPTION, rfc5912::ECDSA_WITH_SHA_256]),
            (Self::Sha384, [rfc5912::SHA_384_WITH_RSA_ENCRYPTION, rfc5912::ECDSA_WITH_SHA_384]),
            (Self::Sha512, [rfc5912::SHA_512_WITH_RSA_ENCRYPTION, rfc5912::ECDSA_WITH_SHA_512]),
        ];
        let algorithm = Certificate::read(der)?.0.signature_algorithm().oid;
        hashes.into_iter().find(|(_, algorithms)| algorithms.contains(&algorithm)).map(|(hash, _)| hash)
    }
}

/// A certificate. The `Raw` profile allows serial numbers of any length, as the TLS library does.
pub(crate) struct Certificate(CertificateInner<Raw>);

impl Certificate {
    pub(crate) fn read(der: &[u8]) -> Option<Self> {
        CertificateInner::from_der(der).ok().map(Self)
    }

    /// Returns the public key with its algorithm, in DER.
    pub(crate) fn key(&self) -> Option<Vec<u8>> {
        self.0.tbs_certificate().subject_public_key_info().to_der().ok()
    }

    /// Returns the algorithm identifier and the bytes of the public key.
    pub(crate) fn split_key(&self) -> Option<(Vec<u8>, Vec<u8>)> {
        let key = self.0.tbs_certificate().subject_public_key_info();
        Some((Any::encode_from(&key.algorithm).ok()?.value().to_vec(), key.subject_public_key.as_bytes()?.to_vec()))
    }

    pub(crate) fn is_version_1(&self) -> bool {
        self.0.tbs_certificate().version() == Version::V1
    }

    /// Returns whether `authority` has signed this certificate, and may sign for any name.
    pub(crate) fn is_signed_by(&self, authority: &Self, algorithms: &[&dyn SignatureVerificationAlgorithm]) -> bool {
        let fields = self.0.tbs_certificate();
        if fields.issuer() != authority.0.tbs_certificate().subject() || authority.has_extension(ID_CE_NAME_CONSTRAINTS)
        {
            return false;
        }
        let Some((key_algorithm, key)) = authority.split_key() else { return false };
        let Ok(signature_algorithm) = Any::encode_from(fields.signature()) else { return false };
        let (Ok(message), Some(signature)) = (fields.to_der(), self.0.signature().as_bytes()) else { return false };
        algorithms
            .iter()
            .filter(|algorithm| algorithm.public_key_alg_id().as_ref() == key_algorithm.as_slice())
            .filter(|algorithm| algorithm.signature_alg_id().as_ref() == signature_algorithm.value())
            .any(|algorithm| algorithm.verify_signature(&key, &message, signature).is_ok())
    }

    pub(crate) fn check_dates(&self, now: UnixTime) -> Result<(), CertificateError> {
        let validity = self.0.tbs_certificate().validity();
        if now.as_secs() < validity.not_before.to_unix_duration().as_secs() {
            Err(CertificateError::NotValidYet)
        } else if now.as_secs() > validity.not_after.to_unix_duration().as_secs() {
            Err(CertificateError::Expired)
        } else {
            Ok(())
        }
    }

    fn has_extension(&self, id: ObjectIdentifier) -> bool {
        self.0.tbs_certificate().extensions().into_iter().flatten().any(|extension| extension.extn_id == id)
    }

    /// Returns whether the common name matches this host. The common name is ignored if there are alternative names.
    pub(crate) fn matches_host(&self, host: &str) -> bool {
        if self.has_extension(ID_CE_SUBJECT_ALT_NAME) {
            return false;
        }
        let mut attributes = self.0.tbs_certificate().subject().iter_rdn().filter_map(|names| names.iter().next());
        let name = attributes.find(|attribute| attribute.oid == COMMON_NAME);
        let Some(name) = name.and_then(|name| str::from_utf8(name.value.value()).ok()) else { return false };
        let domain = name.strip_prefix("*.").filter(|domain| domain.contains('.'));
        name.eq_ignore_ascii_case(host)
            || domain.zip(host.split_once('.')).is_some_and(|(domain, (_, rest))| domain.eq_ignore_ascii_case(rest))
    }
}
