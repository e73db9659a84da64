//! `cargo xtask simulate`: runs the seeded simulator.

use anyhow::Result;
use clap::Args;

use crate::shell;

/// The simulator's package.
pub(crate) const PACKAGE: &str = "pilotman-simulator";

#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// The simulator's options, such as `--seed 7` or `--minutes 30`. `--help` lists them.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    shell::run(shell::cargo().args(["run", "--quiet", "--package", PACKAGE, "--"]).args(&options.arguments))
}
