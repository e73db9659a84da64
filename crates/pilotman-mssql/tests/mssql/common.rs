//! Helpers: servers, user connections, and waiting for conditions.

use std::time::Duration;

use pilotman_core::{Error, ErrorKind, Locks};
use pilotman_mssql::{MsSql, MsSqlBackend, SessionOptions, TlsMode};
pub(crate) use pilotman_testkit::wait::{until, with_timeout};
use pilotman_testkit_mssql::StandIn;
use tiberius::{AuthMethod, Client, Config, EncryptionLevel};
use tokio::net::TcpStream;
use tokio_util::compat::{Compat, TokioAsyncWriteCompatExt};

/// How long tests wait for an expected event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn server() -> StandIn {
    StandIn::start().expect("can't start the server")
}

/// Returns options for the server, as an application would set them.
pub(crate) fn options(server: &StandIn) -> MsSql {
    let (user, password) = server.credentials();
    let mssql = MsSql::host(server.address().to_string()).unwrap().login(user, password);
    mssql.database(server.database()).tls(TlsMode::Disable)
}

pub(crate) fn locks(server: &StandIn) -> Locks {
    locks_with(options(server))
}

pub(crate) fn locks_with(mssql: MsSql) -> Locks {
    pilotman_testkit::locks!(MsSqlBackend::new(mssql).unwrap())
}

/// Returns session options with this heartbeat interval.
pub(crate) fn heartbeat(interval: Duration) -> SessionOptions {
    let mut sessions = SessionOptions::default();
    sessions.heartbeat = interval;
    sessions
}

pub(crate) type Connection = Client<Compat<TcpStream>>;

/// Opens a plain driver connection, as an application would.
pub(crate) async fn connection(server: &StandIn) -> Connection {
    let mut config = Config::new();
    let (user, password) = server.credentials();
    config.authentication(AuthMethod::sql_server(user, password));
    config.database(server.database());
    config.encryption(EncryptionLevel::NotSupported);
    config.command_timeout(None);
    let stream = TcpStream::connect(server.address()).await.unwrap();
    Client::connect(config, stream.compat_write()).await.unwrap()
}

/// Returns whether a resource has this many holders and waiters.
pub(crate) fn has_holders_and_waiters(server: &StandIn, resource: &str, held: usize, waiting: usize) -> bool {
    let rows: Vec<_> = server.locks().into_iter().filter(|row| row.resource == resource).collect();
    let granted = rows.iter().filter(|row| row.granted).count();
    (granted, rows.len() - granted) == (held, waiting)
}

/// Returns text that occurs only in the SQL batch that waits for this resource.
pub(crate) fn wait_statement(resource: &str) -> String {
    let name: Vec<_> = resource.encode_utf16().flat_map(u16::to_le_bytes).collect();
    format!("CAST(0x{} AS", hex::encode(&name))
}

/// Returns the session that holds a resource.
pub(crate) fn holder(server: &StandIn, resource: &str) -> i32 {
    let mut rows = server.locks().into_iter().filter(|row| row.granted && row.resource == resource);
    rows.next().expect("no session holds the resource").session
}

/// Checks that there are no holders or waiters, and that the stand-in understood all statements.
pub(crate) async fn assert_no_locks(server: &StandIn) {
    until("no locks are left", || server.locks().is_empty()).await;
    assert_eq!(server.unknown_statements(), Vec::<String>::new());
}

#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, parts: &[&str]) {
    let text = format!("{error} {}", error.advice().unwrap_or_default());
    assert_eq!(error.kind(), kind, "{text}");
    for part in parts {
        assert!(text.contains(part), "{text:?} doesn't contain {part:?}");
    }
}

/// Returns whether a short upgrade has succeeded. It reports an outage if a busy server doesn't answer in time.
#[track_caller]
pub(crate) fn has_upgraded(upgraded: Result<bool, Error>) -> bool {
    upgraded.unwrap_or_else(|error| {
        assert_error(&error, ErrorKind::Unavailable, &["no answer"]);
        false
    })
}

/// Runs a batch as an administrator.
pub(crate) async fn execute(server: &StandIn, sql: &str) {
    connection(server).await.simple_query(sql).await.unwrap().into_results().await.unwrap();
}

/// Acquires and releases a mutex, and returns its fencing token.
pub(crate) async fn token(locks: &Locks) -> Result<u64, Error> {
    let guard = locks.mutex("m").fenced()?.acquire().await?;
    let token = guard.token();
    guard.release().await?;
    Ok(token)
}
