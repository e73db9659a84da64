//! Builds the guide in `docs` as an HTML book, with mdBook.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result, bail};
use pilotman_testkit::{Package, Program, needs};

use super::site;
use crate::test::{install, programs};
use crate::{shell, workspace};

const MDBOOK: Program =
    Program { command: "mdbook-0.5/bin/mdbook", package: Package::Conda("mdbook=0.5"), also_in: &[] };

/// Builds the book in `target/book` and checks its links. If mdBook is not installed, warns and succeeds.
pub(super) fn build(should_install: bool) -> Result<()> {
    let search = programs::search_path()?;
    if should_install
        && needs::find(&MDBOOK, &search).is_none()
        && let Err(error) = install::install(&BTreeSet::from([MDBOOK.package]))
    {
        eprintln!("warning: {error:#}");
    }
    let Some(mdbook) = needs::find(&MDBOOK, &search) else {
        eprintln!("warning: skipping the book because mdBook is not installed; run `cargo xtask guide --install`");
        return Ok(());
    };
    let book = workspace::metadata()?.target_directory.join("book");
    shell::run(Command::new(mdbook).arg("build").arg(workspace::root().join("docs")).arg("--dest-dir").arg(&book))?;
    let broken = site::broken_links(&book).context("cannot check the links of the book")?;
    if !broken.is_empty() {
        bail!("the book has broken links:\n  {}", broken.join("\n  "));
    }
    println!("the book is in {}", book.join("index.html").display());
    Ok(())
}
