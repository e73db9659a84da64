//! Tests that unusable servers cause a prompt, clear error.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use pilotman_core::backend::Severity;
use pilotman_core::{Error, ErrorKind};
use pilotman_mysql::{MySql, MySqlBackend, SessionOptions, TlsMode};
use pilotman_testkit::net::free_address;
use pilotman_testkit::proxy::{Proxy, Traffic, unframed};
use pilotman_testkit::servers::mysql::{Encryption, Flavour, LOCKER, MySql as Server, PASSWORD};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::common::{
    SqlSession, TIMEOUT, assert_error, is_timeout, locks, locks_with, mariadb, mysql, options, server_ports, unique,
    with_timeout,
};

async fn expect_connect_error(mysql: MySql) -> Error {
    let locks = locks_with(mysql);
    let error =
        with_timeout("the call returns", locks.mutex("m").try_acquire()).await.expect_err("the server was accepted");
    assert!(error.has_no_effect(), "{error:?}");
    assert!(!error.to_string().contains("pw-") && !format!("{error:?}").contains("pw-"), "a secret in {error:?}");
    error
}

#[tokio::test]
async fn wrong_password_is_refused() {
    for port in server_ports() {
        let error = expect_connect_error(options(port).password("pw-wrong")).await;
        assert_error(&error, ErrorKind::Misconfigured, "refuses the user");
    }
}

#[tokio::test]
async fn missing_database_is_refused() {
    let port = mariadb();
    let error = expect_connect_error(options(port).database("nowhere")).await;
    // A user who lacks permission to see all databases gets "access denied" instead of "unknown database".
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
}

#[tokio::test]
async fn closed_port_is_unavailable() {
    let port = pilotman_testkit::net::free_ports(1).unwrap()[0];
    assert_error(&expect_connect_error(options(port)).await, ErrorKind::Unavailable, "can't open a session on");
}

#[tokio::test]
async fn mysql_9_accepts_logins_without_tls() {
    let Some(port) = mysql() else { return };
    // Clear the server's password cache, so that the full login exchange takes place.
    SqlSession::admin(port).await.value("FLUSH PRIVILEGES").await;
    let locks = locks_with(options(port).tls(TlsMode::Disable));
    locks.mutex(unique("m")).try_acquire().await.unwrap().expect("the lock should be free").release().await.unwrap();
    let locks = locks_with(options(port).tls(TlsMode::Require));
    locks.mutex(unique("m")).try_acquire().await.unwrap().expect("the lock should be free").release().await.unwrap();
}

#[tokio::test]
async fn tls_modes_match_the_server() {
    let server = Server::start_with(Flavour::MariaDb, Encryption::Off, &[]).unwrap();
    let error = expect_connect_error(options(server.port()).tls(TlsMode::Require)).await;
    assert_error(&error, ErrorKind::Misconfigured, "doesn't support TLS");
    locks_with(options(server.port()).tls(TlsMode::Prefer)).check().await.expect("should fall back to plain text");
    drop(server);

    let server = Server::start_with(Flavour::MariaDb, Encryption::Required, &[]).unwrap();
    let error = expect_connect_error(options(server.port()).tls(TlsMode::Disable)).await;
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    locks_with(options(server.port()).tls(TlsMode::Prefer)).check().await.expect("should connect with TLS");
    let path = server.socket();
    let by_socket = MySql::host(path.to_str().unwrap()).unwrap().user(LOCKER).password(PASSWORD);
    locks_with(by_socket.tls(TlsMode::Require)).check().await.expect("can't connect by a Unix socket");

    let ca = std::fs::read(server.certificates().unwrap().ca).unwrap();
    let verify_full = options(server.port()).tls(TlsMode::VerifyFull);
    assert_error(&expect_connect_error(verify_full.clone()).await, ErrorKind::Misconfigured, "is not trusted");
    locks_with(verify_full.clone().ca(&ca)).check().await.expect("the authority was refused");
    let other = verify_full.ca(&ca).tls_name("elsewhere.example");
    assert_error(&expect_connect_error(other).await, ErrorKind::Misconfigured, "is not trusted");
    let bad = options(server.port()).tls(TlsMode::VerifyFull).ca("no certificate");
    assert_eq!(expect_connect_error(bad).await.kind(), ErrorKind::Misconfigured);
}

