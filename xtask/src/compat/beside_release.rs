//! Builds the command of the last release, and runs it beside the current one on every backend.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use super::release;
use crate::{shell, test};

pub(super) fn run(target: &Path, install: bool) -> Result<()> {
    let servers = test::Options { full: true, ..test::Options::requiring_servers(install) };
    let mut tests = super::test_on_every_backend("released", &servers)?;
    shell::run(tests.env("PILOTMAN_RELEASED", binary(target)?))
}

/// Returns the path of the released binary. It is built once and kept.
fn binary(target: &Path) -> Result<PathBuf> {
    let directory = release::directory(target);
    let program = directory.join(format!("pilotman-{}", release::VERSION));
    if !program.exists() {
        let build = directory.join("build");
        let mut cargo = shell::cargo();
        cargo.args(["build", "--locked", "--package", "pilotman-cli", "--features", "mongodb,oracle"]);
        cargo.arg("--manifest-path").arg(release::check_out(target)?.join("Cargo.toml"));
        shell::run(cargo.arg("--target-dir").arg(&build))?;
        fs::rename(build.join("debug/pilotman"), &program).context("cannot move the released binary into place")?;
        release::remove(&build)?;
    }
    Ok(program)
}
