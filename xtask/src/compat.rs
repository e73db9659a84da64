//! `cargo xtask compat`: checks what users of the releases rely on. CONTRIBUTING.md has the promise.

mod beside_release;
mod examples;
mod release;

use std::path::Path;
use std::process::Command;

use anyhow::Result;
use clap::{Args, ValueEnum};
use pilotman_testkit::needs::BACKENDS;
use pilotman_testkit::servers::SKIP_VARIABLE;

use crate::test::selection::{self, FOUR_THREADS};
use crate::{shell, test, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// Build the examples, and the command for the scripts, with only their own features, as a user does.
    #[arg(long)]
    isolated: bool,
    /// Install the missing servers.
    #[arg(long)]
    install: bool,
    /// The steps to run.
    #[arg(default_values = ["stored", "scripts", "examples"])]
    steps: Vec<Step>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Step {
    /// Open the data that the releases have stored, on every backend.
    Stored,
    /// Use the command as documented scripts do.
    Scripts,
    /// Run the last release's examples and the code of its guide, on the current crates.
    Examples,
    /// Do the same with its projects for other database clients.
    Clients,
    /// Run the last release's command beside the current one, on every backend.
    Binaries,
}

/// Which features the dependencies of a build have.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Features {
    /// Those of the tests, whose build is reused.
    Shared,
    /// Only the program's own, as for a user. This finds a feature that a crate forgets to turn on.
    Isolated,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    #[cfg(unix)]
    restore_signals()?;
    let target = workspace::metadata()?.target_directory;
    let features = if options.isolated { Features::Isolated } else { Features::Shared };
    for step in &options.steps {
        match step {
            Step::Stored => {
                let servers = test::Options::requiring_servers(options.install);
                shell::run(test_on_every_backend("stored", &servers)?.args(FOUR_THREADS))?;
            }
            Step::Scripts => run_scripts(&target, features)?,
            Step::Examples => examples::run(&target, features, options.install)?,
            Step::Clients => examples::run_clients(&target, options.install)?,
            Step::Binaries => beside_release::run(&target, options.install)?,
        }
    }
    Ok(())
}

/// Checks the servers that these options select. Returns the call of a test program of the command, which skips the
/// tests of all other servers.
fn test_on_every_backend(program: &str, options: &test::Options) -> Result<Command> {
    let mut skipped = test::prepare(&Vec::from_iter(BACKENDS), options)?.servers;
    if !options.full {
        skipped.extend(BACKENDS.iter().flat_map(|needs| needs.full_tier_servers).map(ToString::to_string));
    }
    let mut tests = selection::complete_command_test(program)?;
    tests.env(SKIP_VARIABLE, skipped.join(","));
    Ok(tests)
}

fn run_scripts(target: &Path, features: Features) -> Result<()> {
    match features {
        Features::Shared => shell::run(&mut selection::complete_command_build()?)?,
        Features::Isolated => shell::run(shell::cargo().args(["build", "--package", "pilotman-cli"]))?,
    }
    let mut tests = shell::cargo();
    tests.args(["test", "--quiet", "--target-dir"]).arg(target);
    tests.args(["--manifest-path", "testing/compat/command/Cargo.toml"]).args(FOUR_THREADS);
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
