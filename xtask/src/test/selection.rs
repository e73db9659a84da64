//! Selects the backends, packages and tests of a run.
//!
//! The default run leaves out whole backends, and some variants of the tests that it keeps.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result};
use pilotman_testkit::BackendNeeds;
use pilotman_testkit::needs::{self, BACKENDS};

use super::Options;
use crate::{shell, simulate, workspace};

/// The backends, features and crates that are left to `--all-backends`.
pub(super) const REST: [&str; 11] =
    ["azure", "etcd", "kubernetes", "mongodb", "mssql", "mysql", "oracle", "s3", "sqlx", "store", "zookeeper"];

/// The crates that `cargo xtask clients` tests. The quick tier doesn't build them.
const ADAPTERS: [&str; 2] = ["pilotman-diesel", "pilotman-sqlx08"];

/// The default run's crates whose tests don't compile here, because the test kit starts servers only on Unix.
pub(super) const UNSUPPORTED: &[&str] = if cfg!(unix) { &[] } else { &["pilotman-postgres", "pilotman-redis"] };

/// The argument with which builds share their dependencies. The package explains how.
pub(crate) const SHARED_FEATURES: &str = "--package=pilotman-features";

/// The seeds and variants that are left to `--all-backends`: a program, and a part of the names of its tests.
pub(super) const VARIANTS: &[(&str, &str)] = &[
    // These keep a processor busy while the build needs it.
    ("simulator", "bursts::"),
    ("simulator", "crowds::"),
    ("simulator", "defects::"),
    ("simulator", "determinism::"),
    ("simulator", "known_failures_fail_as_listed"),
    ("simulator", "even_default_seeds_pass"),
    ("simulator", "seeds_that_found_faults_pass"),
    ("pilotman-conformance::memory", "memory-"),
    // Nothing else can run beside most of these.
    ("pilotman::busy", "postgres_table::"),
    ("pilotman::busy", "quorum::"),
    ("pilotman-cli::cli", "few_round_trips_on_postgres"),
    ("pilotman-cli::cli", "few_round_trips_on_quorum"),
    ("pilotman-cli::cli", "sweep::"),
    ("pilotman-postgres::postgres", "six_replicas"),
    ("pilotman-postgres::postgres", "two_hundred_jobs"),
    // These wait for minutes in all. `pilotman::busy` still tests a whole service on PostgreSQL.
    ("pilotman-postgres::postgres", "full_pool::"),
    ("pilotman-postgres::postgres", "records_that_outlast_a_heartbeat"),
    ("pilotman-postgres::postgres", "suite::busy"),
];

fn is_rest(name: &str) -> bool {
    REST.contains(&name.trim_start_matches("pilotman-"))
}

/// Returns the backends whose servers the run uses.
pub(super) fn backends(options: &Options) -> Result<Vec<&'static BackendNeeds>> {
    if options.backend.is_empty() {
        return Ok(BACKENDS.iter().filter(|needs| !(options.is_default() && is_rest(needs.backend))).collect());
    }
    let find = |name: &String| {
        needs::of(name).with_context(|| {
            let known: Vec<&str> = BACKENDS.iter().map(|needs| needs.backend).collect();
            format!("unknown backend {name:?} (known: {})", known.join(", "))
        })
    };
    options.backend.iter().map(find).collect()
}

/// Returns cargo's package arguments. Of the unpublished test tools, the quick tier runs only the simulator.
pub(crate) fn packages(options: &Options) -> Result<Vec<String>> {
    let argument = |name: &str| format!("--package={name}");
    if !options.backend.is_empty() {
        let names: BTreeSet<&str> = backends(options)?.iter().flat_map(|needs| needs.crates).copied().collect();
        return Ok(names.into_iter().map(argument).collect());
    }
    if options.full {
        return Ok(vec!["--workspace".to_owned(), "--features=pilotman-cli/mongodb,pilotman-cli/oracle".to_owned()]);
    }
    let mut packages = workspace::metadata()?.packages;
    packages.retain(|package| package.is_published() || package.name == simulate::PACKAGE);
    packages.retain(|package| !ADAPTERS.contains(&&*package.name));
    let mut arguments = vec![SHARED_FEATURES.to_owned()];
    if options.is_default() {
        packages.retain(|package| !is_rest(&package.name) && !UNSUPPORTED.contains(&&*package.name));
        let features: Vec<_> = packages.iter().flat_map(default_features_without_rest).collect();
        arguments.extend(["--no-default-features".to_owned(), format!("--features={}", features.join(","))]);
    }
    arguments.extend(packages.iter().map(|package| argument(&package.name)));
    Ok(arguments)
}

/// Returns the package arguments of the whole quick tier. A cargo command with these reuses the build of the tests.
pub(crate) fn quick_tier() -> Result<Vec<String>> {
    packages(&Options { all_backends: true, ..Options::default() })
}

