//! Runs the last release's examples on the current crates, as a user would who has followed *Upgrading*.
//!
//! The examples come with their own tests, which also compile and run the code in that release's guide.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use toml::{Table, Value};

use super::{Features, release};
use crate::test::selection;
use crate::{clients, guide, shell, workspace};

/// The edits that *Upgrading* asks for, as a patch to the release's files.
const UPGRADE_STEPS: &str = "testing/compat/upgrading.patch";

pub(super) fn run(target: &Path, features: Features, install: bool) -> Result<()> {
    guide::prepare_servers(install)?;
    // The guide's shell blocks call it.
    shell::run(&mut selection::complete_command_build()?)?;

    let source = upgraded_release(target)?;
    if features == Features::Shared {
        edit_manifest(&source.join("examples/Cargo.toml"), add_shared_features)?;
    }
    let mut tests = shell::cargo();
    tests.current_dir(&source).env("CARGO_TARGET_DIR", target);
    shell::run(tests.args(["test", "--quiet", "--package=examples", "--test=programs", "--test=guide"]))
}

pub(super) fn run_clients(target: &Path, install: bool) -> Result<()> {
    let projects = upgraded_release(target)?.join("examples/clients");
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

    edit_manifest(&source.join("Cargo.toml"), |manifest| {
        // The profiles name packages that are no longer members.
        manifest.remove("profile");
        let workspace = manifest.get_mut("workspace")?.as_table_mut()?;
        workspace.remove("default-members");
        workspace.insert("members".to_owned(), vec!["examples"].into());
        use_current_crates(workspace.get_mut("dependencies")?.as_table_mut()?);
        Some(())
    })?;
    // With the current versions of other crates, their builds are reused.
    fs::copy(workspace::root().join("Cargo.lock"), source.join("Cargo.lock")).context("cannot copy Cargo.lock")?;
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

fn add_shared_features(manifest: &mut Table) -> Option<()> {
    let dependency = Table::from_iter([("path".to_owned(), current_path("testing/features"))]);
    manifest.get_mut("dev-dependencies")?.as_table_mut()?.insert("pilotman-features".to_owned(), dependency.into());
    Some(())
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
            pilotman = { path = "crates/pilotman", version = "=0.1.11", default-features = false }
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
