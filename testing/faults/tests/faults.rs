//! Tests the harness itself, on backends that need no server.

#![cfg(unix)]

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use pilotman_faults::HEADER;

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
fn run_replaces_only_its_own_rows() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("testing.md");
    let old =
        format!("Before.\n\n{HEADER}\n| file | kill | old |\n| file | pause | old |\n| os | kill | old |\n\nAfter.\n");
    fs::write(&page, &old).unwrap();

    // The verdict depends on the machine's load, but the row is written either way.
    let output = faults(directory.path(), &["--backend=file", "--fault=kill", "--page", page.to_str().unwrap()]);
    let new = fs::read_to_string(&page).unwrap();
    let changed: Vec<_> = old.lines().zip(new.lines()).filter(|(old, new)| old != new).collect();
    assert!(matches!(changed[..], [(_, row)] if row.starts_with("| file | kill |")), "{changed:?}, {output:?}");
    assert_eq!(old.lines().count(), new.lines().count());
}

#[test]
fn selection_without_a_cell_fails() {
    let output = faults(&std::env::temp_dir(), &["--backend=file", "--fault=failover"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("none of these faults applies"), "{output:?}");
}
