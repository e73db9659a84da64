//! Builds the command of each release, and runs it alongside the current one on every backend.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use pilotman_testkit::needs::BACKENDS;
use pilotman_testkit::servers::SKIP_VARIABLE;

use super::release::{self, Release};
use crate::{shell, test};

/// Runs the tests that use two binaries, once for each release.
///
/// # Errors
///
/// Fails if a server that the tests need is missing, a release can't be built, or a test fails.
pub(super) fn run(releases: &[&Release], target: &Path, install: bool) -> Result<()> {
    let options = test::Options { full: true, ..test::Options::requiring_servers(install) };
    let skipped = test::prepare(&BACKENDS.iter().collect::<Vec<_>>(), &options)?.servers;
    let directory = target.join("released");
    let build = directory.join("build");
    let binaries: Vec<_> = releases.iter().map(|release| binary(release, &directory, &build)).collect::<Result<_>>()?;
    release::remove(&build)?;
    for binary in binaries {
        let mut tests = shell::cargo();
        // Select the same packages as the full tests, so that cargo can reuse their build.
        tests.args(["test", "--test", "released"]).args(test::selection::EVERYTHING);
        shell::run(tests.env("PILOTMAN_RELEASED", binary).env(SKIP_VARIABLE, skipped.join(",")))?;
    }
    Ok(())
}

/// Returns the path of a released binary. It is built once and kept in `directory`.
fn binary(release: &Release, directory: &Path, build: &Path) -> Result<PathBuf> {
    let program = directory.join(format!("pilotman-{}", release.version));
    if !program.exists() {
        release.with_source(directory, |manifest| {
            let mut cargo = shell::cargo();
            cargo.args(["build", "--locked", "--package", "pilotman-cli", "--features", release.features]);
            shell::run(cargo.arg("--manifest-path").arg(manifest).arg("--target-dir").arg(build))
        })?;
        fs::rename(build.join("debug/pilotman"), &program).context("cannot move the released binary into place")?;
    }
    Ok(program)
}
