//! Tests logins, rights, TLS, and servers that can't keep locks.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use mongodb::bson::doc;
use pilotman_core::ErrorKind::{Misconfigured, Unavailable};
use pilotman_core::Primitive;
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::servers::mongodb::{DATABASE, MEMBER, Mongod};
use pilotman_testkit::servers::{is_skipped, shared_or_skip};
use pilotman_testkit::wait::until_async;
use tokio::net::TcpSocket;

use crate::common::*;
use crate::network::proxy_that_denies;

const PASSWORD: &str = "hunter2%2F%40%25";
const SETUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns an address that refuses connections for as long as the socket lives.
fn dead_server() -> (TcpSocket, String) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    (socket, address)
}

#[tokio::test]
async fn wrong_password_and_missing_rights_are_explained_and_change_nothing() {
    if is_skipped("mongodb") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    fs::write(&key, "dummykey").unwrap();
    fs::set_permissions(&key, fs::Permissions::from_mode(0o600)).unwrap();
    let fewest_hashes = "scramSHA256IterationCount=5000";
    let server = Mongod::start_primary(&["--keyFile", key.to_str().unwrap(), "--setParameter", fewest_hashes]).unwrap();
    let url = |login: &str| format!("{}&authSource=admin", server.url().replace("://", &format!("://{login}@")));
    let as_user = |user: &str| open(&url(&format!("{user}:{PASSWORD}")));

    // A local client may create the first user.
    let user = |name: &str, role: &str| doc! { "createUser": name, "pwd": "hunter2/@%", "roles": [role] };
    client(&server.url()).await.database("admin").run_command(user("root", "root")).await.unwrap();
    let root = client(&url(&format!("root:{PASSWORD}"))).await;
    let all = ["find", "update", "insert", "remove"];
    for (name, count) in [("reader", 1), ("updater", 2), ("locker", 3), ("pruner", 4)] {
        let resource = doc! { "db": DATABASE, "collection": "pilotman_locks" };
        let privilege = doc! { "resource": resource, "actions": all[..count].to_vec() };
        let role = doc! { "createRole": name, "privileges": [privilege], "roles": [] };
        root.database("admin").run_command(role).await.unwrap();
        root.database("admin").run_command(user(name, name)).await.unwrap();
    }

    let (locker, stored) = (as_user("locker"), collection(&root, "pilotman_locks"));
    locker.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    let before = all_documents(&stored).await;
    for (locks, expected) in [
        (open(&url("locker:hunter2")), "refused the login"),
        (open(&url(&format!("locker:{PASSWORD}")).replace("&authSource=admin", "")), "set authSource"),
        (open(&server.url()), "denies this user access to locks.pilotman_locks"),
        (as_user("reader"), "find, insert and update"),
    ] {
        let (error, text) = refusal(&locks).await;
        assert!(error.kind() == Misconfigured && text.contains(expected), "{text}");
        // The server's own message quotes the command.
        assert!(!text.contains("hunter2") && !text.contains("$literal"), "{text}");
    }
    assert_eq!(as_user("updater").mutex("new").try_acquire().await.unwrap_err().kind(), Misconfigured);
    assert_eq!(locker.prune(Duration::ZERO).await.unwrap_err().kind(), Misconfigured);
    assert_eq!(all_documents(&stored).await, before);
    assert_eq!(as_user("reader").list().await.unwrap().len(), 1);

    let in_admin = open(&format!("mongodb://root:{PASSWORD}@127.0.0.1:{}/admin?authMechanism=DEFAULT", server.port()));
    in_admin.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    assert_eq!(all_documents(&root.database("pilotman").collection("pilotman_locks")).await.len(), 1);

    for name in ["root", "pruner"] {
        assert_eq!(diagnosis(&as_user(name)).await, ["note replication", "fine permissions", "fine conditions"]);
    }
    let missing = ["problem permissions", "problem use", "note replication", "note permissions"];
    assert_eq!(diagnosis(&as_user("updater")).await, missing);
    assert_eq!(diagnosis(&locker).await, ["note replication", "note permissions", "note prune", "fine conditions"]);
}

