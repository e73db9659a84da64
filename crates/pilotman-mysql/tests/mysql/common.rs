//! Helpers: servers, admin sessions, and waiting for conditions.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use pilotman_core::{Error, ErrorKind, LockOptions, Locks};
use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::mysql_async::{Conn, OptsBuilder};
use pilotman_mysql::{MySql, MySqlBackend};
use pilotman_testkit::servers::mysql::{ADMIN, ADMIN_PASSWORD, DATABASE, Flavour, LOCKER, PASSWORD, VERSION_ENV_VAR};
use pilotman_testkit::servers::{is_available, shared, shared_or_skip};
pub(crate) use pilotman_testkit::wait::{until_async as until, with_timeout};

/// How long tests wait for an expected event.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the port of the MariaDB server that tests share.
pub(crate) fn mariadb() -> u16 {
    shared("mariadb").expect("mariadb").ports()[0]
}

/// Returns the port of the MySQL server that tests share, or reports the calling test as skipped.
pub(crate) fn mysql() -> Option<u16> {
    shared_or_skip(&mysql_version()).map(|shared| shared.ports()[0])
}

fn mysql_version() -> String {
    std::env::var(VERSION_ENV_VAR).unwrap_or_else(|_| "mysql".to_owned())
}

/// Returns the ports of the shared MariaDB and MySQL servers. Omits MySQL if its tests are skipped.
pub(crate) fn server_ports() -> Vec<u16> {
    [mariadb()].into_iter().chain(is_available(&mysql_version()).then(mysql).flatten()).collect()
}

/// Returns the kinds of servers, for tests that start their own.
pub(crate) fn flavours() -> Vec<Flavour> {
    let has_mysql = is_available("mysql");
    [Flavour::MariaDb].into_iter().chain(has_mysql.then_some(Flavour::MySql)).collect()
}

/// Returns a lock name that no other test uses.
pub(crate) fn unique(name: &str) -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    format!("{name}-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Returns options for the server at this port, as an application would set them.
pub(crate) fn options(port: u16) -> MySql {
    MySql::host(format!("127.0.0.1:{port}")).unwrap().user(LOCKER).password(PASSWORD).database(DATABASE)
}

/// Returns a `Locks` client for the server at this port.
pub(crate) fn locks(port: u16) -> Locks {
    locks_with(options(port))
}

/// Returns a `Locks` client with these options.
pub(crate) fn locks_with(mysql: MySql) -> Locks {
    pilotman_testkit::locks!(MySqlBackend::new(mysql).unwrap())
}

/// Returns a `Locks` client for options of any scope.
pub(crate) fn locks_in_scope(mysql: MySql) -> Locks {
    let options = LockOptions::default().operation_timeout(TIMEOUT);
    Locks::builder_shared(mysql.into_backend().unwrap()).options(options).build()
}

/// A plain SQL session, logged in as the application user or the administrator.
pub(crate) struct SqlSession(pub(crate) Conn);

impl SqlSession {
    pub(crate) async fn admin(port: u16) -> Self {
        Self::new(port, ADMIN, ADMIN_PASSWORD).await
    }

    pub(crate) async fn user(port: u16) -> Self {
        Self::new(port, LOCKER, PASSWORD).await
    }

    async fn new(port: u16, user: &str, password: &str) -> Self {
        let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(false);
        let options = options.user(Some(user)).pass(Some(password)).db_name(Some(DATABASE));
        Self(Conn::new(options).await.expect("can't connect to the server"))
    }

    /// Returns the first column of the first row.
    pub(crate) async fn value(&mut self, sql: &str) -> Option<String> {
        let found: Option<Option<String>> =
            self.0.query_first(sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
        found.flatten()
    }

    /// Runs a statement and ignores any error, for example from killing a session that has already ended.
    pub(crate) async fn execute_ignoring_errors(&mut self, sql: &str) {
        let _ = self.0.query_drop(sql).await;
    }

    /// Returns the first column of the first row as a number, or 0 if it is missing or not a number.
    pub(crate) async fn number(&mut self, sql: &str) -> u64 {
        self.value(sql).await.and_then(|text| text.parse().ok()).unwrap_or(0)
    }

    /// Returns the id of the session that holds a lock.
    pub(crate) async fn holder(&mut self, physical_name: &str) -> Option<String> {
        self.value(&format!("SELECT IS_USED_LOCK('{physical_name}')")).await
    }

    /// Ends the session that holds a lock.
    pub(crate) async fn kill_holder(&mut self, physical_name: &str) {
        let id = self.holder(physical_name).await.expect("nobody holds it");
        self.value(&format!("KILL CONNECTION {id}")).await;
    }

    /// Returns how many sessions hold this lock (`status` is `GRANTED`) or wait for it (`PENDING`).
    pub(crate) async fn count_lock_rows(&mut self, physical_name: &str, status: &str) -> u64 {
        self.number(&format!(
            "SELECT COUNT(*) FROM performance_schema.metadata_locks WHERE OBJECT_TYPE='USER LEVEL LOCK' \
             AND OBJECT_NAME='{physical_name}' AND LOCK_STATUS='{status}'"
        ))
        .await
    }

    /// Returns how many sessions a program of this name has.
    pub(crate) async fn count_sessions(&mut self, application: &str) -> u64 {
        self.number(&format!(
            "SELECT COUNT(*) FROM performance_schema.session_connect_attrs a JOIN information_schema.PROCESSLIST p \
             ON p.ID=a.PROCESSLIST_ID WHERE a.ATTR_NAME='program_name' AND a.ATTR_VALUE='{application}'"
        ))
        .await
    }
}

/// Returns whether a wait has timed out. On a busy machine, the server may not have answered by then, so `Unavailable`
/// counts too.
pub(crate) fn is_timeout(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::Unavailable)
}

#[track_caller]
pub(crate) fn assert_error(error: &Error, kind: ErrorKind, text: &str) {
    assert_eq!(error.kind(), kind, "{error}");
    assert!(error.to_string().contains(text), "{error}");
}
