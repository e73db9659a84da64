//! Tests of the thin driver over a socket, with a stand-in that speaks Oracle's protocol: killed sessions, frozen
//! servers, and responses that break off or stall.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use pilotman_core::{ErrorKind, Locks, LossReason};
use pilotman_oracle::{Oracle, OracleBackend};
use pilotman_testkit_oracle::{Fault, Privilege, Reply, Settings, StandIn};

use crate::common::{TEST_TIMEOUT, until, with_min_heartbeat, with_timeout};

fn locks(stand_in: &StandIn) -> Locks {
    let oracle = Oracle::new(format!("127.0.0.1:{}/STANDIN", stand_in.address().port())).unwrap();
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(Duration::from_secs(20));
    pilotman_testkit::locks!(OracleBackend::new(with_min_heartbeat(oracle)).unwrap())
}

fn is_held(stand_in: &StandIn, name: &str) -> bool {
    stand_in.locks().iter().any(|entry| entry.name.as_deref() == Some(name))
}

#[tokio::test]
async fn wrong_password_and_missing_grant_are_reported() {
    let stand_in = StandIn::start().unwrap();
    let address = format!("127.0.0.1:{}/STANDIN", stand_in.address().port());
    let wrong = Oracle::new(&address).unwrap().user("pilotman").password("hunter2").connect_timeout(TEST_TIMEOUT);
    let error = pilotman_testkit::locks!(OracleBackend::new(wrong).unwrap()).mutex("m").acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.to_string().contains("ORA-01017") && !error.to_string().contains("hunter2"), "{error}");
    stand_in.deny(Privilege::DbmsLock);
    let error = locks(&stand_in).mutex("m").acquire().await.unwrap_err();
    assert!(error.to_string().contains("GRANT EXECUTE ON SYS.DBMS_LOCK TO pilotman"), "{error}");
}

/// Tokens have sixteen digits, which the driver must return without losing precision.
#[tokio::test]
async fn tokens_start_at_the_current_time_and_increase_by_one() {
    let stand_in = StandIn::start().unwrap();
    let locks = locks(&stand_in);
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
        let stand_in = StandIn::start_with(settings).unwrap();
        let error = with_timeout("the acquire fails", locks(&stand_in).mutex("m").acquire()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
        let text = format!("{error} {}", error.advice().unwrap_or_default());
        assert!(expected.iter().all(|part| text.contains(part)), "{text}");
    }
}

/// The driver tries the addresses in turn, so the first must not use up the whole connect timeout.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn silent_address_leaves_time_for_the_next() {
    let stand_in = StandIn::start().unwrap();
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let silent = socket.listen(1).unwrap();
    let address = silent.local_addr().unwrap();
    // Once the listener's backlog is full, further connection attempts get no response.
    let queue = std::iter::from_fn(|| TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok());
    let queue: Vec<_> = queue.take(50).collect();
    assert!(queue.len() < 50, "the listener's backlog never filled up");
    let addresses = [address.port(), stand_in.address().port()]
        .map(|port| format!("(ADDRESS=(PROTOCOL=TCP)(HOST=127.0.0.1)(PORT={port}))"))
        .concat();
    let text = format!("(DESCRIPTION=(ADDRESS_LIST={addresses})(CONNECT_DATA=(SERVICE_NAME=STANDIN)))");
    let oracle = Oracle::new(text).unwrap().user("pilotman").password("a-password");
    let locks = pilotman_testkit::locks!(
        OracleBackend::new(with_min_heartbeat(oracle.connect_timeout(Duration::from_secs(8)))).unwrap()
    );
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

