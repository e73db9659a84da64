//! Tests wrong options and invalid responses: they cause clear errors and leave no locks.

use std::io::{Read, Write};
use std::time::Duration;

use pilotman_core::{ErrorKind, NameRule};
use pilotman_mssql::{MsSql, TlsMode};
use pilotman_testkit_mssql::{Fault, SqlError, StandIn};

use crate::common::{assert_error, assert_no_locks, heartbeat, locks, locks_with, options, server, with_timeout};

#[tokio::test]
async fn wrong_logins_are_refused() {
    let server = StandIn::builder().user("guest", "pw-guest", &["master"]).start().unwrap();
    for (mssql, parts) in [
        (options(&server).login("pilotman", "hunter2"), ["refuses the login", "18456"]),
        (options(&server).login("nobody", "hunter2"), ["refuses the login", "18456"]),
        (options(&server).login("guest", "pw-guest"), ["use the database", "4060"]),
        (options(&server).database("nowhere"), ["use the database", "4060"]),
    ] {
        let error = locks_with(mssql).mutex("m").acquire().await.unwrap_err();
        assert_error(&error, ErrorKind::Misconfigured, &parts);
        assert!(error.has_no_effect() && !format!("{error:?}").contains("hunter2"), "{error:?}");
    }
    let mssql = MsSql::host(server.address().to_string()).unwrap().tls(TlsMode::Disable);
    let error = locks_with(mssql).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["no login is set"]);
    assert_no_locks(&server).await;
}

/// A login fails while the server is starting or the database is in recovery. That is not a configuration error.
#[tokio::test]
async fn temporary_login_errors_are_retryable() {
    let server = server();
    let (connected_before, never_connected) = (locks(&server), locks(&server));
    server.fail_logins(Some(SqlError::new(921, "Database 'locks' has not been recovered yet.")));
    let error = with_timeout("the call fails", connected_before.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["accepts no sessions at the moment", "921"]);
    assert!(error.has_no_effect());
    server.fail_logins(None);
    let guard = connected_before.mutex("m").acquire().await.unwrap();
    // Error 4060 means either that the database doesn't exist, or that it can't be opened yet.
    server.fail_logins(Some(SqlError::new(4060, "Cannot open database \"locks\" requested by the login.")));
    assert_eq!(server.kill_all(), 1);
    with_timeout("the loss is reported", guard.lost()).await;
    let error = with_timeout("the call fails", connected_before.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't open the database at the moment", "4060"]);
    let error = with_timeout("the call fails", never_connected.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["use the database", "4060"]);
    server.fail_logins(None);
    connected_before.mutex("m").acquire().await.unwrap().release().await.unwrap();
    drop(guard);
    assert_no_locks(&server).await;
}

/// If the client names no database, the server reports error 4064 instead of 4060.
#[tokio::test]
async fn default_database_that_was_open_before_is_only_unavailable() {
    let server = server();
    let connected_before = locks(&server);
    let guard = connected_before.mutex("m").acquire().await.unwrap();
    server.fail_logins(Some(SqlError::new(4064, "Cannot open user default database.")));
    server.kill_all();
    with_timeout("the loss is reported", guard.lost()).await;
    assert_error(&connected_before.check().await.unwrap_err(), ErrorKind::Unavailable, &["at the moment", "4064"]);
    assert_error(&locks(&server).check().await.unwrap_err(), ErrorKind::Misconfigured, &["4064"]);
}

#[tokio::test]
async fn login_works_with_an_entra_token() {
    let server = StandIn::builder().token("a-token", "app@example").start().unwrap();
    let mssql = options(&server);
    let locks = locks_with(mssql.clone().entra_token("a-token"));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
    assert!(server.sessions().iter().any(|session| session.login == "app@example"));
    let error = locks_with(mssql.clone().entra_token("hunter2")).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["refuses the login"]);
    assert!(!format!("{error:?}").contains("hunter2"));
    let failing_source = || Box::pin(async { Err(pilotman_core::Error::unavailable("no token today")) }) as _;
    let error = locks_with(mssql.entra_token_from(failing_source)).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["no token today"]);
}

#[tokio::test]
async fn too_long_exact_name_is_refused() {
    let server = server();
    let long = "x".repeat(256);
    let exact = locks_with(options(&server).names(NameRule::Exact));
    let error = exact.mutex(&long).acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::InvalidName, &["255", "names=dotnet"]);
    assert!(server.statements().is_empty(), "a statement was sent");
    exact.mutex(&long[1..]).acquire().await.unwrap().release().await.unwrap();
    locks(&server).mutex(&long).acquire().await.unwrap().release().await.unwrap();
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn secondary_replica_is_refused() {
    let server = server();
    server.read_only(true);
    let error = locks(&server).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Misconfigured, &["read-only", "primary"]);
    assert!(error.has_no_effect());
}

/// After a failover, the listener's name leads to the old primary until DNS caches expire.
#[tokio::test]
async fn demoted_primary_is_a_temporary_failure() {
    let server = server();
    let locks = locks(&server);
    let guard = locks.mutex("m").acquire().await.unwrap();
    server.read_only(true);
    server.kill_all();
    with_timeout("the loss is reported", guard.lost()).await;
    let error = with_timeout("the call fails", locks.mutex("m").acquire()).await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["read-only", "primary"]);
    assert!(error.has_no_effect() && server.locks().is_empty());
    server.read_only(false);
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test]
async fn refused_tls_version_is_a_misconfiguration() {
    let server = server();
    server.fail_logins(Some(SqlError::new(47072, "Login failed with invalid TLS version")));
    assert_error(&locks(&server).check().await.unwrap_err(), ErrorKind::Misconfigured, &["47072", "tls=strict"]);
}

