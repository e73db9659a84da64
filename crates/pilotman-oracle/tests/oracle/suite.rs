//! Runs the cases that the session backends share.

use std::time::Duration;

use pilotman_oracle::OracleBackend;
use pilotman_session_suite::{Client, Fixture, OwnServer, Request, SessionId, cases};
use pilotman_testkit_oracle::StandIn;
use pilotman_testkit_oracle::dbms_lock::Entry;

use crate::common::{Database, options_for};

cases!(Database::start() => dotnet, dropped, frozen, hung, idle, loss, sessions, standbys, upgrades);

/// The application name of a counted client.
const COUNTED: &str = "counted";

impl Fixture for Database {
    type Backend = OracleBackend;

    fn port(&self) -> u16 {
        self.address().port()
    }

    fn backend(&self, client: Client) -> OracleBackend {
        let mut options = options_for(format!("127.0.0.1:{}/STANDIN", client.port));
        if client.is_counted {
            options = options.application_name(COUNTED);
        }
        if let Some(limit) = client.connect_timeout {
            options = options.connect_timeout(limit);
        }
        OracleBackend::new(options.sessions(client.sessions)).unwrap()
    }

    fn open_sessions(backend: &OracleBackend) -> usize {
        backend.open_sessions()
    }

    async fn sessions(&self) -> Vec<SessionId> {
        self.sessions_of(COUNTED).into_iter().map(SessionId::from).collect()
    }

    async fn requests(&self) -> Vec<Request> {
        let request = |entry: &Entry| Request { session: entry.sid.into(), is_granted: entry.wanted.is_none() };
        self.locks().iter().map(request).collect()
    }

    async fn kill(&self, session: SessionId) {
        assert!(StandIn::kill(self, session.try_into().unwrap()));
    }

    fn unknown_statements(&self) -> Vec<String> {
        StandIn::unknown_statements(self)
    }
}

impl OwnServer for Database {
    const LIFTS_IDLE_LIMIT: bool = false;

    async fn limit_idle_time(&mut self, limit: Duration) {
        self.configure(|catalog| catalog.idle_limit = Some(limit));
    }

    fn freeze(&mut self) {
        StandIn::freeze(self);
    }

    fn thaw(&mut self) {
        StandIn::thaw(self);
    }
}
