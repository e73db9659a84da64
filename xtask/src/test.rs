//! `cargo xtask test`: checks the prerequisites, then runs the workspace's tests.
//!
//! The tests have two *tiers*: the quick tier runs by default, and `--full` runs every test.

mod build;
pub(crate) mod install;
mod interrupt;
mod plan;
pub(crate) mod programs;
mod run;
mod running;
mod skips;

use std::sync::mpsc;
use std::thread;

use anyhow::{Context, Result, bail};
use clap::Args;
use pilotman_testkit::needs::{self, BACKENDS};
use pilotman_testkit::servers::SKIP_VARIABLE;
use pilotman_testkit::{BackendNeeds, servers};

use interrupt::Interrupt;
use run::{Settings, Summary};
use running::Servers;

use crate::{shell, simulate, workspace};

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Install missing prerequisites, either system-wide with apt-get or into the build directory.
    #[arg(long)]
    pub(crate) install: bool,
    /// Run the full tier: every variant of every test case on all servers, plus the slow tests.
    #[arg(long)]
    pub(crate) full: bool,
    /// Run only this backend's tests (can be repeated).
    #[arg(long, value_name = "BACKEND")]
    pub(crate) backend: Vec<String>,
    /// Fail if the servers of Kubernetes and S3 are missing. Installing those needs micromamba. Without `--full`, test
    /// only these two.
    #[arg(long, conflicts_with = "backend")]
    pub(crate) stores: bool,
}

impl Options {
    /// Whether the run needs the servers of the full tier.
    fn has_all_servers(&self) -> bool {
        self.full || self.stores
    }

    fn has_only_stores(&self) -> bool {
        self.stores && !self.full
    }
}

/// The backends that `--stores` tests. The default run doesn't build them. `--stores` builds that run's packages too,
/// so that cargo can reuse most of its build.
const STORES: [&str; 2] = ["kubernetes", "s3"];

/// Returns the name filter for a program's tests under `--stores`, or `None` if it has no such tests.
fn store_tests(program: &str) -> Option<&'static [&'static str]> {
    // Some tests of the library and the command check every backend that is built.
    if program == "pilotman::facade" {
        return Some(&["addresses::", "registry::"]);
    }
    match program.strip_prefix("pilotman-")? {
        "cli::cli" => Some(&["stores::", "source::"]),
        name => STORES.contains(&name.split("::").next()?).then_some(&[]),
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let backends = select_backends(&if options.has_only_stores() {
        STORES.map(str::to_owned).into()
    } else {
        options.backend.clone()
    })?;
    let packages = packages(options, &backends)?;
    let interrupt = Interrupt::catch()?;
    let (sender, built_programs) = mpsc::channel();
    // Run each test binary as soon as it is linked. The build continues while servers are installed and tests run.
    let (build, tests) = thread::scope(|scope| {
        let build = scope.spawn(|| {
            // Move the sender into this thread, so that the channel closes when the build ends.
            let sender = sender;
            build::build(&packages, &sender, &interrupt)
        });
        let tests = run_tests(options, &backends, built_programs, &interrupt);
        (build.join().expect("the build thread panicked"), tests)
    });
    build?;
    let mut summary = tests?;
    if options.full {
        summary.add(run_doctests(&packages));
    }
    if !options.has_all_servers() {
        let ran = summary.passed + summary.failed;
        println!("\nThis tier ran {ran} of {} tests; `cargo xtask test --full` runs them all.", summary.all);
    }
    println!("{} passed, {} failed, {} skipped", summary.passed, summary.failed, summary.ignored);
    if !summary.failed_programs.is_empty() {
        bail!("tests failed in {}", summary.failed_programs.join(", "));
    }
    Ok(())
}

/// Sets up the prerequisites and servers, then runs each test binary as soon as it is built.
fn run_tests(
    options: &Options,
    backends: &[&BackendNeeds],
    built_programs: mpsc::Receiver<build::Program>,
    interrupt: &Interrupt,
) -> Result<Summary> {
    let skipped = prepare(backends, options)?;
    interrupt.check()?;
    let servers =
        Servers::start(&running::needed(backends, options.has_all_servers(), &skipped), programs::search_path()?)?;
    let mut environment = servers.environment()?;
    // Tests that need a server in `skipped` are skipped. Any other missing server is a failure.
    environment.push((SKIP_VARIABLE.to_owned(), skipped.join(",").into()));
    // Quick-tier tests mostly wait. Full-tier tests keep two CPUs busy, so the full tier runs fewer binaries at once.
    let (arguments, concurrency): (&[&str], _) = if options.full { (&["--include-ignored"], 2) } else { (&[], 3) };
    let arguments = &|program: &str| if options.has_only_stores() { store_tests(program) } else { Some(arguments) };
    run::run(built_programs, &Settings { concurrency, arguments, environment: &environment, interrupt })
}

/// Runs the doctests through cargo.
fn run_doctests(packages: &[String]) -> Summary {
    match shell::run(shell::cargo().args(["test", "--doc"]).args(packages)) {
        Ok(()) => Summary::default(),
        Err(_) => Summary { failed: 1, failed_programs: vec!["the doctests".to_owned()], ..Summary::default() },
    }
}

fn select_backends(names: &[String]) -> Result<Vec<&'static BackendNeeds>> {
    if names.is_empty() {
        return Ok(BACKENDS.iter().collect());
    }
    let find = |name: &String| {
        needs::of(name).with_context(|| {
            let known: Vec<&str> = BACKENDS.iter().map(|needs| needs.backend).collect();
            format!("unknown backend {name:?} (known: {})", known.join(", "))
        })
    };
    names.iter().map(find).collect()
}

