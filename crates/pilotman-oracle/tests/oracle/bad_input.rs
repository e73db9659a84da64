//! Tests invalid options, missing permissions and bad database responses.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, Locks, NameRule};
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};
use pilotman_testkit::net::free_address;
use pilotman_testkit_oracle::database::OraError;
use pilotman_testkit_oracle::{Moment, Privilege};

use crate::common::{Database, TEST_TIMEOUT, locks, locks_with, options_for, until, with_timeout};

#[tokio::test]
async fn login_error_does_not_reveal_the_password() {
    let database = Database::start();
    let error = locks_with(database.options().password("hunter2")).mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    let text = format!("{error} {error:?}");
    assert!(text.contains("ORA-01017") && !text.contains("hunter2"), "{text}");
    assert!(error.has_no_effect());
}

#[tokio::test]
async fn missing_login_permission_error_shows_grant_statement() {
    let database = Database::start();
    database.deny(Privilege::CreateSession);
    let error = locks(&database).mutex("m").acquire().await.unwrap_err();
    assert!(error.to_string().contains("GRANT CREATE SESSION TO APP"), "{error}");
}

#[tokio::test]
async fn missing_package_permission_error_shows_grant_statement() {
    let database = Database::start();
    database.deny(Privilege::DbmsLock);
    let locks = locks(&database);
    for error in [
        locks.mutex("m").try_acquire().await.unwrap_err(),
        locks.mutex("m").acquire_timeout(Duration::from_secs(5)).await.unwrap_err(),
        locks.rw_lock("m").read().await.unwrap_err(),
        locks.semaphore("m", 2).acquire().await.unwrap_err(),
        locks.check().await.unwrap_err(),
    ] {
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        assert!(error.to_string().contains("GRANT EXECUTE ON SYS.DBMS_LOCK TO APP"), "{error}");
        assert!(error.has_no_effect());
    }
    assert!(database.locks().is_empty());
    // The session is still usable.
    database.configure(|catalog| catalog.denied.clear());
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn standby_is_rejected() {
    let database = Database::start();
    database.configure(|catalog| catalog.role = "PHYSICAL STANDBY");
    let error = locks(&database).mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.to_string().contains("standby") && error.to_string().contains("primary"), "{error}");
}

#[test]
fn invalid_options_are_rejected() {
    let database = Database::start();
    let error_with = |change: fn(&mut SessionOptions)| {
        let mut sessions = SessionOptions::default();
        change(&mut sessions);
        OracleBackend::new(database.options().sessions(sessions)).unwrap_err()
    };
    for error in [
        error_with(|sessions| sessions.heartbeat = Duration::from_millis(1999)),
        error_with(|sessions| sessions.max_sessions = 0),
        error_with(|sessions| sessions.max_waiting = 0),
    ] {
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    }
}

