//! `cargo xtask compat`: checks that code and scripts written for the releases still work.
//!
//! Each program selects its features of the crate `pilotman`, but reuses the tests' builds of the other crates. Two
//! kinds of programs are tested elsewhere:
//!
//! - Those in `testing/compat/clients` are compiled where their clients are built anyway. `cargo xtask lint` and the
//!   tests cover sqlx 0.9, Kubernetes and MongoDB, and `cargo xtask clients` covers sqlx 0.8 and diesel.
//! - The one in `testing/compat/servers` uses whatever a backend claims in its capabilities. The library's test
//!   `released_on_servers` runs it on each backend, on servers that have no optional feature turned on.

mod beside_release;
mod inventory;
mod release;
mod semver;

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::{Args, ValueEnum};

use self::release::Releases;
use crate::test::selection;
use crate::{shell, workspace};

/// The argument that keeps the programs out of a command on the whole workspace. Together, they would get each other's
/// features. They are never edited, so they can't follow new lints either.
pub(crate) const WITHOUT_PROGRAMS: &str = "--exclude=compat-*";

#[derive(Args)]
pub(crate) struct Options {
    /// Run all steps, with all releases and `--isolated`.
    #[arg(long, conflicts_with_all = ["isolated", "releases", "steps"])]
    full: bool,
    /// Build each program and the command with only its own features, as a user does.
    #[arg(long)]
    isolated: bool,
    /// Install the missing servers that `binaries` needs.
    #[arg(long)]
    install: bool,
    /// The releases that `binaries` and `semver` compare with.
    #[arg(long, default_value = "first-and-last")]
    releases: Releases,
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
    let features = if options.full || options.isolated { Features::Isolated } else { Features::Shared };
    let releases = if options.full { Releases::All } else { options.releases }.list();
    for step in if options.full { Step::value_variants() } else { &options.steps } {
        match step {
            Step::Programs => run_programs(&directory, features)?,
            Step::Scripts => {
                match features {
                    Features::Shared => shell::run(&mut selection::default_command_build()?)?,
                    Features::Isolated => shell::run(shell::cargo().args(["build", "--package", "pilotman-cli"]))?,
                }
                run_scripts(&directory, &target)?;
            }
            Step::Binaries => {
                beside_release::run(&releases, &target, options.install)?;
                // Only this step builds the command with MongoDB and Oracle, whose URLs and names the scripts check.
                run_scripts(&directory, &target)?;
            }
            Step::Semver => semver::run(&releases, &target)?,
        }
    }
    Ok(())
}

fn run_programs(directory: &Path, features: Features) -> Result<()> {
    inventory::check(directory)?;
    for mut tests in program_tests(features)? {
        shell::run(&mut tests)?;
    }
    Ok(())
}

/// Returns the command that tests each package of programs.
pub(crate) fn program_tests(features: Features) -> Result<Vec<Command>> {
    let packages = workspace::metadata()?.packages.into_iter().map(|package| package.name);
    let mut commands = Vec::new();
    for package in packages.filter(|name| name.starts_with("compat-") && name != "compat-support") {
        // Build each package separately, or cargo would unify their features.
        let mut tests = shell::cargo();
        tests.args(["test", "--quiet", "--package", &package]);
        // The programs' backends stand for those of users, which get no conformance case beyond the interface.
        tests.env("PILOTMAN_TEST_OWN_BACKENDS", "0");
        if features == Features::Shared {
            tests.args(["--tests", selection::SHARED_FEATURES]);
        }
        if package == "compat-core" {
            // One test reads the traces of the whole process, so no other test can run at the same time.
            tests.env("RUST_TEST_THREADS", "1");
        }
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

/// Ensures that the tests start with the default actions for SIGINT, SIGQUIT and SIGHUP.
///
/// A script that runs this process in the background ignores the first two, and `nohup` the third. Children would
/// inherit that. A handler prevents the inheritance, because `exec` resets a handled signal to its default action.
#[cfg(unix)]
fn restore_signals() -> Result<()> {
    use anyhow::Context;
    for signal in [signal_hook::consts::SIGINT, signal_hook::consts::SIGQUIT, signal_hook::consts::SIGHUP] {
        signal_hook::flag::register_conditional_default(signal, std::sync::Arc::new(true.into()))
            .context("cannot install the signal handlers")?;
    }
    Ok(())
}