#[tokio::test]
async fn server_that_is_not_sql_server_causes_an_error() {
    let answers: [&[u8]; 5] = [
        b"",
        b"HTTP/1.1 400 Bad Request\r\n\r\n",
        &[0; 64],
        &[0xFF; 300],
        // A pre-login packet that is shorter than it claims.
        &[0x04, 0x01, 0x00, 0x0C, 0, 0, 0, 0, 0x00, 0x00, 0x7F, 0xFF],
    ];
    for answer in answers {
        let listener = std::net::TcpListener::bind(pilotman_testkit::net::free_address()).unwrap();
        let address = listener.local_addr().unwrap();
        let answer = answer.to_vec();
        let peer = std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let _ = stream.read(&mut [0; 512]);
            let _ = stream.write_all(&answer);
        });
        let mssql = MsSql::host(address.to_string()).unwrap().login("u", "p").tls(TlsMode::Disable);
        let locks = locks_with(mssql.connect_timeout(Duration::from_secs(10)));
        let error = with_timeout("the call fails", locks.mutex("m").acquire()).await.unwrap_err();
        assert_error(&error, ErrorKind::Unavailable, &["can't open a session on"]);
        assert!(error.has_no_effect());
        peer.join().unwrap();
    }
    // The port is bound, but nothing listens on it.
    let taken = tokio::net::TcpSocket::new_v4().unwrap();
    taken.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let mssql = MsSql::host(taken.local_addr().unwrap().to_string()).unwrap().login("u", "p");
    let error = locks_with(mssql).mutex("m").acquire().await.unwrap_err();
    assert_error(&error, ErrorKind::Unavailable, &["can't be reached"]);
}

/// Replacing any reply with garbage causes an error or a reconnect. It never panics or leaves a lock behind.
#[tokio::test]
async fn invalid_replies_leave_no_lock() {
    let server = server();
    let other = locks(&server);
    for statement in
        ["SELECT CAST(@@SPID", "sp_getapplock", "APPLOCK_MODE", "sp_releaseapplock", "DECLARE @r", "NEXT VALUE"]
    {
        for garbage in [vec![0; 40], vec![0xFF; 40], vec![0xD1; 40], [0x79, 0, 0, 0, 0].repeat(8)] {
            // The garbage starts right after the 8-byte packet header, or one byte later.
            for offset in [8, 9] {
                let quick = options(&server).sessions(heartbeat(Duration::from_millis(300)));
                let locks = locks_with(quick.connect_timeout(Duration::from_millis(500)));
                server.fault(statement, Fault::Garbage(offset, garbage.clone()));
                // Repeat until the fault has been triggered. On a busy machine, the calls can time out before they send
                // `statement`.
                let work = async {
                    while server.pending_faults() > 0 {
                        if let Ok(Some(guard)) = locks.mutex("m").try_acquire().await {
                            let _ = guard.release().await;
                        }
                        if let Ok(Some(permit)) = locks.semaphore("s", 2).try_acquire().await {
                            let _ = permit.release().await;
                        }
                        if let Ok(Some(guard)) = locks.mutex("t").fenced().unwrap().try_acquire().await {
                            let _ = guard.release().await;
                        }
                    }
                };
                with_timeout(&format!("the reply to {statement} is replaced"), work).await;
                locks.close().await;
                other.mutex("m").acquire().await.unwrap().release().await.unwrap();
            }
        }
    }
    assert_no_locks(&server).await;
}

#[tokio::test]
async fn undocumented_status_is_not_treated_as_a_grant() {
    let server = server();
    let (one, other) = (locks(&server), locks(&server));
    let _guard = one.mutex("m").acquire().await.unwrap();
    // Replace the procedure's return status with 7, and end the reply with a TDS DONEPROC token.
    server.fault("sp_getapplock", Fault::Garbage(9, [&[7, 0, 0, 0, 0xFE][..], &[0; 12]].concat()));
    assert!(!matches!(other.mutex("m").try_acquire().await, Ok(Some(_))));
    assert_eq!(server.pending_faults(), 0);
}

#[tokio::test]
async fn heartbeat_may_exceed_the_longest_tcp_keepalive() {
    let server = server();
    let locks = locks_with(options(&server).sessions(heartbeat(Duration::from_secs(86_400))));
    locks.mutex("m").acquire().await.unwrap().release().await.unwrap();
}

#[test]
fn connection_string_may_start_with_a_byte_order_mark() {
    assert_eq!(format!("{:?}", MsSql::ado("\u{feff}Server=h").unwrap()), format!("{:?}", MsSql::host("h").unwrap()));
}

#[test]
fn connection_string_options_that_change_nothing_are_accepted() {
    let plain = format!("{:?}", MsSql::host("h").unwrap());
    for option in [
        "Network Library=DBMSSOCN",
        "Net=dbmssocn",
        "Connection Idle Timeout=60",
        "HostNameInCertificate=",
        "Server Certificate=''",
    ] {
        assert_eq!(format!("{:?}", MsSql::ado(format!("Server=h;{option}")).unwrap()), plain, "{option}");
    }
}

#[test]
fn connection_string_for_localdb_or_named_pipes_is_refused() {
    for text in [r"Server=(LocalDB)\MSSQLLocalDB", "Server=h;Network Library=dbnmpntw"] {
        assert_error(&MsSql::ado(text).unwrap_err(), ErrorKind::Misconfigured, &["only TCP"]);
    }
}

#[test]
fn colon_before_the_port_of_a_connection_string_is_refused() {
    for server in ["h:1433", "tcp:h:1433"] {
        assert_error(&MsSql::ado(format!("Server={server}")).unwrap_err(), ErrorKind::Misconfigured, &["comma"]);
    }
    MsSql::ado("Server=tcp:::1,1433").unwrap();
}
