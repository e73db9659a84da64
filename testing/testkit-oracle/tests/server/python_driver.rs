//! Tests the stand-in with python-oracledb, Oracle's Python driver.

use std::path::{Path, PathBuf};
use std::process::Command;

use pilotman_testkit_oracle::{Settings, StandIn};

const DRIVER: &str = "oracledb==26.2.0";

/// Installs the driver below the build directory, and returns the directory to use as `PYTHONPATH`.
fn install_driver() -> PathBuf {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).join("python");
    let mut pip = Command::new("python3");
    pip.args(["-m", "pip", "install", "--quiet", "--upgrade", "--target"]).arg(&target).arg(DRIVER);
    let output = pip.output().expect("python3 is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    target
}

/// Logs in, takes a lock, waits, cancels and releases.
#[test]
#[ignore = "long: installs a driver from PyPI"]
fn python_oracledb_takes_awaits_cancels_and_releases_locks() {
    let stand_in = StandIn::start().expect("the stand-in should start");
    let Settings { user, password, service, .. } = stand_in.settings();
    let mut python = Command::new("python3");
    python.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/official/locks.py"));
    python.args([user, password, &format!("{}/{service}", stand_in.address())]);
    let output = python.env("PYTHONPATH", install_driver()).output().expect("python3 is installed");
    let (stdout, stderr) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{stdout}{stderr}{:?}", stand_in.protocol_errors());
    assert_eq!(stand_in.protocol_errors(), Vec::<String>::new());
    assert_eq!(stand_in.unknown_statements(), Vec::<String>::new());
}