#[tokio::test]
async fn read_only_replica_is_skipped_or_refused() {
    let server = Server::start(Flavour::MariaDb, &["--read-only=1"]).unwrap();
    assert_error(&expect_connect_error(options(server.port())).await, ErrorKind::Misconfigured, "is read-only");
    let port = mariadb();
    let hosts = [format!("127.0.0.1:{}", server.port()), format!("127.0.0.1:{port}")];
    let both = MySql::hosts(hosts).unwrap().user(LOCKER).password(PASSWORD);
    locks_with(both).check().await.expect("the replica was not skipped");
    server.sql("SET GLOBAL read_only=0").unwrap();
    let locks = locks(server.port());
    locks.check().await.expect("the primary was refused");
    server.sql("SET GLOBAL read_only=1").unwrap();
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.about == "primary" && finding.severity == Severity::Problem));
}

#[tokio::test]
async fn doctor_finds_no_problem() {
    for port in server_ports() {
        let findings = locks(port).diagnose().await.unwrap();
        assert!(findings.len() >= 7, "{findings:?}");
        let bad: Vec<_> = findings.iter().filter(|found| found.severity == Severity::Problem).collect();
        assert!(bad.is_empty(), "{bad:?}");
    }
}

#[tokio::test]
async fn silent_host_does_not_block_the_next_in_real_time() {
    let silent = TcpListener::bind(free_address()).await.unwrap();
    let hosts = [silent.local_addr().unwrap().to_string(), format!("127.0.0.1:{}", mariadb())];
    let both = MySql::hosts(hosts).unwrap().user(LOCKER).password(PASSWORD).connect_timeout(TIMEOUT);
    let start = Instant::now();
    locks_with(both).check().await.unwrap();
    assert!(start.elapsed() < TIMEOUT / 2, "{:?}", start.elapsed());
}

/// A password that changes at runtime is read for each new session.
#[tokio::test]
async fn changed_password_is_used() {
    let port = mariadb();
    let (is_missing, name) = (Arc::new(AtomicBool::new(false)), unique("changes"));
    let is_missing_flag = is_missing.clone();
    let locks = locks_with(options(port).password_from(move || {
        if is_missing_flag.load(Ordering::SeqCst) {
            Err(Error::misconfigured("no password at the moment"))
        } else {
            Ok(PASSWORD.to_owned())
        }
    }));
    // Don't wait here: a wait might open a second session to check whether a slow server is alive.
    let guard = locks.mutex(&name).try_acquire().await.unwrap().unwrap();
    is_missing.store(true, Ordering::SeqCst);
    SqlSession::admin(port).await.kill_holder(&name).await;
    with_timeout("the loss is reported", guard.lost()).await;
    let error = locks.mutex(&name).try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "at the moment");
    is_missing.store(false, Ordering::SeqCst);
    locks.mutex(&name).acquire().await.unwrap().release().await.unwrap();
}

fn packet(number: u8, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_le_bytes();
    [&length[..3], &[number], payload].concat()
}

/// Accepts a connection as MariaDB does, and asks the client to log in with this plugin.
async fn request_plugin(listener: &TcpListener, plugin: &[u8]) -> TcpStream {
    let greeting = [
        b"\x0a10.11.0-MariaDB\0\x01\0\0\0saltsalt\0\x09\x82\x2d\x02\0\x28\0\x21".as_slice(),
        &[0; 10],
        b"saltsaltsaltsaltsaltsalt\0mysql_native_password\0",
    ];
    let (mut stream, _) = listener.accept().await.unwrap();
    stream.write_all(&packet(0, &greeting.concat())).await.unwrap();
    let _ = stream.read(&mut [0; 1024]).await.unwrap();
    stream.write_all(&packet(2, &[b"\xfe", plugin, b"\0", &[7; 32], b"\0"].concat())).await.unwrap();
    stream
}

const ACCESS_DENIED: &[u8] = b"\xff\x15\x04#28000no such user";

/// Accepts a connection, requests an `ed25519` signature and sends this answer. Returns the signature's packet.
async fn answer_ed25519_signature(listener: &TcpListener, answer: &[u8]) -> [u8; 4 + 64] {
    let mut stream = request_plugin(listener, b"client_ed25519").await;
    let mut signature = [0; 4 + 64];
    stream.read_exact(&mut signature).await.unwrap();
    stream.write_all(&packet(4, answer)).await.unwrap();
    signature
}

