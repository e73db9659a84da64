//! `cargo xtask sweep`: breaks each exchange between the command and a real server.

use anyhow::Result;
use clap::Args;

use crate::{shell, workspace};

#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// The sweep's options, such as `--backend redis`. `--help` lists them.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut build = shell::cargo();
    build.args(["build", "--package", "pilotman-sweep"]);
    if !options.arguments.iter().any(|argument| argument.starts_with("--command") || argument == "--help") {
        build.args(["--package", "pilotman-cli", "--features", "pilotman-cli/mongodb"]);
    }
    shell::run(&mut build)?;
    let programs = workspace::metadata()?.target_directory.join("debug");
    let mut sweep = std::process::Command::new(programs.join("sweep"));
    // A later `--command` overrides this one.
    shell::run(sweep.arg("--command").arg(programs.join("pilotman")).args(&options.arguments))
}
