//! Tests which servers a client accepts, with handshakes in memory.

#![cfg(feature = "tls")]

use std::sync::{Arc, Mutex};

use pilotman_connect::{CertificateCheck, Certificates, Source, crypto_provider};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, ClientConnection, Connection, Error, ServerConfig, ServerConnection};

const HOST: &str = "a.eu.db.test";

type Authority = CertifiedIssuer<'static, KeyPair>;

fn authority() -> Authority {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn for_host() -> CertificateParams {
    CertificateParams::new([HOST.to_owned()]).unwrap()
}

/// Returns a server that presents `certificate`, and signs with `key`.
fn server_with(certificate: CertificateDer<'static>, key: &KeyPair) -> Arc<ServerConfig> {
    let provider = crypto_provider().unwrap();
    let key = PrivateKeyDer::from_pem_slice(key.serialize_pem().as_bytes()).unwrap();
    let presented = CertifiedKey::new(vec![certificate], provider.key_provider.load_private_key(key).unwrap());
    let builder = ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
    builder.with_no_client_auth().with_cert_resolver(Arc::new(SingleCertAndKey::from(presented))).into()
}

fn server(params: &CertificateParams, issuer: &Authority) -> Arc<ServerConfig> {
    let key = KeyPair::generate().unwrap();
    server_with(params.signed_by(&key, issuer).unwrap().into(), &key)
}

fn trusting(pem: impl Into<Vec<u8>>) -> Certificates {
    let mut certificates = Certificates::default();
    certificates.authorities = Some(Source::given(pem.into()));
    certificates
}

fn client(certificates: &Certificates) -> Arc<ClientConfig> {
    certificates.config(CertificateCheck::AuthorityAndName, rustls::ALL_VERSIONS).unwrap().into()
}

/// Connects to [`HOST`], and also delivers what follows the handshake, such as tickets for its resumption.
fn connect(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> Result<(), Error> {
    let mut from = Connection::from(ClientConnection::new(client.clone(), HOST.try_into().unwrap())?);
    let mut to = Connection::from(ServerConnection::new(server.clone())?);
    while from.wants_write() {
        let mut bytes = Vec::new();
        from.write_tls(&mut bytes).unwrap();
        assert_eq!(to.read_tls(&mut &bytes[..]).unwrap(), bytes.len());
        to.process_new_packets()?;
        std::mem::swap(&mut from, &mut to);
    }
    assert!(!from.is_handshaking() && !to.is_handshaking());
    Ok(())
}

#[test]
fn copied_certificate_is_refused_without_its_key() {
    let ca = authority();
    let [key, other_key] = [(); 2].map(|()| KeyPair::generate().unwrap());
    let certificate = for_host().signed_by(&key, &ca).unwrap();
    let [owner, impostor] = [&key, &other_key].map(|key| server_with(certificate.der().clone(), key));
    for version in [&TLS12, &TLS13] {
        let client = trusting(ca.pem()).config(CertificateCheck::AuthorityAndName, &[version]).unwrap().into();
        assert_eq!(connect(&client, &impostor), Err(CertificateError::BadSignature.into()), "{version:?}");
        assert_eq!(connect(&client, &owner), Ok(()), "{version:?}");
    }
}

#[test]
fn expired_certificate_is_refused() {
    let ca = authority();
    let mut params = for_host();
    params.not_after = date_time_ymd(2020, 1, 1);
    let result = connect(&client(&trusting(ca.pem())), &server(&params, &ca));
    assert!(matches!(result, Err(Error::InvalidCertificate(CertificateError::ExpiredContext { .. }))), "{result:?}");
}

#[test]
fn pin_that_is_no_usable_authority_accepts_no_other_server() {
    // This is DER, but the TLS library can't read it as a certificate.
    let client = client(&trusting([0x30, 0x00]));
    assert_eq!(connect(&client, &server(&for_host(), &authority())), Err(CertificateError::UnknownIssuer.into()));
}

#[test]
fn wildcard_in_a_common_name_stands_for_one_label() {
    let ca = authority();
    for (name, is_accepted) in [("*.eu.db.test", true), ("*.db.test", false), ("*.u.db.test", false)] {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        assert_eq!(connect(&client(&trusting(ca.pem())), &server(&params, &ca)).is_ok(), is_accepted, "{name}");
    }
}

#[test]
fn https_refuses_a_known_server_once_its_authority_is_removed() {
    let old = authority();
    let file = Arc::new(Mutex::new(old.pem()));
    let source = file.clone();
    let mut certificates = Certificates::default();
    certificates.authorities = Some(Source::asked(move || Ok(source.lock().unwrap().clone().into_bytes())));
    let client = certificates.https_config().unwrap().into();
    let server = server(&for_host(), &old);

    assert_eq!(connect(&client, &server), Ok(()));
    *file.lock().unwrap() = authority().pem();
    assert!(connect(&client, &server).is_err());
}
