//! Tests the session pool at its limits, and while the system refuses it something.

use std::sync::Arc;

use pilotman_connect::{CertificateCheck, Certificates, Host, Source, connect_any};
use pilotman_core::clock::{Clock, SystemClock};
use pilotman_core::{ErrorKind, Locks, Result};
use pilotman_mssql::{SessionOptions, TlsMode};
use pilotman_testkit_mssql::{Fault, SqlError, StandIn};

use crate::common::{TIMEOUT, assert_error, locks, locks_with, options, server, with_timeout};

fn limited(server: &StandIn, limit: usize) -> Locks {
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.max_waiting) = (limit, limit);
    locks_with(options(server).sessions(sessions))
}

#[tokio::test]
async fn full_pool_is_contention_only_if_its_holds_exclude_the_attempt() {
    let server = server();
    let lock = limited(&server, 1).rw_lock("m");
    let reader = lock.read().await.unwrap();
    assert_error(&lock.try_read().await.unwrap_err(), ErrorKind::Unavailable, &["all 1 sessions"]);
    assert!(lock.try_write().await.unwrap().is_none());
    reader.release().await.unwrap();
    let writer = lock.write().await.unwrap();
    assert!(lock.try_read().await.unwrap().is_none());
    writer.release().await.unwrap();
    let mut upgraded = lock.upgradeable_read().await.unwrap();
    upgraded.upgrade().await.unwrap();
    assert!(lock.try_read().await.unwrap().is_none());
}

#[tokio::test]
async fn waiter_in_a_full_pool_gets_the_error_of_a_poll() {
    let server = server();
    let (full, other) = (limited(&server, 1), locks(&server));
    let _guards = (full.mutex("a").acquire().await.unwrap(), other.mutex("b").acquire().await.unwrap());
    // One for the attempt before the wait, and one for the first poll.
    for _ in 0..2 {
        server.fault("sp_getapplock", Fault::Error(SqlError::new(229, "The EXECUTE permission was denied")));
    }
    let error = with_timeout("the wait fails", full.mutex("b").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["permission"]);
}

#[tokio::test]
async fn panic_while_connecting_is_an_outage() {
    let server = server();
    let mssql = options(&server).tls(TlsMode::VerifyFull).ca_from(|| panic!("no thread"));
    assert_error(&locks_with(mssql).check().await.unwrap_err(), ErrorKind::Unavailable, &["threads"]);

    let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
    let hosts = [Host::Tcp("127.0.0.1".into(), server.address().port())];
    let opened: Result<()> = connect_any(&clock, &hosts, TIMEOUT, |_, _| async { panic!("no thread") }).await;
    assert_error(&opened.unwrap_err(), ErrorKind::Unavailable, &["threads"]);
}

#[test]
fn certificates_and_keys_are_read_as_people_save_them() {
    let forms: [fn(&str) -> Vec<u8>; 5] = [
        |pem| format!("\u{feff}{}", pem.replace('\n', "\r\n")).into_bytes(),
        |pem| format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        |pem| pem.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        |pem| pem.replace('\n', "\n    ").into_bytes(),
        |pem| pem.replace('\n', "\\n").into_bytes(),
    ];
    let server = server();
    let read = |name| std::fs::read_to_string(server.certificates().join(name)).unwrap();
    let (ca, certificate, key) = (read("ca.pem"), read("server.pem"), read("server.key"));
    let mut certificates = Certificates::default();
    for form in forms {
        certificates.authorities = Some(Source::given(form(&format!("{}{ca}", ca.trim_end()))));
        certificates.client = Some(Source::given((form(&certificate), form(&key))));
        assert_eq!(certificates.trusted().unwrap().len(), 2);
        certificates.config(CertificateCheck::Authority, rustls::ALL_VERSIONS).unwrap();
    }
}

/// Runs itself in a child process, which has its own descriptor limit and has not read the authorities yet.
#[cfg(target_os = "linux")]
#[test]
fn system_authorities_are_read_again_after_a_failure() {
    const SOURCE: &str = "PILOTMAN_TEST_AUTHORITY";
    let Some(source) = std::env::var_os(SOURCE) else {
        let server = server();
        let output = std::process::Command::new("sh")
            .args(["-c", "ulimit -n 64 && exec \"$0\" --exact \"$1\""])
            .arg(std::env::current_exe().unwrap())
            .arg("sessions::system_authorities_are_read_again_after_a_failure")
            .env(SOURCE, server.ca_file())
            .env("SSL_CERT_FILE", server.certificates().join("system.pem"))
            .env_remove("SSL_CERT_DIR")
            .output()
            .unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        return;
    };
    let certificates = Certificates::default();
    assert_eq!(certificates.trusted().unwrap_err().kind(), ErrorKind::Misconfigured);
    std::fs::copy(&source, std::env::var_os("SSL_CERT_FILE").unwrap()).unwrap();
    let files: Vec<_> = (0..64).map_while(|_| std::fs::File::open(&source).ok()).collect();
    let refused = certificates.trusted();
    drop(files);
    assert_error(&refused.unwrap_err(), ErrorKind::Unavailable, &["open files"]);
    assert_eq!(certificates.trusted().unwrap().len(), 1);
}
