//! Tests encryption and connection strings.

use pilotman_core::ErrorKind;
use pilotman_mssql::{MsSql, TlsMode};
use pilotman_testkit_mssql::{Encryption, StandIn};

use crate::common::{assert_error, locks_with, options, server};

async fn assert_can_lock(mssql: MsSql) {
    locks_with(mssql).mutex("m").acquire().await.unwrap().release().await.unwrap();
}

fn at_localhost(server: &StandIn) -> MsSql {
    let (user, password) = server.credentials();
    let host = format!("localhost:{}", server.address().port());
    MsSql::host(host).unwrap().login(user, password).database(server.database())
}

#[tokio::test]
async fn all_tls_modes_connect() {
    let server = server();
    let ca = std::fs::read(server.ca_file()).unwrap();
    for mode in [TlsMode::Disable, TlsMode::LoginOnly, TlsMode::Require] {
        assert_can_lock(at_localhost(&server).tls(mode)).await;
    }
    for mode in [TlsMode::Require, TlsMode::VerifyFull, TlsMode::Strict] {
        assert_can_lock(at_localhost(&server).ca(&ca).tls(mode)).await;
    }
    let connections = server.sessions();
    assert!(connections.iter().all(|session| session.program == "pilotman"), "{connections:?}");
}

#[tokio::test]
async fn untrusted_certificates_are_refused() {
    let server = server();
    let ca = std::fs::read(server.ca_file()).unwrap();
    for mssql in [
        at_localhost(&server).tls(TlsMode::VerifyFull),
        at_localhost(&server).tls(TlsMode::Strict),
        at_localhost(&server).ca(&ca).tls_name("elsewhere.example"),
    ] {
        let error = locks_with(mssql).mutex("m").acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &["certificate", "tls=require"]);
    }
    assert!(server.sessions().is_empty());
}

/// A server's own certificate, set as an authority, is enough to trust it.
#[tokio::test]
async fn server_certificate_can_be_pinned() {
    let server = server();
    let certificate = std::fs::read(server.certificates().join("server.pem")).unwrap();
    for mode in [TlsMode::VerifyFull, TlsMode::Strict] {
        assert_can_lock(at_localhost(&server).ca(&certificate).tls(mode).tls_name("elsewhere.example")).await;
    }
}

#[tokio::test]
async fn client_and_server_agree_on_encryption() {
    let demanding = StandIn::builder().encryption(Encryption::Required).start().unwrap();
    assert_can_lock(options(&demanding).tls(TlsMode::Require)).await;
    assert_can_lock(options(&demanding).tls(TlsMode::LoginOnly)).await;
    let without = StandIn::builder().encryption(Encryption::NotSupported).start().unwrap();
    assert_can_lock(options(&without).tls(TlsMode::Disable)).await;
    let error = locks_with(options(&without).tls(TlsMode::Require)).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["ncrypt"]);
}

#[tokio::test]
async fn ado_connection_string_connects() {
    let server = server();
    assert_can_lock(MsSql::ado(server.ado()).unwrap()).await;
}
