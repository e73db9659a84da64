//! Tests that the conformance suite uses the server that the user names.

#[path = "../conformance.rs"]
mod conformance;

use pilotman_session_suite::real_server::Suite;
use pilotman_testkit_oracle::StandIn;

const SUITE: Suite = Suite {
    main: conformance::main,
    variable: "PILOTMAN_TEST_ORACLE_URL",
    url: |port| format!("oracle://pilotman:a-password@127.0.0.1:{port}/STANDIN?connect-timeout=20s"),
};

#[test]
fn suite_fails_on_a_closed_port() {
    SUITE.assert_closed_port_fails("real_server::suite_fails_on_a_closed_port");
}

#[test]
fn suite_prints_the_version() {
    let server = StandIn::start().unwrap();
    let port = server.address().port();
    SUITE.assert_version_is_printed("real_server::suite_prints_the_version", port, "Oracle Database 19.0.0.0.0");
}