/// Returns a cargo command that puts the quick tier's `pilotman` into the build directory.
pub(crate) fn default_command_build() -> Result<Command> {
    let mut cargo = shell::cargo();
    cargo.args(["build", "--quiet", "--bin=pilotman"]).args(quick_tier()?);
    Ok(cargo)
}

/// Like [`default_command_build`], with every feature of the command.
pub(crate) fn complete_command_build() -> Result<Command> {
    let packages = workspace::metadata()?.packages;
    let command = packages.iter().find(|package| package.name == "pilotman-cli").context("pilotman-cli is missing")?;
    let mut cargo = default_command_build()?;
    // `--all-features` would apply to every selected package.
    cargo.args(command.features.keys().map(|feature| format!("--features=pilotman-cli/{feature}")));
    Ok(cargo)
}

fn default_features_without_rest(package: &workspace::Package) -> Vec<String> {
    let Some(defaults) = package.features.get("default") else { return Vec::new() };
    let mut kept: Vec<&str> = defaults.iter().map(String::as_str).filter(|name| !is_rest(name)).collect();
    // Cargo builds a crate again if even the names of its features differ.
    if kept.len() == defaults.len() {
        kept = vec!["default"];
    }
    kept.into_iter().map(|feature| format!("{}/{feature}", package.name)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_backends() -> Options {
        Options { all_backends: true, ..Options::default() }
    }

    fn only(backends: &[&str]) -> Options {
        Options { backend: backends.iter().map(ToString::to_string).collect(), ..Options::default() }
    }

    #[test]
    fn unknown_backend_error_lists_valid_names() {
        let error = backends(&only(&["redix"])).unwrap_err().to_string();
        assert!(error.contains("redix") && error.contains("memory, file"), "{error}");
    }

    #[test]
    fn backend_crates_are_deduplicated() {
        let crates = ["--package=pilotman", "--package=pilotman-cli", "--package=pilotman-file"];
        assert_eq!(packages(&only(&["file", "file"])).unwrap(), crates);
    }

    #[test]
    fn every_crate_of_a_backend_exists() {
        let metadata = workspace::metadata().unwrap();
        for name in BACKENDS.iter().flat_map(|needs| needs.crates) {
            assert!(metadata.packages.iter().any(|package| package.name == *name), "{name}");
        }
    }

    #[test]
    fn only_the_default_run_leaves_backends_out() {
        let names = |options| Vec::from_iter(backends(&options).unwrap().iter().map(|needs| needs.backend));
        assert_eq!(names(Options::default()), ["memory", "file", "os", "redis", "redlock", "postgres"]);
        assert_eq!(names(Options { all_backends: true, ..Options::default() }).len(), BACKENDS.len());
        assert_eq!(names(Options { full: true, ..Options::default() }).len(), BACKENDS.len());
    }

    #[cfg(unix)]
    #[test]
    fn quick_tier_tests_each_published_crate_and_the_default_run_those_of_its_backends() {
        let (default, all) = (packages(&Options::default()).unwrap(), quick_tier().unwrap());
        for package in workspace::metadata().unwrap().packages {
            let is_tested = match &*package.name {
                "pilotman-features" => continue,
                name if ADAPTERS.contains(&name) => false,
                name => package.is_published() || name == simulate::PACKAGE,
            };
            let argument = format!("--package={}", package.name);
            assert_eq!(all.contains(&argument), is_tested, "{argument}");
            assert_eq!(default.contains(&argument), is_tested && !is_rest(&package.name), "{argument}");
        }
    }

    #[test]
    fn quick_tier_builds_neither_diesel_nor_the_older_sqlx() {
        for options in [Options::default(), all_backends()] {
            let tree = shell::output(shell::cargo().arg("tree").args(packages(&options).unwrap())).unwrap();
            assert!(tree.contains("tokio v") && !tree.contains("diesel v") && !tree.contains("sqlx v0.8"), "{tree}");
        }
    }

    #[test]
    fn default_run_does_not_depend_on_the_drivers_of_etcd_and_mongodb() {
        for (options, has_drivers) in [(Options::default(), false), (all_backends(), true)] {
            let tree = shell::output(shell::cargo().arg("tree").args(packages(&options).unwrap())).unwrap();
            assert_eq!([" tonic v", " mongodb v"].map(|driver| tree.contains(driver)), [has_drivers; 2]);
        }
    }

    #[cfg(unix)]
    #[test]
    fn other_backends_change_the_features_of_only_the_library_and_the_command() {
        let tree = |options| -> BTreeSet<String> {
            let mut cargo = shell::cargo();
            cargo.args(["tree", "--color=never", "--prefix=none", "--format={p} {f}"]);
            let tree = shell::output(cargo.args(packages(&options).unwrap())).unwrap();
            tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
        };
        let (default, all) = (tree(Options::default()), tree(all_backends()));
        let changed: Vec<_> = default.difference(&all).filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(changed, ["pilotman", "pilotman-cli"], "add the features of the others to testing/features");
    }
}
