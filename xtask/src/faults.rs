//! `cargo xtask faults`: runs real processes against real servers under faults.

use anyhow::Result;
use clap::Args;

use crate::shell;

#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// The harness's options, such as `--quick` or `--backend redis`. `--help` lists them.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let has = |option| options.arguments.iter().any(|argument| argument.split('=').next() == Some(option));
    if has("--fleet") && !has("--command") && !has("--judge") {
        shell::run(shell::cargo().args(["build", "--quiet", "--package", "pilotman-cli"]))?;
    }
    shell::run(shell::cargo().args(["run", "--quiet", "--package", "pilotman-faults", "--"]).args(&options.arguments))
}
