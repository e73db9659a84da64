//! Tests server names, pinned certificates, client certificates, hosts with two addresses, and password rotation.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join_all;
use pilotman_core::clock::ManualClock;
use pilotman_core::{ErrorKind, HoldState, Locks, Primitive, Release};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::proxy::{Cut, Flow, Proxy};
use pilotman_testkit::servers::zookeeper::{SASL_PASSWORD, SASL_USER, Security, ZooKeeper as Server, ask};
use pilotman_testkit::wait::with_timeout;
use pilotman_testkit::{needs, servers};
use pilotman_zookeeper::{AccessControl, ZooKeeper, ZooKeeperBackend};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, IsCa, KeyIdMethod, KeyPair,
    RevokedCertParams, date_time_ymd,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::common::{WAIT_LIMIT, eventually, locks_with, ms, options, unique, zookeeper};

async fn assert_works(zookeeper: ZooKeeper) {
    let locks = locks_with(zookeeper);
    locks.mutex(unique("m")).acquire().await.unwrap().release().await.unwrap();
    locks.close().await;
}

async fn assert_misconfigured(zookeeper: ZooKeeper, text: &str) {
    let error = locks_with(zookeeper).check().await.unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(text), "{error}");
}

/// Returns a self-signed CA certificate for this host name.
fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

/// Adds a byte-order mark and indentation.
fn untidy(pem: &str) -> String {
    format!("\u{feff}  {}", pem.replace('\n', "\r\n  "))
}

