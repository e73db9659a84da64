//! Runs the cases that the session backends share.

use std::time::Duration;

use pilotman_mysql::mysql_async::prelude::Queryable;
use pilotman_mysql::{MySqlBackend, TlsMode};
use pilotman_session_suite::{
    Client, Fixture, FullServer, OwnServer, Request, ServerProcess, SessionId, assert_nothing_is_left, cases,
};
use pilotman_testkit::servers::mysql::{Flavour, LOCKER, MySql as Server};
use tokio::sync::Mutex;

use crate::common::{SqlSession, mariadb, mysql, options};

cases!(connect(mariadb(), ()).await => disconnected, dotnet, dropped, hung, loss, sessions, stopped);
cases!(own().await => busy, frozen, full, idle, restarts, standbys);

mod on_mysql {
    use super::*;

    cases!(match mysql() {
        Some(port) => connect(port, ()).await,
        None => return,
    } => disconnected, dotnet, dropped, loss, stopped);
}

/// The `idle` cases rely on this.
#[tokio::test]
async fn idle_limit_ends_other_sessions() {
    let mut database = own().await;
    database.limit_idle_time(Duration::from_secs(1)).await;
    let mut idle = SqlSession::user(database.port).await;
    assert_eq!(idle.number(&format!("SELECT GET_LOCK('{}m',0)", database.namespace)).await, 1);
    assert_nothing_is_left(&database).await;
    assert!(idle.0.ping().await.is_err());
}

struct Database<S> {
    server: S,
    port: u16,
    admin: Mutex<SqlSession>,
    /// Starts all lock names, and is the application name of a counted client.
    namespace: String,
}

async fn connect<S>(port: u16, server: S) -> Database<S> {
    let namespace = format!("{}.", pilotman_testkit::unique());
    Database { server, port, admin: Mutex::new(SqlSession::admin(port).await), namespace }
}

async fn own() -> Database<Server> {
    let server = Server::start(Flavour::MariaDb, &[]).unwrap();
    connect(server.port(), server).await
}

impl<S: Sync> Fixture for Database<S> {
    type Backend = MySqlBackend;

    fn port(&self) -> u16 {
        self.port
    }

    fn backend(&self, client: Client) -> MySqlBackend {
        let mut options = options(client.port).prefix(&self.namespace).sessions(client.sessions);
        if client.is_counted {
            // With TLS, the driver sends the application name too late for the server to record it.
            options = options.application_name(&self.namespace).tls(TlsMode::Disable);
        }
        if let Some(limit) = client.connect_timeout {
            options = options.connect_timeout(limit);
        }
        MySqlBackend::new(options).unwrap()
    }

    fn open_sessions(backend: &MySqlBackend) -> usize {
        backend.open_sessions()
    }

    async fn sessions(&self) -> Vec<SessionId> {
        let sql = format!(
            "SELECT p.ID FROM performance_schema.session_connect_attrs a JOIN information_schema.PROCESSLIST p \
             ON p.ID=a.PROCESSLIST_ID WHERE a.ATTR_NAME='program_name' AND a.ATTR_VALUE='{}'",
            self.namespace
        );
        self.admin.lock().await.0.query(sql).await.unwrap()
    }

    async fn requests(&self) -> Vec<Request> {
        let sql = format!(
            "SELECT COALESCE(t.PROCESSLIST_ID,0),l.LOCK_STATUS='GRANTED' FROM performance_schema.metadata_locks l \
             LEFT JOIN performance_schema.threads t ON t.THREAD_ID=l.OWNER_THREAD_ID \
             WHERE l.OBJECT_TYPE='USER LEVEL LOCK' AND l.OBJECT_NAME LIKE '{}%'",
            self.namespace
        );
        self.admin.lock().await.0.query_map(sql, |(session, is_granted)| Request { session, is_granted }).await.unwrap()
    }

    async fn kill(&self, session: SessionId) {
        self.admin.lock().await.value(&format!("KILL CONNECTION {session}")).await;
    }
}

impl OwnServer for Database<Server> {
    const LIFTS_IDLE_LIMIT: bool = true;

    async fn limit_idle_time(&mut self, limit: Duration) {
        let sql = format!("SET GLOBAL wait_timeout={0},GLOBAL interactive_timeout={0}", limit.as_secs());
        self.admin.get_mut().value(&sql).await;
    }

    fn freeze(&mut self) {
        self.server.freeze().unwrap();
    }

    fn thaw(&mut self) {
        self.server.thaw().unwrap();
    }
}

impl FullServer for Database<Server> {
    async fn refuse_logins(&self, is_full: bool) {
        // For MariaDB, -1 allows no connection, and 0 any number.
        let limit = if is_full { -1 } else { 0 };
        self.admin.lock().await.value(&format!("ALTER USER '{LOCKER}'@'%' WITH MAX_USER_CONNECTIONS {limit}")).await;
    }
}

impl ServerProcess for Database<Server> {
    fn terminate(&mut self) {
        self.server.terminate().unwrap();
    }

    fn crash(&mut self) {
        self.server.kill().unwrap();
    }

    async fn restart(&mut self) {
        self.server.restart().unwrap();
        self.admin = Mutex::new(SqlSession::admin(self.port).await);
    }
}
