//! Runs the conformance suite on the locks of this operating system.

use pilotman_conformance::UnderTest;
use pilotman_os::{OsBackend, OsOptions};

#[cfg(target_os = "linux")]
fn main() -> std::process::ExitCode {
    let directory = |namespace: &str| std::env::temp_dir().join(format!("pilotman-os-{namespace}"));
    let connect = move |namespace: &str| {
        OsBackend::new(OsOptions::new().directory(directory(namespace))).expect("these options are valid on Linux")
    };
    pilotman_conformance::main_all([UnderTest::new("os", connect).clean_up(move |namespace| {
        match std::fs::remove_dir_all(directory(namespace)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                eprintln!("can't remove {}: {error}", directory(namespace).display());
            }
            // The directory is missing if a filter selected only cases that take no lock: the first lock creates it.
            _ => {}
        }
    })])
}

#[cfg(windows)]
fn main() -> std::process::ExitCode {
    // Names are unique for each case, and kernel objects disappear when no process has them open: nothing to clean up.
    let connect = |_: &str| OsBackend::new(OsOptions::new()).expect("the defaults are valid");
    pilotman_conformance::main_all([UnderTest::new("os", connect)])
}

#[cfg(not(any(target_os = "linux", windows)))]
fn main() -> std::process::ExitCode {
    let refused = OsBackend::new(OsOptions::new()).expect_err("this system is not supported");
    println!("nothing to test: {refused}");
    let _ = std::any::type_name::<UnderTest>();
    std::process::ExitCode::SUCCESS
}
