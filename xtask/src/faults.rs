//! `cargo xtask faults`: runs real processes against real servers under faults.

use std::process::Command;

use anyhow::Result;
use clap::Args;
use pilotman_testkit::{BackendNeeds, Package, Program};

use crate::test::{self, install, selection};
use crate::{shell, workspace};

const NETWORK_NEEDS: BackendNeeds = BackendNeeds {
    backend: "network",
    crates: &[],
    programs: &[
        Program { command: "ip", package: Package::Debian("iproute2"), also_in: &["/usr/sbin"] },
        Program { command: "nft", package: Package::Debian("nftables"), also_in: &["/usr/sbin"] },
    ],
    full_tier_programs: &[],
    servers: &["redis", "postgres", "mariadb", "etcd", "zookeeper"],
    full_tier_servers: &[],
};

#[derive(Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Options {
    /// Install the servers and tools of `--network` and `--fleet`. Must be the first option.
    #[arg(long)]
    install: bool,
    /// The harness's options, such as `--quick` or `--backend redis`. `--help` lists them.
    #[arg(allow_hyphen_values = true, trailing_var_arg = true)]
    arguments: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let has = |option| options.arguments.iter().any(|argument| argument.split('=').next() == Some(option));
    if options.install {
        test::prepare(&[&NETWORK_NEEDS], &test::Options::requiring_servers(true))?;
    }
    if has("--network") {
        return run_network(&options.arguments, !has("--command"));
    }
    if has("--fleet") && !has("--command") && !has("--judge") {
        shell::run(shell::cargo().args(["build", "--quiet", "--package", "pilotman-cli"]))?;
    }
    shell::run(shell::cargo().args(["run", "--quiet", "--package", "pilotman-faults", "--"]).args(&options.arguments))
}

fn run_network(arguments: &[String], builds_command: bool) -> Result<()> {
    let mut build = shell::cargo();
    build.args(["build", "--quiet", "--package=pilotman-faults", selection::SHARED_FEATURES]);
    shell::run(build.args(builds_command.then_some("--package=pilotman-cli")))?;

    // Only the harness runs as root. Without sudo, it says which rights it lacks.
    let can_sudo = || Command::new("sudo").args(["-n", "true"]).output().is_ok_and(|output| output.status.success());
    let mut harness = Command::new(if !install::is_root() && can_sudo() { "sudo" } else { "env" });
    shell::run(harness.arg(workspace::metadata()?.target_directory.join("debug/faults")).args(arguments))
}
