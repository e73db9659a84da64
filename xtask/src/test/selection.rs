//! Divides the quick tier between the default run and `--rest`.
//!
//! The default run leaves out whole backends. `--rest` tests their crates, and builds the library and the command again
//! with all backends. Of their tests, it runs those that are named after one of its backends or
//! listed in [`REST_TESTS`].

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::{Context, Result};
use pilotman_testkit::BackendNeeds;
use pilotman_testkit::needs::{self, BACKENDS};

use super::Options;
use crate::{shell, simulate, workspace};

/// The backends, features and crates that are left to `--rest`.
pub(super) const REST: [&str; 11] =
    ["azure", "etcd", "kubernetes", "mongodb", "mssql", "mysql", "oracle", "s3", "sqlx", "store", "zookeeper"];

/// The crates that `cargo xtask clients` tests. The quick tier doesn't build them.
const ADAPTERS: [&str; 2] = ["pilotman-diesel", "pilotman-sqlx08"];

/// The default run's crates whose tests don't compile here, because the test kit starts servers only on Unix.
pub(super) const UNSUPPORTED: &[&str] = if cfg!(unix) { &[] } else { &["pilotman-postgres", "pilotman-redis"] };

/// The argument with which builds share their dependencies. The package explains how.
pub(crate) const SHARED_FEATURES: &str = "--package=pilotman-features";

