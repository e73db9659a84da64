//! A real SQL Server, given by `PILOTMAN_TEST_MSSQL_URL`. The URL's login must be allowed to see holders and to end
//! sessions (`VIEW SERVER STATE`, `ALTER ANY CONNECTION`).

use std::time::Duration;

use pilotman_conformance::UnderTest;
use pilotman_core::NameRule;
use pilotman_mssql::{MsSql, MsSqlBackend, SessionOptions, TlsMode};
use pilotman_session_suite::real_server;

const URL_VARIABLE: &str = "PILOTMAN_TEST_MSSQL_URL";

/// Reads `mssql://user:password@host:port/database`. Any server certificate is accepted.
fn options(url: &str, prefix: &str) -> MsSql {
    let url = url::Url::parse(url).unwrap_or_else(|_| panic!("{URL_VARIABLE} is not a URL"));
    let percent_decode = |text: &str| {
        let pairs = format!("x={}", text.replace('+', "%2B"));
        url::form_urlencoded::parse(pairs.as_bytes()).next().map(|(_, value)| value.into_owned()).unwrap_or_default()
    };
    let host = url.host_str().unwrap_or_else(|| panic!("{URL_VARIABLE} names no host"));
    let mut mssql = MsSql::host(format!("{host}:{}", url.port().unwrap_or(1433))).expect("the host is invalid");
    mssql = mssql.login(percent_decode(url.username()), percent_decode(url.password().unwrap_or_default()));
    let database = url.path().trim_start_matches('/');
    if !database.is_empty() {
        mssql = mssql.database(percent_decode(database));
    }
    // The same limit as for the stand-in.
    let mut sessions = SessionOptions::default();
    sessions.max_sessions = 256;
    mssql.tls(TlsMode::Require).prefix(prefix).names(NameRule::Strict).sessions(sessions)
}

/// Returns the conformance fixture for the real server, if its URL is set.
pub(crate) fn under_test() -> Option<UnderTest> {
    let url = real_server::url(URL_VARIABLE)?;
    let connect = move |namespace: &str| {
        MsSqlBackend::new(options(&url, &format!("{namespace}."))).expect("the options are invalid")
    };
    let under_test = UnderTest::new("mssql-server", connect.clone())
        .set_up(|| real_server::set_up(URL_VARIABLE, connect))
        .names(2000)
        // A new waiter must log in before it joins the queue.
        .settle(Duration::from_millis(400));
    Some(under_test)
}
