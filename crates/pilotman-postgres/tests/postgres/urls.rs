//! Tests the checks that a URL asks for or implies, and the URLs that providers print.

use std::process::Command;

use pilotman_core::{ErrorKind, LockOptions, Locks, Result};
use pilotman_postgres::{Postgres, URL_FORMAT};
use pilotman_testkit::certificates::Certificates;
use pilotman_testkit::harness::{only, skip};
use pilotman_testkit::servers::postgres::{
    DATABASE, Encryption, LOCKER, PASSWORD, PgBouncer, Pooling, Postgres as Cluster,
};

use crate::common::{Server, assert_error, unique};

/// An address for documentation, which only the network namespace of one test has.
const REMOTE: &str = "192.0.2.1";

pub(crate) fn open(url: &str) -> Locks {
    let (backend, _) = URL_FORMAT.open(url).unwrap();
    let (timeout, runtime) = pilotman_testkit::client::settings().unwrap();
    Locks::builder_shared(backend).options(LockOptions::default().operation_timeout(timeout)).runtime(runtime).build()
}

pub(crate) async fn lock_once(locks: &Locks) -> Result<()> {
    locks.mutex(unique("once")).acquire().await?.release().await.map(drop)
}

async fn assert_refused(url: &str, words: &[&str]) {
    let error = lock_once(&open(url)).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, words);
}