/// After a password change, the next session logs in with the new password.
#[tokio::test]
async fn password_is_read_for_each_session() {
    let stand_in = StandIn::start().unwrap();
    let password = Arc::new(Mutex::new("wrong"));
    let source = password.clone();
    let oracle = Oracle::new(format!("127.0.0.1:{}/STANDIN", stand_in.address().port())).unwrap().user("pilotman");
    let oracle = oracle.connect_timeout(TEST_TIMEOUT).password_from(move || Ok((*source.lock().unwrap()).to_owned()));
    let locks = pilotman_testkit::locks!(OracleBackend::new(with_min_heartbeat(oracle)).unwrap());
    assert!(locks.mutex("m").acquire().await.unwrap_err().to_string().contains("ORA-01017"));
    *password.lock().unwrap() = "a-password";
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn killed_and_disconnected_sessions_are_reported() {
    let stand_in = StandIn::start().unwrap();
    let locks = locks(&stand_in);
    for kill in [StandIn::kill as fn(&StandIn, _) -> bool, StandIn::disconnect] {
        let guard = locks.mutex("m").acquire().await.unwrap();
        let entry = stand_in.locks().into_iter().find(|entry| entry.name.as_deref() == Some("m")).unwrap();
        let start = Instant::now();
        assert!(kill(&stand_in, entry.sid));
        assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
        println!("reported after {:?}", start.elapsed());
        until("the database has freed the lock", || !is_held(&stand_in, "m")).await;
    }
    with_timeout("the backend closes", locks.close()).await;
}

#[tokio::test]
async fn frozen_server_is_reported_and_blocks_nothing() {
    let stand_in = StandIn::start().unwrap();
    let locks = locks(&stand_in);
    let guard = locks.mutex("m").acquire().await.unwrap();
    stand_in.freeze();
    assert_eq!(with_timeout("the loss is reported", guard.lost()).await, LossReason::SessionEnded);
    with_timeout("the backend closes", locks.close()).await;
    stand_in.thaw();
    until("the abandoned session has ended", || stand_in.locks().is_empty()).await;
}

/// Cuts or stalls an attempt's response at various offsets. Any lock that was granted must be released, and the next
/// attempt must work.
#[tokio::test]
async fn lost_response_leaves_no_lock() {
    let stand_in = StandIn::start().unwrap();
    let locks = locks(&stand_in);
    locks.mutex("warm").acquire().await.unwrap().release().await.unwrap();
    for bytes in (0..60).step_by(3) {
        stand_in.inject(Reply::Execute, Fault::Cut(bytes));
        // The attempt either succeeds with another session, or fails.
        let guard = with_timeout("the acquire ends", locks.mutex("m").acquire()).await;
        drop(guard);
        until("nothing is held", || stand_in.locks().is_empty()).await;
    }
    for bytes in [0, 4, 11, 30] {
        stand_in.inject(Reply::Execute, Fault::Stall(bytes));
        let guard = tokio::time::timeout(Duration::from_secs(1), locks.mutex("m").acquire()).await;
        drop(guard);
        until("the response stalls", || stand_in.stalled() > 0).await;
        // The session is abandoned after a heartbeat, and ends when the stand-in resumes.
        tokio::time::sleep(Duration::from_secs(3)).await;
        stand_in.thaw();
        until("nothing is held", || stand_in.locks().is_empty()).await;
    }
    with_timeout("the lock is free", locks.mutex("m").acquire()).await.unwrap().release().await.unwrap();
    assert_eq!(stand_in.protocol_errors(), Vec::<String>::new());
}

/// Forwards the traffic between client and stand-in, but replaces one response with a packet that is shorter than a
/// packet header. That packet makes the driver panic.
struct Relay {
    port: u16,
    /// Which of the coming responses to replace: 1 is the next, and 0 is none.
    countdown: Arc<AtomicUsize>,
    /// How many connections the client has closed after getting a replaced response.
    closed: Arc<AtomicUsize>,
}

fn relay(to: SocketAddr) -> Relay {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (countdown, closed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let relay = Relay { port, countdown: countdown.clone(), closed: closed.clone() };
    // The thread ends with the test process.
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            // The connect fails once the stand-in has stopped.
            let Ok(server) = TcpStream::connect(to) else { return };
            let (countdown, closed) = (countdown.clone(), closed.clone());
            let was_replaced = Arc::new(AtomicBool::new(false));
            let was_replaced_clone = was_replaced.clone();
            let (mut from_client, mut to_server) = (client.try_clone().unwrap(), server.try_clone().unwrap());
            std::thread::spawn(move || {
                // The copy returns when the client closes the connection.
                let _ = std::io::copy(&mut from_client, &mut to_server);
                closed.fetch_add(was_replaced_clone.load(Ordering::SeqCst).into(), Ordering::SeqCst);
                let _ = to_server.shutdown(Shutdown::Both);
            });
            let (mut from_server, mut to_client) = (server, client);
            std::thread::spawn(move || {
                let mut buffer = [0; 8192];
                while let Ok(read @ 1..) = from_server.read(&mut buffer) {
                    let should_replace =
                        countdown.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| left.checked_sub(1)) == Ok(1);
                    let response = if should_replace { &[0, 0, 0, 5, 0] } else { &buffer[..read] };
                    was_replaced.fetch_or(should_replace, Ordering::SeqCst);
                    if to_client.write_all(response).is_err() {
                        return;
                    }
                }
            });
        }
    });
    relay
}

