//! The setup for a real database: `PILOTMAN_TEST_ORACLE_URL=oracle://user:password@host:port/service`. The user needs
//! all permissions listed in the backend's documentation, including those to inspect and force-release locks.

use std::time::Duration;

use pilotman_conformance::UnderTest;
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};
use pilotman_session_suite::real_server;

const URL_VARIABLE: &str = "PILOTMAN_TEST_ORACLE_URL";

/// Returns the conformance fixture for the real database, if its URL is set. Lock names are prefixed with `namespace`,
/// which is unique to each run.
pub(crate) fn under_test() -> Option<UnderTest> {
    let oracle = Oracle::from_url(&real_server::url(URL_VARIABLE)?).expect(URL_VARIABLE);
    let connect = move |namespace: &str| {
        // Each upgradeable read needs its own session, and one test case holds many such reads at once.
        let mut sessions = SessionOptions::default();
        sessions.max_sessions = 256;
        OracleBackend::new(oracle.clone().prefix(format!("{namespace}.")).sessions(sessions)).expect(URL_VARIABLE)
    };
    let under_test = UnderTest::new("oracle", connect.clone())
        .set_up(|| real_server::set_up(URL_VARIABLE, connect))
        .names(500)
        .waiters(200)
        .settle(Duration::from_millis(1500))
        .async_only();
    Some(under_test)
}
