//! Tests encryption and connection strings.

use pilotman_core::ErrorKind;
use pilotman_mssql::{MsSql, TlsMode};
use pilotman_testkit::client::keep_defaults;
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

/// A client trusts a server if the server's own certificate is the client's CA.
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
    let tls_server = StandIn::builder().encryption(Encryption::Required).start().unwrap();
    assert_can_lock(options(&tls_server).tls(TlsMode::Require)).await;
    assert_can_lock(options(&tls_server).tls(TlsMode::LoginOnly)).await;
    let plaintext_server = StandIn::builder().encryption(Encryption::NotSupported).start().unwrap();
    assert_can_lock(options(&plaintext_server).tls(TlsMode::Disable)).await;
    let error = locks_with(options(&plaintext_server).tls(TlsMode::Require)).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["ncrypt"]);
}

#[tokio::test]
async fn ado_connection_string_connects() {
    let server = server();
    assert_can_lock(MsSql::ado(server.ado()).unwrap()).await;
}

#[tokio::test]
async fn ado_accepts_harmless_keywords_and_refuses_other_protocols() {
    let server = server();
    let harmless = ";MultipleActiveResultSets=True;Transparent Network IP Resolution=False";
    assert_can_lock(MsSql::ado(server.ado().replace("tcp:", "TCP:") + harmless).unwrap()).await;
    assert_error(&MsSql::ado("Server=lpc:h").unwrap_err(), ErrorKind::Misconfigured, &["only TCP"]);
}

#[tokio::test]
async fn ado_certificate_is_read_for_each_session() {
    let server = server();
    let text = format!("{};ServerCertificate={}", server.ado(), server.ca_file().display());
    let mssql = MsSql::ado(text).unwrap();
    assert_can_lock(mssql.clone()).await;
    // If the file is missing, the client uses the content that it last read.
    std::fs::remove_file(server.ca_file()).unwrap();
    assert_can_lock(mssql.clone()).await;
    std::fs::write(server.ca_file(), "").unwrap();
    let error = locks_with(mssql).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["certificate"]);
    assert!(!error.to_string().contains("in common"), "{error}");
}

#[tokio::test]
async fn redirect_to_a_named_instance_is_followed() {
    let (gateway, server) = (server(), server());
    gateway.route(Some((r"127.0.0.1\DB7".to_owned(), server.address().port())));
    let locks = locks_with(options(&gateway));
    let _guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!((gateway.locks().len(), server.locks().len()), (0, 1));
}

/// A firewall may let a client reach Azure's gateway, but not the port to which the gateway redirects.
#[tokio::test]
async fn unreachable_target_of_a_redirect_is_named() {
    keep_defaults();
    let (gateway, silent) = (server(), server());
    silent.freeze();
    let refusing = tokio::net::TcpSocket::new_v4().unwrap();
    refusing.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    for target in [refusing.local_addr().unwrap(), silent.address()] {
        gateway.route(Some((target.ip().to_string(), target.port())));
        let error = locks_with(options(&gateway)).check().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &[&format!("{target} (redirected from {})", gateway.address())]);
    }
}

/// As MS-TDS specifies, the server states its encryption setting and then closes the connection.
#[tokio::test]
async fn encryption_mismatch_is_a_misconfiguration() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    // In the server's PRELOGIN reply, the setting 3 means that encryption is required, and 2 that it is unsupported.
    for (mode, setting, reason) in
        [(TlsMode::Disable, 3, "requires encryption"), (TlsMode::LoginOnly, 2, "does not encrypt")]
    {
        let listener = tokio::net::TcpListener::bind(pilotman_testkit::net::free_address()).await.unwrap();
        let mssql = MsSql::host(listener.local_addr().unwrap().to_string()).unwrap().login("u", "p").tls(mode);
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            assert!(stream.read(&mut [0; 512]).await.unwrap() > 0);
            stream.write_all(&[4, 1, 0, 15, 0, 0, 1, 0, 1, 0, 6, 0, 1, 0xFF, setting]).await.unwrap();
        });
        assert_error(&locks_with(mssql).check().await.unwrap_err(), ErrorKind::Misconfigured, &[reason]);
    }
}