/// The driver signs the wrong bytes if the server's random challenge ends with a zero byte, so a refused login is
/// retried.
#[tokio::test]
async fn refused_ed25519_signature_is_repeated() {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let (port, server_port) = (listener.local_addr().unwrap().port(), mariadb());
    tokio::spawn(async move {
        answer_ed25519_signature(&listener, ACCESS_DENIED).await;
        let (mut client, _) = listener.accept().await.unwrap();
        let mut server = TcpStream::connect(("127.0.0.1", server_port)).await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut server).await
    });
    with_timeout("the login succeeds", locks_with(options(port).tls(TlsMode::Disable)).check()).await.unwrap();
}

/// If the first login method fails for an account that is `IDENTIFIED VIA ed25519 OR mysql_native_password`, MariaDB
/// offers the second.
#[tokio::test]
async fn second_login_method_is_a_misconfiguration() {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let next_method = b"\xfemysql_native_password\0saltsaltsaltsaltsalt\0";
    tokio::spawn(async move { answer_ed25519_signature(&listener, next_method).await });
    let error = expect_connect_error(options(port).tls(TlsMode::Disable)).await;
    assert_error(&error, ErrorKind::Misconfigured, "first login method");
}

#[test]
fn zero_connect_timeout_is_refused() {
    let error = MySqlBackend::new(options(1).connect_timeout(Duration::ZERO)).unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, "connect timeout");
}

/// A MariaDB server requests an `ed25519` signature, and then refuses the user.
#[tokio::test]
async fn ed25519_signature_is_sent() {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let server = tokio::spawn(async move {
        answer_ed25519_signature(&listener, ACCESS_DENIED).await;
        answer_ed25519_signature(&listener, ACCESS_DENIED).await
    });
    let error = expect_connect_error(options(port).tls(TlsMode::Disable)).await;
    assert_error(&error, ErrorKind::Misconfigured, "refuses the user");
    assert_eq!(server.await.unwrap()[..4], [64, 0, 0, 3], "a signature has 64 bytes");
}

/// The driver panics on this login method of MariaDB 11.6.
#[tokio::test]
async fn parsec_login_is_a_misconfiguration() {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let _server = tokio::spawn(async move {
        let mut stream = request_plugin(&listener, b"parsec").await;
        stream.read_exact(&mut [0; 4]).await.unwrap();
        stream.write_all(&packet(4, b"\x01P\0saltsaltsaltsaltsa")).await.unwrap();
        stream
    });
    let error = expect_connect_error(options(port).tls(TlsMode::Disable)).await;
    assert_error(&error, ErrorKind::Misconfigured, "unsupported login method");
}

#[tokio::test]
async fn temporary_refusals_are_not_misconfigurations() {
    // The codes mean, in order: Galera is not ready; MariaDB killed the session; MySQL killed the session; MySQL Router
    // has no server.
    for code in [1047u16, 1927, 3169, 2003] {
        let refusal = packet(0, &[b"\xff".as_slice(), &code.to_le_bytes(), b"not now"].concat());
        let port = start_fake_server(refusal.leak(), true).await;
        assert_error(&expect_connect_error(options(port)).await, ErrorKind::Unavailable, "not now");
    }
}

#[tokio::test]
async fn host_that_is_down_does_not_hide_a_wrong_password() {
    let hosts = [start_fake_server(b"", true).await, mariadb()].map(|port| format!("127.0.0.1:{port}"));
    let both = MySql::hosts(hosts).unwrap().user(LOCKER).password("pw-wrong");
    assert_error(&expect_connect_error(both).await, ErrorKind::Unavailable, "refuses the user");
}

#[test]
fn urls_of_other_clients_are_accepted() {
    for (foreign, native) in [
        ("mysql://h/db?charset=utf8mb4&parseTime=true&sslMode=REQUIRED", "mysql://h/db?ssl-mode=required"),
        ("mysql://localhost/db?unix_socket=/run/m.sock", "mysql:///db?socket=/run/m.sock"),
        ("mysql://u@localhost:3306/db?socket=/run/m.sock", "mysql:///db?socket=/run/m.sock&user=u"),
    ] {
        let [foreign, native] = [foreign, native].map(|url| format!("{:?}", MySql::from_url(url).unwrap()));
        assert_eq!(foreign, native);
    }
}

