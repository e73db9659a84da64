//! Tests which certificates are accepted, and the errors for the others.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::process::Command;

use pilotman_core::{ErrorKind, Result};
use pilotman_redis::RedisNode;
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::net::free_address;
use pilotman_testkit::servers::redis::{ADMIN_PASSWORD, Node, ServerVersion, Tls};
use rustls::crypto::{CryptoProvider, aws_lc_rs};

use crate::common::{LONG, assert_error, at, cluster_at, eventually, locks, run_isolated};

/// Starts a cluster of one node, which announces itself as 127.0.0.1.
pub(crate) async fn tls_cluster() -> Tls {
    let bus_port = free_address().port();
    let arguments =
        format!("--cluster-enabled yes --tls-cluster yes --cluster-announce-ip 127.0.0.1 --cluster-port {bus_port}");
    let tls = Tls::start(&arguments.split(' ').collect::<Vec<_>>()).unwrap();
    tls.node.cli(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]).unwrap();
    let is_up = || tls.node.cli(&["CLUSTER", "INFO"]).unwrap().to_string().contains("state:ok");
    eventually("the cluster is up", LONG, is_up).await;
    tls
}

async fn lock_once(options: RedisNode) -> Result<()> {
    let locks = locks(options.password(ADMIN_PASSWORD));
    locks.mutex("m").try_acquire().await?.expect("the lock is free").release().await.map(drop)
}

/// Creates a certificate with `openssl`, makes the server use it, and returns it.
fn install_certificate(node: &Node, name: &str, command: &str) -> Vec<u8> {
    let [certificate, key] = [name, "own.key"].map(|file| node.directory().join(file).to_str().unwrap().to_owned());
    openssl(node, &format!("{command} -out {name}"));
    node.cli(&["CONFIG", "SET", "tls-cert-file", &certificate, "tls-key-file", &key]).unwrap();
    std::fs::read(certificate).unwrap()
}