/// The connection is closed after a driver panic, so that no socket leaks.
#[tokio::test]
async fn driver_panic_closes_the_connection() {
    let stand_in = StandIn::start().unwrap();
    let relay = relay(stand_in.address());
    let oracle = Oracle::new(format!("127.0.0.1:{}/STANDIN", relay.port)).unwrap();
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(Duration::from_secs(20));
    let locks = pilotman_testkit::locks!(OracleBackend::new(with_min_heartbeat(oracle)).unwrap());
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    for nth in 1..=3 {
        relay.countdown.store(1, Ordering::SeqCst);
        // Another session gets the lock, or the attempt fails.
        drop(with_timeout("the acquire ends", locks.mutex("m").acquire()).await);
        assert_eq!(relay.countdown.load(Ordering::SeqCst), 0, "no response was replaced");
        until("the connection is closed", || relay.closed.load(Ordering::SeqCst) == nth).await;
        until("nothing is held", || stand_in.locks().is_empty()).await;
    }
    with_timeout("the backend closes", locks.close()).await;
}

#[tokio::test]
async fn driver_panic_in_a_query_is_an_error() {
    let stand_in = StandIn::start().unwrap();
    let relay = relay(stand_in.address());
    let oracle = Oracle::new(format!("127.0.0.1:{}/STANDIN", relay.port)).unwrap();
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(TEST_TIMEOUT);
    let mut sessions = pilotman_oracle::SessionOptions::default();
    (sessions.max_sessions, sessions.heartbeat) = (1, TEST_TIMEOUT);
    // The first response answers a ping. The second opens the cursor of the version query, and the third has its rows.
    for nth_response in [2, 3] {
        let locks = pilotman_testkit::locks!(OracleBackend::new(oracle.clone().sessions(sessions.clone())).unwrap());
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
    let stand_in = StandIn::start().unwrap();
    let address = format!("(ADDRESS=(PROTOCOL=TCP)(HOST=127.0.0.1)(PORT={}))", stand_in.address().port());
    let oracle =
        Oracle::new(format!("(DESCRIPTION=\r\n\t{address}\n(CONNECT_DATA=(SERVICE_NAME=STANDIN)))\n")).unwrap();
    let oracle = oracle.user("pilotman").password("a-password").connect_timeout(TEST_TIMEOUT);
    pilotman_testkit::locks!(OracleBackend::new(oracle).unwrap()).check().await.unwrap();
}

#[cfg(unix)]
#[tokio::test]
async fn wallet_password_file_is_read_for_each_session() {
    let stand_in = StandIn::start().unwrap();
    let file = format!("{}/wallet-password-{}", env!("CARGO_TARGET_TMPDIR"), std::process::id());
    std::fs::write(&file, "old").unwrap();
    let oracle = Oracle::from_url(&format!("{}?wallet-password-file={file}", stand_in.url())).unwrap();
    let locks = pilotman_testkit::locks!(OracleBackend::new(oracle).unwrap());
    std::fs::write(&file, "").unwrap();
    let error = locks.check().await.unwrap_err();
    std::fs::remove_file(&file).unwrap();
    assert!(error.to_string().contains("wallet-password"), "{error}");
}

#[tokio::test]
async fn refused_tls_handshake_is_a_misconfiguration() {
    // The TLS alerts `handshake_failure` and `internal_error`.
    for (alert, kind) in [(40, ErrorKind::Misconfigured), (80, ErrorKind::Unavailable)] {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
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
        let error = pilotman_testkit::locks!(OracleBackend::new(oracle).unwrap()).check().await.unwrap_err();
        assert_eq!(error.kind(), kind, "{error}");
    }
}
