//! `cargo xtask clients`: tests the adapters for sqlx 0.8 and diesel, and the projects in `examples/clients`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use clap::Args;
use pilotman_testkit::{Package, needs};

use crate::test::selection;
use crate::{shell, test, workspace};

/// What diesel's blocking connections link.
const LIBRARIES: [&str; 3] = ["libmariadb-dev-compat", "libpq-dev", "pkg-config"];

#[derive(Args)]
pub(crate) struct Options {
    /// Install missing servers, libpq and libmariadb.
    #[arg(long)]
    install: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let root = workspace::root().join("examples/clients");
    prepare(&root, options.install)?;
    shell::run(cargo(&root)?.args(["test", "--quiet", "--no-fail-fast", "--test=*", "--", "--include-ignored"]))?;
    let adapters = ["--package=clients-tests", "--package=pilotman-diesel", "--package=pilotman-sqlx08"];
    shell::run(cargo(&root)?.args(["test", "--quiet", "--doc", "--package=*-example"]).args(adapters))?;

    // One at a time, so that none relies on the features of another.
    for project in projects_in(&root)? {
        shell::run(cargo(&project)?.args(["fmt", "--check"]))?;
        shell::run(cargo(&project)?.args(["clippy", "--quiet", "--all-targets", "--", "-D", "warnings"]))?;
    }
    println!("clients: passed");
    Ok(())
}

/// Builds the projects in a release's `examples/clients`, and runs those that have a test.
pub(crate) fn run_released(root: &Path, install: bool) -> Result<()> {
    prepare(root, install)?;
    shell::run(cargo(root)?.args(["test", "--quiet", "--test=clients", "--", "--include-ignored", "projects::"]))?;
    for project in projects_in(root)? {
        if is_own_workspace(&project)? {
            shell::run(cargo(&project)?.args(["check", "--quiet"]))?;
        }
    }
    Ok(())
}

/// Returns the directories of the projects below `root`.
pub(crate) fn projects_in(root: &Path) -> Result<Vec<PathBuf>> {
    let mut projects = Vec::new();
    for entry in fs::read_dir(root)? {
        projects.push(entry?.path());
    }
    projects.retain(|project| project.join("Cargo.toml").exists());
    Ok(projects)
}

fn prepare(root: &Path, install: bool) -> Result<()> {
    let backends: Vec<_> = ["mysql", "postgres"].into_iter().filter_map(needs::of).collect();
    test::prepare(&backends, &test::Options { full: true, ..test::Options::requiring_servers(install) })?;
    if install {
        test::install::install(&LIBRARIES.map(Package::Debian).into())?;
    }
    shell::run(&mut selection::complete_command_build()?)?;

    // With the workspace's versions and build directory, the projects reuse many of its dependencies.
    for directory in projects_in(root)?.iter().map(PathBuf::as_path).chain([root]) {
        if is_own_workspace(directory)? {
            fs::copy(workspace::root().join("Cargo.lock"), directory.join("Cargo.lock"))?;
        }
    }
    Ok(())
}

fn is_own_workspace(directory: &Path) -> Result<bool> {
    Ok(fs::read_to_string(directory.join("Cargo.toml"))?.contains("[workspace]"))
}

fn cargo(directory: &Path) -> Result<Command> {
    let target = workspace::metadata()?.target_directory;
    let mut cargo = shell::cargo();
    cargo.current_dir(directory).env("CARGO_TARGET_DIR", &target);
    cargo.env("PILOTMAN_TEST_COMMAND", target.join("debug/pilotman"));
    Ok(cargo)
}
