//! `cargo xtask sweep`: breaks each exchange between the command and a real server.

use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::test::selection;
use crate::{shell, workspace};

#[derive(Args, Default)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// Reuse the build of `cargo xtask test --full`, instead of that of `.ci/run`. Must be the first option.
    #[arg(long)]
    full: bool,
    /// The sweep's options, such as `--backend redis`. `--help` lists them.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    shell::run(&mut build(options)?)?;
    let programs = workspace::metadata()?.target_directory.join("debug");
    let mut sweep = Command::new(programs.join("sweep"));
    // A later `--command` overrides this one.
    shell::run(sweep.arg("--command").arg(programs.join("pilotman")).args(&options.arguments))
}

/// Returns the cargo command that builds the sweep and, unless the options name one, the command to test.
pub(crate) fn build(options: &Options) -> Result<Command> {
    let mut cargo = shell::cargo();
    if options.arguments.iter().any(|argument| argument.starts_with("--command") || argument == "--help") {
        cargo.args(["build", "--package=pilotman-sweep", selection::SHARED_FEATURES]);
    } else if options.full {
        cargo.args(["build", "--bin=pilotman"]).args(selection::EVERYTHING);
    } else {
        cargo = selection::complete_command_build()?;
        cargo.arg("--package=pilotman-sweep");
    }
    cargo.arg("--bin=sweep");
    Ok(cargo)
}
