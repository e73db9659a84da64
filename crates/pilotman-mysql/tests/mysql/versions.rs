//! Reruns the version-sensitive tests on MySQL 5.7.

use std::process::Command;

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::mysql::VERSION_ENV_VAR;

#[test]
#[ignore = "long: repeats tests on one more server"]
fn oldest_version_behaves_alike() {
    if is_skipped("mysql-oldest") {
        return;
    }
    let mut tests = Command::new(std::env::current_exe().unwrap());
    tests.args(["batches::", "fence::", "names::", "prepared::", "settings::", "tokens::", "waits::"]);
    tests.arg("attempt_does_not_deadlock");
    tests.args(["doctor_finds_no_problem", "proxy_is_refused", "default_mode_connects", "--include-ignored"]);
    // The skipped test grants `CONNECTION_ADMIN`, which came with MySQL 8.
    tests.args(["--skip", "documented_privileges"]).env(VERSION_ENV_VAR, "mysql-oldest");
    assert!(tests.status().unwrap().success());
}
