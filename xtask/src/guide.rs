//! `cargo xtask guide`: runs the examples and the code in the documentation, and builds the book.

mod book;
pub(crate) mod chapters;
mod site;

use anyhow::Result;
use clap::Args;
use pilotman_testkit::needs;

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
    let backends: Vec<_> = ["redis", "postgres"].into_iter().filter_map(needs::of).collect();
    test::prepare(&backends, &test::Options::requiring_servers(options.install))?;
    shell::run(shell::cargo().args(["build", "--package", "pilotman-cli"]))?;
    shell::run(shell::cargo().args([
        "test",
        "--quiet",
        "--package",
        "examples",
        "--test",
        "programs",
        "--test",
        "guide",
    ]))?;
    // Select the same packages as `cargo xtask test --rest`, so that cargo can reuse their build.
    let packages = test::selection::packages(&test::Options { rest: true, ..test::Options::default() })?;
    shell::run(shell::cargo().args(["test", "--quiet", "--doc"]).args(&packages))
}