/// The starts of the names of other tests of the library and the command that `--rest` runs.
const REST_TESTS: &[&str] = &[
    // These need one of its backends, so the default run doesn't build them.
    "pilotman::facade corrected_clock::",
    "pilotman::facade driver_logs::",
    "pilotman::facade observers::",
    "pilotman-cli::cli bad_replies::",
    "pilotman-cli::cli elect::candidates_outlast_a_read_only_server",
    "pilotman-cli::cli elections::",
    "pilotman-cli::cli failover::",
    "pilotman-cli::cli labels::",
    "pilotman-cli::cli nested::outer_lock_and_its_wrapper_are_recognized_on_stores",
    "pilotman-cli::cli nested::outer_lock_is_recognized_under_other_spellings",
    "pilotman-cli::cli prune::",
    "pilotman-cli::cli rollback::",
    "pilotman-cli::cli round_trips::sql::",
    "pilotman-cli::cli sql::",
    "pilotman-cli::cli stores::",
    "pilotman-cli::cli table::",
    "pilotman-cli::cli ticks::fleet::",
    "pilotman-cli::cli top::",
    // These cover every backend that is built, so both runs include them.
    "pilotman ",
    "pilotman::facade addresses::",
    "pilotman::facade everything::",
    "pilotman::facade exit::ordinary_programs",
    "pilotman::facade properties::",
    "pilotman::facade registry::",
    "pilotman-cli::pilotman ",
    "pilotman-cli::cli inspection::backends_",
    "pilotman-cli::cli limits::outage_is_not_contention",
    "pilotman-cli::cli mistakes::",
    "pilotman-cli::cli operator::short_help",
    "pilotman-cli::cli source::",
    "pilotman-cli::cli startup::",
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
    // `--rest` selects the default run's packages too, because they contribute features.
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

/// Returns whether `--rest` runs the test `PROGRAM TEST`.
pub(super) fn rest_includes(test: &str) -> bool {
    match test.split([':', ' ']).next().unwrap_or(test) {
        "pilotman" | "pilotman-cli" => {
            let names_backend = test.split([':', ' ', '_']).any(|word| is_rest(word) || word == "mariadb");
            names_backend || REST_TESTS.iter().any(|start| test.starts_with(start))
        }
        package => is_rest(package),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rest() -> Options {
        Options { rest: true, ..Options::default() }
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
        assert_eq!(names(rest()).len(), BACKENDS.len());
        assert_eq!(names(Options { all_backends: true, ..Options::default() }).len(), BACKENDS.len());
        assert_eq!(names(Options { full: true, ..Options::default() }).len(), BACKENDS.len());
    }

    #[cfg(unix)]
    #[test]
    fn each_crate_is_tested_by_one_run_and_those_with_backend_features_by_both() {
        let (default, rest) = (packages(&Options::default()).unwrap(), packages(&rest()).unwrap());
        for package in workspace::metadata().unwrap().packages {
            let expected = match &*package.name {
                "pilotman-features" => continue,
                "pilotman" | "pilotman-cli" => 2,
                name if ADAPTERS.contains(&name) => 0,
                name => u8::from(package.is_published() || name == simulate::PACKAGE),
            };
            let argument = format!("--package={}", package.name);
            let program = package.directory().file_name().unwrap().display();
            for test in [format!("{program} azure::b"), format!("{program}::target azure::b")] {
                let is_in_rest = rest.contains(&argument) && rest_includes(&test);
                assert_eq!(u8::from(default.contains(&argument)) + u8::from(is_in_rest), expected, "{test}");
            }
        }
    }

    #[test]
    fn quick_tier_builds_neither_diesel_nor_the_older_sqlx() {
        for options in [Options::default(), rest()] {
            let tree = shell::output(shell::cargo().arg("tree").args(packages(&options).unwrap())).unwrap();
            assert!(tree.contains("tokio v") && !tree.contains("diesel v") && !tree.contains("sqlx v0.8"), "{tree}");
        }
    }

    #[test]
    fn default_run_does_not_depend_on_the_drivers_of_etcd_and_mongodb() {
        for (options, has_drivers) in [(Options::default(), false), (rest(), true)] {
            let tree = shell::output(shell::cargo().arg("tree").args(packages(&options).unwrap())).unwrap();
            assert_eq!([" tonic v", " mongodb v"].map(|driver| tree.contains(driver)), [has_drivers; 2]);
        }
    }

    #[test]
    fn rest_runs_only_the_named_and_the_listed_tests_of_the_command() {
        assert!(!rest_includes("pilotman-cli::cli jobs::a"));
        for test in ["jobs::a_on_s3", "distant::mariadb::a", "sql::a"] {
            assert!(rest_includes(&format!("pilotman-cli::cli {test}")), "{test}");
        }
    }

    /// Returns each test file of the library and the command: the start of the names of its tests, and its text.
    fn test_files() -> Vec<(String, String)> {
        let describe = |path: &std::path::PathBuf| {
            let name = workspace::display(&path.with_extension(""));
            let parts: Vec<&str> = name.split('/').filter(|part| !["main", "mod"].contains(part)).collect();
            let ["crates", package, "tests", target @ ("busy" | "cli" | "facade" | "fencing"), ..] = parts[..] else {
                return None;
            };
            let modules: String = parts[4..].iter().flat_map(|module| [module, "::"]).collect();
            Some((format!("{package}::{target} {modules}"), std::fs::read_to_string(path).unwrap()))
        };
        workspace::files("rs").unwrap().iter().filter_map(describe).collect()
    }

    #[test]
    fn modules_that_ask_which_backends_are_built_are_repeated() {
        let mut questions = REST.map(|name| format!("cfg!(feature = \"{name}\")")).to_vec();
        questions.extend(["::backends()", " backends()", "[\"backends\""].map(str::to_owned));
        for (module, text) in test_files() {
            if questions.iter().any(|question| text.contains(question)) {
                let is_listed = rest_includes(&module) || REST_TESTS.iter().any(|start| start.starts_with(&module));
                assert!(is_listed, "add the test in `{module}` to REST_TESTS");
            }
        }
    }

    #[test]
    fn rest_runs_the_tests_that_the_default_run_does_not_build() {
        let needs_rest = |attribute: &syn::Attribute| {
            let Ok(list) = attribute.meta.require_list() else { return false };
            // Only `--full` builds the library and the command with these.
            let mut features = REST.iter().filter(|name| !matches!(**name, "mongodb" | "oracle"));
            features.any(|name| list.tokens.to_string().contains(&format!("feature = \"{name}\"")))
        };
        let is_test = |attribute: &syn::Attribute| attribute.path().segments.iter().any(|part| part.ident == "test");
        let files = test_files();
        // This leaves out `sas`, a helper whose file belongs to another crate.
        let has_file = |module: &str| files.iter().any(|(name, _)| name == module);
        for (module, text) in &files {
            for item in syn::parse_file(text).unwrap().items {
                let (name, attributes) = match item {
                    syn::Item::Fn(f) if f.attrs.iter().any(is_test) => (format!("{module}{}", f.sig.ident), f.attrs),
                    syn::Item::Mod(m) if m.content.is_some() || has_file(&format!("{module}{}::", m.ident)) => {
                        (format!("{module}{}::", m.ident), m.attrs)
                    }
                    _ => continue,
                };
                assert!(!attributes.iter().any(needs_rest) || rest_includes(&name), "add `{name}` to REST_TESTS");
            }
        }
    }

    #[cfg(unix)]
    #[test]
    fn rest_changes_the_features_of_only_the_library_and_the_command() {
        let tree = |options| -> BTreeSet<String> {
            let mut cargo = shell::cargo();
            cargo.args(["tree", "--color=never", "--prefix=none", "--format={p} {f}"]);
            let tree = shell::output(cargo.args(packages(&options).unwrap())).unwrap();
            tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
        };
        let (default, rest) = (tree(Options::default()), tree(rest()));
        let changed: Vec<_> = default.difference(&rest).filter_map(|line| line.split(' ').next()).collect();
        assert_eq!(changed, ["pilotman", "pilotman-cli"], "add the features of the others to testing/features");
    }
}
