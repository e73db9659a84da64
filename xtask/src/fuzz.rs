//! `cargo xtask fuzz`: runs the fuzz targets of `testing/fuzz`, one after another.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::{shell, workspace};

const TOOL_VERSION: &str = "0.13.2";

#[derive(Args)]
pub(crate) struct Options {
    /// How long each target runs.
    #[arg(long, default_value_t = 300)]
    seconds: u32,
    /// The targets to run. Default: all.
    targets: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let build = workspace::metadata()?.target_directory.join("fuzz");
    let mut install = shell::cargo();
    install.args(["install", "cargo-fuzz", "--version", TOOL_VERSION, "--locked", "--debug", "--root"]);
    shell::run(install.arg(&build))?;
    manifest()?;
    let mut failed = Vec::new();
    let selected = if options.targets.is_empty() { targets()? } else { options.targets.clone() };
    for target in &selected {
        // libFuzzer adds its inputs to the first directory, so the seeds stay as they are.
        let (corpus, files) = (build.join("corpus").join(target), tempfile::tempdir()?);
        fs::create_dir_all(&corpus)?;
        let mut fuzz = Command::new(build.join("bin/cargo-fuzz"));
        // Sanitizers need a nightly toolchain.
        fuzz.args(["run", "--dev", "--sanitizer", "none", "--fuzz-dir"]).arg(directory()).arg("--target-dir");
        fuzz.arg(&build).arg(target).arg(corpus).arg(directory().join("seeds").join(target));
        fuzz.args(["--", "-timeout=60", "-verbosity=0", &format!("-max_total_time={}", options.seconds)]);
        if shell::run(fuzz.current_dir(workspace::root()).env("TMPDIR", files.path())).is_err() {
            failed.push(target.clone());
        }
    }
    if !failed.is_empty() {
        bail!("{} failed; the inputs are in testing/fuzz/artifacts", failed.join(", "));
    }
    Ok(())
}

fn directory() -> PathBuf {
    workspace::root().join("testing/fuzz")
}

/// Gives the package the workspace's dependency versions, and returns its manifest.
pub(crate) fn manifest() -> Result<PathBuf> {
    fs::copy(workspace::root().join("Cargo.lock"), directory().join("Cargo.lock"))
        .context("cannot write testing/fuzz/Cargo.lock")?;
    Ok(directory().join("Cargo.toml"))
}

fn targets() -> Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory().join("src/bin"))? {
        names.extend(entry?.path().file_stem().map(|name| name.to_string_lossy().into_owned()));
    }
    names.sort();
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_target_is_declared_and_has_seeds() {
        let (targets, manifest) = (targets().unwrap(), fs::read_to_string(directory().join("Cargo.toml")).unwrap());
        assert_eq!(targets.len(), manifest.matches("[[bin]]").count());
        for target in targets {
            assert!(manifest.contains(&format!("name = \"{target}\"")), "{target}");
            assert!(directory().join("seeds").join(&target).is_dir(), "{target}");
        }
    }
}
