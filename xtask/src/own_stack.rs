//! `cargo xtask own-stack`: checks that the choice of rustls's crypto provider stays with the user's program.
//!
//! The workspace's own builds always have aws-lc-rs. So the checks use a copy of `testing/own-stack` outside the
//! checkout.

mod features;
#[cfg(unix)]
mod programs;

use std::fs;
use std::path::Path;

use anyhow::Result;
use clap::Args;

use crate::workspace;

#[derive(Args)]
pub(crate) struct Options {
    /// Also build the project with each provider, with both and with none, and run it against real servers.
    #[arg(long)]
    full: bool,
    /// Install the servers that `--full` needs.
    #[arg(long, requires = "full")]
    install: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let project = tempfile::tempdir()?;
    copy_project(project.path())?;
    features::check(project.path())?;
    if options.full {
        #[cfg(unix)]
        programs::check(project.path(), options.install)?;
        #[cfg(not(unix))]
        anyhow::bail!("the test servers run only on Unix");
    }
    println!("own-stack: passed");
    Ok(())
}

/// Copies the project, with the versions of the workspace's lock file.
fn copy_project(copy: &Path) -> Result<()> {
    let (root, original) = (workspace::root(), workspace::root().join("testing/own-stack"));
    let path = toml::Value::from(root.join("crates/pilotman").to_string_lossy().as_ref()).to_string();
    let manifest = fs::read_to_string(original.join("Cargo.toml"))?.replace("\"../../crates/pilotman\"", &path);
    fs::write(copy.join("Cargo.toml"), manifest)?;
    fs::create_dir(copy.join("src"))?;
    fs::copy(original.join("src/main.rs"), copy.join("src/main.rs"))?;
    fs::copy(root.join("Cargo.lock"), copy.join("Cargo.lock"))?;
    Ok(())
}
