//! Invalid configurations fail promptly with a clear error, and leave no nodes.

use std::io::Write;
use std::net::TcpListener;
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, Locks, Name, Release};
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::net::free_address;
use pilotman_testkit::servers::zookeeper::ZooKeeper as Server;
use pilotman_testkit::servers::zookeeper::{SASL_PASSWORD, SASL_USER, Security};
use pilotman_zookeeper::{AccessControl, ZooKeeper};

use crate::common::{children, client, create_node, eventually, locks_with, ms, options, unique, zookeeper};

async fn acquire_error(locks: &Locks) -> pilotman_core::Error {
    let start = Instant::now();
    let error = locks.mutex("m").acquire().await.unwrap_err();
    assert!(start.elapsed() < Duration::from_secs(30), "{:?}", start.elapsed());
    assert_eq!(error.backend(), Some("zookeeper"));
    error
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_members_are_named_in_error() {
    // Reserved ports: nobody listens there.
    let locks = locks_with(ZooKeeper::hosts(["127.0.0.1:1", "127.0.0.1:2"]).unwrap());
    let error = acquire_error(&locks).await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.is_retryable() && error.has_no_effect());
    assert!(error.to_string().contains("127.0.0.1:1") && error.to_string().contains("127.0.0.1:2"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn acquire_times_out_on_silent_member_in_real_time() {
    keep_defaults();
    let silent = TcpListener::bind(free_address()).unwrap();
    let locks = locks_with(options(silent.local_addr().unwrap().port()).connect_timeout(ms(1500)));
    let start = Instant::now();
    let outcome = locks.mutex("m").try_acquire_for(ms(200)).await;
    assert!(start.elapsed() < ms(1300), "{:?}", start.elapsed());
    assert!(outcome.map_or_else(|error| error.kind() == ErrorKind::Unavailable, |guard| guard.is_none()));
    // A dropped acquire ends the attempt to connect.
    let acquire = tokio::time::timeout(ms(100), locks.mutex("m").acquire()).await;
    assert!(acquire.is_err());
    let error = acquire_error(&locks).await;
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.to_string().contains("1.5s"), "{error}");
}

#[test]
fn chroot_after_each_host_is_explained() {
    let error = ZooKeeper::from_url("zookeeper://127.0.0.1:1/app,127.0.0.1:2/app").unwrap_err();
    assert!(error.to_string().contains("list all hosts before the path"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_chroot_is_an_error() {
    let port = zookeeper();
    let (client, name) = (client(port).await, unique("chroot"));
    let path = format!("/{name}");
    let with_chroot = || locks_with(options(port).chroot(&path).unwrap());
    let error = acquire_error(&with_chroot()).await;
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("chroot"), "{error}");
    assert!(client.check_stat(&path).await.unwrap().is_none(), "the backend must not create the chroot");
    create_node(&client, &path).await;
    let locks = with_chroot();
    let guard = locks.mutex("m").acquire().await.unwrap();
    assert_eq!(children(&client, &format!("{path}/m")).await.len(), 1, "the lock is below the chroot");
    guard.release().await.unwrap();
    locks.close().await;
    client.delete(&path, None).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn session_timeout_above_server_limit_is_an_error() {
    let server = Server::start(&["maxSessionTimeout=2000"]).unwrap();
    let error = acquire_error(&locks_with(options(server.port()))).await;
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("2s") && error.to_string().contains("maxSessionTimeout"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unknown_auth_scheme_is_an_error() {
    let port = zookeeper();
    let error = acquire_error(&locks_with(options(port).auth("no-such-scheme", "hunter2"))).await;
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("authentication") && !error.to_string().contains("hunter2"), "{error}");
}

/// ZooKeeper's manual writes such entries as `auth:user:password:crwad`.
#[test]
fn password_in_an_auth_entry_is_discarded() {
    let zookeeper = ZooKeeper::from_url("zookeeper://h?acl=auth:me:hunter2:crwad").unwrap();
    assert!(!format!("{zookeeper:?}").contains("hunter2"), "{zookeeper:?}");
    assert_eq!(AccessControl::parse("auth:me:hunter2:crwad").unwrap(), AccessControl::creator());
}

#[tokio::test(flavor = "multi_thread")]
async fn the_longest_names_fit_into_packets() {
    let port = zookeeper();
    let locks = locks_with(options(port));
    let base = unique("long");
    for padding in ["x", "/"] {
        let name = format!("{base}{}", padding.repeat(Name::MAX_BYTES - base.len()));
        locks.mutex(&name).acquire().await.unwrap().release().await.unwrap();
    }
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tls_needs_a_trusted_certificate() {
    let server = Server::start_with(Security::Tls, &[]).unwrap();
    let ca = std::fs::read(server.certificates().ca).unwrap();
    let secure = |host: &str| {
        let zookeeper = ZooKeeper::host(format!("{host}:{}", server.secure_port().unwrap())).unwrap();
        zookeeper.session_timeout(ms(20_000)).connect_timeout(ms(10_000))
    };
    let locks = locks_with(secure("localhost").ca(&ca));
    let guard = locks.mutex("m").acquire().await.unwrap();
    let plain = locks_with(options(server.port()));
    assert!(plain.mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    plain.mutex("m").acquire().await.unwrap().release().await.unwrap();
    // Without the CA certificate, the client doesn't trust the server.
    let error = acquire_error(&locks_with(secure("localhost").tls())).await;
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("UnknownIssuer") && error.to_string().contains("ca-file"), "{error}");
    // Connect to the TLS port without TLS, then to the plain port with TLS.
    for (zookeeper, advice) in
        [(secure("localhost"), "zookeeper+tls://"), (options(server.port()).ca(&ca), "secureClientPort")]
    {
        let error = acquire_error(&locks_with(zookeeper)).await;
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(advice), "{error}");
    }
    locks.close().await;
    plain.close().await;
}

/// The driver reconnects on its own, so it must be given the new CA certificate.
#[tokio::test(flavor = "multi_thread")]
async fn hold_survives_replacement_of_the_ca() {
    let mut server = Server::start_with(Security::Tls, &[]).unwrap();
    let files = server.certificates();
    let (ca, directory) = (files.ca.clone(), files.ca.parent().unwrap());
    let zookeeper = ZooKeeper::host(format!("localhost:{}", server.secure_port().unwrap())).unwrap();
    let zookeeper = zookeeper.session_timeout(ms(60_000)).connect_timeout(ms(20_000));
    let locks = locks_with(zookeeper.ca_from(move || Ok(std::fs::read(&ca).unwrap())));
    let guard = locks.mutex("m").acquire().await.unwrap();
    Certificates::make(directory).unwrap();
    let store = [&files.server_key, &files.server].map(|file| std::fs::read(file).unwrap()).concat();
    std::fs::write(directory.join("store.pem"), store).unwrap();
    tokio::task::block_in_place(|| server.restart().unwrap());
    locks.mutex("n").acquire().await.unwrap().release().await.unwrap();
    guard.ensure_held().unwrap();
    assert_eq!(guard.release().await.unwrap(), Release::Released);
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn sasl_needs_the_right_password() {
    let server = Server::start_with(Security::Sasl, &["fips-mode=false"]).unwrap();
    let as_user = |password: &str| options(server.port()).sasl_digest_md5(SASL_USER, password);
    let user_only = AccessControl::parse(&format!("sasl:{SASL_USER}:cdrwa")).unwrap();
    let locks = locks_with(as_user(SASL_PASSWORD).acl([user_only]).unwrap());
    let guard = locks.mutex("m").acquire().await.unwrap();
    // Each connection authenticates.
    let other = locks_with(as_user(SASL_PASSWORD));
    assert!(other.mutex("m").try_acquire().await.unwrap().is_none());
    guard.release().await.unwrap();
    let findings = locks.diagnose().await.unwrap();
    assert!(findings.iter().any(|finding| finding.about == "secrets" && finding.what.contains("DIGEST-MD5")));
    for (zookeeper, advice) in [
        (as_user("hunter2"), "check the credentials"),
        (as_user("hunter2ä"), "ASCII"),
        (options(server.port()).digest(SASL_USER, SASL_PASSWORD), "auth=sasl-digest-md5"),
        (options(server.port()), "require a login"),
    ] {
        let error = acquire_error(&locks_with(zookeeper.connect_timeout(ms(5000)))).await;
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.to_string().contains(advice), "{error}");
        assert!(error.to_string().contains("authentication") && !error.to_string().contains("hunter2"), "{error}");
    }
    locks.close().await;
    other.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lowest_session_timeout_limit_of_any_member_caps_leases() {
    let port = zookeeper();
    let limited_server = Server::start(&["maxSessionTimeout=6000"]).unwrap();
    let both = || {
        let zookeeper = ZooKeeper::hosts([format!("127.0.0.1:{port}"), limited_server.address()]).unwrap();
        zookeeper.session_timeout(ms(9000)).connect_timeout(ms(20_000))
    };
    // Get a session on the server that allows the requested timeout.
    let mut sessions = (0..50).map(|_| locks_with(both()));
    let locks = loop {
        let locks = sessions.next().expect("one session opens on the shared server");
        match locks.check().await {
            Ok(()) => break locks,
            Err(error) => assert!(error.to_string().contains("6s at most"), "{error}"),
        }
    };
    let name = unique("short");
    eventually("the limit is detected", || async {
        match locks.mutex(&name).acquire().await {
            Ok(guard) => {
                guard.release().await.unwrap();
                false
            }
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
                let text = error.to_string();
                if !text.contains(&limited_server.address()) {
                    // A new session was opened directly on the limited server meanwhile.
                    return false;
                }
                assert!(text.contains("maxSessionTimeout"), "{text}");
                true
            }
        }
    })
    .await;
    // A lease that fits the shorter session still works.
    locks.mutex(&name).lease(ms(1500)).acquire().await.unwrap().release().await.unwrap();
    let findings = locks.diagnose().await.unwrap();
    let names_limited_server =
        |finding: &&pilotman_core::backend::Finding| finding.to_string().contains(&limited_server.address());
    let bounds = findings
        .iter()
        .filter(names_limited_server)
        .find(|finding| finding.about == "bounds")
        .expect("a finding on the limits");
    assert_eq!(bounds.severity, pilotman_core::backend::Severity::Problem, "{bounds}");
    locks.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reply_in_another_protocol_is_an_error() {
    // The third reply has a negative length, and the fourth is too short for a session response.
    let replies: [&[u8]; 4] = [b"HTTP/1.1 200 OK\r\n\r\n", &[0; 64], &[0x80; 64], &[0, 0, 0, 2, 1, 1]];
    for reply in replies {
        let listener = TcpListener::bind(free_address()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let (replied, has_replied) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            for mut client in listener.incoming().map_while(Result::ok) {
                // The client may have left, and the test may be over.
                let _ = client.write_all(reply).map(|()| replied.send(()));
                let _ = std::io::copy(&mut client, &mut std::io::sink());
            }
        });
        let error = acquire_error(&locks_with(options(port).connect_timeout(ms(600)))).await;
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{reply:?}: {error}");
        assert!(error.has_no_effect(), "{reply:?}: {error}");
        has_replied.recv_timeout(ms(30_000)).unwrap();
    }
}

/// If the callers connected one after another, each with the full timeout, the last one would fail only after a
/// minute (100 × 600 ms).
#[tokio::test(flavor = "multi_thread")]
async fn connect_timeout_includes_the_wait_for_other_callers() {
    let silent = TcpListener::bind(free_address()).unwrap();
    let locks = locks_with(options(silent.local_addr().unwrap().port()).connect_timeout(ms(600)));
    let waiters: Vec<_> = (0..100).map(|_| crate::common::waiter(&locks.mutex(unique("m")))).collect();
    for result in tokio::time::timeout(ms(20_000), futures_util::future::join_all(waiters)).await.unwrap() {
        assert_eq!(result.unwrap().unwrap_err().kind(), ErrorKind::Unavailable);
    }
}
