//! Tests that the tasks reuse each other's builds. They read cargo's plans, and compile nothing.
//!
//! Cargo builds a crate again whenever its features differ. To avoid that, each task also builds `testing/features`,
//! which turns on the features that any of them needs. xtask's manifest turns on the same features for its own
//! dependencies. If a change breaks this, these tests name the crates that would be built twice.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::sync::LazyLock;

use serde::Deserialize;
use serde_json::Value;

use crate::test::{Options, build, selection};
use crate::{docs, guide, lint, shell, sweep};

/// What a call of cargo would build.
#[derive(Deserialize)]
pub(crate) struct Plan {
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

impl Unit {
    fn name(&self) -> &str {
        self.target["name"].as_str().unwrap()
    }

    /// Returns the folder of one of our packages, or the name and version of another.
    fn package(&self) -> &str {
        let (source, name) = self.pkg_id.rsplit_once('#').unwrap();
        if source.starts_with("path+") { source.rsplit('/').next().unwrap() } else { name }
    }
}

impl Plan {
    pub(crate) fn of(cargo: &mut Command) -> Self {
        cargo.args(["-Zunstable-options", "--unit-graph"]).env("RUSTC_BOOTSTRAP", "1");
        serde_json::from_str(&shell::output(cargo).unwrap()).unwrap()
    }

    pub(crate) fn test_programs(&self) -> impl Iterator<Item = String> {
        let tests = self.units.iter().filter(|unit| unit.mode == "test");
        tests.map(|unit| build::program_name(unit.package(), unit.name()))
    }

    pub(crate) fn targets(&self) -> impl Iterator<Item = String> {
        self.units.iter().map(|unit| unit.name().to_owned())
    }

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

/// The packages whose features choose backends. Each other choice has to build them again.
const CHOOSING_BACKENDS: [&str; 3] = ["pilotman", "pilotman-cli", "pilotman-oracle"];

/// An imagined build directory: the fingerprints that it has for each package, target and mode.
#[derive(Clone, Default)]
struct Built(BTreeMap<[String; 3], BTreeSet<u64>>);

impl Built {
    fn by_the_tests() -> Self {
        // Each plan takes a second.
        static BUILT: LazyLock<Built> = LazyLock::new(Built::plan_the_tests);
        BUILT.clone()
    }

    fn plan_the_tests() -> Self {
        // One call has each dependency that is built both for a macro and for a program.
        let mut built = Self::default();
        built.add(shell::cargo().args(["test", "--tests"]).args(selection::published_packages().unwrap()));
        for arguments in selection::builds(&Options { all_backends: true, ..Options::default() }).unwrap() {
            built.assert_reused_by(shell::cargo().arg("test").args(arguments), &[]);
        }
        built
    }

    /// Adds what `cargo` would build, and returns the packages that it would build again.
    fn add(&mut self, cargo: &mut Command) -> BTreeSet<String> {
        let plan = Plan::of(cargo);
        let before = self.0.clone();
        let mut known = BTreeMap::new();
        let mut repeated = BTreeSet::new();
        for (index, unit) in plan.units.iter().enumerate() {
            let key = [unit.package(), unit.name(), &unit.mode].map(str::to_owned);
            let fingerprint = plan.fingerprint(index, &mut known);
            if before.get(&key).is_some_and(|built| !built.contains(&fingerprint)) {
                repeated.insert(unit.package().to_owned());
            }
            self.0.entry(key).or_default().insert(fingerprint);
        }
        repeated
    }

    #[track_caller]
    fn assert_reused_by(&mut self, cargo: &mut Command, exceptions: &[&str]) {
        let mut repeated = self.add(cargo);
        repeated.retain(|package| !exceptions.contains(&&**package));
        assert!(repeated.is_empty(), "`{}` builds {repeated:?} again; see testing/features", shell::line(cargo));
    }
}

#[test]
fn xtask_has_the_dependencies_of_the_tests() {
    // Cargo's alias sets neither variable.
    let mut cargo = shell::cargo();
    cargo.env_remove("CARGO_INCREMENTAL").env_remove("CARGO_PROFILE_DEV_CODEGEN_UNITS");
    Built::by_the_tests().assert_reused_by(cargo.args(["build", "--package=xtask"]), &[]);
}

#[test]
fn default_run_and_that_of_a_backend_share_the_build_of_all_backends() {
    let mut built = Built::by_the_tests();
    for options in [Options::default(), Options { backend: vec!["mysql".to_owned()], ..Options::default() }] {
        let exceptions: &[&str] = if options.backend.is_empty() { &CHOOSING_BACKENDS } else { &[] };
        for arguments in selection::builds(&options).unwrap() {
            built.assert_reused_by(shell::cargo().arg("test").args(arguments), exceptions);
        }
    }
}

#[test]
fn steps_before_a_release_reuse_the_build_of_its_tests() {
    let builds = selection::builds(&Options { full: true, ..Options::default() }).unwrap();
    let mut built = Built::default();
    built.add(shell::cargo().arg("test").args(&builds[0]));
    built.assert_reused_by(shell::cargo().args(["test", "--tests"]).args(selection::EVERYTHING), &[]);
}

#[test]
fn guide_tables_stored_data_and_sweep_reuse_the_libraries_of_the_tests() {
    let mut built = Built::by_the_tests();
    built.assert_reused_by(&mut selection::default_command_build().unwrap(), &[]);
    built.assert_reused_by(&mut guide::doctests().unwrap(), &[]);
    built.assert_reused_by(&mut guide::example_tests(), &["pilotman"]);
    built.assert_reused_by(&mut selection::complete_command_build().unwrap(), &CHOOSING_BACKENDS);
    built.assert_reused_by(&mut selection::complete_command_test("stored").unwrap(), &[]);
    built.assert_reused_by(&mut sweep::build(&sweep::Options::default()).unwrap(), &[]);
}

#[test]
fn rustdoc_reuses_the_dependencies_of_clippy() {
    let mut built = Built::default();
    built.add(shell::cargo().arg("check").args(lint::clippy::ALL_FEATURES));
    built.assert_reused_by(&mut docs::rustdoc(), &[]);
}