/// Lets all TCP clients log in under these rules of `pg_hba.conf`, each a kind of connection and a method.
fn set_rules(server: &mut Cluster, rules: &[(&str, &str)]) {
    let lines = rules.iter().map(|(kind, method)| format!("{kind} all all all {method}\n"));
    let text = format!("local all all password\n{}", lines.collect::<Vec<_>>().concat());
    std::fs::write(server.sql("show hba_file").unwrap().trim(), text).unwrap();
    server.terminate().unwrap();
    server.restart().unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn authority_in_the_url_is_checked_without_a_mode() {
    let server = Cluster::start_with(Encryption::Optional, &[]).unwrap();
    let directory = server.directory().join("other");
    std::fs::create_dir(&directory).unwrap();
    let own = format!("sslrootcert={}", server.certificates().unwrap().ca.display());
    let other = format!("sslrootcert={}", Certificates::make(&directory).unwrap().ca.display());
    assert_refused(&format!("{}?{other}", server.url()), &["not trusted"]).await;
    assert_refused(&format!("{}?{own}", Server::get().0.url()), &["has no TLS, but ca-file requires it"]).await;
    for options in [own.clone(), format!("{own}&server-name=db.example"), format!("{other}&sslmode=prefer")] {
        lock_once(&open(&format!("{}?{options}", server.url()))).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_clear_password_goes_to_loopback_and_to_a_socket() {
    let mut server = Cluster::start(&[]).unwrap();
    set_rules(&mut server, &[("host", "password")]);
    let directory = server.directory().display();
    let socket = format!("postgres://{LOCKER}:{PASSWORD}@:{}/{DATABASE}?host={directory}", server.port());
    for url in [server.url(), server.url_by_name(), socket] {
        lock_once(&open(&url)).await.unwrap();
    }
}

/// Returns whether this process has the address [`REMOTE`]. If not, runs `test` in a network namespace that has it.
fn has_remote_address(test: &str) -> bool {
    const IS_INSIDE: &str = "PILOTMAN_TEST_IN_NAMESPACE";
    if std::env::var_os(IS_INSIDE).is_some() {
        return true;
    }
    let in_namespace = || {
        let script = format!("ip link set lo up && ip address add {REMOTE}/32 dev lo && exec \"$@\"");
        let mut command = Command::new("unshare");
        command.args(["--net", "sh", "-c", &script, "sh"]).env(IS_INSIDE, "1");
        command
    };
    if in_namespace().arg("true").output().is_ok_and(|output| output.status.success()) {
        let output = in_namespace().arg(std::env::current_exe().unwrap()).args(only(test)).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    } else {
        skip("needs root, unshare(1) and ip(8)");
    }
    false
}

#[tokio::test(flavor = "multi_thread")]
async fn default_url_sends_no_clear_password_to_a_remote_host() {
    if !has_remote_address("urls::default_url_sends_no_clear_password_to_a_remote_host") {
        return;
    }
    let settings = ["listen_addresses=*", "log_connections=on"];
    for encryption in [Encryption::Off, Encryption::Optional] {
        let mut server = Cluster::start_with(encryption, &settings).unwrap();
        set_rules(&mut server, &[("hostnossl", "password")]);
        let url = server.url().replace("127.0.0.1", REMOTE);
        // The server logs the application's name once it has accepted the password.
        let has_got_password = || std::fs::read_to_string(server.log()).unwrap().contains("application_name=pilotman");
        for scope in ["session", "lease"] {
            assert_refused(&format!("{url}?scope={scope}"), &["clear text", "sslmode=disable"]).await;
        }
        assert!(!has_got_password());
        for mode in ["disable", "prefer"] {
            lock_once(&open(&format!("{url}?sslmode={mode}"))).await.unwrap();
        }
        assert!(has_got_password());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn healthy_remote_login_is_hashed_or_inside_tls() {
    if !has_remote_address("urls::healthy_remote_login_is_hashed_or_inside_tls") {
        return;
    }
    let mut server = Cluster::start_with(Encryption::Optional, &["listen_addresses=*"]).unwrap();
    for rule in [("hostssl", "password"), ("hostnossl", "scram-sha-256"), ("hostnossl", "trust")] {
        set_rules(&mut server, &[rule]);
        lock_once(&open(&server.url().replace("127.0.0.1", REMOTE))).await.unwrap();
    }
}

/// The server compares the hash of its certificate with the client's, and the certificate's signature selects the hash.
#[tokio::test(flavor = "multi_thread")]
async fn url_of_neon_binds_the_login_to_the_certificate() {
    let mut server = Cluster::start_with(Encryption::Optional, &[]).unwrap();
    let files = server.certificates().unwrap();
    let url = format!("{}?sslmode=require&channel_binding=require", server.url());
    for digest in ["-sha1", "-sha256", "-sha384", "-sha512"] {
        let mut openssl = Command::new("openssl");
        openssl.args(["req", "-x509", "-subj", "/CN=db", digest, "-key"]).arg(&files.server_key);
        std::fs::write(&files.server, openssl.output().unwrap().stdout).unwrap();
        set_rules(&mut server, &[("host", "scram-sha-256")]);
        lock_once(&open(&url)).await.unwrap_or_else(|error| panic!("{digest}: {error}"));
    }
    lock_once(&open(&format!("{}?channel_binding=require&scope=lease", server.url()))).await.unwrap();

    for method in ["password", "trust"] {
        set_rules(&mut server, &[("host", method)]);
        assert_refused(&url, &["no channel binding", "scram-sha-256"]).await;
    }
    let without_tls = format!("{}?channel_binding=require", Server::get().0.url());
    assert_refused(&without_tls, &["has no TLS, but channel_binding requires it"]).await;
    let error = Postgres::from_url(&format!("{without_tls}&sslmode=disable")).unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["needs TLS"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn url_of_supabase_shares_its_locks_with_the_direct_url() {
    let server = Cluster::start(&[]).unwrap();
    let pool = PgBouncer::start(Pooling::Transaction, &server).unwrap();
    let url = format!("{}?pgbouncer=true&connection_limit=1", pool.url());
    let pooled = open(&url);
    let guard = pooled.mutex("m").acquire().await.unwrap();
    for rival in [open(&url), open(&server.url())] {
        assert!(rival.mutex("m").try_acquire().await.unwrap().is_none());
    }
    let _second = pooled.mutex("second").try_acquire().await.expect("connection_limit limits the holds").unwrap();
    guard.release().await.unwrap();

    assert_eq!(open(&format!("{url}&scope=lease")).backend_kind(), "postgres-table");
    assert_refused(&format!("{}?pgbouncer=false", pool.url()), &["behind a pooler"]).await;
}
