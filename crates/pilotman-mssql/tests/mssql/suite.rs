//! Runs the cases that the session backends share.

use std::time::Duration;

use pilotman_core::Primitive;
use pilotman_mssql::{MsSql, MsSqlBackend, TlsMode, Wait, lock_on};
use pilotman_session_suite::{Client, Fixture, FullServer, OwnServer, Request, SessionId, cases};
use pilotman_testkit_mssql::{SessionRow, SqlError, StandIn};

use crate::common::{assert_no_locks, connection, server};

cases!(Database(server()) => disconnected, dotnet, dropped, frozen, hung, idle, loss);
cases!(Database(server()) => semaphores, sessions, stopped, upgrades);
cases!(Database(server()) => busy, busy_shared, full, standbys);

/// The `idle` and `upgrades` cases rely on this.
#[tokio::test]
async fn idle_limit_ends_other_sessions() {
    let mut database = Database(server());
    database.limit_idle_time(Duration::from_secs(2)).await;
    let mut idle = connection(&database.0).await;
    assert!(lock_on(&mut idle, "m", Wait::No).await.unwrap());
    assert_no_locks(&database.0).await;
}

/// The application name of a counted client.
const COUNTED: &str = "counted";

struct Database(StandIn);

/// Returns the client's port, because the server gives the id of a killed session to the next one.
fn session_id(session: &SessionRow) -> SessionId {
    session.client.port().into()
}

impl Fixture for Database {
    type Backend = MsSqlBackend;

    fn port(&self) -> u16 {
        self.0.address().port()
    }

    fn backend(&self, client: Client) -> MsSqlBackend {
        let (user, password) = self.0.credentials();
        let mut options = MsSql::host(format!("127.0.0.1:{}", client.port)).unwrap().login(user, password);
        if client.is_counted {
            options = options.application_name(COUNTED);
        }
        if let Some(limit) = client.connect_timeout {
            options = options.connect_timeout(limit);
        }
        MsSqlBackend::new(options.database(self.0.database()).tls(TlsMode::Disable).sessions(client.sessions)).unwrap()
    }

    fn open_sessions(backend: &MsSqlBackend) -> usize {
        backend.open_sessions()
    }

    async fn sessions(&self) -> Vec<SessionId> {
        self.0.sessions().iter().filter(|session| session.program == COUNTED).map(session_id).collect()
    }

    async fn requests(&self) -> Vec<Request> {
        let (rows, sessions) = (self.0.locks(), self.0.sessions());
        let find = |id| sessions.iter().find(|session| session.id == id).map_or(0, session_id);
        rows.iter().map(|row| Request { session: find(row.session), is_granted: row.granted }).collect()
    }

    async fn kill(&self, id: SessionId) {
        let session = self.0.sessions().into_iter().find(|session| session_id(session) == id);
        assert!(self.0.kill(session.expect("the session has ended").id));
    }

    /// The first waiter for a permit holds the gate, and the server never takes that back.
    async fn has_turns(&self, primitive: Primitive) -> bool {
        !matches!(primitive, Primitive::Permit(_))
    }

    fn unknown_statements(&self) -> Vec<String> {
        self.0.unknown_statements()
    }
}

impl FullServer for Database {
    async fn refuse_logins(&self, is_full: bool) {
        self.0.fail_logins(is_full.then(|| SqlError::new(10928, "The session limit has been reached.")));
    }
}

impl OwnServer for Database {
    const LIFTS_IDLE_LIMIT: bool = false;

    async fn limit_idle_time(&mut self, limit: Duration) {
        self.0.idle_limit(Some(limit));
    }

    fn freeze(&mut self) {
        self.0.freeze();
    }

    fn thaw(&mut self) {
        self.0.thaw();
    }
}