/// Starts a server that answers each connection with these bytes, and returns its port. With `should_close`, the server
/// closes the connection after its answer.
async fn start_fake_server(bytes: &'static [u8], should_close: bool) -> u16 {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            tokio::spawn(async move {
                let _ = stream.write_all(bytes).await;
                let mut rest = [0; 1024];
                while !should_close && stream.read(&mut rest).await.is_ok_and(|read| read > 0) {
                    // Answer each request with the same bytes.
                    let _ = stream.write_all(bytes).await;
                }
            });
        }
    });
    port
}

/// The start of MariaDB's handshake. Tests truncate it, or send it in reply to the login.
const HANDSHAKE: &[u8] =
    b"\x59\0\0\0\x0a5.5.5-10.11.19-MariaDB\0\x07\0\0\0abcdefgh\0\xfe\xf7\x2d\x02\0\xff\x81\x15\0\0\0\0\0\0\
    \x1d\0\0\0abcdefghijkl\0caching_sha2_password\0";

#[tokio::test]
async fn invalid_replies_cause_an_error() {
    let replies: [&'static [u8]; 7] = [
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        b"\0\0\0\0",
        b"\x01\0\0\0\x0a",
        b"\xff\xff\xff\0garbage",
        b"\x05\0\0\0\xff\x10\x04no",
        HANDSHAKE,
        b"",
    ];
    for reply in replies {
        for should_close in [true, false] {
            let port = start_fake_server(reply, should_close).await;
            let start = Instant::now();
            let mysql = options(port).tls(TlsMode::Disable).connect_timeout(Duration::from_secs(1));
            let error = expect_connect_error(mysql).await;
            assert!(
                matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Misconfigured),
                "{error} after {:?}",
                String::from_utf8_lossy(reply)
            );
            assert!(start.elapsed() < Duration::from_secs(15));
        }
    }
}

#[tokio::test]
async fn incomplete_reply_causes_an_error() {
    for length in [3, 5, 30, HANDSHAKE.len() - 1] {
        let port = start_fake_server(&HANDSHAKE[..length], true).await;
        assert_eq!(
            expect_connect_error(options(port).tls(TlsMode::Disable)).await.kind(),
            ErrorKind::Unavailable,
            "{length}"
        );
    }
}

#[tokio::test]
async fn connection_limit_is_reported() {
    let server = Server::start(Flavour::MariaDb, &["--max-user-connections=1"]).unwrap();
    let (one, other) = (locks(server.port()), locks(server.port()));
    let guard = one.mutex("m").try_acquire().await.unwrap().expect("the lock should be free");
    let error = other.mutex("n").try_acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, "accepts no more connections");
    guard.release().await.unwrap();
}

#[tokio::test]
async fn one_session_has_many_holds_under_load() {
    let port = mariadb();
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.max_waiting) = (1, 1);
    let locks = locks_with(options(port).sessions(sessions));
    let name = unique("many");
    let mut guards = Vec::new();
    for number in 0..50 {
        let guard = locks.mutex(format!("{name}-{number}")).try_acquire().await.unwrap();
        guards.push(guard.expect("the session refused another hold"));
    }
    // A wait in the server's queue needs a session without holds, but the only session has holds.
    let other = locks_with(options(port));
    let taken = other.mutex(unique("taken")).acquire().await.unwrap();
    let error = locks.mutex(taken.name()).acquire_timeout(Duration::from_secs(3)).await.unwrap_err();
    assert_error(&error, ErrorKind::TimedOut, "held");
    assert!(guards.iter().all(|guard| guard.ensure_held().is_ok()));
    // So the waiter polls until the lock is free.
    let mutex = locks.mutex(taken.name());
    let waiting = tokio::spawn(async move { mutex.acquire().await });
    tokio::time::sleep(Duration::from_millis(100)).await;
    taken.release().await.unwrap();
    with_timeout("the lock is acquired", waiting).await.unwrap().unwrap().release().await.unwrap();
}

