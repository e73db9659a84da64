//! Runs the cases that the session backends share.

use std::time::Duration;

use pilotman_core::Primitive;
use pilotman_postgres::tokio_postgres::Client as Connection;
use pilotman_postgres::{PostgresBackend, Scope};
use pilotman_session_suite::disconnected::{LIMIT, times_after_a_silent_grant};
use pilotman_session_suite::{Client, Fixture, FullServer, OwnServer, Request, ServerProcess, SessionId, cases};
use pilotman_testkit::servers::postgres::{DATABASE, LOCKER, PASSWORD, Postgres as Cluster};
use pilotman_testkit::wait::until;

use crate::common::{Server, client, options_for_port, value};

cases!(shared().await => dotnet, dropped, hung, loss, semaphores, sessions, stopped);
cases!(own().await => busy, busy_shared, frozen, idle, restarts, standbys);
cases!(unprivileged().await => disconnected, full);

mod in_transactions {
    use super::*;

    cases!(Database { scope: Scope::Transaction, ..shared().await } => dropped);
    cases!(Database { scope: Scope::Transaction, ..own().await } => idle);
}

/// The client can't end the session here, so this shows that the server frees the lock by itself. The limit for other
/// waiters therefore doesn't depend on how far apart the notices are.
#[ignore = "long: waits for a heartbeat of 6 s"]
#[tokio::test(flavor = "multi_thread")]
async fn lock_granted_to_a_disconnected_waiter_is_released_without_the_right_to_end_sessions() {
    let database = unprivileged().await;
    value(&database.admin, "revoke execute on function pg_terminate_backend from public").await;
    let [next, _] = times_after_a_silent_grant(&database).await;
    assert!(next < LIMIT, "{next:?}");
}

/// The `idle` cases rely on this.
#[tokio::test]
async fn idle_limit_ends_other_sessions() {
    let mut database = own().await;
    database.limit_idle_time(Duration::from_secs(1)).await;
    let (idle, in_transaction) = (client(database.port).await, client(database.port).await);
    value(&in_transaction, "begin").await;
    until("the sessions end", || idle.is_closed() && in_transaction.is_closed()).await;
}

struct Database<S> {
    server: S,
    port: u16,
    admin: Connection,
    name: String,
    user: &'static str,
    scope: Scope,
}

async fn connect<S>(port: u16, server: S) -> Database<S> {
    Database { server, port, admin: client(port).await, name: DATABASE.to_owned(), user: LOCKER, scope: Scope::Session }
}

/// Creates a database on the shared server. Each database has its own advisory locks.
async fn shared() -> Database<()> {
    let name = format!("suite_{}", pilotman_testkit::unique());
    let database = Database { name, ..connect(Server::get().port(), ()).await };
    value(&database.admin, &format!("create database {}", database.name)).await;
    database
}

async fn own() -> Database<Cluster> {
    let cluster = Cluster::start(&[]).unwrap();
    connect(cluster.port(), cluster).await
}

async fn unprivileged() -> Database<Cluster> {
    let database = own().await;
    value(&database.admin, &format!("create role plain login password '{PASSWORD}'")).await;
    Database { user: "plain", ..database }
}

impl<S: Sync> Fixture for Database<S> {
    type Backend = PostgresBackend;

    fn port(&self) -> u16 {
        self.port
    }

    fn backend(&self, client: Client) -> PostgresBackend {
        let mut options = options_for_port(client.port).user(self.user).database(&self.name).scope(self.scope);
        if client.is_counted {
            options = options.application_name("counted");
        }
        if let Some(limit) = client.connect_timeout {
            options = options.connect_timeout(limit);
        }
        PostgresBackend::new(options.sessions(client.sessions)).unwrap()
    }

    fn open_sessions(backend: &PostgresBackend) -> usize {
        backend.open_sessions()
    }

    async fn sessions(&self) -> Vec<SessionId> {
        let sql = "select pid from pg_stat_activity where datname=$1 and application_name='counted'";
        let rows = self.admin.query(sql, &[&self.name]).await.unwrap();
        rows.iter().map(|row| row.get::<_, i32>(0) as SessionId).collect()
    }

    async fn requests(&self) -> Vec<Request> {
        let sql = "select pid,granted from pg_locks join pg_stat_activity using(pid) \
                   where locktype='advisory' and datname=$1";
        let rows = self.admin.query(sql, &[&self.name]).await.unwrap();
        rows.iter().map(|row| Request { session: row.get::<_, i32>(0) as SessionId, is_granted: row.get(1) }).collect()
    }

    async fn kill(&self, session: SessionId) {
        value(&self.admin, &format!("select pg_terminate_backend({session})")).await;
    }

    /// The first waiter for a permit isn't blocked: it holds the lock at which the others queue, and polls.
    async fn is_queued(&self) -> bool {
        let sql = "select 1 from pg_locks join pg_stat_activity using(pid) where locktype='advisory' \
                   and datname=$1 and application_name='counted' and (not granted or state='idle')";
        !self.admin.query(sql, &[&self.name]).await.unwrap().is_empty()
    }

    /// Turns for permits need a setting that came with PostgreSQL 14.
    async fn has_turns(&self, primitive: Primitive) -> bool {
        !matches!(primitive, Primitive::Permit(_))
            || value(&self.admin, "select current_setting('idle_session_timeout',true)").await.is_some()
    }
}

impl OwnServer for Database<Cluster> {
    const LIFTS_IDLE_LIMIT: bool = true;

    async fn limit_idle_time(&mut self, limit: Duration) {
        for setting in ["idle_session_timeout", "idle_in_transaction_session_timeout"] {
            value(&self.admin, &format!("alter role all set {setting}={}", limit.as_millis())).await;
        }
    }

    fn freeze(&mut self) {
        self.server.freeze().unwrap();
    }

    fn thaw(&mut self) {
        self.server.thaw().unwrap();
    }
}

impl FullServer for Database<Cluster> {
    async fn refuse_logins(&self, is_full: bool) {
        let limit = if is_full { 0 } else { -1 };
        value(&self.admin, &format!("alter role {} connection limit {limit}", self.user)).await;
    }
}

impl ServerProcess for Database<Cluster> {
    fn terminate(&mut self) {
        self.server.terminate().unwrap();
    }

    fn crash(&mut self) {
        self.server.kill().unwrap();
    }

    async fn restart(&mut self) {
        self.server.restart().unwrap();
        self.admin = client(self.port).await;
    }
}