#[tokio::test]
async fn secondary_is_refused_but_leads_to_the_primary() {
    if is_skipped("mongodb") {
        return;
    }
    let [mut primary, secondary] = [(); 2].map(|()| Mongod::start(&MEMBER).unwrap());
    primary.initiate(&[primary.port(), secondary.port()]).unwrap();
    let admin = client(&secondary.url()).await.database("admin");
    let is_secondary = async || admin.run_command(doc! { "hello": 1 }).await.unwrap().get_bool("secondary").unwrap();
    until_async("the member is a secondary", is_secondary).await;

    let (error, text) = refusal(&open(&secondary.url())).await;
    assert!(error.kind() == Unavailable && error.has_no_effect() && text.contains("is a secondary"), "{text}");
    let locks = open(&secondary.url().replace("directConnection=true", "readPreference=secondary"));
    assert_eq!(locks.inspect("a", Primitive::Mutex).await.unwrap().token, None);
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
}

#[tokio::test]
async fn wrong_name_of_the_replica_set_is_explained() {
    let Some(server) = shared_or_skip("mongodb") else { return };
    for direct in [false, true] {
        let url = format!("mongodb://127.0.0.1:{}/?replicaSet=other&directConnection={direct}", server.ports()[0]);
        let (error, text) = refusal(&open(&url)).await;
        assert!(error.kind() == Misconfigured && text.contains("set replicaSet to"), "{text}");
    }
}

#[tokio::test]
async fn general_error_of_atlas_is_a_denial_only_if_it_says_so() {
    if is_skipped("mongodb") {
        return;
    }
    let server = Mongod::start_primary(&[]).unwrap();
    let data = doc! { "failCommands": ["aggregate"], "errorCode": 8000 };
    let fault = doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": data };
    client(&server.url()).await.database("admin").run_command(fault).await.unwrap();
    let (error, text) = refusal(&open(&server.url())).await;
    assert!(error.kind() == Unavailable && text.contains("(8000): Failing command"), "{text}");

    let proxy = proxy_that_denies(server.port()).await;
    let (error, text) = refusal(&open(&format!("mongodb://127.0.0.1:{proxy}/?directConnection=true"))).await;
    assert!(error.kind() == Misconfigured && text.contains("denies this user"), "{text}");
}

#[tokio::test]
async fn dead_member_does_not_end_the_search_for_a_primary() {
    if is_skipped("mongodb") {
        return;
    }
    let (member, (_socket, dead)) = (Mongod::start(&MEMBER).unwrap(), dead_server());
    let started = Instant::now();
    let (error, text) = refusal(&open(&format!("mongodb://{dead},127.0.0.1:{}", member.port()))).await;
    assert!(error.kind() == Unavailable && text.contains(&format!("{dead}: Connection refused")), "{text}");
    assert!(text.contains("rs.initiate()") && !text.contains("directConnection"), "{text}");
    assert!(started.elapsed() >= SETUP_TIMEOUT, "{text}");
}

#[tokio::test]
async fn server_that_is_down_is_named_without_a_long_search_in_real_time() {
    let ((_socket, dead), started) = (dead_server(), Instant::now());
    let (error, text) = refusal(&open(&format!("mongodb://{dead}"))).await;
    assert!(error.kind() == Unavailable && text.contains(&format!("({dead}: Connection refused")), "{text}");
    assert!(started.elapsed() < SETUP_TIMEOUT, "{text}");
}

#[tokio::test]
async fn tls_needs_a_trusted_certificate_and_installs_no_provider() {
    if is_skipped("mongodb") {
        return;
    }
    let directory = tempfile::tempdir().unwrap();
    let files = Certificates::make(directory.path()).unwrap();
    let [server_file, client_file] =
        [(files.server, files.server_key), (files.client, files.client_key)].map(|(certificate, key)| {
            fs::write(&key, [fs::read(certificate).unwrap(), fs::read(&key).unwrap()].concat()).unwrap();
            key.display().to_string()
        });
    let ca = files.ca.display().to_string();
    let arguments = ["--tlsMode", "allowTLS", "--tlsCertificateKeyFile", &server_file, "--tlsCAFile", &ca];
    let server = Mongod::start_primary(&arguments).unwrap();
    let with = |options: &str| open(&format!("{}&{options}", server.url()));

    let locks = with(&format!("tlsCAFile={ca}&tlsCertificateKeyFile={client_file}"));
    locks.mutex("a").acquire().await.unwrap().finish().await.unwrap();
    assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    for (options, expected) in [
        ("tls=true".to_owned(), "name its authority with tlsCAFile"),
        (format!("tlsCertificateKeyFile={ca}"), "can't use these settings"),
    ] {
        let (error, text) = refusal(&with(&options)).await;
        assert!(error.kind() == Misconfigured && text.contains(expected), "{text}");
    }
}