fn openssl(node: &Node, command: &str) {
    let output = Command::new("openssl").args(command.split(' ')).current_dir(node.directory()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

async fn assert_certificate_rules(Tls { node, certificates }: &Tls, options: RedisNode) {
    let trusting = |pem: &[u8]| options.clone().ca(pem);
    let issued = std::fs::read(&certificates.server).unwrap();
    lock_once(trusting(&issued)).await.unwrap();

    openssl(node, "ecparam -genkey -name prime256v1 -noout -out own.key");
    let self_signed = install_certificate(node, "self-signed", "req -x509 -key own.key -subj /CN=elsewhere");
    lock_once(trusting(&self_signed)).await.unwrap();
    assert_error(&lock_once(trusting(&issued)).await.unwrap_err(), ErrorKind::Misconfigured, &["ca-file"]);

    openssl(node, "req -new -key own.key -subj /CN=localhost -out request");
    let version_1 = install_certificate(node, "version-1", "x509 -req -in request -signkey own.key");
    lock_once(trusting(&version_1)).await.unwrap();
    assert_error(&lock_once(trusting(&issued)).await.unwrap_err(), ErrorKind::Misconfigured, &["ca-file"]);

    std::fs::write(node.directory().join("extensions"), "basicConstraints=CA:FALSE").unwrap();
    install_certificate(
        node,
        "common-name",
        "x509 -req -in request -CA self-signed -CAkey own.key -set_serial 1 -extfile extensions",
    );
    lock_once(trusting(&self_signed).server_name("localhost")).await.unwrap();
    assert_error(&lock_once(trusting(&self_signed)).await.unwrap_err(), ErrorKind::Misconfigured, &["server-name"]);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn pinned_certificate_or_common_name_is_accepted() {
    keep_defaults();
    let tls = Tls::start(&[]).unwrap();
    assert_certificate_rules(&tls, at(tls.node.port())).await;
}

#[tokio::test]
#[ignore = "long: a cluster has to form"]
async fn pinned_certificate_or_common_name_is_accepted_in_a_cluster() {
    keep_defaults();
    let tls = tls_cluster().await;
    assert_certificate_rules(&tls, cluster_at(tls.node.port())).await;
    // The certificate matches the configured host name, but not the address that the node announces.
    let ca = std::fs::read(tls.node.directory().join("self-signed")).unwrap();
    let by_name = RedisNode::cluster([format!("localhost:{}", tls.node.port())]).unwrap().ca(ca);
    assert_error(&lock_once(by_name).await.unwrap_err(), ErrorKind::Misconfigured, &["127.0.0.1", "server-name"]);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn missing_or_untrusted_client_certificate_is_misconfigured() {
    let Tls { node, certificates } = Tls::start(&["--tls-auth-clients", "yes"]).unwrap();
    let read = |file: &std::path::Path| std::fs::read(node.directory().join(file)).unwrap();
    openssl(&node, "req -x509 -newkey ed25519 -nodes -keyout own.key -subj /CN=job -out own.crt");
    let anonymous = at(node.port()).ca(read(&certificates.ca));
    let untrusted = anonymous.clone().client_certificate(read("own.crt".as_ref()), read("own.key".as_ref()));
    // Repeat, because the server's alert races with the reset of the connection.
    for options in [&anonymous, &untrusted].repeat(10) {
        assert_error(&lock_once(options.clone()).await.unwrap_err(), ErrorKind::Misconfigured, &["cert-file"]);
    }
    lock_once(anonymous.client_certificate(read(&certificates.client), read(&certificates.client_key))).await.unwrap();
}

#[tokio::test]
#[ignore = "long: it starts the newest servers"]
async fn doctor_names_the_user_of_a_client_certificate() {
    keep_defaults();
    let newest = [ServerVersion::NewestRedis, ServerVersion::NewestValkey];
    for version in ServerVersion::available().into_iter().filter(|version| newest.contains(version)) {
        let node = Node::start_version(version, &["--tls-auth-clients-user", "CN"]).unwrap();
        // One certificate serves as the authority, the server's and the client's.
        openssl(&node, "ecparam -genkey -name prime256v1 -noout -out own.key");
        let certificate = install_certificate(&node, "own.crt", "req -x509 -key own.key -subj /CN=job");
        let port = free_address().port();
        let ca = node.directory().join("own.crt");
        node.cli(&["CONFIG", "SET", "tls-ca-cert-file", ca.to_str().unwrap(), "tls-port", &port.to_string()]).unwrap();
        node.cli(&["ACL", "SETUSER", "job", "on", "~*", "&*", "+@all", "-time"]).unwrap();
        let key = std::fs::read(node.directory().join("own.key")).unwrap();
        let findings = locks(at(port).ca(&*certificate).client_certificate(certificate, key)).diagnose().await.unwrap();
        let rights = findings.iter().find(|finding| finding.about == "rights").unwrap();
        assert_eq!(rights.advice.as_deref(), Some("ACL SETUSER job +time"), "{version:?}");
    }
}

#[tokio::test]
async fn program_can_install_its_provider_after_its_first_lock() {
    keep_defaults();
    if !run_isolated(module_path!(), "program_can_install_its_provider_after_its_first_lock") {
        return;
    }
    let Tls { node, certificates } = Tls::start(&[]).unwrap();
    let options = at(node.port()).ca(std::fs::read(certificates.ca).unwrap());
    lock_once(options.clone()).await.unwrap();
    // The next connection uses the installed provider, which can't connect.
    let unusable = CryptoProvider { cipher_suites: Vec::new(), ..aws_lc_rs::default_provider() };
    assert!(unusable.install_default().is_ok());
    assert_error(&lock_once(options).await.unwrap_err(), ErrorKind::Misconfigured, &["no TLS version"]);
}

#[tokio::test]
async fn ssl_option_turns_on_tls_with_its_checks() {
    let tls = Tls::start(&[]).unwrap();
    let url = format!("redis://:{ADMIN_PASSWORD}@127.0.0.1:{}/0?ssl=True", tls.node.port());
    let check = async |url: &str| locks(RedisNode::from_url(url)?).check().await;
    check(&format!("{url}&ca-file={}", tls.certificates.ca.display())).await.unwrap();
    assert_error(&check(&url).await.unwrap_err(), ErrorKind::Misconfigured, &["not trusted"]);
    let error = check(&format!("{}?ssl=false", tls.url())).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["remove ssl=false"]);
}

/// A load balancer behaves like this while its server restarts.
#[tokio::test]
async fn close_during_the_handshake_is_unavailable() {
    let listener = TcpListener::bind(free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || listener.incoming().for_each(|client| drop(client.unwrap().read(&mut [0; 16_384]))));
    let error = lock_once(at(port).tls(true)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["server runs"]);
}

/// A TLS proxy sends the alert `internal_error` while it has no certificate or no memory.
#[tokio::test]
async fn internal_error_alert_is_unavailable() {
    const ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 80];
    let listener = TcpListener::bind(free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            let _ = client.write_all(&ALERT).and_then(|()| client.read_to_end(&mut Vec::new()));
        }
    });
    let error = lock_once(at(port).tls(true)).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["server runs"]);
}

#[tokio::test]
#[ignore = "long: it starts a server"]
async fn wrong_schemes_for_a_cluster_with_tls_lead_to_the_right_one() {
    keep_defaults();
    let Tls { node, certificates } = &tls_cluster().await;
    let as_server = at(node.port()).ca(std::fs::read(&certificates.server).unwrap());
    let error = lock_once(as_server).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["rediss-cluster://"]);
    assert!(error.has_no_effect(), "there is nothing to release: {error:?}");

    let error = lock_once(cluster_at(node.port())).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["rediss-cluster://"]);
}
