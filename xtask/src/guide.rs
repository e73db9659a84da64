//! `cargo xtask guide`: runs the examples and the code in the documentation, and builds the book.

mod book;
pub(crate) mod chapters;
mod site;

use std::process::Command;

use anyhow::Result;
use clap::Args;
use pilotman_testkit::needs;

use crate::test::selection;
use crate::{shell, test};

#[derive(Args)]
pub(crate) struct Options {
    /// Install any missing servers that the examples need. If `micromamba` is available, also install mdBook.
    #[arg(long)]
    install: bool,
    /// Only build the book. `cargo xtask test --full` runs the examples and the code too.
    #[arg(long)]
    book_only: bool,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if !options.book_only {
        run_examples(options)?;
    }
    book::build(options.install)
}

/// Runs the examples and the code blocks in the documentation.
fn run_examples(options: &Options) -> Result<()> {
    prepare_servers(options.install)?;
    shell::run(&mut selection::default_command_build()?)?;
    shell::run(example_tests().args(selection::FOUR_THREADS))?;
    shell::run(&mut doctests()?)
}

/// Fails unless the servers that the examples start are installed.
pub(crate) fn prepare_servers(install: bool) -> Result<()> {
    let backends: Vec<_> = ["redis", "postgres"].into_iter().filter_map(needs::of).collect();
    test::prepare(&backends, &test::Options::requiring_servers(install)).map(drop)
}

pub(crate) fn example_tests() -> Command {
    let mut cargo = shell::cargo();
    cargo.args(["test", "--quiet", "--package=examples", selection::SHARED_FEATURES]);
    cargo.args(["--test=programs", "--test=guide"]);
    cargo
}

pub(crate) fn doctests() -> Result<Command> {
    let mut cargo = shell::cargo();
    cargo.args(["test", "--quiet", "--doc"]).args(selection::published_packages()?);
    Ok(cargo)
}
