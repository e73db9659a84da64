//! Decides what each command builds: its backends, its features and its test programs.
//!
//! Nothing here names a single test. Within a program, a test's own marks decide: `#[ignore = "long: …"]`, and the
//! [end of its name](super::batch). In the [`partial_programs`], the list of mutants decides too. So before a
//! merge, the other backends' own suites run only the tests that a mutant names. A test that runs alone is
//! [left out](is_left_out) then if its name has such a backend. `--full` ends by listing every test of the workspace,
//! and fails if no command or step runs one.
//!
//! To save time, most runs use one variant of each conformance case, and choose a different one for each backend. The
//! cases of loss and renewal run with each kind of lock, because backends often have separate code for each. Setups
//! with such code of their own, like the lock table and the .NET layouts, run a few basic cases before a merge:
//! `.cargo/config.toml` lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result};
use pilotman_testkit::BackendNeeds;
use pilotman_testkit::needs::{self, BACKENDS};
use pilotman_testkit::timing::{LOAD_MARK, REAL_TIME_SUFFIX};

use super::Options;
use crate::{mutants, shell, simulate, workspace};

/// The backends of the default run.
const DEFAULT_BACKENDS: [&str; 6] = ["memory", "file", "os", "redis", "redlock", "postgres"];

/// The features of the library and the command that bring the [`DEFAULT_BACKENDS`].
const DEFAULT_FEATURES: [&str; 5] = ["file", "memory", "os", "postgres", "redis"];

/// The test programs of the default run, in whichever of its packages has one.
const DEFAULT_PROGRAMS: [&str; 8] = ["cli", "conformance", "core", "engine", "facade", "fencing", "memory", "metrics"];

/// What the names of tests call the other backends, besides their own names.
const OTHER_SERVERS: [&str; 1] = ["mariadb"];

/// The library and the command.
const FRONT_PACKAGES: [&str; 2] = ["pilotman", "pilotman-cli"];

/// The packages below the library whose tests run on every system.
const PORTABLE_PACKAGES: [&str; 6] =
    ["pilotman-conformance", "pilotman-connect", "pilotman-core", "pilotman-file", "pilotman-os", "pilotman-session"];

/// The default backends that have a server. The test kit starts servers only on Unix.
const UNIX_PACKAGES: &[&str] = if cfg!(unix) { &["pilotman-postgres", "pilotman-redis"] } else { &[] };

/// The crates that `cargo xtask clients` tests.
const ADAPTERS: [&str; 2] = ["pilotman-diesel", "pilotman-sqlx08"];

/// Whether the tests of the other backends run on this system.
const HAS_ALL_BACKENDS: bool = cfg!(target_os = "linux");

/// The argument with which builds share their dependencies. The package explains how.
pub(crate) const SHARED_FEATURES: &str = "--package=pilotman-features";

/// The last arguments of `cargo test` for tests that mostly wait. By default, one runs for each processor.
pub(crate) const FOUR_THREADS: [&str; 2] = ["--", "--test-threads=4"];

/// The library's features that the command doesn't turn on.
const LIBRARY_FEATURES: &str = "--features=pilotman/metrics,pilotman/serde";

/// The packages and features of `--full`. A cargo command with these reuses its build.
pub(crate) const EVERYTHING: [&str; 2] = ["--workspace", "--all-features"];

/// The arguments of one call of cargo.
pub(crate) type Arguments = Vec<String>;

/// The names of tests, by the name of their program.
pub(super) type TestsByProgram = BTreeMap<String, BTreeSet<String>>;

/// Returns the backends whose servers the run uses.
pub(super) fn backends(options: &Options) -> Result<Vec<&'static BackendNeeds>> {
    if options.backend.is_empty() {
        let has_all = HAS_ALL_BACKENDS && !options.is_default();
        return Ok(BACKENDS.iter().filter(|needs| has_all || DEFAULT_BACKENDS.contains(&needs.backend)).collect());
    }
    let find = |name: &String| {
        needs::of(name).with_context(|| {
            let known: Vec<&str> = BACKENDS.iter().map(|needs| needs.backend).collect();
            format!("unknown backend {name:?} (known: {})", known.join(", "))
        })
    };
    options.backend.iter().map(find).collect()
}

