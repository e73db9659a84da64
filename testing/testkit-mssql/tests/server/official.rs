//! Tests the stand-in with `tedious`, the Node.js driver that Microsoft documents.

use std::path::{Path, PathBuf};
use std::process::Command;

use pilotman_testkit_mssql::StandIn;

const TEDIOUS: &str = "tedious@20.6.0";

/// Installs the driver into the build directory, and returns the path of its modules.
fn tedious() -> PathBuf {
    let prefix = Path::new(env!("CARGO_TARGET_TMPDIR")).join("npm");
    let mut npm = Command::new("npm");
    npm.args(["install", "--no-audit", "--no-fund", "--prefix"]).arg(&prefix).arg(TEDIOUS);
    let output = npm.output().expect("npm must be installed; the Azure tests use it too");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    prefix.join("node_modules")
}

/// Runs a script that logs in, takes locks, waits, cancels and releases. The script compares each of the stand-in's
/// answers with one recorded from SQL Server 2025.
#[test]
#[ignore = "long: installs a driver from npm, and waits for timeouts"]
fn replies_match_those_recorded_from_sql_server() {
    let server = StandIn::start().expect("a server");
    let (user, password) = server.credentials();
    let mut node = Command::new("node");
    node.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/official/recorded.mjs"));
    node.args([&server.address().port().to_string(), user, password, server.database()]);
    let output = node.env("NODE_PATH", tedious()).output().expect("node must be installed; the Azure tests use it too");
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{stdout}{}", String::from_utf8_lossy(&output.stderr));
    assert!(stdout.contains("0 of 130 answers differ"), "{stdout}");
    assert_eq!(server.unknown_statements(), Vec::<String>::new());
}
