//! Locates the workspace, its packages and its files.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::shell;

/// The root of the workspace.
pub(crate) fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the xtask package should be inside the workspace")
}

/// The fields of `cargo metadata` that the tasks use.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    /// The members of the workspace.
    pub(crate) packages: Vec<Package>,
    /// Cargo's build directory.
    pub(crate) target_directory: PathBuf,
}

/// A member of the workspace.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
    pub(crate) targets: Vec<Target>,
    pub(crate) features: BTreeMap<String, Vec<String>>,
    /// The registries that the package may be published to. An empty list means none, and `None` means any.
    pub(crate) publish: Option<Vec<String>>,
}

/// A dependency that a package declares.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    pub(crate) rename: Option<String>,
    /// `dev`, `build`, or `None` for a normal dependency.
    pub(crate) kind: Option<String>,
}

impl Dependency {
    /// The name that the manifest uses for it.
    pub(crate) fn key(&self) -> &str {
        self.rename.as_ref().unwrap_or(&self.name)
    }
}

/// A build target, such as a library, binary or test.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Target {
    pub(crate) kind: Vec<String>,
    pub(crate) src_path: PathBuf,
}

impl Package {
    /// The directory of the package.
    pub(crate) fn directory(&self) -> &Path {
        self.manifest_path.parent().unwrap_or_else(|| root())
    }

    /// Returns whether the package is published.
    pub(crate) fn is_published(&self) -> bool {
        self.publish.as_ref().is_none_or(|registries| !registries.is_empty())
    }

    /// Returns the dependencies of one kind. `None` selects normal dependencies.
    pub(crate) fn dependency_names(&self, kind: Option<&str>) -> impl Iterator<Item = &str> {
        self.dependencies.iter().filter(move |d| d.kind.as_deref() == kind).map(|d| d.name.as_str())
    }
}

/// Runs `cargo metadata`.
///
/// # Errors
///
/// Fails if cargo fails.
pub(crate) fn metadata() -> Result<Metadata> {
    let json = shell::output(shell::cargo().args(["metadata", "--no-deps", "--format-version", "1"]))?;
    serde_json::from_str(&json).context("cannot parse the output of cargo metadata")
}

/// Returns the sorted paths of all files that end with `extension`, excluding build output and `.git`.
///
/// # Errors
///
/// Fails if a directory can't be read.
pub(crate) fn files(extension: &str) -> Result<Vec<PathBuf>> {
    files_in(root(), extension)
}

/// Like [`files`], below one directory.
pub(crate) fn files_in(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    collect(directory, extension, &mut found)?;
    found.sort();
    Ok(found)
}

fn collect(directory: &Path, extension: &str, found: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let entry = entry?;
        let (path, name) = (entry.path(), entry.file_name());
        if entry.file_type()?.is_dir() {
            // A build directory need not be named `target`, but cargo puts a `CACHEDIR.TAG` file in each one.
            if ![".git", "node_modules", "target"].iter().any(|other| name == *other)
                && !path.join("CACHEDIR.TAG").exists()
            {
                collect(&path, extension, found)?;
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            found.push(path);
        }
    }
    Ok(())
}

/// Formats a path for messages: relative to the root, with forward slashes.
pub(crate) fn display(path: &Path) -> String {
    path.strip_prefix(root()).unwrap_or(path).to_string_lossy().replace('\\', "/")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_files_of_the_repository_are_found() {
        let files: Vec<String> = files("rs").unwrap().iter().map(|path| display(path)).collect();
        assert!(files.contains(&"xtask/src/workspace.rs".to_owned()), "{files:?}");
        assert!(files.iter().all(|path| !path.starts_with("target/")), "{files:?}");
    }

    #[test]
    fn metadata_includes_this_package() {
        let metadata = metadata().unwrap();
        let this = metadata.packages.iter().find(|package| package.name == "xtask").unwrap();
        assert_eq!(this.directory(), root().join("xtask"));
        assert!(this.dependency_names(None).any(|name| name == "syn"));
        let store = metadata.packages.iter().find(|package| package.name == "pilotman-store").unwrap();
        assert!(store.dependency_names(Some("dev")).any(|name| name == "pilotman-conformance"));
    }
}
