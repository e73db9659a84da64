//! `cargo xtask clients`: tests the adapters for sqlx 0.8 and diesel, and the projects in `examples/clients`.

use std::fs;
use std::path::Path;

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
    let backends: Vec<_> = ["mysql", "postgres"].into_iter().filter_map(needs::of).collect();
    test::prepare(&backends, &test::Options { full: true, ..test::Options::requiring_servers(options.install) })?;
    if options.install {
        test::install::install(&LIBRARIES.map(Package::Debian).into())?;
    }
    shell::run(&mut selection::complete_command_build()?)?;

    // With the workspace's versions and build directory, the projects reuse many of its dependencies.
    let (projects, target) = (workspace::root().join("examples/clients"), workspace::metadata()?.target_directory);
    let lockfile = workspace::root().join("Cargo.lock");
    fs::copy(&lockfile, projects.join("Cargo.lock"))?;
    let cargo = |directory: &Path| {
        let mut cargo = shell::cargo();
        cargo.current_dir(directory).env("CARGO_TARGET_DIR", &target);
        cargo
    };
    let mut tests = cargo(&projects);
    tests.args(["test", "--quiet", "--no-fail-fast", "--test=*", "--", "--include-ignored"]);
    shell::run(tests.env("PILOTMAN_TEST_COMMAND", target.join("debug/pilotman")))?;
    let adapters = ["--package=clients-tests", "--package=pilotman-diesel", "--package=pilotman-sqlx08"];
    shell::run(cargo(&projects).args(["test", "--quiet", "--doc", "--package=*-example"]).args(adapters))?;

    // One at a time, so that none relies on the features of another.
    for entry in fs::read_dir(&projects)? {
        let project = entry?.path();
        let Ok(manifest) = fs::read_to_string(project.join("Cargo.toml")) else { continue };
        if manifest.contains("[workspace]") {
            fs::copy(&lockfile, project.join("Cargo.lock"))?;
        }
        shell::run(cargo(&project).args(["fmt", "--check"]))?;
        shell::run(cargo(&project).args(["clippy", "--quiet", "--all-targets", "--", "-D", "warnings"]))?;
    }
    println!("clients: passed");
    Ok(())
}
