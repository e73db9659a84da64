//! Builds the first release from the repository's history, and runs its command alongside the current one on every
//! backend.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use pilotman_testkit::needs::BACKENDS;
use pilotman_testkit::servers::SKIP_VARIABLE;

use crate::{shell, test, workspace};

/// The commit of the first release.
const COMMIT: &str = "83581d7";
/// The released binary must include every tested backend. Oracle is the only one that isn't a default feature.
const FEATURES: [&str; 2] = ["--features", "oracle"];

/// Runs the tests that use both binaries.
///
/// # Errors
///
/// Fails if a server that the tests need is missing, the release can't be built, or a test fails.
pub(super) fn run(target: &Path) -> Result<()> {
    let options = test::Options { full: true, ..test::Options::default() };
    let skipped = test::prepare(&BACKENDS.iter().collect::<Vec<_>>(), &options)?;
    let released = released_binary(&target.join("released"))?;
    let mut tests = shell::cargo();
    // Select the same packages as the full tests, so that cargo can reuse their build.
    tests.args(["test", "--test", "released"]).args(test::packages(&options, &[])?);
    tests.env("PILOTMAN_RELEASED", released).env(SKIP_VARIABLE, skipped.join(","));
    shell::run(&mut tests)
}

/// Returns the path of the released binary. It is built once and kept in the build directory.
fn released_binary(directory: &Path) -> Result<PathBuf> {
    let program = directory.join(format!("pilotman-{COMMIT}"));
    if program.exists() {
        return Ok(program);
    }
    let (source, build) = (directory.join("source"), directory.join("build"));
    check_out(directory, &source).with_context(|| {
        format!("cannot check out {COMMIT}; if this is a shallow clone, run `git fetch --unshallow`")
    })?;
    let mut cargo = shell::cargo();
    cargo.args(["build", "--locked", "--package", "pilotman-cli"]).args(FEATURES);
    cargo.arg("--manifest-path").arg(source.join("Cargo.toml")).arg("--target-dir").arg(&build);
    shell::run(&mut cargo)?;
    fs::rename(build.join("debug/pilotman"), &program).context("cannot move the released binary into place")?;
    for directory in [source, build] {
        fs::remove_dir_all(&directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(program)
}

/// Writes the files of the release to `source`. Uses a temporary git index in `directory`, so that the repository's
/// own work tree and index don't change.
fn check_out(directory: &Path, source: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let index = directory.join("index");
    let git = || {
        let mut git = Command::new("git");
        git.current_dir(workspace::root()).env("GIT_INDEX_FILE", &index);
        git
    };
    shell::run(git().args(["read-tree", COMMIT]))?;
    shell::run(git().args(["checkout-index", "--all", "--force"]).arg(format!("--prefix={}/", source.display())))?;
    fs::remove_file(&index).context("cannot remove the temporary git index")
}