/// Starts a proxy that changes the connection id in the handshake, like proxies that assign their own ids.
fn renumbering_proxy(server: u16) -> Proxy {
    let proxy = Proxy::rewriting(server, unframed, || {
        let mut is_first = true;
        move |traffic, _| {
            if let Traffic::Reply(handshake) = traffic
                && std::mem::take(&mut is_first)
            {
                // The id follows the length, the sequence number, the protocol, and the version with its NUL.
                let version_len = handshake[5..].iter().position(|byte| *byte == 0).unwrap();
                handshake[5 + version_len + 1] ^= 1;
            }
        }
    });
    proxy.unwrap()
}

#[tokio::test]
async fn proxy_is_refused_unless_trusted() {
    for port in server_ports() {
        let proxy = renumbering_proxy(port);
        let options = options(proxy.port());
        assert_error(&expect_connect_error(options.clone()).await, ErrorKind::Misconfigured, "is behind a proxy");
        let (locks, other) = (locks_with(options.trust_proxy(true)), locks(port));
        let guard = locks.mutex(unique("proxy")).try_acquire().await.unwrap().expect("the lock should be free");
        // Cancelling a wait must use the server's connection id, not the proxy's.
        let result = other.mutex(guard.name()).acquire_timeout(Duration::from_millis(100)).await;
        assert!(is_timeout(&result.unwrap_err()));
        let name = unique("proxy");
        let taken = other.mutex(&name).acquire().await.unwrap();
        let result = locks.mutex(&name).acquire_timeout(Duration::from_millis(100)).await;
        assert!(is_timeout(&result.unwrap_err()));
        drop((guard, taken));
    }
}

/// The server reports a missing client certificate with the same error as a wrong password.
#[tokio::test]
async fn advice_for_a_refused_login_names_the_client_certificate() {
    for port in server_ports() {
        let user = unique("x509");
        let create = format!("CREATE USER '{user}'@'%' IDENTIFIED BY 'x' REQUIRE X509");
        SqlSession::admin(port).await.value(&create).await;
        let error = locks_with(options(port).user(user).password("x")).check().await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Misconfigured && error.to_string().contains("client certificate"),
            "{error}"
        );
    }
}

/// MariaDB refuses an unencrypted login with the same error as a wrong password.
#[tokio::test]
async fn advice_for_a_refused_login_names_tls() {
    let user = unique("ssl");
    SqlSession::admin(mariadb()).await.value(&format!("CREATE USER '{user}' IDENTIFIED BY 'x' REQUIRE SSL")).await;
    let client = locks_with(options(mariadb()).user(user).password("x").tls(TlsMode::Disable));
    assert_error(&client.check().await.unwrap_err(), ErrorKind::Misconfigured, "needs TLS");
}

/// MySQL requests a random login method for an unknown user, so as not to reveal which users exist.
#[tokio::test]
async fn advice_for_an_unknown_user_names_the_user() {
    let Some(port) = mysql() else { return };
    for _ in 0..20 {
        let user = unique("nobody");
        let error = expect_connect_error(options(port).user(&user)).await;
        assert_error(&error, ErrorKind::Misconfigured, &user);
        assert_error(&error, ErrorKind::Misconfigured, "check the user");
    }
}

/// The driver panics if the password doesn't fit into the server's RSA key.
#[tokio::test]
async fn advice_for_a_long_password_names_tls() {
    let Some(port) = mysql() else { return };
    let (user, password, mut admin) = (unique("long"), "x".repeat(230), SqlSession::admin(port).await);
    admin.value(&format!("CREATE USER '{user}' IDENTIFIED BY '{password}'")).await;
    if admin.value(&format!("SELECT plugin FROM mysql.user WHERE user='{user}'")).await.unwrap().contains("sha2") {
        let error = expect_connect_error(options(port).user(user).password(password).tls(TlsMode::Disable)).await;
        assert_error(&error, ErrorKind::Misconfigured, "use TLS");
    }
}

/// MariaDB needs a temporary file to read its process list.
#[tokio::test]
async fn failed_temporary_file_is_not_a_misconfiguration() {
    for code in [1, 3, 1030] {
        let refusal = format!("\x03SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO={code}, MESSAGE_TEXT='no space left'");
        let rewrite = move |_| std::future::ready(refusal.clone());
        let mysql = crate::proxy::start_rewriting_proxy(mariadb(), rewrite).await;
        assert_error(&expect_connect_error(mysql).await, ErrorKind::Unavailable, "no space left");
    }
}
