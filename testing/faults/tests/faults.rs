//! Tests the harness itself, on backends that need no server.

#![cfg(unix)]

use std::path::Path;
use std::process::{Command, Output};

/// Runs the harness. It keeps the histories of failed runs in `directory`.
fn faults(directory: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_faults")).args(arguments).env("TMPDIR", directory).output().unwrap()
}

#[test]
fn backend_that_excludes_nobody_fails() {
    let directory = tempfile::tempdir().unwrap();
    let output = faults(directory.path(), &["--backend=memory", "--fault=kill", "--quick"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stdout).contains("**failed: Overlap**"), "{output:?}");
}

#[test]
fn selection_without_a_cell_fails() {
    let output = faults(&std::env::temp_dir(), &["--backend=file", "--fault=failover"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("none of these faults applies"), "{output:?}");
}
