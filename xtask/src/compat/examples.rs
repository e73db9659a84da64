//! Runs the last release's examples on the current crates, as a user would who has taken the changelog's steps.
//!
//! The examples come with their own tests, which also compile and run the code in that release's guide.

use std::fs;
#[cfg(unix)]
use std::os::unix::fs::symlink;
#[cfg(windows)]
use std::os::windows::fs::symlink_dir as symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::{Features, release};
use crate::test::selection;
use crate::{clients, guide, shell, workspace};

/// The edits that the changelog asks for, as a patch to the release's files.
const UPGRADE_STEPS: &str = "testing/compat/upgrading.patch";

pub(super) fn run(target: &Path, features: Features, install: bool) -> Result<()> {
    guide::prepare_servers(install)?;
    // The guide's shell blocks call it.
    shell::run(&mut selection::complete_command_build()?)?;

    let mut tests = shell::cargo();
    tests.args(["test", "--quiet", "--package=examples", "--test=programs", "--test=guide"]);
    if features == Features::Shared {
        tests.arg(selection::SHARED_FEATURES);
    }
    tests.arg("--manifest-path").arg(workspace_with_old_examples(target)?).args(selection::FOUR_THREADS);
    shell::run(tests.env("CARGO_TARGET_DIR", target))
}

/// Makes a twin of the workspace that has the release's examples in place of its own, and returns its manifest.
///
/// Cargo knows a member by its path below the root. So the twin, which links to the crates, reuses their builds.
fn workspace_with_old_examples(target: &Path) -> Result<PathBuf> {
    let twin = release::directory(target).join("workspace");
    let context = || format!("cannot set up {}", twin.display());
    release::remove(&twin)?;
    fs::create_dir_all(&twin).with_context(context)?;
    for directory in ["benches", "crates", "testing", "xtask"] {
        symlink(workspace::root().join(directory), twin.join(directory)).with_context(context)?;
    }
    for file in ["Cargo.toml", "Cargo.lock"] {
        fs::copy(workspace::root().join(file), twin.join(file)).with_context(context)?;
    }

    // Under the path `examples`, cargo would take the build of the current examples for theirs.
    fs::rename(upgraded_release(target)?, twin.join("release")).with_context(context)?;
    // Otherwise the examples would belong to the release's workspace.
    fs::remove_file(twin.join("release/Cargo.toml")).with_context(context)?;
    let manifest = twin.join("Cargo.toml");
    edit_manifest(&manifest, |manifest| {
        let members = manifest.get_mut("workspace")?.get_mut("members")?.as_array_mut()?;
        *members.iter_mut().find(|member| member.as_str() == Some("examples"))? = "release/examples".into();
        Some(())
    })?;
    Ok(manifest)
}

pub(super) fn run_clients(target: &Path, install: bool) -> Result<()> {
    let source = upgraded_release(target)?;
    // The projects use the release's test kit, which inherits from this manifest.
    edit_manifest(&source.join("Cargo.toml"), |manifest| {
        use_current_crates(manifest.get_mut("workspace")?.get_mut("dependencies")?.as_table_mut()?);
        Some(())
    })?;
    let projects = source.join("examples/clients");
    for project in clients::projects_in(&projects)? {
        edit_manifest(&project.join("Cargo.toml"), |manifest| {
            for kind in ["dependencies", "dev-dependencies"] {
                if let Some(Value::Table(dependencies)) = manifest.get_mut(kind) {
                    use_current_crates(dependencies);
                }
            }
            Some(())
        })?;
    }
    clients::run_released(&projects, install)
}

/// Checks the release out, applies the steps of the upgrade, and returns its root.
fn upgraded_release(target: &Path) -> Result<PathBuf> {
    let source = release::check_out(target)?;

    let mut patch = Command::new("git");
    patch.current_dir(&source).args(["apply", "--allow-empty"]).arg(workspace::root().join(UPGRADE_STEPS));
    // Inside a repository, git would take the paths from that repository's root, and skip them all.
    shell::run(patch.env("GIT_CEILING_DIRECTORIES", release::directory(target)))?;
    Ok(source)
}

/// Replaces each dependency on a published crate of the release with one on the current crate.
fn use_current_crates(dependencies: &mut Table) {
    for dependency in dependencies.iter_mut().filter_map(|(_, dependency)| dependency.as_table_mut()) {
        let path = dependency.get("path").and_then(Value::as_str).unwrap_or_default().trim_start_matches("../");
        if path.starts_with("crates/") {
            let current = current_path(path);
            dependency.insert("path".to_owned(), current);
            dependency.remove("version");
        }
    }
}

fn current_path(path: &str) -> Value {
    workspace::root().join(path).display().to_string().into()
}

/// `edit` returns `None` if the manifest lacks a table that it needs.
fn edit_manifest(path: &Path, edit: impl FnOnce(&mut Table) -> Option<()>) -> Result<()> {
    let context = || format!("cannot adapt {}", path.display());
    let mut manifest: Table = fs::read_to_string(path).with_context(context)?.parse().with_context(context)?;
    edit(&mut manifest).with_context(context)?;
    fs::write(path, manifest.to_string()).with_context(context)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_published_crates_are_replaced() {
        let mut dependencies = toml::toml! {
            pilotman = { path = "crates/pilotman", version = "=0.2.0", default-features = false }
            pilotman-sqlx = { path = "../../../crates/pilotman-sqlx" }
            pilotman-testkit = { path = "testing/testkit" }
            tokio = { version = "1" }
        };
        use_current_crates(&mut dependencies);
        let (pilotman, sqlx) = (current_path("crates/pilotman"), current_path("crates/pilotman-sqlx"));
        let expected = toml::toml! {
            pilotman = { path = pilotman, default-features = false }
            pilotman-sqlx = { path = sqlx }
            pilotman-testkit = { path = "testing/testkit" }
            tokio = { version = "1" }
        };
        assert_eq!(dependencies, expected);
    }
}