/// Returns cargo's package arguments. Of the unpublished test tools, the quick tier runs only the simulator.
pub(crate) fn packages(options: &Options, backends: &[&BackendNeeds]) -> Result<Vec<String>> {
    if options.full && options.backend.is_empty() {
        return Ok(vec!["--workspace".to_owned(), "--features=pilotman-cli/oracle".to_owned()]);
    }
    let metadata = workspace::metadata()?;
    let published = metadata.packages.iter().filter(|package| package.is_published()).map(|package| &*package.name);
    let mut names: Vec<&str> = match options.backend.is_empty() {
        true => published.chain([simulate::PACKAGE]).collect(),
        false => backends.iter().flat_map(|needs| needs.crates).copied().collect(),
    };
    names.sort_unstable();
    names.dedup();
    let mut features = Vec::new();
    if options.backend.is_empty() && !options.stores {
        names.retain(|name| !STORES.contains(&name.trim_start_matches("pilotman-")));
        let selected = metadata.packages.iter().filter(|package| names.contains(&&*package.name));
        let enabled: Vec<_> = selected.flat_map(default_features_without_stores).collect();
        features = vec!["--no-default-features".to_owned(), format!("--features={}", enabled.join(","))];
    }
    Ok(names.into_iter().flat_map(|name| ["--package".to_owned(), name.to_owned()]).chain(features).collect())
}

fn default_features_without_stores(package: &workspace::Package) -> Vec<String> {
    let Some(defaults) = package.features.get("default") else { return Vec::new() };
    let mut kept: Vec<&str> = defaults.iter().map(String::as_str).filter(|name| !STORES.contains(name)).collect();
    // Cargo builds a crate again if even the names of its features differ.
    if kept.len() == defaults.len() {
        kept = vec!["default"];
    }
    kept.into_iter().map(|feature| format!("{}/{feature}", package.name)).collect()
}

