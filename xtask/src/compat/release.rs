//! The last release, and its source in the repository's history.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::history;

pub(super) const VERSION: &str = "0.2.0";
const COMMIT: &str = "7175ba7d";

/// Returns the directory for everything that is built from a release.
pub(super) fn directory(target: &Path) -> PathBuf {
    target.join("released")
}

/// Checks the release out anew, and returns its root.
pub(super) fn check_out(target: &Path) -> Result<PathBuf> {
    let directory = directory(target);
    let source = directory.join("source");
    remove(&source)?;
    history::check_out(COMMIT, &directory, &source).with_context(|| {
        format!("cannot check out {COMMIT}; if this is a shallow clone, run `git fetch --unshallow`")
    })?;
    Ok(source)
}

/// Removes a directory, if it exists.
pub(super) fn remove(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workspace;

    #[test]
    fn contributing_and_the_test_of_the_package_name_the_same_release() {
        let read = |file| fs::read_to_string(workspace::root().join(file)).unwrap();
        assert!(read("CONTRIBUTING.md").contains(&format!("The last release is {VERSION}, at commit {COMMIT}.")));
        assert!(read(".ci/release").contains(&format!("build_old_package {VERSION} {COMMIT}")));
    }
}
