//! `cargo xtask docs`: builds the API docs with warnings denied, and updates the generated blocks of the Markdown
//! files and the chart of the benchmark.

mod backends;
mod blocks;
mod tables;
mod urls;

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use clap::Args;

use crate::{bench, shell, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// Fail if a generated block or the chart is out of date, instead of updating it.
    #[arg(long)]
    check: bool,
}

pub(crate) fn rustdoc() -> Command {
    let mut cargo = shell::cargo();
    cargo.args(["doc", "--workspace", "--lib", "--no-deps", "--all-features"]);
    cargo.env("RUSTDOCFLAGS", "-D warnings");
    cargo
}

pub(crate) fn run(options: &Options) -> Result<()> {
    shell::run(&mut rustdoc())?;
    let mut stale = Vec::new();
    let mut update = |path: &Path, old: &str, new: String| -> Result<()> {
        if new != old {
            let name = workspace::display(path);
            if !options.check {
                fs::write(path, new).with_context(|| format!("cannot write {name}"))?;
                println!("updated {name}");
            }
            stale.push(name);
        }
        Ok(())
    };
    let mut generated = tables::Tables::default();
    for path in workspace::files("md")? {
        let old = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let new = blocks::fill(&old, |table| generated.get(table)).with_context(|| workspace::display(&path))?;
        update(&path, &old, new)?;
    }
    let chart = workspace::root().join("docs/performance.svg");
    update(&chart, &fs::read_to_string(&chart).unwrap_or_default(), bench::chart()?)?;
    if options.check && !stale.is_empty() {
        bail!("generated parts are out of date in {}; run `cargo xtask docs`", stale.join(", "));
    }
    println!("docs: clean");
    Ok(())
}
