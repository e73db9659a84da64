//! Reruns the version-sensitive tests on the oldest and newest supported PostgreSQL versions.

use std::process::Command;

use pilotman_testkit::servers::is_available;
use pilotman_testkit::servers::postgres::VERSION_ENV_VAR;

#[test]
#[ignore = "long: repeats eight modules on two more servers"]
fn oldest_and_newest_version_behave_alike() {
    for version in ["postgres-oldest", "postgres-newest"].into_iter().filter(|version| is_available(version)) {
        let mut tests = Command::new(std::env::current_exe().unwrap());
        tests.args([
            "connecting::",
            "doctor::",
            "pooler::",
            "sessions::",
            "stopped::",
            "tokens::",
            "vacuum::",
            "waiting::",
            "--include-ignored",
        ]);
        // The skipped test needs a standby, which can only be created with Debian's PostgreSQL tools.
        tests.args(["--skip", "findings_appear_and_vanish"]).env(VERSION_ENV_VAR, version);
        assert!(tests.status().unwrap().success(), "{version}");
    }
}
