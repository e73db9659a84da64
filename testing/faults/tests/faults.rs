//! Tests the harness itself, on backends that need no server.

#![cfg(unix)]

use std::fs;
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
fn only_a_run_of_all_faults_replaces_the_figures_of_its_backend() {
    let directory = tempfile::tempdir().unwrap();
    let page = directory.path().join("README.md");
    let old = include_str!("../README.md").replace("| file | 2 |", "| file | old |");
    fs::write(&page, &old).unwrap();

    faults(directory.path(), &["--backend=file", "--fault=kill", "--page", page.to_str().unwrap()]);
    assert_eq!(fs::read_to_string(&page).unwrap(), old);

    // The verdict depends on the machine's load, but the row is written either way.
    let output = faults(directory.path(), &["--backend=file", "--page", page.to_str().unwrap()]);
    let new = fs::read_to_string(&page).unwrap();
    let changed: Vec<_> = old.lines().zip(new.lines()).filter(|(old, new)| old != new).collect();
    assert!(matches!(changed[..], [(_, row)] if row.starts_with("| file | 2 |")), "{changed:?}, {output:?}");
    assert_eq!(old.lines().count(), new.lines().count());
}

#[test]
fn selection_without_a_cell_fails() {
    let output = faults(&std::env::temp_dir(), &["--backend=file", "--fault=failover"]);
    assert!(!output.status.success(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("none of these faults applies"), "{output:?}");
}