#[tokio::test]
async fn long_exact_name_is_rejected_without_a_connection() {
    let database = Database::start();
    let locks = locks_with(database.options().names(NameRule::Exact));
    let error = locks.mutex("x".repeat(129)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName);
    assert_eq!(database.sessions().len(), 0);
    locks.mutex("x".repeat(128)).acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn failed_attempt_leaves_no_lock() {
    let database = Database::start();
    let locks = locks(&database);
    locks.mutex("warm").acquire().await.unwrap().release().await.unwrap();
    // ORA-20001 leaves the session usable. ORA-00600 ends the session, so a new one is opened.
    database.fail_at("", 20_001);
    let error = locks.mutex("m").try_acquire().await.unwrap_err();
    assert!(error.has_no_effect() && error.to_string().contains("ORA-20001"), "{error}");
    database.fail_at("", 600);
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    // ORA-00060 is a deadlock. Name the call, because the block that ends the old session may still be on its way.
    database.fail_at("DBMS_LOCK.REQUEST", 60);
    assert_eq!(locks.mutex("m").try_acquire().await.unwrap_err().kind(), ErrorKind::Deadlock);
    until("nothing is held", || database.locks().is_empty()).await;
}

#[tokio::test]
async fn attempt_that_fails_after_its_grant_leaves_no_lock() {
    let database = Database::start();
    let locks = locks(&database);
    let other = locks.mutex("other").acquire().await.unwrap();
    locks.mutex("known").acquire().await.unwrap().release().await.unwrap();
    for name in ["known", "new"] {
        database.fail(Moment::After, "", OraError::new(2393, "exceeded call limit on CPU usage"));
        locks.mutex(name).try_acquire().await.unwrap_err();
        assert!(database.holders(name).is_empty(), "{name}");
    }
    other.finish().await.unwrap();
}

#[tokio::test]
async fn failed_release_ends_the_session() {
    let database = Database::start();
    let locks = locks(&database);
    let guard = locks.mutex("m").acquire().await.unwrap();
    database.fail_at("", 3113);
    // ORA-03113 means that the connection has ended. The result doesn't matter: the hold ends with its session.
    let released = guard.release().await;
    println!("{released:?}");
    until("nothing is held", || database.locks().is_empty()).await;
    with_timeout("the lock is free", locks.mutex("m").acquire()).await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn unreachable_database_is_a_retryable_error() {
    let port = free_address().port();
    let backend = OracleBackend::new(options_for(format!("127.0.0.1:{port}/S"))).unwrap();
    let error = Locks::new(backend).mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.is_retryable() && error.has_no_effect());
}

/// A listener accepts connections but never responds: attempts end in time, and only a few threads hang.
#[tokio::test]
async fn connecting_to_a_silent_listener_times_out_in_real_time() {
    let listener = TcpListener::bind(free_address()).unwrap();
    let port = listener.local_addr().unwrap().port();
    let oracle = options_for(format!("127.0.0.1:{port}/S")).connect_timeout(Duration::from_millis(300));
    let locks = Locks::new(OracleBackend::new(oracle).unwrap());
    for nth in 0..12 {
        let start = Instant::now();
        let error = locks.mutex("m").acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(start.elapsed() < Duration::from_secs(6), "attempt {nth} took {:?}", start.elapsed());
        // By the last attempt, hung logins have used up the limit on concurrent logins.
        if nth == 11 {
            assert!(error.to_string().contains("earlier logins"), "{error}");
        }
    }
    let start = Instant::now();
    with_timeout("the backend closes", locks.close()).await;
    assert!(start.elapsed() < TEST_TIMEOUT);
    drop(listener);
}

/// The thin driver connects to a server that is not a database. The attempt must fail, whatever that server responds.
#[tokio::test(flavor = "multi_thread")]
async fn garbage_response_is_an_error_with_thin_driver() {
    let answers: [&[u8]; 6] = [
        b"",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        &[0; 64],
        &[0xff; 64],
        // A truncated accept packet, and a packet that is shorter than its own header.
        &[0, 32, 0, 0, 2, 0, 0, 0, 1, 0x3f],
        &[0, 4, 0, 0, 2],
    ];
    for answer in answers {
        let listener = TcpListener::bind(free_address()).unwrap();
        let port = listener.local_addr().unwrap().port();
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(5))).unwrap();
            let mut request = [0; 1024];
            // Ignore the request. The connection may be closed already.
            let _ = stream.read(&mut request);
            let _ = stream.write_all(answer);
        });
        let oracle = Oracle::new(format!("127.0.0.1:{port}/S")).unwrap().user("APP").password("hunter2");
        let oracle = oracle.connect_timeout(Duration::from_secs(2));
        let locks = Locks::new(OracleBackend::new(oracle).unwrap());
        let error = with_timeout("the attempt ends", locks.mutex("m").acquire()).await.unwrap_err();
        assert!(error.has_no_effect(), "{error}");
        assert!(!error.to_string().contains("hunter2"));
        server.join().unwrap();
    }
}

#[test]
fn check_fails_if_backend_was_not_started() {
    let database = Database::start();
    let backend = OracleBackend::new(database.options()).unwrap();
    let error = block_on(pilotman_core::backend::Backend::check(&backend)).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Internal);
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work)
}

