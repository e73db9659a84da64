//! Tests the thin driver: logins, connect strings, and responses that break off, stall or make it panic.

use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use pilotman_core::{ErrorKind, Locks};
use pilotman_oracle::Oracle;
use pilotman_testkit::proxy::{Client, Proxy, Traffic, unframed};
use pilotman_testkit_oracle::{Fault, Reply, Settings};

use crate::common::{Database, TEST_TIMEOUT, locks_with, options_for, until, with_min_heartbeat, with_timeout};

fn locks(database: &Database) -> Locks {
    locks_with(with_min_heartbeat(database.options()))
}

/// Tokens have sixteen digits, which the driver must return without losing precision.
#[tokio::test]
async fn tokens_start_at_the_current_time_and_increase_by_one() {
    let database = Database::start();
    let locks = locks(&database);
    let mut tokens = Vec::new();
    for _ in 0..12 {
        let guard = locks.mutex("m").fenced().unwrap().acquire().await.unwrap();
        tokens.push(guard.token());
        guard.release().await.unwrap();
    }
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let offset = now.abs_diff(Duration::from_micros(tokens[0]));
    assert!(offset < Duration::from_secs(3600), "{tokens:?} began {offset:?} from {now:?}");
    assert!(tokens.windows(2).all(|pair| pair[0] + 1 == pair[1]), "{tokens:?}");
}