/// Returns the calls of `cargo test` that build the run's programs, in their order.
///
/// Cargo links test programs last. With several calls, the programs of one already run while the next one builds.
pub(crate) fn builds(options: &Options) -> Result<Vec<Arguments>> {
    if options.is_default() {
        Ok(vec![default_build()])
    } else if options.all_backends {
        builds_before_a_merge(HAS_ALL_BACKENDS)
    } else if options.backend.is_empty() {
        Ok(builds_before_a_release())
    } else {
        Ok(vec![with(whole_packages(options)?, "--tests")])
    }
}

fn default_build() -> Arguments {
    let mut arguments = select(PORTABLE_PACKAGES.iter().chain(UNIX_PACKAGES).chain(&FRONT_PACKAGES));
    arguments.extend(only_default_backends());
    arguments.extend(DEFAULT_PROGRAMS.map(|program| format!("--test={program}")));
    arguments
}

fn builds_before_a_merge(has_all_backends: bool) -> Result<Vec<Arguments>> {
    let below_the_library = select(PORTABLE_PACKAGES.iter().chain(UNIX_PACKAGES));
    let mut builds = vec![with(below_the_library, "--tests")];
    if has_all_backends {
        let front = select(FRONT_PACKAGES.iter().chain(&["pilotman-sqlx", "pilotman-store"]));
        builds.push(with(with(front, LIBRARY_FEATURES), "--tests"));
        let mut others = with(published_packages()?, "--test=conformance");
        for program in safety_tests_in_own_suites()?.keys() {
            let (_, target) = split_program(program)?;
            others.push(format!("--test={target}"));
        }
        builds.push(others);
    } else {
        let front = [select(FRONT_PACKAGES), only_default_backends()].concat();
        builds.push(with(with(front, "--features=pilotman-cli/top"), "--tests"));
    }
    builds.push(with(select([simulate::PACKAGE]), "--tests"));
    Ok(builds)
}

/// Returns the programs of which the run takes only some tests.
pub(super) fn partial_programs(options: &Options) -> Result<TestsByProgram> {
    if options.all_backends { safety_tests_in_own_suites() } else { Ok(TestsByProgram::new()) }
}

/// Returns whether the run leaves out this test, which must be one that runs in a process of its own.
///
/// A test that runs alone keeps all others waiting, so only those of the default backends run before a merge.
pub(super) fn is_left_out(options: &Options, test: &str) -> bool {
    let runs_alone = test.contains(LOAD_MARK) && test.contains(REAL_TIME_SUFFIX);
    let is_other_backend = |word: &str| other_backends().contains(&word) || OTHER_SERVERS.contains(&word);
    options.all_backends && runs_alone && test.split([':', '_']).any(is_other_backend)
}

/// The own suites of the other backends take too long for a merge, but a test that catches a mutant must run then.
fn safety_tests_in_own_suites() -> Result<TestsByProgram> {
    let own_suites = Vec::from_iter(other_backends().iter().map(|name| format!("pilotman-{name}::{name}")));
    let mut tests = TestsByProgram::new();
    for mutant in mutants::list::read()?.into_iter().filter(|mutant| own_suites.contains(&mutant.program)) {
        tests.entry(mutant.program).or_default().insert(mutant.test);
    }
    Ok(tests)
}

fn other_backends() -> Vec<&'static str> {
    BACKENDS.iter().map(|needs| needs.backend).filter(|name| !DEFAULT_BACKENDS.contains(name)).collect()
}

/// Returns the arguments that build one program, with the features that it has before a merge.
pub(crate) fn one_program(program: &str) -> Result<Arguments> {
    let (package, target) = split_program(program)?;
    let is_front = FRONT_PACKAGES.contains(&package);
    let packages = if is_front { with(select(FRONT_PACKAGES), LIBRARY_FEATURES) } else { select([package]) };
    Ok(with(packages, &format!("--test={target}")))
}

fn split_program(program: &str) -> Result<(&str, &str)> {
    program.split_once("::").with_context(|| format!("the program {program:?} must have the form PACKAGE::TARGET"))
}

/// The simulator's long tests run so many seeds that an optimized build of its own saves time.
fn builds_before_a_release() -> Vec<Arguments> {
    let others = with(EVERYTHING.map(str::to_owned).into(), &format!("--exclude={}", simulate::PACKAGE));
    let simulator = vec![format!("--package={}", simulate::PACKAGE), "--profile=simulator".to_owned()];
    vec![with(others, "--tests"), with(simulator, "--tests")]
}