fn server_with(certificate: &str, key: &KeyPair) -> Server {
    let mut server = Server::start_with(Security::Tls, &[]).unwrap();
    fs::write(server.certificates().ca.with_file_name("store.pem"), key.serialize_pem() + certificate).unwrap();
    server.restart().unwrap();
    server
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it restarts a server with TLS"]
async fn certificate_is_checked_for_server_name_and_revocation() {
    keep_defaults();
    let (ca, key) = (authority("ca.test"), KeyPair::generate().unwrap());
    let mut params = CertificateParams::new(["zk.test".to_owned()]).unwrap();
    params.serial_number = Some(7.into());
    let server = server_with(&params.signed_by(&key, &ca).unwrap().pem(), &key);
    let proxy = Proxy::in_front_of(server.secure_port().unwrap()).unwrap();
    let trusting = || options(proxy.port()).session_timeout(ms(30_000)).ca(ca.pem());
    assert_misconfigured(trusting(), "another name").await;
    assert_misconfigured(trusting().server_name("other.test"), "another name").await;

    let locks = locks_with(trusting().server_name("zk.test"));
    let guard = locks.mutex("m").acquire().await.unwrap();
    proxy.refuse();
    proxy.cut(Cut::Reset);
    eventually("the cut is noticed", || async { guard.state() == HoldState::AtRisk }).await;
    proxy.accept_again().unwrap();
    eventually("the session reconnects", || async { guard.state() == HoldState::Held }).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    locks.close().await;
    eventually("the tunnel closes", || async { proxy.open_connections() == 0 }).await;

    let since = date_time_ymd(2020, 1, 1);
    let list = CertificateRevocationListParams {
        this_update: since,
        next_update: date_time_ymd(2999, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: 7.into(),
            revocation_time: since,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let ca_with_revocation = ca.pem() + &list.signed_by(&ca).unwrap().pem().unwrap();
    for pem in [untidy(&ca_with_revocation), ca_with_revocation] {
        assert_misconfigured(trusting().server_name("zk.test").ca(pem), "Revoked").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it restarts a server with TLS"]
async fn self_signed_certificate_can_be_pinned() {
    let server_cert = authority("zk.test");
    let server = server_with(&server_cert.pem(), server_cert.key());
    let secure = || options(server.secure_port().unwrap());
    assert_works(secure().ca(server_cert.pem())).await;
    assert_misconfigured(secure().ca(authority("zk.test").pem()), "not trusted").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server with TLS"]
async fn client_certificate_is_required_and_names_the_user() {
    let server = Server::start_with(Security::Tls, &["ssl.clientAuth=need", "ssl.hostnameVerification=false"]).unwrap();
    let files = server.certificates();
    let [ca, certificate, key] = [files.ca, files.client, files.client_key].map(|file| fs::read(file).unwrap());
    let anonymous = options(server.secure_port().unwrap()).ca(ca);
    assert_misconfigured(anonymous.clone(), "cert-file").await;
    let acl = AccessControl::parse_list("x509:CN=pilotman test client:cdrwa").unwrap();
    let user = anonymous.client_certificate(certificate, key).acl(acl).unwrap();
    assert_works(user.clone()).await;
    assert_works(user.server_name("localhost")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server with TLS"]
async fn client_certificate_can_be_untidy_pem() {
    let server = Server::start_with(Security::Tls, &["ssl.clientAuth=need", "ssl.hostnameVerification=false"]).unwrap();
    let files = server.certificates();
    let [ca, certificate, key] =
        [files.ca, files.client, files.client_key].map(|file| untidy(&fs::read_to_string(file).unwrap()));
    assert_works(options(server.secure_port().unwrap()).ca(ca).client_certificate(certificate, key)).await;
}

/// `openssl x509 -req` issues such certificates by default before OpenSSL 3.2.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it restarts a server with TLS"]
async fn client_certificate_can_have_version_1() {
    let identity = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/../pilotman-connect/tests/version-1.pem")).unwrap();
    let mut server =
        Server::start_with(Security::Tls, &["ssl.clientAuth=need", "ssl.hostnameVerification=false"]).unwrap();
    // The server trusts the certificates in this file.
    let ca = fs::read(server.certificates().ca).unwrap();
    fs::write(server.certificates().ca, &identity).unwrap();
    server.restart().unwrap();
    assert_works(options(server.secure_port().unwrap()).ca(ca).client_certificate(&identity, &identity)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_alert_gets_advice_that_fits_its_cause() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    // The alerts are handshake_failure, protocol_version, insufficient_security and bad_certificate.
    for (alert, advice) in [(40, "ECDHE"), (70, "TLS 1.3"), (71, "ECDHE"), (42, "cert-file")] {
        let member = tokio::net::TcpListener::bind(pilotman_testkit::net::free_address()).await.unwrap();
        let zookeeper = options(member.local_addr().unwrap().port()).ca(authority("ca.test").pem());
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = member.accept().await {
                tokio::spawn(async move {
                    stream.write_all(&[21, 3, 3, 0, 2, 2, alert]).await?;
                    stream.read_to_end(&mut Vec::new()).await
                });
            }
        });
        assert_misconfigured(zookeeper, advice).await;
    }
}

/// The resolver reads `127.1` as `127.0.0.1`, but no certificate can have that name.
#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn host_that_is_no_name_for_tls_is_an_error() {
    let host = ZooKeeper::host(format!("127.1:{}", zookeeper())).unwrap().connect_timeout(ms(20_000));
    assert_misconfigured(host.ca(authority("ca.test").pem()), "server-name").await;
}

/// Runs the test `name` again in a child process, in which `localhost` has two addresses. Only the second leads to a
/// server. `occupy` listens on the first one for as long as its result lives.
async fn assert_second_address_is_used<T>(name: &str, occupy: impl AsyncFn(SocketAddr) -> T) {
    const PORTS_VARIABLE: &str = "PILOTMAN_TWO_ADDRESSES";
    if let (Ok(ports), Ok(ca)) = (std::env::var(PORTS_VARIABLE), std::env::var("CA")) {
        let first = tokio::net::lookup_host("localhost:1").await.unwrap().next().unwrap();
        assert_eq!(first.ip().to_string(), "127.0.0.2");
        let on_port = |port| ZooKeeper::host(format!("localhost:{port}")).unwrap().connect_timeout(ms(20_000));
        let (plain, secure) = ports.split_once(' ').unwrap();
        assert_works(on_port(plain)).await;
        return assert_works(on_port(secure).ca(ca)).await;
    }
    let server = Server::start_with(Security::Tls, &[]).unwrap();
    let (plain, secure) = (server.port(), server.secure_port().unwrap());
    let _listeners = join_all([plain, secure].map(|port| occupy(([127, 0, 0, 2], port).into()))).await;
    let hosts = server.log().with_file_name("hosts");
    fs::write(&hosts, "127.0.0.2 localhost\n127.0.0.1 localhost\n").unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["--ignored", name])
        .env("LD_PRELOAD", servers::program(&needs::NSS_WRAPPER).unwrap())
        .env("NSS_WRAPPER_HOSTS", hosts)
        .env(PORTS_VARIABLE, format!("{plain} {secure}"))
        .env("CA", fs::read_to_string(server.certificates().ca).unwrap())
        .output()
        .unwrap();
    assert!(String::from_utf8_lossy(&child.stdout).contains("ok. 1 passed"), "{child:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server with TLS"]
async fn second_address_is_used_if_the_first_is_silent() {
    // A listener with a full backlog drops new connections silently.
    let fill_backlog = async |address| {
        let (socket, mut backlog) = (TcpSocket::new_v4().unwrap(), Vec::new());
        socket.bind(address).unwrap();
        let listener = socket.listen(0).unwrap();
        while let Ok(stream) = tokio::time::timeout(ms(250), TcpStream::connect(address)).await {
            backlog.push(stream.unwrap());
        }
        (listener, backlog)
    };
    assert_second_address_is_used("second_address_is_used_if_the_first_is_silent", fill_backlog).await;
}

/// The system of a frozen member still accepts connections.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server with TLS"]
async fn second_address_is_used_if_the_first_is_frozen() {
    keep_defaults();
    let listen = async |address| TcpListener::bind(address).await.unwrap();
    assert_second_address_is_used("second_address_is_used_if_the_first_is_frozen", listen).await;
}

/// A member without a leader accepts connections, and closes them.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it starts a server with TLS"]
async fn second_address_is_used_if_the_first_serves_no_clients() {
    keep_defaults();
    let turn_away = async |address| {
        let listener = TcpListener::bind(address).await.unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                if stream.read_u32().await.is_ok_and(|word| &word.to_be_bytes() == b"srvr") {
                    let _ = stream.write_all(b"This ZooKeeper instance is not currently serving requests\n").await;
                }
            }
        });
    };
    assert_second_address_is_used("second_address_is_used_if_the_first_serves_no_clients", turn_away).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_can_have_several_logins() {
    let with_acl = |zookeeper: ZooKeeper| zookeeper.acl([AccessControl::creator()]).unwrap();
    let (base, name) = (options(zookeeper()).connect_timeout(ms(10_000)), unique("logins"));
    let both = locks_with(with_acl(base.clone().digest("a", "1").digest("b", "2")));
    let _guard = both.mutex(&name).acquire().await.unwrap();
    for one in [base.clone().digest("a", "1"), base.digest("b", "2")] {
        assert!(locks_with(with_acl(one)).mutex(&name).try_acquire().await.unwrap().is_none());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn password_is_read_for_each_session() {
    let server = Server::start_with(Security::Sasl, &["fips-mode=false"]).unwrap();
    let password = Arc::new(Mutex::new("outdated"));
    let source = password.clone();
    let locks = locks_with(
        options(server.port()).sasl_digest_md5_with(SASL_USER, move || Ok(source.lock().unwrap().to_string())),
    );
    assert_eq!(locks.check().await.unwrap_err().kind(), ErrorKind::Misconfigured);
    *password.lock().unwrap() = SASL_PASSWORD;
    locks.check().await.unwrap();
}

/// Returns a proxy, and options that list both the proxy and the server behind it as ensemble members.
fn two_members() -> (Proxy, ZooKeeper) {
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let hosts = [proxy.port(), zookeeper()].map(|port| format!("127.0.0.1:{port}"));
    (proxy, ZooKeeper::hosts(hosts).unwrap())
}

/// The driver picks members at random, so the test needs many clients for one of them to pick the silent member.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: clients wait for a silent member"]
async fn silent_member_does_not_use_up_the_connect_timeout() {
    keep_defaults();
    let (silent, zookeeper) = two_members();
    silent.requests(Flow::Hold);
    let zookeeper = zookeeper.session_timeout(ms(60_000)).connect_timeout(ms(11_000));
    join_all((0..8).map(|_| assert_works(zookeeper.clone()))).await;
}

/// The driver may try the same member again before it moves on.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: it holds locks for a session timeout"]
async fn holds_survive_a_member_that_falls_silent() {
    keep_defaults();
    let (silent, zookeeper) = two_members();
    let clients: Vec<_> = (0..24).map(|_| locks_with(zookeeper.clone())).collect();
    let guards = join_all(clients.iter().map(async |locks| locks.mutex(unique("m")).acquire().await.unwrap())).await;
    // Let the sessions age, which is the harder case. A new session has its whole timeout left, but an older session's
    // timeout has been running since its last confirmed heartbeat.
    tokio::time::sleep(ms(4500)).await;
    silent.requests(Flow::Hold);
    tokio::time::sleep(ms(10_000)).await;
    assert_eq!(guards.iter().filter(|guard| guard.state() == HoldState::Lost).count(), 0);
}

/// Callers queue up during an outage. When a caller's turn comes, too little of its timeout is left to connect. A
/// session must open nevertheless.
#[tokio::test(flavor = "multi_thread")]
async fn session_opens_after_an_outage_under_load() {
    keep_defaults();
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    proxy.delay(ms(0), ms(100));
    proxy.requests(Flow::Hold);
    let locks = locks_with(options(proxy.port()).connect_timeout(ms(2000)));
    let mut callers = tokio::task::JoinSet::new();
    eventually("a caller gets a lock", || {
        let mutex = locks.mutex(unique("m"));
        callers.spawn(async move { mutex.acquire().await.is_ok() });
        let result = callers.try_join_next().map(Result::unwrap);
        // The outage ends when the first caller has timed out.
        if result.is_some() {
            proxy.requests(Flow::Pass);
        }
        async move { result == Some(true) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn session_that_opens_after_close_is_ended() {
    keep_defaults();
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    proxy.requests(Flow::Hold);
    let locks = locks_with(options(proxy.port()).idle_timeout(ms(600_000)));
    tokio::select! {
        checked = locks.check() => panic!("{checked:?}"),
        () = eventually("the client connects", || async { proxy.connections() > 0 }) => {}
    }
    locks.close().await;
    proxy.requests(Flow::Pass);
    eventually("the session ends", || async { proxy.reply_bytes() > 0 && proxy.open_connections() == 0 }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_timeout_of_zero_leaves_time_to_use_a_new_session() {
    let locks = locks_with(options(zookeeper()).idle_timeout(ms(0)));
    locks.mutex(unique("idle")).acquire_timeout(WAIT_LIMIT).await.unwrap().release().await.unwrap();
}

/// A program can exit right after `close`. If its session is still open then, the server logs a stack trace and keeps
/// the session until its timeout. A handle that outlives its guard must not keep the session open.
#[tokio::test(flavor = "multi_thread")]
async fn close_waits_until_the_server_has_ended_the_session() {
    let (client, name) = (crate::common::client(zookeeper()).await, unique("close"));
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    proxy.delay(ms(40), ms(0));
    // `close` waits only briefly, unless its clock stands still.
    let backend = ZooKeeperBackend::new(options(proxy.port())).unwrap();
    let locks = Locks::builder(backend).clock(ManualClock::new()).build();
    let guard = locks.mutex(&name).acquire().await.unwrap();
    let node = crate::common::children(&client, &format!("/{name}")).await.remove(0);
    let session = client.get_data(&format!("/{name}/{node}")).await.unwrap().1.ephemeral_owner;
    let is_open = || ask(zookeeper(), "dump").unwrap().contains(&format!("\t{session:#x}\n"));
    let _handles = (guard.held(), guard.lost());
    assert!(is_open());
    guard.release().await.unwrap();
    with_timeout("`close` returns", locks.close()).await;
    assert!(!is_open(), "the session outlived `close`");
}

#[tokio::test(flavor = "multi_thread")]
async fn session_timeout_can_have_a_fraction_of_a_millisecond() {
    let timeout = Duration::from_secs(28) / 3;
    let locks = locks_with(options(zookeeper()).session_timeout(timeout));
    locks.mutex(unique("m")).lease(timeout).acquire().await.unwrap().release().await.unwrap();
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.what.contains("the servers accept")), "{findings:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_connection_is_not_reported_as_a_rejection() {
    let proxy = Proxy::in_front_of(zookeeper()).unwrap();
    let locks = locks_with(options(proxy.port()));
    locks.check().await.unwrap();
    proxy.stall_existing();
    let error = locks.inspect(&unique("m"), Primitive::Mutex).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("connection to ZooKeeper was lost"), "{error}");
}

/// This server completes the handshake, and then closes the connection without an alert.
#[tokio::test(flavor = "multi_thread")]
async fn port_with_tls_and_plain_text_is_not_said_to_lack_tls() {
    let lines = [
        "client.portUnification=true",
        "ssl.clientAuth=need",
        "ssl.hostnameVerification=false",
        "authProvider.x509=NoSuchClass",
    ];
    let server = Server::start_with(Security::Tls, &lines).unwrap();
    let files = server.certificates();
    let [ca, certificate, key] = [files.ca, files.client, files.client_key].map(|file| fs::read(file).unwrap());
    let zookeeper = options(server.port()).connect_timeout(ms(3000)).ca(ca).client_certificate(certificate, key);
    let error = locks_with(zookeeper).check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_that_arrive_during_an_outage_are_used() {
    let server = Server::start_with(Security::Tls, &[]).unwrap();
    let proxy = Proxy::in_front_of(server.secure_port().unwrap()).unwrap();
    let (right, wrong) = (fs::read(server.certificates().ca).unwrap(), authority("ca.test").pem().into_bytes());
    // Only the first reading after the disconnection finds the wrong authority.
    let outdated = Arc::new(Mutex::new(None));
    let source = outdated.clone();
    let read = move || Ok(source.lock().unwrap().take().unwrap_or_else(|| right.clone()));
    let locks = locks_with(options(proxy.port()).session_timeout(ms(20_000)).ca_from(read));
    let guard = locks.mutex("m").acquire().await.unwrap();
    *outdated.lock().unwrap() = Some(wrong);
    proxy.refuse();
    proxy.cut(Cut::Reset);
    eventually("the authority is read", || async { outdated.lock().unwrap().is_none() }).await;
    eventually("the cut is noticed", || async { guard.state() == HoldState::AtRisk }).await;
    proxy.accept_again().unwrap();
    eventually("the risk ends", || async { guard.state() != HoldState::AtRisk }).await;
    assert_eq!(guard.release().await.unwrap(), Release::Released);
}
