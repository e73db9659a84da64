//! Compares the API of each published library with that of each release, using `cargo semver-checks`.
//!
//! On its own, the tool builds all dependencies again for each crate and version. So this module builds rustdoc's JSON
//! for all crates of a version at once, and passes the files to the tool.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::release::{self, Release};
use crate::shell;
use crate::workspace::{self, Metadata};

const TOOL: &str = "cargo-semver-checks";
/// The version to install. It must be able to read the JSON of the current Rust.
const TOOL_VERSION: &str = "0.51.0";
/// The flags with which the tool itself calls rustdoc.
const RUSTDOC_FLAGS: &str =
    "-Z unstable-options --document-private-items --document-hidden-items --output-format=json --cap-lints=allow";

/// Checks every library of these releases, and reports all that are broken.
pub(super) fn run(releases: &[&Release], target: &Path) -> Result<()> {
    let tool = tool(target)?;
    let directory = target.join("released");
    let current = directory.join("api");
    document(&workspace::root().join("Cargo.toml"), target, &current)?;
    // The format of the JSON changes with Rust.
    let rustdoc = shell::output(Command::new("rustdoc").arg("--version"))?;
    let rust = rustdoc.split(' ').nth(1).context("rustdoc printed no version")?;

    let mut broken = Vec::new();
    for release in releases {
        let released = directory.join(format!("api-{}-rust-{rust}", release.version));
        if !released.exists() {
            release.with_source(&directory, |manifest| document(manifest, target, &released))?;
        }
        for entry in fs::read_dir(&released).with_context(|| format!("cannot read {}", released.display()))? {
            let file = entry?.file_name();
            let (mut old, new) = (read(&released.join(&file))?, read(&current.join(&file))?);
            let roots = (old["root"].clone(), new["root"].clone());
            hide_moved_items(&mut old, &roots.0, &new, &roots.1);
            let mut kept = members(&old, &roots.0);
            kept.retain(|member| name(&old, member).is_none_or(|name| !release.superseded.contains(&name)));
            set_members(&mut old, &roots.0, kept);
            let baseline = directory.join("baseline.json");
            fs::write(&baseline, old.to_string()).with_context(|| format!("cannot write {}", baseline.display()))?;

            let mut check = Command::new(&tool);
            // Dependents ask for `0.1`, so every release may add to the API and none may break it.
            check.args(["semver-checks", "--release-type", "minor", "--baseline-rustdoc"]).arg(&baseline);
            if let Err(error) = shell::run(check.arg("--current-rustdoc").arg(current.join(&file))) {
                eprintln!("{error:#}");
                broken.push(format!("{} of {}", file.to_string_lossy().trim_end_matches(".json"), release.version));
            }
        }
    }
    ensure!(broken.is_empty(), "{TOOL} failed for {}", broken.join(", "));
    Ok(())
}

