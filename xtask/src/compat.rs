//! `cargo xtask compat`: checks that code and scripts written for the releases still work.

mod beside_release;
mod inventory;
mod release;
mod semver;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};

use crate::test::selection;
use crate::{shell, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// Run all steps, including those that build the releases. Build each program with only its own features.
    #[arg(long, conflicts_with = "steps")]
    full: bool,
    /// The steps to run.
    #[arg(default_values = ["programs", "scripts"])]
    steps: Vec<Step>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Step {
    /// Build and run the programs that use the library.
    Programs,
    /// Use the command as scripts do.
    Scripts,
    /// Run each released command alongside the current one, on every backend.
    Binaries,
    /// Run `cargo semver-checks` against each release. Installs it if it is missing.
    Semver,
}

/// Which features the dependencies of a program have.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Features {
    /// Those of the tests, whose build is reused. Only the crate `pilotman` has the program's own.
    Shared,
    /// Only the program's own, as for a user. This finds a feature that a crate forgets to turn on.
    Isolated,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    #[cfg(unix)]
    restore_signals()?;
    let directory = workspace::root().join("testing/compat");
    let target = workspace::metadata()?.target_directory;
    let features = if options.full { Features::Isolated } else { Features::Shared };
    for step in if options.full { Step::value_variants() } else { &options.steps } {
        match step {
            Step::Programs => run_programs(&directory, &target, features)?,
            Step::Scripts => {
                match features {
                    Features::Shared => shell::run(&mut selection::default_command_build()?)?,
                    Features::Isolated => shell::run(shell::cargo().args(["build", "--package", "pilotman-cli"]))?,
                }
                run_scripts(&directory, &target)?;
            }
            Step::Binaries => {
                beside_release::run(&target)?;
                // Only this step builds the command with MongoDB and Oracle, whose URLs and names the scripts check.
                run_scripts(&directory, &target)?;
            }
            Step::Semver => semver::run(&target)?,
        }
    }
    Ok(())
}

fn run_programs(directory: &Path, target: &Path, features: Features) -> Result<()> {
    inventory::check(directory)?;
    for mut tests in prepare_programs(directory, target, features)? {
        shell::run(&mut tests)?;
    }
    Ok(())
}

/// Writes the lock file of the programs, and returns the command that tests each of their packages.
pub(crate) fn prepare_programs(directory: &Path, target: &Path, features: Features) -> Result<Vec<Command>> {
    // Reuse the main workspace's dependency versions, so that nothing is built twice.
    let lockfile = directory.join("Cargo.lock");
    fs::copy(workspace::root().join("Cargo.lock"), &lockfile)
        .with_context(|| format!("cannot write {}", lockfile.display()))?;
    let mut commands = Vec::new();
    for package in packages(directory)? {
        // Build each package separately, or cargo would unify their features.
        let mut tests = shell::cargo();
        tests.args(["test", "--quiet", "--package", &package, "--target-dir"]).arg(target);
        if features == Features::Shared {
            tests.args(["--tests", "--package=compat-features"]);
        }
        if package == "compat-core" {
            // One test reads the traces of the whole process, so no other test can run at the same time.
            tests.env("RUST_TEST_THREADS", "1");
        }
        tests.arg("--manifest-path").arg(directory.join("Cargo.toml"));
        commands.push(tests);
    }
    Ok(commands)
}

/// Runs the scripts with the command that was built last.
fn run_scripts(directory: &Path, target: &Path) -> Result<()> {
    let mut tests = shell::cargo();
    tests.args(["test", "--quiet", "--target-dir"]).arg(target);
    tests.arg("--manifest-path").arg(directory.join("command/Cargo.toml"));
    shell::run(tests.env("PILOTMAN_COMMAND", target.join("debug/pilotman")))
}

/// Ensures that the tests start with the default actions for SIGINT and SIGQUIT.
///
/// When a script runs this process in the background, both signals are ignored, and children would inherit that.
/// A handler prevents the inheritance, because `exec` resets a handled signal to its default action.
#[cfg(unix)]
fn restore_signals() -> Result<()> {
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGQUIT] {
        signal_hook::flag::register_conditional_default(signal, std::sync::Arc::new(true.into()))
            .context("cannot install the signal handlers")?;
    }
    Ok(())
}

/// Returns the packages that contain the compatibility programs. Each is named `compat-` plus its directory's name.
fn packages(directory: &Path) -> Result<Vec<String>> {
    let mut packages = Vec::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if path.join("Cargo.toml").exists() && !["command", "features", "support"].contains(&&*name) {
            packages.push(format!("compat-{name}"));
        }
    }
    packages.sort();
    Ok(packages)
}
