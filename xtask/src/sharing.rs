//! Tests that the tasks reuse each other's builds. They read cargo's plans, and compile nothing.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;

use serde::Deserialize;
use serde_json::Value;

use crate::compat::{self, Features};
use crate::test::selection;
use crate::{docs, guide, lint, shell, workspace};

#[derive(Deserialize)]
struct Plan {
    units: Vec<Unit>,
}

/// One call of the compiler, or of a build script.
#[derive(Deserialize)]
struct Unit {
    pkg_id: String,
    target: Value,
    mode: String,
    profile: BTreeMap<String, Value>,
    features: Vec<String>,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    index: usize,
}

impl Plan {
    /// Hashes everything that makes cargo build a unit again.
    fn fingerprint(&self, index: usize, known: &mut BTreeMap<usize, u64>) -> u64 {
        if let Some(fingerprint) = known.get(&index) {
            return *fingerprint;
        }
        let unit = &self.units[index];
        let mut dependencies = BTreeSet::new();
        for dependency in &unit.dependencies {
            dependencies.insert(self.fingerprint(dependency.index, known));
        }
        // The profiles `dev` and `test` differ only in their names.
        let profile: Vec<_> = unit.profile.iter().filter(|(key, _)| *key != "name").collect();
        let mut hasher = DefaultHasher::new();
        (&unit.pkg_id, &unit.target, &unit.mode, profile, &unit.features, dependencies).hash(&mut hasher);
        known.insert(index, hasher.finish());
        hasher.finish()
    }
}

/// The fingerprints of each package's units.
type Builds = BTreeMap<String, BTreeSet<u64>>;

fn builds(cargo: &mut Command) -> Builds {
    cargo.args(["-Zunstable-options", "--unit-graph"]).env("RUSTC_BOOTSTRAP", "1");
    let plan: Plan = serde_json::from_str(&shell::output(cargo).unwrap()).unwrap();
    let mut known = BTreeMap::new();
    let mut builds = Builds::new();
    for (index, unit) in plan.units.iter().enumerate() {
        builds.entry(unit.pkg_id.clone()).or_default().insert(plan.fingerprint(index, &mut known));
    }
    builds
}

fn builds_of_the_tests() -> Builds {
    builds(shell::cargo().args(["test", "--tests"]).args(selection::quick_tier().unwrap()))
}

/// Returns the packages of an `earlier` command that `cargo` would build again.
fn repeated(earlier: &Builds, cargo: &mut Command) -> Vec<String> {
    let mut later = builds(cargo);
    later.retain(|package, units| earlier.get(package).is_some_and(|built| !units.is_subset(built)));
    later.into_keys().collect()
}

fn repeated_dependencies(earlier: &Builds, cargo: &mut Command) -> Vec<String> {
    repeated(earlier, cargo).into_iter().filter(|package| !package.starts_with("path+")).collect()
}

fn assert_reuses_dependencies(earlier: &Builds, cargo: &mut Command) {
    let repeated = repeated_dependencies(earlier, cargo);
    assert!(repeated.is_empty(), "`{}` builds {repeated:#?} again; extend testing/features", shell::line(cargo));
}

#[test]
fn command_for_the_scripts_and_the_guide_is_that_of_the_tests() {
    assert_eq!(repeated(&builds_of_the_tests(), &mut selection::default_command_build().unwrap()), [""; 0]);
}

#[test]
fn guide_and_tables_reuse_the_dependencies_of_the_tests() {
    let tests = builds_of_the_tests();
    assert_reuses_dependencies(&tests, &mut guide::example_tests());
    assert_reuses_dependencies(&tests, &mut guide::doctests().unwrap());
    assert_reuses_dependencies(&tests, &mut selection::complete_command_build().unwrap());
}

#[test]
fn compatibility_programs_reuse_the_dependencies_of_the_tests_unless_isolated() {
    let tests = builds_of_the_tests();
    let directory = workspace::root().join("testing/compat");
    let target = workspace::metadata().unwrap().target_directory;
    for mut cargo in compat::prepare_programs(&directory, &target, Features::Shared).unwrap() {
        assert_reuses_dependencies(&tests, &mut cargo);
    }
    let mut isolated = compat::prepare_programs(&directory, &target, Features::Isolated).unwrap();
    assert_ne!(repeated_dependencies(&tests, &mut isolated[0]), [""; 0]);
}

#[test]
fn rustdoc_reuses_the_dependencies_of_clippy() {
    let clippy = builds(shell::cargo().arg("check").args(lint::clippy::ALL_FEATURES));
    assert_reuses_dependencies(&clippy, &mut docs::rustdoc());
}
