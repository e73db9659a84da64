//! `cargo xtask lint`: runs rustfmt, clippy, and this repository's own lints.

mod backends;
pub(crate) mod clippy;
mod code_blocks;
mod dependencies;
mod forbidden;
mod hidden;
mod length;
mod links;
mod logs;
mod mutants;
mod rustdoc;
mod source;

use std::fmt;
use std::path::Path;

use anyhow::{Result, bail};
use clap::Args;

use self::source::Source;
use crate::{shell, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// Run only this repository's own lints, skipping rustfmt and clippy.
    #[arg(long)]
    rules_only: bool,
    /// Also run clippy on each feature individually.
    #[arg(long)]
    full: bool,
}

/// A rule violation.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    file: String,
    /// The 1-based line number, or 0 if the finding concerns the whole file.
    line: usize,
    message: String,
}

impl Finding {
    fn new(file: &Path, line: usize, message: impl Into<String>) -> Self {
        Self { file: workspace::display(file), line, message: message.into() }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.file, self.message),
            line => write!(f, "{}:{line}: {}", self.file, self.message),
        }
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    // Run the fast checks first, and continue after a failure so that one pass reports everything.
    let mut failed = Vec::new();
    let findings = run_repository_lints()?;
    for finding in &findings {
        println!("{finding}");
    }
    if !findings.is_empty() {
        failed.push(format!("{} violations of the repository's lints", findings.len()));
    }
    if !options.rules_only {
        for selection in ["--all", "--manifest-path=testing/fuzz/Cargo.toml"] {
            let format = shell::run(shell::cargo().args(["fmt", selection, "--check"]));
            failed.extend(format.err().map(|error| format!("{error:#} (run `cargo fmt {selection}` to fix)")));
        }
        failed.extend(clippy::run(options.full)?);
    }
    if !failed.is_empty() {
        bail!("{}", failed.join("\n  and "));
    }
    println!("lint: clean");
    Ok(())
}

fn run_repository_lints() -> Result<Vec<Finding>> {
    let metadata = workspace::metadata()?;
    let paths = workspace::files("rs")?;
    let sources: Vec<Source> = paths.iter().map(|path| Source::read(path)).collect::<Result<_>>()?;

    let mut findings = Vec::new();
    findings.extend(sources.iter().flat_map(forbidden::check));
    findings.extend(sources.iter().flat_map(hidden::check));
    findings.extend(sources.iter().flat_map(logs::check));
    findings.extend(backends::check(&metadata.packages)?);
    findings.extend(dependencies::check_directions(&metadata.packages));
    findings.extend(metadata.packages.iter().flat_map(dependencies::check_features));
    let lockfile = workspace::root().join("Cargo.lock");
    findings.extend(dependencies::check_tree(&lockfile, &dependencies::tree()?));
    let pages = workspace::files("md")?;
    findings.extend(links::check(&pages)?);
    findings.extend(code_blocks::check(&pages, &sources)?);
    findings.extend(rustdoc::check(&metadata.packages, &sources)?);
    findings.extend(sources.iter().filter_map(length::check));
    findings.extend(crate::mutants::list::read()?.iter().filter_map(mutants::check));
    findings.sort();
    Ok(findings)
}