/// Returns the packages and features of `--full` or `--backend`, which run every program of their packages.
pub(super) fn whole_packages(options: &Options) -> Result<Arguments> {
    if options.backend.is_empty() {
        return Ok(EVERYTHING.map(str::to_owned).into());
    }
    let names: BTreeSet<&str> = backends(options)?.iter().flat_map(|needs| needs.crates).copied().collect();
    let mut arguments = select(&names);
    if names.contains("pilotman-cli") {
        arguments.push(LIBRARY_FEATURES.to_owned());
        // The command lacks some backends by default.
        arguments.extend(command_features()?.into_iter().filter(|name| options.backend.contains(name)).map(feature));
    }
    Ok(arguments)
}

/// Returns the packages and features of `--all-backends`. A cargo command with these reuses its build.
pub(crate) fn published_packages() -> Result<Arguments> {
    let mut packages = workspace::metadata()?.packages;
    packages.retain(|package| package.is_published() && !ADAPTERS.contains(&&*package.name));
    Ok(with(select(packages.iter().map(|package| &package.name)), LIBRARY_FEATURES))
}

/// Returns a cargo command that puts the `pilotman` of `--all-backends` into the build directory.
pub(crate) fn default_command_build() -> Result<Command> {
    let mut cargo = shell::cargo();
    cargo.args(["build", "--quiet", "--bin=pilotman"]).args(published_packages()?);
    Ok(cargo)
}

/// Like [`default_command_build`], with every feature of the command.
pub(crate) fn complete_command_build() -> Result<Command> {
    let mut cargo = default_command_build()?;
    // `--all-features` would apply to every selected package.
    cargo.args(command_features()?.into_iter().map(feature));
    Ok(cargo)
}

/// Returns a cargo command that runs one test program of the command, and reuses the [`complete_command_build`].
pub(crate) fn complete_command_test(program: &str) -> Result<Command> {
    let mut cargo = shell::cargo();
    cargo.args(["test", &format!("--test={program}")]).args(published_packages()?);
    cargo.args(command_features()?.into_iter().map(feature));
    Ok(cargo)
}

fn command_features() -> Result<Vec<String>> {
    let mut packages = workspace::metadata()?.packages.into_iter();
    let command = packages.find(|package| package.name == "pilotman-cli").context("pilotman-cli is missing")?;
    Ok(command.features.into_keys().collect())
}

fn only_default_backends() -> Arguments {
    let mut arguments = vec!["--no-default-features".to_owned(), LIBRARY_FEATURES.to_owned()];
    arguments.extend(DEFAULT_FEATURES.map(feature));
    arguments
}

/// Returns the argument that turns on a feature of the command.
fn feature(name: impl AsRef<str>) -> String {
    format!("--features=pilotman-cli/{}", name.as_ref())
}

/// Returns the arguments that select these packages, with the shared features.
fn select(packages: impl IntoIterator<Item = impl AsRef<str>>) -> Arguments {
    let packages = packages.into_iter().map(|name| format!("--package={}", name.as_ref()));
    with(packages.collect(), SHARED_FEATURES)
}