/// Both unsupported login methods make the driver panic. The resulting error must say what to do.
#[tokio::test]
async fn unsupported_login_method_is_an_error_with_advice() {
    for (settings, expected) in [
        (Settings { demands_encryption: true, ..Settings::default() }, ["native network encryption", "tcps://"]),
        (Settings { has_old_password: true, ..Settings::default() }, ["11g", "PASSWORD_VERSIONS"]),
    ] {
        let database = Database::start_with(settings);
        let error = with_timeout("the acquire fails", locks(&database).mutex("m").acquire()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        let text = format!("{error} {}", error.advice().unwrap_or_default());
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// The driver tries the addresses in turn, so the first must not use up the whole connect timeout.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn silent_address_leaves_time_for_the_next() {
    let database = Database::start();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = socket.listen(1).unwrap();
    let address = silent.local_addr().unwrap();
    // Once the listener's backlog is full, further connection attempts get no response.
    let queue = std::iter::from_fn(|| TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok());
    let queue: Vec<_> = queue.take(50).collect();
    assert!(queue.len() < 50, "the listener's backlog never filled up");
    let addresses = [address.port(), database.address().port()]
        .map(|port| format!("(ADDRESS=(PROTOCOL=TCP)(HOST=127.0.0.1)(PORT={port}))"))
        .concat();
    let text = format!("(DESCRIPTION=(ADDRESS_LIST={addresses})(CONNECT_DATA=(SERVICE_NAME=STANDIN)))");
    let oracle = options_for(text);
    let locks = locks_with(with_min_heartbeat(oracle.connect_timeout(Duration::from_secs(8))));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// After a password change, the next session logs in with the new password.
#[tokio::test]
async fn password_is_read_for_each_session() {
    let database = Database::start();
    let password = Arc::new(Mutex::new("wrong"));
    let source = password.clone();
    let oracle = database.options().password_from(move || Ok((*source.lock().unwrap()).to_owned()));
    let locks = locks_with(with_min_heartbeat(oracle));
    assert!(locks.mutex("m").acquire().await.unwrap_err().to_string().contains("ORA-01017"));
    *password.lock().unwrap() = "a-password";
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// Cuts or stalls an attempt's response at various offsets. Any lock that was granted must be released, and the next
/// attempt must work.
#[tokio::test]
async fn lost_response_leaves_no_lock() {
    let database = Database::start();
    let locks = locks(&database);
    locks.mutex("warm").acquire().await.unwrap().release().await.unwrap();
    for bytes in (0..60).step_by(3) {
        database.inject(Reply::Execute, Fault::Cut(bytes));
        // The attempt either succeeds with another session, or fails.
        let guard = with_timeout("the acquire ends", locks.mutex("m").acquire()).await;
        drop(guard);
        until("nothing is held", || database.locks().is_empty()).await;
    }
    for bytes in [0, 4, 11, 30] {
        database.inject(Reply::Execute, Fault::Stall(bytes));
        let guard = tokio::time::timeout(Duration::from_secs(1), locks.mutex("m").acquire()).await;
        drop(guard);
        until("the response stalls", || database.stalled() > 0).await;
        // The session is abandoned after a heartbeat, and ends when the stand-in resumes.
        tokio::time::sleep(Duration::from_secs(3)).await;
        database.thaw();
        until("nothing is held", || database.locks().is_empty()).await;
    }
    with_timeout("the lock is free", locks.mutex("m").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(database.protocol_errors(), Vec::<String>::new());
}

/// Forwards the traffic between client and stand-in, but replaces one response with a packet that is shorter than a
/// packet header. That packet makes the driver panic.
struct Relay {
    proxy: Proxy,
    /// Which of the coming responses to replace: 1 is the next, and 0 is none.
    countdown: Arc<AtomicUsize>,
    /// How many connections the client has closed after getting a replaced response.
    closed: Arc<AtomicUsize>,
}

fn relay(database: &Database) -> Relay {
    let (countdown, closed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let counters = (countdown.clone(), closed.clone());
    let new_hook = move || {
        let ((countdown, closed), mut was_replaced) = (counters.clone(), false);
        let is_due =
            move || countdown.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) == Ok(1);
        move |traffic: Traffic<'_>, _: Client<'_>| match traffic {
            Traffic::Reply(response) if is_due() => (*response, was_replaced) = (vec![0, 0, 0, 5, 0], true),
            Traffic::EndOfRequests if was_replaced => _ = closed.fetch_add(1, Ordering::SeqCst),
            _ => {}
        }
    };
    Relay { proxy: Proxy::rewriting(database.address().port(), unframed, new_hook).unwrap(), countdown, closed }
}

#[tokio::test]
async fn repeated_query_is_sent_in_full() {
    let database = Database::start();
    let texts = Arc::new(AtomicUsize::new(0));
    let counter = texts.clone();
    let proxy = Proxy::rewriting(database.address().port(), unframed, move || {
        let counter = counter.clone();
        move |traffic, _| {
            if let Traffic::Request(request) = traffic {
                counter.fetch_add(String::from_utf8_lossy(request).matches("OPEN :cursor").count(), Ordering::SeqCst);
            }
        }
    })
    .unwrap();
    let locks = locks_with(options_for(format!("127.0.0.1:{}/STANDIN", proxy.port())));
    for round in 0..5 {
        locks.list().await.unwrap();
        assert!(texts.swap(0, Ordering::SeqCst) > 0, "round {round} took its query from the cache");
    }
}

/// The connection is closed after a driver panic, so that no socket leaks.
#[tokio::test]
async fn driver_panic_closes_the_connection() {
    let database = Database::start();
    let relay = relay(&database);
    let oracle = options_for(format!("127.0.0.1:{}/STANDIN", relay.proxy.port()));
    let locks = locks_with(with_min_heartbeat(oracle));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    for nth in 1..=3 {
        relay.countdown.store(1, Ordering::SeqCst);
        // Another session gets the lock, or the attempt fails.
        drop(with_timeout("the acquire ends", locks.mutex("m").acquire()).await);
        assert_eq!(relay.countdown.load(Ordering::SeqCst), 0, "no response was replaced");
        until("the connection is closed", || relay.closed.load(Ordering::SeqCst) == nth).await;
        until("nothing is held", || database.locks().is_empty()).await;
    }
    with_timeout("the backend closes", locks.close()).await;
}

#[tokio::test]
async fn driver_panic_in_a_query_is_an_error() {
    let database = Database::start();
    let relay = relay(&database);
    let oracle = options_for(format!("127.0.0.1:{}/STANDIN", relay.proxy.port()));
    let mut sessions = pilotman_oracle::SessionOptions::default();
    (sessions.max_sessions, sessions.heartbeat) = (1, TEST_TIMEOUT);
    // The first response answers a ping. The second opens the cursor of the version query, and the third has its rows.
    for nth_response in [2, 3] {
        let locks = locks_with(oracle.clone().sessions(sessions.clone()));
        // The second run uses cached statements.
        for _ in 0..2 {
            let findings = locks.diagnose().await.unwrap();
            assert!(findings.iter().any(|finding| finding.what == "Oracle Database 19.0.0.0.0"), "{findings:?}");
        }
        relay.countdown.store(nth_response, Ordering::SeqCst);
        assert_eq!(locks.diagnose().await.unwrap_err().kind(), ErrorKind::Unavailable);
        until("the connection is closed", || relay.closed.load(Ordering::SeqCst) == nth_response - 1).await;
    }
}

#[tokio::test]
async fn connect_descriptor_can_span_lines() {
    let database = Database::start();
    let address = format!("(ADDRESS=(PROTOCOL=TCP)(HOST=127.0.0.1)(PORT={}))", database.address().port());
    let oracle = options_for(format!("(DESCRIPTION=\r\n\t{address}\n(CONNECT_DATA=(SERVICE_NAME=STANDIN)))\n"));
    locks_with(oracle).check().await.unwrap();
}

#[cfg(unix)]
#[tokio::test]
async fn wallet_password_file_is_read_for_each_session() {
    let database = Database::start();
    let file = format!("{}/wallet-password-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&file, "old").unwrap();
    let oracle = Oracle::from_url(&format!("{}?wallet-password-file={file}", database.url())).unwrap();
    let locks = locks_with(oracle);
    std::fs::write(&file, "").unwrap();
    let error = locks.check().await.unwrap_err();
    std::fs::remove_file(&file).unwrap();
    assert!(error.to_string().contains("wallet-password"), "{error}");
}

#[tokio::test]
async fn refused_tls_handshake_is_a_misconfiguration() {
    // The TLS alerts `handshake_failure` and `internal_error`.
    for (alert, kind) in [(40, ErrorKind::Misconfigured), (80, ErrorKind::Unavailable)] {
        let listener = TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
        let address =
            format!("(ADDRESS=(PROTOCOL=TCPS)(HOST=127.0.0.1)(PORT={}))", listener.local_addr().unwrap().port());
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept()?;
            // A TLS 1.2 record that contains a fatal alert.
            stream.write_all(&[21, 3, 3, 0, 2, 2, alert])?;
            std::io::copy(&mut stream, &mut std::io::sink())
        });
        let oracle = Oracle::new(format!("(DESCRIPTION=(RETRY_DELAY=0){address}(CONNECT_DATA=(SERVICE_NAME=S)))"));
        let oracle = oracle.unwrap().user("u").password("p").connect_timeout(TEST_TIMEOUT);
        let error = locks_with(oracle).check().await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
}
