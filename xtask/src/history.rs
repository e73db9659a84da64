//! Checks out earlier commits of the repository.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::{shell, workspace};

fn git() -> Command {
    let mut git = Command::new("git");
    git.current_dir(workspace::root());
    git
}

/// Returns the short hash of a commit, branch or tag.
pub(crate) fn resolve(revision: &str) -> Result<String> {
    let commit = format!("{revision}^{{commit}}");
    let hash = shell::output(git().args(["rev-parse", "--verify", "--quiet", "--short", "--end-of-options", &commit]));
    Ok(hash.with_context(|| format!("this repository has no commit {revision}"))?.trim().to_owned())
}

/// Writes the files of a commit to `source`. Uses a temporary git index in `directory`, so that the repository's own
/// work tree and index don't change.
pub(crate) fn check_out(commit: &str, directory: &Path, source: &Path) -> Result<()> {
    fs::create_dir_all(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let index = directory.join("index");
    let prefix = format!("--prefix={}/", source.display());
    shell::run(git().env("GIT_INDEX_FILE", &index).args(["read-tree", commit]))?;
    shell::run(git().env("GIT_INDEX_FILE", &index).args(["checkout-index", "--all", &prefix]))?;
    fs::remove_file(&index).context("cannot remove the temporary git index")
}