#[test]
fn pooled_server_behind_an_alias_is_rejected() {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/oracle");
    // The driver finds `tnsnames.ora` only through `TNS_ADMIN`, so rerun this test in a child process with that
    // variable set.
    if std::env::var("TNS_ADMIN").as_deref() != Ok(directory) {
        let mut test = std::process::Command::new(std::env::current_exe().unwrap());
        let output = test.arg("pooled_server_behind_an_alias").env("TNS_ADMIN", directory).output().unwrap();
        assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
        return;
    }
    let backend = |alias| OracleBackend::new(Oracle::new(alias).unwrap().user("APP").password("x"));
    backend("OWN").unwrap();
    let error = backend("DRCP").unwrap_err();
    assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains("pooled server"), "{error}");
}

#[tokio::test]
async fn huge_limits_do_not_overflow() {
    let database = Database::start();
    let mut sessions = SessionOptions::default();
    (sessions.max_sessions, sessions.heartbeat) = (usize::MAX / 2, Duration::MAX);
    let locks = locks_with(database.options().connect_timeout(Duration::MAX).sessions(sessions));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[test]
fn connect_string_may_start_with_a_byte_order_mark() {
    assert_eq!(Oracle::new("\u{feff}db/SHOP\r\n").unwrap().connect_string(), "db/SHOP");
}

#[tokio::test]
async fn outage_of_the_password_source_is_not_a_misconfiguration() {
    let database = Database::start();
    let oracle = database.options().password_from(|| Err(pilotman_core::Error::unavailable("the vault is down")));
    let error = Locks::new(OracleBackend::new(oracle).unwrap()).check().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
}

#[tokio::test]
async fn missing_quota_and_vault_refusal_are_misconfigurations() {
    let database = Database::start();
    for (code, expected_text) in [(1950, "QUOTA"), (1536, "QUOTA"), (47_400, "Vault"), (47_401, "Vault")] {
        database.fail_at("DBMS_LOCK.REQUEST", code);
        let error = locks(&database).mutex("m").try_acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Misconfigured && error.to_string().contains(expected_text), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn listener_of_a_full_database_is_recognized_with_thin_driver() {
    const REFUSE: u8 = 4;
    for (number, is_full) in [(12_516, true), (12_519, true), (12_520, true), (12_528, false)] {
        let text = format!("(DESCRIPTION=(ERR={number}))");
        let length = text.len() as u8;
        let refusal = [&[0, 12 + length, 0, 0, REFUSE, 0, 0, 0, 0, 0, 0, length], text.as_bytes()].concat();
        let listener = TcpListener::bind(free_address()).unwrap();
        let oracle = Oracle::new(format!("{}/S", listener.local_addr().unwrap())).unwrap().user("APP").password("x");
        let server = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.read_exact(&mut [0; 8]).unwrap();
            stream.write_all(&refusal).unwrap();
            // Closing it with unread bytes would reset the connection.
            stream
        });

        let error = with_timeout("the login ends", locks_with(oracle).check()).await.unwrap_err();
        assert!(format!("{error:?}").contains(&format!("ORA-{number}")), "{error:?}");
        assert_eq!(pilotman_session::ConnectionLimit::is_cause_of(&error), is_full, "{error}");
        server.join().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn redirect_that_the_thin_driver_rejects_advises_the_other_driver() {
    const REDIRECT: u8 = 5;
    const DATA: u8 = 6;
    let text = "(DESCRIPTION=(ADDRESS=(PROTOCOL=tcp)(HOST=127.0.0.1)(PORT=1)))\0(DESCRIPTION=)";
    let length = text.len() as u8;
    let announcement = [0, 10, 0, 0, REDIRECT, 0, 0, 0, 0, length];
    let redirect = [&announcement[..], &[0, 10 + length, 0, 0, DATA, 0, 0, 0, 0, 0], text.as_bytes()].concat();
    let listener = TcpListener::bind(free_address()).unwrap();
    let oracle = Oracle::new(format!("{}/S", listener.local_addr().unwrap())).unwrap().user("APP").password("x");
    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        stream.read_exact(&mut [0; 8]).unwrap();
        stream.write_all(&redirect).unwrap();
        // Closing it with unread bytes would reset the connection.
        stream
    });

    let error = with_timeout("the login ends", locks_with(oracle).check()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("driver=odpi"), "{error:?}");
    server.join().unwrap();
}
