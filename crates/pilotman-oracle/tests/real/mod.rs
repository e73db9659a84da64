//! The setup for a real database: `PILOTMAN_TEST_ORACLE_URL=oracle://user:password@host:port/service`. The user needs
//! all permissions listed in the backend's documentation, including those to inspect and force-release locks.

use pilotman_conformance::UnderTest;
use pilotman_oracle::{Oracle, OracleBackend, SessionOptions};

const URL_VARIABLE: &str = "PILOTMAN_TEST_ORACLE_URL";

pub(crate) fn url() -> Option<String> {
    std::env::var(URL_VARIABLE).ok().filter(|url| !url.is_empty())
}

/// Returns the conformance fixture for the real database. Lock names are prefixed with `namespace`, which is unique to
/// each run.
pub(crate) fn under_test() -> UnderTest {
    UnderTest::new("oracle", |namespace| {
        let oracle = parse_url(&url().expect("the variable is set")).expect(URL_VARIABLE);
        // Each upgradeable read needs its own session, and one test case holds many such reads at once.
        let mut sessions = SessionOptions::default();
        sessions.max_sessions = 256;
        OracleBackend::new(oracle.prefix(format!("{namespace}.")).sessions(sessions)).expect(URL_VARIABLE)
    })
    .names(500)
    .waiters(200)
    .settle(std::time::Duration::from_millis(1500))
    .async_only()
}

/// Parses a URL with user, password and connect string, but without options or percent-encoding.
fn parse_url(url: &str) -> Option<Oracle> {
    let (login, connect_string) = url.strip_prefix("oracle://")?.rsplit_once('@')?;
    let (user, password) = login.split_once(':')?;
    Some(Oracle::new(connect_string).ok()?.user(user).password(password))
}
