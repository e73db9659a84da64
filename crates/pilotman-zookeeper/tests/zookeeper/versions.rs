//! Repeats the tests that depend on the server's version, on the oldest and the newest version.

use std::process::Command;

use pilotman_testkit::servers::shared_or_skip;
use pilotman_testkit::servers::zookeeper::{VERSION_VARIABLE, ask};

/// Filters for the tests that run on both versions.
const TESTS: [&str; 13] = [
    "curator_semaphore::",
    "dotnet::",
    "lost_replies::",
    "other_clients::",
    "reused_names::",
    "sequence_exhaustion::",
    "tokens::",
    "doctor::a_single_open_server",
    "doctor::documented_permissions",
    "doctor::each_permission",
    "doctor::missing_rights",
    "bad_input::missing_chroot",
    "faults::hold_survives",
];

fn run(server_name: &str, is_expected_version: fn(&str) -> bool, extra_tests: &[&str]) {
    let Some(server) = shared_or_skip(server_name) else { return };
    let version = ask(server.ports()[0], "srvr").unwrap();
    assert!(is_expected_version(&version), "{version}");
    let child = Command::new(std::env::current_exe().unwrap())
        .env(VERSION_VARIABLE, server_name)
        .args(TESTS)
        .args(extra_tests)
        .output()
        .unwrap();
    let output = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success(), "{output}");
    for filter in TESTS.iter().chain(extra_tests) {
        assert!(output.contains(filter), "no test matches {filter}");
    }
    println!("{version}{output}");
}

#[test]
#[ignore = "long: it repeats other tests"]
fn oldest_server_works() {
    run("zookeeper-oldest", |version| version.contains("version: 3.5."), &[]);
}

#[test]
#[ignore = "long: it repeats other tests"]
fn newest_server_works() {
    // The oldest server can't run TLS and SASL: its package renames the Java classes that the test kit configures.
    let extra_tests = ["bad_input::tls_needs", "bad_input::sasl_needs", "doctor::the_superuser"];
    run(
        "zookeeper-newest",
        |version| version.contains("version: ") && !version.contains("version: 3.8."),
        &extra_tests,
    );
}