/// Checks that the prerequisites are installed, and returns the servers whose tests are skipped.
pub(crate) fn prepare(backends: &[&BackendNeeds], options: &Options) -> Result<Vec<String>> {
    let mut skips = skips::read(&workspace::root().join("skips.toml"))?;
    if options.stores {
        STORES
            .into_iter()
            .filter_map(needs::of)
            .flat_map(|needs| needs.servers_of(true))
            .for_each(|server| skips.forbid(server));
    }
    let unknown: Vec<&str> = skips.servers().filter(|name| servers::find(name).is_none()).collect();
    if !unknown.is_empty() {
        bail!("skips.toml names servers that don't exist: {}", unknown.join(", "));
    }
    let search_path = programs::search_path()?;
    let find_missing = || {
        plan::missing(backends, options.has_all_servers(), &skips, |program| {
            needs::find(program, &search_path).is_some()
        })
    };
    let mut missing = find_missing();
    if options.install && !missing.is_empty() {
        install::install(&missing.packages())?;
        if let Err(error) = install::install(&missing.optional_packages()) {
            eprintln!("warning: {error:#}");
        }
        missing = find_missing();
    }
    if !missing.required.is_empty() {
        let hint =
            if options.install { "its package was installed, but the program is not on the search path" } else { "" };
        bail!("{}{hint}", missing.report());
    }
    for server in &missing.skipped {
        eprintln!("warning: {server} is not installed; its tests are skipped, as skips.toml allows");
    }
    let full_tier_servers = backends.iter().flat_map(|needs| needs.full_tier_servers).map(ToString::to_string);
    let mut skipped = missing.skipped;
    skipped.extend(full_tier_servers.filter(|_| !options.has_all_servers()));
    Ok(skipped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_backend_error_lists_valid_names() {
        let error = select_backends(&["redix".to_owned()]).unwrap_err().to_string();
        assert!(error.contains("redix") && error.contains("memory, file"), "{error}");
    }

    fn options(full: bool, backend: &[&str]) -> Options {
        Options { full, backend: backend.iter().map(ToString::to_string).collect(), ..Options::default() }
    }

    #[test]
    fn stores_run_selects_their_programs() {
        assert_eq!(store_tests("pilotman-s3::conformance"), Some(&[][..]));
        assert_eq!(store_tests("pilotman-kubernetes"), Some(&[][..]));
        assert!(store_tests("pilotman-cli::cli").is_some_and(|filters| filters.contains(&"stores::")));
        assert_eq!(store_tests("pilotman-redis::conformance"), None);
    }

    #[test]
    fn backend_crates_are_deduplicated() {
        let options = options(false, &["file", "file"]);
        let crates = ["--package", "pilotman", "--package", "pilotman-cli", "--package", "pilotman-file"];
        assert_eq!(packages(&options, &select_backends(&options.backend).unwrap()).unwrap(), crates);
        assert_eq!(select_backends(&[]).unwrap().len(), BACKENDS.len());
    }

    #[test]
    fn quick_tier_covers_published_crates_and_full_tier_covers_all() {
        let quick = packages(&options(false, &[]), &[]).unwrap();
        assert!(quick.iter().any(|name| name == "pilotman-cli") && quick.iter().any(|name| name == "pilotman-core"));
        assert!(quick.iter().any(|name| name == "pilotman-simulator"), "{quick:?}");
        assert!(quick.iter().all(|name| !name.contains("testkit")), "{quick:?}");
        assert_eq!(packages(&options(true, &[]), &[]).unwrap(), ["--workspace", "--features=pilotman-cli/oracle"]);
    }

    #[test]
    fn only_the_stores_run_builds_their_clients() {
        let tree = |options: &Options| {
            let mut cargo = shell::cargo();
            cargo.args(["tree", "--prefix=none", "--format={p} {f}"]).args(packages(options, &[]).unwrap());
            shell::output(&mut cargo).unwrap()
        };
        let (quick, stores) = (tree(&Options::default()), tree(&Options { stores: true, ..Options::default() }));
        let find = |tree: &str, name: &str| {
            let line = tree.lines().find(|line| line.starts_with(&format!("{name} v")));
            line.map(|line| line.trim_end_matches(" (*)").to_owned())
        };
        for client in ["k8s-openapi", "kube", "object_store"] {
            assert!(find(&quick, client).is_none() && find(&stores, client).is_some(), "{client}");
        }
        // The features in the simulator's manifest keep these the same.
        for shared in ["tokio", "serde_core", "form_urlencoded", "rustls", "pilotman-core", "pilotman-oracle"] {
            assert_eq!(find(&quick, shared).expect(shared), find(&stores, shared).expect(shared));
        }
    }

    #[test]
    fn every_crate_of_a_backend_exists() {
        let metadata = workspace::metadata().unwrap();
        for name in BACKENDS.iter().flat_map(|needs| needs.crates) {
            assert!(metadata.packages.iter().any(|package| package.name == *name), "{name}");
        }
    }
}
