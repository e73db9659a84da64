//! The search path for programs that `cargo xtask test --install` puts in the build directory.

use std::path::PathBuf;

use anyhow::Result;
use pilotman_testkit::servers;

use crate::workspace;

/// Returns cargo's target directory, which is also where npm and conda-forge packages are installed.
///
/// # Errors
///
/// Fails if `cargo metadata` fails.
pub(super) fn target_directory() -> Result<PathBuf> {
    Ok(workspace::metadata()?.target_directory.clone())
}

/// Returns the directories to search before `PATH`.
///
/// # Errors
///
/// Fails if `cargo metadata` fails.
pub(crate) fn search_path() -> Result<Vec<PathBuf>> {
    Ok(servers::installed_in(&workspace::metadata()?.target_directory))
}
