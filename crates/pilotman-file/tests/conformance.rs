//! Runs the conformance suite on lock files.

use std::path::PathBuf;

use pilotman_conformance::{LoseHold, UnderTest};
use pilotman_core::Primitive;
use pilotman_file::{FileBackend, FileOptions};

fn directory(namespace: &str) -> PathBuf {
    std::env::temp_dir().join(format!("pilotman-{namespace}"))
}

/// Breaks a hold by removing its lock file, as a careless cleanup would.
fn lose(hold: &LoseHold<'_>) -> bool {
    hold.primitive == Primitive::Mutex && std::fs::remove_file(hold.physical).is_ok()
}

/// Removes the lock file from both the main and the fallback directory. The lock is held while either file remains.
fn lose_both(hold: &LoseHold<'_>) -> bool {
    lose(hold) && std::fs::remove_file(hold.physical.replace("/main/", "/fallback/")).is_ok()
}

fn main() -> std::process::ExitCode {
    let connect = |namespace: &str| {
        FileBackend::new(FileOptions::new(directory(namespace))).expect("the options are valid on every system")
    };
    let connect_with_fallback = |namespace: &str| {
        let backend = FileBackend::new(FileOptions::new(format!("{namespace}/main")));
        let backend = backend.and_then(|backend| backend.with_fallback(format!("{namespace}/fallback")));
        backend.expect("the options are valid on every system")
    };
    let files = UnderTest::new("file", connect).lose(lose).clean_up(|namespace| {
        match std::fs::remove_dir_all(directory(namespace)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                eprintln!("can't remove {}: {error}", directory(namespace).display());
            }
            // The first lock creates the directory, but the selected cases may have acquired none.
            _ => {}
        }
    });
    let files_with_fallback =
        UnderTest::new("file-fallback", connect_with_fallback).lose(lose_both).names(1000).full_tier_only().each_case(
            || {
                let namespace = tempfile::tempdir().expect("can't create a temporary directory");
                std::fs::create_dir(namespace.path().join("fallback")).expect("can't create a directory in it");
                (namespace.path().display().to_string(), Box::new(namespace))
            },
        );
    pilotman_conformance::main_all([files, files_with_fallback])
}