/// Finds the tool on the search path, or else installs it in the build directory.
fn tool(target: &Path) -> Result<PathBuf> {
    if Command::new(TOOL).arg("--version").output().is_ok() {
        return Ok(TOOL.into());
    }
    let root = target.join("tools");
    // This does nothing if that version is installed. Optimising would take longer than all the checks.
    let mut install = shell::cargo();
    install.args(["install", TOOL, "--version", TOOL_VERSION, "--locked", "--debug", "--root"]).arg(&root);
    // The tool's manifest optimises its dependencies even with `--debug`.
    install.args(["--config", r#"profile.dev.package."*".opt-level=0"#, "--config", "profile.dev.debug=false"]);
    shell::run(&mut install)?;
    Ok(root.join("bin").join(TOOL))
}

/// Fills the directory `output` with the JSON of a workspace's published libraries, with all their features.
fn document(manifest: &Path, target: &Path, output: &Path) -> Result<()> {
    let mut cargo = shell::cargo();
    cargo.args(["metadata", "--no-deps", "--format-version", "1", "--manifest-path"]).arg(manifest);
    let metadata: Metadata = serde_json::from_str(&shell::output(&mut cargo)?)?;
    let mut libraries = metadata.packages;
    libraries.retain(|package| package.is_published() && package.targets.iter().any(|target| target.kind == ["lib"]));

    let mut cargo = shell::cargo();
    cargo.args(["doc", "--quiet", "--locked", "--lib", "--no-deps", "--all-features", "--manifest-path"]).arg(manifest);
    cargo.args(libraries.iter().flat_map(|package| ["--package", &package.name])).arg("--target-dir").arg(target);
    // Only a program selects this version, and none is built here.
    cargo.env("K8S_OPENAPI_ENABLED_VERSION", "1.33");
    cargo.env("RUSTDOC", workspace::root().join("xtask/src/compat/rustdoc")).env("RUSTDOCFLAGS", RUSTDOC_FLAGS);
    shell::run(&mut cargo)?;

    release::remove(output)?;
    fs::create_dir_all(output).with_context(|| format!("cannot create {}", output.display()))?;
    for package in libraries {
        let file = format!("{}.json", package.name.replace('-', "_"));
        fs::rename(target.join("doc").join(&file), output.join(&file))
            .with_context(|| format!("rustdoc wrote no {file}"))?;
    }
    Ok(())
}

fn read(path: &Path) -> Result<Value> {
    let json = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&json).with_context(|| format!("cannot parse {}", path.display()))
}

/// Removes from the old module each name that the new one re-exports from another crate.
///
/// The tool can't look into other crates, and would report these names as missing. The programs in `testing/compat`
/// check their signatures.
fn hide_moved_items(old: &mut Value, old_module: &Value, new: &Value, new_module: &Value) {
    let new_members = members(new, new_module);
    let mut kept = Vec::new();
    for old_member in members(old, old_module) {
        let same_name = new_members.iter().filter(|member| name(new, member) == name(old, &old_member));
        let same_name: Vec<&Value> = same_name.collect();
        let is_moved = same_name.iter().any(|member| {
            let member = item(new, member);
            let import = &member["inner"]["use"];
            member["visibility"] == "public" && import.is_object() && item(new, &import["id"]).is_null()
        });
        if !is_moved {
            if item(old, &old_member)["inner"]["module"].is_object() {
                for member in same_name {
                    hide_moved_items(old, &old_member, new, member);
                }
            }
            kept.push(old_member);
        }
    }
    set_members(old, old_module, kept);
}

/// Returns the item with this id, or null if it belongs to another crate.
fn item<'a>(api: &'a Value, id: &Value) -> &'a Value {
    &api["index"][id.to_string()]
}

fn members(api: &Value, module: &Value) -> Vec<Value> {
    item(api, module)["inner"]["module"]["items"].as_array().cloned().unwrap_or_default()
}

fn set_members(api: &mut Value, module: &Value, members: Vec<Value>) {
    api["index"][module.to_string()]["inner"]["module"]["items"] = members.into();
}

fn name<'a>(api: &'a Value, id: &Value) -> Option<&'a str> {
    let item = item(api, id);
    item["name"].as_str().or(item["inner"]["use"]["name"].as_str())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_items_that_moved_to_another_crate_are_hidden() {
        let module = |name: &str, items: &[u32]| json!({"name": name, "inner": {"module": {"items": items}}});
        let defined = |name: &str| json!({"name": name, "inner": {"struct": {}}});
        let import = |visibility: &str, name: &str, id: u32| json!({"name": null, "visibility": visibility, "inner": {"use": {"name": name, "id": id}}});
        let mut old = json!({"index": {
            "0": module("root", &[1, 2, 3, 4, 5]), "1": defined("Moved"), "2": defined("Removed"),
            "3": defined("Local"), "4": defined("Private"), "5": module("inner", &[6]), "6": defined("Moved"),
        }});
        let new = json!({"index": {
            "0": module("root", &[1, 2, 3, 4]), "1": import("public", "Moved", 90), "2": import("public", "Local", 9),
            "3": import("crate", "Private", 91), "4": module("inner", &[1]), "9": defined("Local"),
        }});
        hide_moved_items(&mut old, &json!(0), &new, &json!(0));
        assert_eq!(members(&old, &json!(0)), [2, 3, 4, 5]);
        assert!(members(&old, &json!(5)).is_empty());
    }
}
