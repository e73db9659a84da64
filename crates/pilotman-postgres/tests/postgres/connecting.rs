//! Tests connecting with several addresses, unusual certificates and changing passwords.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use pilotman_core::clock::{Clock, SystemClock};
use pilotman_core::{Error, ErrorKind};
use pilotman_postgres::{Postgres, TlsMode};
use pilotman_testkit::client::keep_defaults;
use pilotman_testkit::servers::postgres::{DATABASE, Encryption, LOCKER, PASSWORD, Postgres as Cluster};
use rustls::crypto::{CryptoProvider, aws_lc_rs};

use crate::common::{
    Server, TIMEOUT, assert_error, client, locks, ms, options_for_port, terminate_sessions, unique, within,
};

fn localhost_options(port: u16) -> Postgres {
    let postgres = Postgres::host(format!("localhost:{port}")).unwrap();
    postgres.user(LOCKER).password(PASSWORD).database(DATABASE)
}

/// A silent listener stands in for a firewall that drops packets.
#[tokio::test(flavor = "multi_thread")]
async fn silent_host_or_address_does_not_block_the_next_in_real_time() {
    keep_defaults();
    let server = Server::get();
    let silent = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let hosts = [silent.local_addr().unwrap().port(), server.port()].map(|port| format!("127.0.0.1:{port}"));
    let both = Postgres::hosts(hosts).unwrap().user(LOCKER).password(PASSWORD).database(DATABASE);
    let start = Instant::now();
    locks(both).mutex(unique("next")).acquire().await.unwrap().release().await.unwrap();
    assert!(start.elapsed() < ms(4500), "the silent address used the whole timeout: {:?}", start.elapsed());
    // Put a silent listener on the IPv6 address of `localhost`, if this machine has IPv6.
    let _silent = TcpListener::bind(("::1", server.port()));
    let start = Instant::now();
    locks(localhost_options(server.port())).mutex(unique("next")).acquire().await.unwrap().release().await.unwrap();
    assert!(start.elapsed() < ms(4500), "the silent address used the whole timeout: {:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn password_is_read_for_each_session() {
    let server = Cluster::start(&[]).unwrap();
    let admin = client(server.port()).await;
    admin.batch_execute("create role plain login password 'one'").await.unwrap();
    let password = Arc::new(Mutex::new("one".to_owned()));
    let current_password = password.clone();
    let source = move || Ok(current_password.lock().unwrap().clone());
    let locks = locks(options_for_port(server.port()).user("plain").password_from(source).application_name("rotated"));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    admin.batch_execute("alter role plain password 'two'").await.unwrap();
    *password.lock().unwrap() = "two".to_owned();
    terminate_sessions(&admin, "rotated").await;
    within("the lock is acquired", TIMEOUT, locks.mutex("m").acquire()).await.unwrap().release().await.unwrap();
}

/// Runs in a child process, because the provider is process-wide.
#[tokio::test(flavor = "multi_thread")]
async fn program_can_install_its_provider_after_its_first_lock() {
    let Ok(port) = std::env::var("TLS_SERVER_PORT") else {
        let server = Cluster::start_with(Encryption::Required, &[]).unwrap();
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.arg("program_can_install_its_provider").env("TLS_SERVER_PORT", server.port().to_string());
        let output = test.output().unwrap();
        return assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
    };
    let options = options_for_port(port.parse().unwrap());
    locks(options.clone()).mutex("m").acquire().await.unwrap().release().await.unwrap();
    // The next connection uses the installed provider, which can't connect.
    let unusable = CryptoProvider { cipher_suites: Vec::new(), ..aws_lc_rs::default_provider() };
    assert!(unusable.install_default().is_ok());
    assert_error(&locks(options).check().await.unwrap_err(), ErrorKind::Misconfigured, &["no TLS version"]);
}

/// `pg_hba.conf` may accept only unencrypted connections.
#[tokio::test(flavor = "multi_thread")]
async fn preferred_tls_falls_back_if_refused() {
    let server = Cluster::start_with(Encryption::Refused, &[]).unwrap();
    locks(options_for_port(server.port())).mutex("m").acquire().await.unwrap().release().await.unwrap();
    let error = locks(options_for_port(server.port()).tls(TlsMode::Require)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["refuses"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_fallback_does_not_hide_why_tls_failed() {
    let server = Cluster::start_with(Encryption::Required, &["ssl_ecdh_curve=secp521r1"]).unwrap();
    let error = locks(options_for_port(server.port())).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["pg_hba.conf", "TLS with", "curves"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_is_unavailable_even_if_transactions_are_serializable_by_default() {
    let server = Cluster::start(&[]).unwrap();
    let standby = server.standby(&[]).unwrap();
    let options = options_for_port(standby.port()).options("-c default_transaction_isolation=serializable");
    assert_error(&locks(options).check().await.unwrap_err(), ErrorKind::Unavailable, &["is a standby"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn session_of_a_deferrable_role_does_not_wait_for_other_transactions() {
    let server = Cluster::start(&[]).unwrap();
    let other = client(server.port()).await;
    other.batch_execute("begin isolation level serializable;select 1").await.unwrap();
    let defaults = "-c default_transaction_isolation=serializable -c default_transaction_read_only=on \
                    -c default_transaction_deferrable=on";
    let locks = locks(options_for_port(server.port()).options(defaults));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

fn openssl(directory: &Path, arguments: &str) {
    let run = Command::new("openssl").args(arguments.split(' ')).current_dir(directory).output().expect("openssl");
    assert!(run.status.success(), "{arguments}: {}", String::from_utf8_lossy(&run.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn unusual_server_certificates_are_accepted_or_refused_as_documented() {
    let mut server = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let files = server.certificates().unwrap();
    let directory = server.directory().join("made");
    std::fs::create_dir(&directory).unwrap();
    std::fs::write(directory.join("key"), std::fs::read(&files.server_key).unwrap()).unwrap();
    std::fs::write(directory.join("leaf"), "basicConstraints=CA:FALSE").unwrap();
    openssl(&directory, "req -x509 -newkey rsa:2048 -nodes -keyout cakey -out ca -subj /CN=authority -days 2");
    openssl(&directory, "req -new -key key -subj /CN=localhost -out request");
    openssl(&directory, "x509 -req -in request -signkey key -days 2 -out version1");
    openssl(&directory, "req -x509 -key key -subj /CN=elsewhere -days 2 -out authority");
    openssl(&directory, "x509 -req -in request -CA ca -CAkey cakey -CAcreateserial -extfile leaf -days 2 -out unnamed");
    let read = |name: &str| std::fs::read(directory.join(name)).unwrap();
    // "version1" is a self-signed X.509 version 1 certificate. "authority" is self-signed, marked as a CA, and for
    // another host. "unnamed" is issued by "ca" and has no alternative names.
    // Each case: the server's certificate, the trusted certificate, and whether verification should succeed.
    for (certificate, trusted, is_accepted) in [
        ("version1", "version1", true),
        ("authority", "authority", true),
        ("unnamed", "ca", true),
        ("version1", "ca", false),
        ("authority", "ca", false),
    ] {
        std::fs::write(&files.server, read(certificate)).unwrap();
        tokio::task::block_in_place(|| {
            server.terminate().unwrap();
            server.restart().unwrap();
        });
        for mode in [TlsMode::Prefer, TlsMode::Require] {
            let checked = locks(localhost_options(server.port()).tls(mode)).check().await;
            checked.unwrap_or_else(|error| panic!("{certificate}, {mode:?}: {error}"));
        }
        for mode in [TlsMode::VerifyCa, TlsMode::VerifyFull] {
            let checked = locks(localhost_options(server.port()).tls(mode).ca(read(trusted))).check().await;
            match checked {
                Err(error) if !is_accepted => assert_error(&error, ErrorKind::Misconfigured, &["TLS", "certificate"]),
                checked => assert!(checked.is_ok() && is_accepted, "{certificate}, {mode:?}: {checked:?}"),
            }
        }
    }
    let other = localhost_options(server.port()).tls(TlsMode::VerifyFull).ca(read("ca"));
    std::fs::write(&files.server, read("unnamed")).unwrap();
    tokio::task::block_in_place(|| {
        server.terminate().unwrap();
        server.restart().unwrap();
    });
    let error = locks(other.server_name("db.example")).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["another name"]);
}

/// Before the login, a server uses its own encoding, which the driver can't read.
#[tokio::test(flavor = "multi_thread")]
async fn error_in_another_encoding_is_reported() {
    let fields = b"SFATAL\0C28P01\0MPasswort f\xFCr Benutzer falsch\0\0";
    let port = start_server_with_reply([&b"E"[..], &(fields.len() as u32 + 4).to_be_bytes(), fields].concat());
    let error = locks(options_for_port(port).tls(TlsMode::Disable)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["Passwort f?r Benutzer"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn error_reply_to_tls_request_is_reported_without_its_text() {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 8]).unwrap();
        stream.write_all(b"Eunauthenticated text\0").unwrap();
    });
    let error = locks(options_for_port(port).tls(TlsMode::Require)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["request for TLS"]);
    assert!(!error.to_string().contains("unauthenticated"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn error_mentions_missing_client_certificate() {
    let mut server = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let rules = "local all all scram-sha-256\nhostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca\n";
    std::fs::write(server.sql("show hba_file").unwrap().trim(), rules).unwrap();
    server.terminate().unwrap();
    server.restart().unwrap();
    let files = server.certificates().unwrap();
    let [certificate, key] = [files.client, files.client_key].map(|file| std::fs::read(file).unwrap());
    for mode in [TlsMode::Require, TlsMode::Prefer] {
        let options = options_for_port(server.port()).tls(mode);
        assert_error(
            &locks(options.clone()).check().await.unwrap_err(),
            ErrorKind::Misconfigured,
            &["client certificate"],
        );
        locks(options.client_certificate(&certificate, &key)).check().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_limits_retransmissions_to_a_vanished_client() {
    let server = Cluster::start(&[]).unwrap();
    // The first fenced acquire creates the token sequence. That fires this trigger in pilotman's own session.
    let sql = "create table seen(setting text);\
               create function note() returns event_trigger language plpgsql as \
               $$begin insert into seen values(current_setting('tcp_user_timeout'));end$$;\
               create event trigger note on ddl_command_end execute function note()";
    client(server.port()).await.batch_execute(sql).await.unwrap();
    let locks = locks(options_for_port(server.port()));
    locks.mutex("m").fenced().unwrap().acquire().await.unwrap().release().await.unwrap();
    // A server that was built without the socket option shows 0.
    let reference = client(server.port()).await;
    reference.batch_execute("set tcp_user_timeout=25000").await.unwrap();
    let expected: String = reference.query_one("show tcp_user_timeout", &[]).await.unwrap().get(0);
    assert_eq!(server.sql("select setting from seen").unwrap().trim(), expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn client_certificate_of_version_1_is_accepted() {
    let mut server = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let directory = server.directory().join("made");
    std::fs::create_dir(&directory).unwrap();
    openssl(&directory, "req -x509 -newkey rsa:2048 -nodes -keyout cakey -out ca -subj /CN=authority -days 2");
    openssl(&directory, "req -new -newkey rsa:2048 -nodes -keyout key -subj /CN=client -out request");
    openssl(&directory, "x509 -req -in request -CA ca -CAkey cakey -CAcreateserial -days 2 -out version1");
    let read = |name: &str| std::fs::read(directory.join(name)).unwrap();
    let rules = "local all all scram-sha-256\nhostssl all all 127.0.0.1/32 scram-sha-256 clientcert=verify-ca\n";
    std::fs::write(server.sql("show hba_file").unwrap().trim(), rules).unwrap();
    std::fs::write(server.sql("show ssl_ca_file").unwrap().trim(), read("ca")).unwrap();
    server.terminate().unwrap();
    server.restart().unwrap();
    let with_key = |key: &str| locks(options_for_port(server.port()).client_certificate(read("version1"), read(key)));
    with_key("key").check().await.unwrap();
    assert_error(&with_key("cakey").check().await.unwrap_err(), ErrorKind::Misconfigured, &["certificate and key"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_does_not_hide_a_wrong_password() {
    let primary = Cluster::start(&[]).unwrap();
    primary.sql("create role plain login password 'old'").unwrap();
    let standby = primary.standby(&["recovery_min_apply_delay=1h"]).unwrap();
    primary.sql("alter role plain password 'new'").unwrap();
    let standby_only = locks(options_for_port(standby.port()).user("plain").password("old"));
    assert_error(&standby_only.check().await.unwrap_err(), ErrorKind::Unavailable, &["is a standby"]);
    let hosts = [standby.port(), primary.port()].map(|port| format!("127.0.0.1:{port}"));
    let both = locks(Postgres::hosts(hosts).unwrap().user("plain").password("old").database("postgres"));
    assert_error(&both.check().await.unwrap_err(), ErrorKind::Misconfigured, &["refuses the role"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn host_that_is_down_does_not_hide_a_wrong_password() {
    let server = Server::get();
    let down = pilotman_testkit::proxy::Proxy::in_front_of(server.port()).unwrap();
    down.refuse();
    let hosts = [down.port(), server.port()].map(|port| format!("127.0.0.1:{port}"));
    let both = Postgres::hosts(hosts).unwrap().user(LOCKER).password("wrong").database(DATABASE);
    assert_error(&locks(both).check().await.unwrap_err(), ErrorKind::Unavailable, &["can't", "refuses the role"]);
}

/// Cloud SQL puts colons in the name of its socket directory.
#[test]
fn socket_directory_may_contain_colons() {
    let postgres = Postgres::from_url("postgres:///db?host=/cloudsql/shop:west:db").unwrap();
    assert!(format!("{postgres:?}").contains("/cloudsql/shop:west:db/.s.PGSQL.5432"), "{postgres:?}");
}

#[test]
fn host_option_may_be_a_list() {
    let parsed = |url| format!("{:?}", Postgres::from_url(url).unwrap());
    assert_eq!(parsed("postgres:///db?host=a,::1&port=6"), parsed("postgres://a:6,[::1]:6/db"));
}

/// With TLS 1.3, the alert that rejects the client's certificate arrives after the handshake.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: starts its own server"]
async fn rejected_client_certificate_is_a_misconfiguration() {
    let mut server = Cluster::start_with(Encryption::Optional, &[]).unwrap();
    server.sql(&format!("alter system set ssl_ca_file='{}'", server.certificates().unwrap().ca.display())).unwrap();
    server.restart().unwrap();
    let directory = server.directory().join("other");
    std::fs::create_dir(&directory).unwrap();
    let other = pilotman_testkit::certificates::Certificates::make(&directory).unwrap();
    let [certificate, key] = [other.client, other.client_key].map(|file| std::fs::read(file).unwrap());
    let options = options_for_port(server.port()).client_certificate(certificate, key);
    let error = locks(options.clone().tls(TlsMode::Require)).check().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["client certificate"]);
    locks(options).check().await.expect("the client should fall back to plaintext, as libpq does");
}

/// `localhost` often has an IPv6 address on which nothing listens. The error from that address must not hide a refused
/// login at another address.
#[tokio::test]
async fn address_without_a_listener_does_not_make_a_refused_login_retryable() {
    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let results = [Error::unavailable("nothing listens"), Error::misconfigured("wrong password")].map(Err::<(), _>);
    let error =
        pilotman_connect::first_success(&clock, results, TIMEOUT, std::future::ready).await.unwrap().unwrap_err();
    assert_eq!((error.kind(), error.is_retryable()), (ErrorKind::Misconfigured, false));
}

#[test]
fn hosts_and_ports_are_read_as_libpq_reads_them() {
    let parsed = |url| format!("{:?}", Postgres::from_url(url).unwrap());
    for (url, same) in [
        ("postgres:///db?host=a,b&port=5432,5433", "postgres://a:5432,b:5433/db"),
        ("postgres://app:x@/db?host=a,b&port=5432,5433", "postgres://app:x@a:5432,b:5433/db"),
        ("postgres://app@:6/db?host=/dir", "postgres:///db?user=app&host=/dir&port=6"),
        ("postgres://:6?host=/dir", "postgres://?host=/dir&port=6"),
        ("postgres://h,[::1]/db?port=5433", "postgres://h:5433,[::1]:5433/db"),
    ] {
        assert_eq!(parsed(url), parsed(same), "{url}");
    }
    for (url, words) in [
        ("postgres://h:1/db?port=2", "port is given twice"),
        ("postgres://app@:1/db?host=/dir&port=2", "port is given twice"),
        ("postgres://a,b,c/db?port=1,2", "one for each host"),
        ("postgres:///db?host=/dir&port=x", "must be a number"),
    ] {
        assert_error(&Postgres::from_url(url).unwrap_err(), ErrorKind::Misconfigured, &[words]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn read_write_target_skips_a_read_only_primary() {
    let (old, new) = (Cluster::start(&["default_transaction_read_only=on"]).unwrap(), Server::get());
    let open = |hosts: &str, target: &str| {
        let url = format!("postgres://{LOCKER}:{PASSWORD}@{hosts}/{DATABASE}?target_session_attrs={target}");
        locks(Postgres::from_url(&url).unwrap())
    };
    let (old_host, name) = (format!("127.0.0.1:{}", old.port()), unique("target"));
    let guard = locks(new.options("target")).mutex(&name).acquire().await.unwrap();
    let both = open(&format!("{old_host},127.0.0.1:{}", new.port()), "read-write");
    assert!(both.mutex(&name).try_acquire().await.unwrap().is_none(), "the lock was taken on the old primary");
    assert_error(&open(&old_host, "read-write").check().await.unwrap_err(), ErrorKind::Unavailable, &["is read-only"]);
    for target in ["any", "primary"] {
        open(&old_host, target).check().await.expect("a read-only primary serves queries");
    }
    guard.release().await.unwrap();
}

/// Starts a server that answers the first request of each connection with `reply`, and returns its port.
fn start_server_with_reply(reply: Vec<u8>) -> u16 {
    let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            // The client may already have closed the connection.
            let _ = stream.read(&mut [0; 512]).and_then(|_| stream.write_all(&reply));
        }
    });
    port
}

#[tokio::test(flavor = "multi_thread")]
async fn server_that_cannot_fork_is_unavailable() {
    let port =
        start_server_with_reply(b"Ecould not fork new process for connection: Cannot allocate memory\n\0".to_vec());
    for mode in [TlsMode::Require, TlsMode::Prefer, TlsMode::Disable] {
        let error = locks(options_for_port(port).tls(mode)).check().await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &[]);
        assert!(!error.to_string().contains("sslmode"), "{error}");
    }
}

/// PgBouncer sends all these errors with the same SQLSTATE.
#[tokio::test(flavor = "multi_thread")]
async fn only_permanent_refusals_of_a_pooler_are_misconfigurations() {
    for (message, kind, words) in [
        ("database \"nodb\" does not exist", ErrorKind::Misconfigured, "no such database"),
        ("role \"ghost\" does not exist", ErrorKind::Misconfigured, "refuses the role"),
        ("role \"group\" is not permitted to log in", ErrorKind::Misconfigured, "refuses the role"),
        ("permission denied for database \"shop\"", ErrorKind::Misconfigured, "refuses the role"),
        ("not allowed", ErrorKind::Misconfigured, "refuses the role"),
        ("no authentication method is found", ErrorKind::Misconfigured, "refuses the role"),
        ("\"trust\" authentication failed", ErrorKind::Misconfigured, "refuses the role"),
        ("server login failed: wrong password type", ErrorKind::Misconfigured, "refuses the role"),
        ("no such database: logins", ErrorKind::Misconfigured, "has no such database"),
        ("too many connections for role \"login_service\"", ErrorKind::Unavailable, "at the moment"),
        ("database \"passwords\" is disabled", ErrorKind::Unavailable, "at the moment"),
        ("SSL required", ErrorKind::Misconfigured, "sslmode=require"),
        ("unsupported options startup parameter: only '-c config=val'", ErrorKind::Misconfigured, "refuses an option"),
        ("the database system is starting up", ErrorKind::Unavailable, "at the moment"),
        ("no more connections allowed (max_client_conn)", ErrorKind::Unavailable, "has no connection left"),
        ("client connections exceeded (max_db_client_connections)", ErrorKind::Unavailable, "has no connection left"),
        ("client connections exceeded (max_user_client_connections)", ErrorKind::Unavailable, "has no connection left"),
    ] {
        let fields = format!("SFATAL\0C08P01\0M{message}\0\0");
        let port =
            start_server_with_reply([&b"E"[..], &(fields.len() as u32 + 4).to_be_bytes(), fields.as_bytes()].concat());
        assert_error(&locks(options_for_port(port).tls(TlsMode::Disable)).check().await.unwrap_err(), kind, &[words]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn login_that_can_never_succeed_is_a_misconfiguration() {
    let server = Server::get();
    let oauth = start_server_with_reply([&b"R\0\0\0\x15\0\0\0\x0a"[..], b"OAUTHBEARER\0\0"].concat());
    let (role, key) = (unique("iterations"), "A".repeat(43));
    let sql = format!("create role \"{role}\" login password 'SCRAM-SHA-256$200000:c2FsdA==${key}=:{key}='");
    server.admin().await.batch_execute(&sql).await.unwrap();
    for (options, words) in [
        (server.options("never").options("-c max_connections=5"), "max_connections"),
        (server.options("a\0b"), "NUL"),
        (server.options("never").user(role), "scram_iterations"),
        (options_for_port(oauth).tls(TlsMode::Disable), "unsupported login method"),
    ] {
        assert_error(&locks(options).check().await.unwrap_err(), ErrorKind::Misconfigured, &[words]);
    }
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread")]
async fn only_a_socket_that_can_never_open_is_a_misconfiguration() {
    let missing = std::env::temp_dir().join(unique("missing"));
    for (directory, kind) in
        [(missing.join("x".repeat(110)), ErrorKind::Misconfigured), (missing, ErrorKind::Unavailable)]
    {
        let error = locks(Postgres::host(directory.to_str().unwrap()).unwrap()).check().await.unwrap_err();
        assert_error(&error, kind, &["can't connect"]);
    }
}

/// `127.1` is short for 127.0.0.1. No certificate can have that name.
#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread")]
async fn only_verify_full_needs_a_host_name_that_fits_a_certificate() {
    let server = Cluster::start_with(Encryption::Required, &[]).unwrap();
    let options = Postgres::host(format!("127.1:{}", server.port())).unwrap();
    let options = options.user(LOCKER).password(PASSWORD).database(DATABASE);
    locks(options.clone()).check().await.unwrap();
    let options = options.ca(std::fs::read(server.certificates().unwrap().ca).unwrap()).tls(TlsMode::VerifyFull);
    assert_error(&locks(options).check().await.unwrap_err(), ErrorKind::Misconfigured, &["server-name"]);
}
