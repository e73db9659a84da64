//! Tests that the conformance suite uses the server that the user names.

#[path = "../conformance.rs"]
mod conformance;

use pilotman_session_suite::real_server::Suite;
use pilotman_testkit_mssql::StandIn;

const SUITE: Suite = Suite {
    main: conformance::main,
    variable: "PILOTMAN_TEST_MSSQL_URL",
    url: |port| format!("mssql://pilotman:Pilotman-1@127.0.0.1:{port}/locks"),
};

#[test]
fn suite_fails_on_a_closed_port() {
    SUITE.assert_closed_port_fails("real_server::suite_fails_on_a_closed_port");
}

#[test]
fn suite_prints_the_version() {
    let server = StandIn::start().unwrap();
    let port = server.address().port();
    SUITE.assert_version_is_printed("real_server::suite_prints_the_version", port, "SQL Server 15.0.2000.5");
}
