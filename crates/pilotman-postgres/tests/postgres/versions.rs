//! Reruns the version-sensitive tests on the oldest and newest supported PostgreSQL versions.

use std::process::Command;

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::postgres::RELEASE_VARIABLE;

#[test]
#[ignore = "long: repeats seven modules on two more servers"]
fn oldest_and_newest_release_behave_alike() {
    for release in ["postgres-oldest", "postgres-newest"].into_iter().filter(|release| !is_skipped(release)) {
        let mut tests = Command::new(std::env::current_exe().unwrap());
        tests.args([
            "connecting::",
            "doctor::",
            "pooler::",
            "sessions::",
            "stopped::",
            "tokens::",
            "waiting::",
            "--include-ignored",
        ]);
        // The skipped test needs a standby, which only Debian's programs can create.
        tests.args(["--skip", "findings_appear_and_vanish"]).env(RELEASE_VARIABLE, release);
        assert!(tests.status().unwrap().success(), "{release}");
    }
}