fn with(mut arguments: Arguments, argument: &str) -> Arguments {
    arguments.push(argument.to_owned());
    arguments
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::sharing::Plan;

    fn all_backends() -> Options {
        Options { all_backends: true, ..Options::default() }
    }

    fn only(backends: &[&str]) -> Options {
        Options { backend: backends.iter().map(ToString::to_string).collect(), ..Options::default() }
    }

    /// Returns the names of the test programs that these calls build, and those of all their targets.
    fn planned(builds: Result<Vec<Arguments>>) -> (BTreeSet<String>, BTreeSet<String>) {
        let plans =
            Vec::from_iter(builds.unwrap().iter().map(|build| Plan::of(shell::cargo().arg("test").args(build))));
        (plans.iter().flat_map(Plan::test_programs).collect(), plans.iter().flat_map(Plan::targets).collect())
    }

    #[test]
    fn unknown_backend_error_lists_valid_names() {
        let error = backends(&only(&["redix"])).unwrap_err().to_string();
        assert!(error.contains("redix") && error.contains("memory, file"), "{error}");
    }

    #[test]
    fn only_the_default_run_leaves_backends_out() {
        let names = |options| Vec::from_iter(backends(&options).unwrap().iter().map(|needs| needs.backend));
        assert_eq!(names(Options::default()), DEFAULT_BACKENDS);
        assert_eq!(names(all_backends()).len(), BACKENDS.len());
        assert_eq!(names(Options { full: true, ..Options::default() }).len(), BACKENDS.len());
    }

    #[test]
    fn default_run_builds_no_other_driver() {
        let (_, default) = planned(builds(&Options::default()));
        let (_, all) = planned(builds(&all_backends()));
        let unused = ["mongodb", "oracledb", "ratatui", "tonic"];
        for library in unused {
            assert!(all.contains(library) && !default.contains(library), "{library}");
        }
        assert!(!all.contains("diesel") && !all.contains("pilotman_sqlx08"));
    }

    #[test]
    fn merge_needs_every_program_of_the_default_backends_and_the_conformance_of_the_others() {
        let (merge, _) = planned(builds(&all_backends()));
        assert!(merge.is_superset(&planned(builds(&Options::default())).0));
        assert!(merge.is_superset(&planned(builds(&only(&DEFAULT_BACKENDS))).0));
        let (others, _) = planned(builds(&only(&other_backends())));
        let partial = partial_programs(&all_backends()).unwrap();
        for backend in other_backends() {
            let own_suite = format!("pilotman-{backend}::{backend}");
            assert!(merge.contains(&format!("pilotman-{backend}::conformance")), "{backend}");
            assert_eq!(merge.contains(&own_suite), partial.contains_key(&own_suite), "{backend}");
            assert!(others.contains(&own_suite), "{backend}");
        }
    }

    #[test]
    fn merge_has_the_test_of_every_mutant() {
        let (merge, _) = planned(builds(&all_backends()));
        let partial = partial_programs(&all_backends()).unwrap();
        for mutant in mutants::list::read().unwrap() {
            assert!(merge.contains(&mutant.program), "{}", mutant.name);
            assert!(partial.get(&mutant.program).is_none_or(|tests| tests.contains(&mutant.test)), "{}", mutant.name);
            assert!(!is_left_out(&all_backends(), &mutant.test), "{}", mutant.name);
        }
        assert!(partial_programs(&only(&other_backends())).unwrap().is_empty());
    }

    #[test]
    fn only_a_merge_leaves_out_tests_that_run_alone_and_only_those_of_the_other_backends() {
        let source = std::fs::read_to_string(workspace::root().join("crates/pilotman/tests/busy/main.rs")).unwrap();
        let (_, table) = source.split_once("\nbackends! {\n").unwrap();
        let crowd = "crowd_is_served_beside_a_leader_under_load_in_real_time";
        assert!(source.contains(crowd));
        for row in table.lines().take_while(|row| *row != "}") {
            let (feature, module) = row.split_once(':').unwrap().0.trim().split_once(' ').unwrap();
            let is_default = DEFAULT_FEATURES.contains(&feature.trim_matches('"'));
            let leaves_out = |options, test| is_left_out(&options, &format!("{module}::{test}"));
            assert_eq!(leaves_out(all_backends(), crowd), !is_default, "{row}");
            assert!(!leaves_out(all_backends(), "waits_in_real_time"), "{row}");
            assert!(!leaves_out(all_backends(), "many_tasks_under_load"), "{row}");
            assert!(!leaves_out(only(&other_backends()), crowd), "{row}");
            assert!(!leaves_out(Options { full: true, ..Options::default() }, crowd), "{row}");
        }
    }

    #[test]
    fn release_builds_every_program_once() {
        let programs = |build: Arguments| planned(Ok(vec![build])).0;
        let mut built = Vec::from_iter(builds_before_a_release().into_iter().flat_map(programs));
        built.sort();
        assert_eq!(built, Vec::from_iter(programs(with(EVERYTHING.map(str::to_owned).into(), "--tests"))));
    }

    #[test]
    fn other_systems_run_the_own_suites_of_the_default_backends_and_the_simulator() {
        let (programs, targets) = planned(builds_before_a_merge(false));
        for program in ["pilotman-cli::windows", "pilotman-file::file", "pilotman-redis::redis", "simulator"] {
            assert!(programs.contains(program), "{program} is not in {programs:?}");
        }
        assert!(targets.contains("ratatui") && !targets.contains("mysql_async"));
    }

    #[test]
    fn public_workflow_runs_the_own_suite_of_each_other_backend() {
        let workflow = std::fs::read_to_string(workspace::root().join(".github/workflows/ci.yml")).unwrap();
        let mut others = other_backends();
        others.sort_unstable();
        assert!(workflow.contains(&format!("backend: [{}]", others.join(", "))), "{others:?}");
    }
}
