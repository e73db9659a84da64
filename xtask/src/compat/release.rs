//! The released versions, and their sources in the repository's history.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use clap::ValueEnum;

use crate::history;

/// A version that has users.
pub(super) struct Release {
    pub(super) version: &'static str,
    commit: &'static str,
    /// The features that add the backends which its command lacks by default.
    pub(super) features: &'static str,
    /// Items that a later release changed, so that no version can match both. Only the later one is compared.
    pub(super) superseded: &'static [&'static str],
}

pub(super) const RELEASES: [Release; 11] = [
    // 0.1.1 inserted a variant, which changed the results of `kind as u8`.
    Release { version: "0.1.0", commit: "83581d7", features: "oracle", superseded: &["ErrorKind"] },
    Release { version: "0.1.1", commit: "3e254158", features: "oracle", superseded: &[] },
    Release { version: "0.1.2", commit: "94c24fb5", features: "oracle", superseded: &[] },
    Release { version: "0.1.3", commit: "7fe7e6a5", features: "oracle", superseded: &[] },
    Release { version: "0.1.4", commit: "d62581a7", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.5", commit: "fb237d60", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.6", commit: "0b1056d9", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.7", commit: "9610a019", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.8", commit: "8816346b", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.9", commit: "0e333c47", features: "mongodb,oracle", superseded: &[] },
    Release { version: "0.1.10", commit: "5d916f9b", features: "mongodb,oracle", superseded: &[] },
];

/// A choice among the [`RELEASES`].
#[derive(Clone, Copy, ValueEnum)]
pub(super) enum Releases {
    FirstAndLast,
    Middle,
    All,
}

impl Releases {
    pub(super) fn list(self) -> Vec<&'static Release> {
        let [first, middle @ .., last] = &RELEASES;
        match self {
            Self::FirstAndLast => vec![first, last],
            Self::Middle => middle.iter().collect(),
            Self::All => RELEASES.iter().collect(),
        }
    }
}

impl Release {
    /// Checks the release out below `directory`, calls `build` with the path of its manifest, and removes the files.
    ///
    /// Releases that share a build directory need a new checkout for each build. Their packages have the same names
    /// and version, so cargo tells them apart only by the modification times of their files.
    pub(super) fn with_source(&self, directory: &Path, build: impl FnOnce(&Path) -> Result<()>) -> Result<()> {
        let source = directory.join(format!("source-{}", self.version));
        remove(&source)?;
        history::check_out(self.commit, directory, &source).with_context(|| {
            format!("cannot check out {}; if this is a shallow clone, run `git fetch --unshallow`", self.commit)
        })?;
        build(&source.join("Cargo.toml"))?;
        remove(&source)
    }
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
    fn contributing_lists_every_release() {
        let page = fs::read_to_string(workspace::root().join("CONTRIBUTING.md")).unwrap();
        for Release { version, commit, .. } in RELEASES {
            assert!(page.contains(&format!("| {version} | {commit} |")), "{version}");
        }
    }
}
