//! `cargo xtask test`: checks the prerequisites, then runs the workspace's tests.
//!
//! The tests have two *tiers*. `--all-backends` runs the quick tier, and the default run is a part of it. `--full` runs
//! every test.

mod batch;
mod build;
pub(crate) mod install;
mod interrupt;
mod plan;
pub(crate) mod programs;
mod run;
mod running;
pub(crate) mod selection;
mod skips;

use std::sync::mpsc;
use std::thread;

use anyhow::{Result, bail};
use clap::Args;
use pilotman_testkit::servers::{SERVERS, SKIP_VARIABLE};
use pilotman_testkit::{BackendNeeds, needs, servers};

use interrupt::Interrupt;
use plan::Missing;
use run::{Settings, Summary};
use running::Servers;

use crate::{shell, workspace};

#[derive(Args, Default)]
pub(crate) struct Options {
    /// Install missing servers where possible: with apt-get or Homebrew, or into the build directory.
    #[arg(long)]
    pub(crate) install: bool,
    /// Fail if a server is missing, instead of skipping its tests. skips.toml lists the exceptions.
    #[arg(long)]
    pub(crate) require_servers: bool,
    /// Also test the backends, seeds and variants that the default run leaves out.
    #[arg(long, visible_alias = "rest", conflicts_with_all = ["backend", "full"])]
    pub(crate) all_backends: bool,
    /// Run the full tier: every variant of every test case on all servers, plus the slow tests.
    #[arg(long)]
    pub(crate) full: bool,
    /// Run only this backend's tests (can be repeated).
    #[arg(long, value_name = "BACKEND")]
    pub(crate) backend: Vec<String>,
}

impl Options {
    /// Returns the options of a task that can't do without its servers.
    pub(crate) fn requiring_servers(install: bool) -> Self {
        Self { install, require_servers: true, ..Self::default() }
    }

    fn is_default(&self) -> bool {
        !self.all_backends && !self.full && self.backend.is_empty()
    }

    /// Returns whether a test may be skipped for lack of this server or program.
    fn may_lack(&self, backends: &[&BackendNeeds], name: &str) -> bool {
        let is_selected = backends.iter().flat_map(|needs| needs.servers_of(true)).any(|server| server == name);
        !self.require_servers || (servers::find(name).is_some() && !is_selected)
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let packages = selection::packages(options)?;
    let interrupt = Interrupt::catch()?;
    #[cfg(unix)]
    raise_file_limit()?;
    let (sender, built_programs) = mpsc::channel();
    // Run each test binary as soon as it is linked. The build continues while servers are installed and tests run.
    let (build, tests) = thread::scope(|scope| {
        let build = scope.spawn(|| {
            // Move the sender into this thread, so that the channel closes when the build ends.
            let sender = sender;
            build::build(&packages, &sender, &interrupt)
        });
        let tests = run_tests(options, built_programs, &interrupt);
        (build.join().expect("the build thread panicked"), tests)
    });
    build?;
    let (mut summary, missing) = tests?;
    if options.full {
        summary.add(run_doctests(&packages));
    }
    println!("\n{} passed, {} failed, {} skipped", summary.passed, summary.failed, summary.ignored);
    print_omissions(options, &summary, &missing);
    if !summary.failed_programs.is_empty() {
        bail!("tests failed in {}", summary.failed_programs.join(", "));
    }
    Ok(())
}

/// Sets up the prerequisites and servers, then runs each test binary as soon as it is built.
fn run_tests(
    options: &Options,
    built_programs: mpsc::Receiver<build::Program>,
    interrupt: &Interrupt,
) -> Result<(Summary, Missing)> {
    let backends = selection::backends(options)?;
    let missing = prepare(&backends, options)?;
    interrupt.check()?;
    let needed = running::needed(&backends, options.full, &missing.servers);
    let servers = Servers::start(&needed, programs::search_path()?)?;
    let skipped = SERVERS.iter().map(|kind| kind.name).filter(|name| needed.iter().all(|kind| kind.name != *name));
    let mut environment = servers.environment()?;
    environment.push((SKIP_VARIABLE.to_owned(), Vec::from_iter(skipped).join(",").into()));
    #[cfg(unix)]
    environment.push(servers::templates_variable()?);

    let settings = Settings {
        // Quick-tier tests mostly wait. Full-tier tests keep two CPUs busy.
        concurrency: if options.full { 2 } else { 3 },
        real_time_concurrency: if options.full { 1 } else { 4 },
        tests_per_call: if options.full { 1000 } else { usize::MAX },
        arguments: if options.full { &["--include-ignored"] } else { &[] },
        omitted: if options.is_default() { selection::VARIANTS } else { &[] },
        may_lack: &|name| options.may_lack(&backends, name),
        environment: &environment,
        shared_servers: &servers.variables(),
        interrupt,
    };
    Ok((run::run(built_programs, &settings)?, missing))
}

/// Gives the tests the 1 024 descriptors that are usual on Linux. macOS starts with 256.
#[cfg(unix)]
fn raise_file_limit() -> Result<()> {
    use anyhow::Context;
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.current.map(|current| current.max(1024).min(limit.maximum.unwrap_or(u64::MAX)));
    setrlimit(Resource::Nofile, limit).context("cannot raise the limit of open files")
}

/// Runs the doctests through cargo.
fn run_doctests(packages: &[String]) -> Summary {
    match shell::run(shell::cargo().args(["test", "--doc"]).args(packages)) {
        Ok(()) => Summary::default(),
        Err(_) => Summary { failed: 1, failed_programs: vec!["the doctests".to_owned()], ..Summary::default() },
    }
}

/// Prints what the run has left out, and how to run it.
fn print_omissions(options: &Options, summary: &Summary, missing: &Missing) {
    for (reason, count) in &summary.skips {
        println!("  {count} skipped: {reason}");
    }
    if !missing.is_empty() {
        print!("Left out, with their conformance cases: {}", missing.report());
    }
    if !selection::UNSUPPORTED.is_empty() {
        println!("Left out: {}. Run the tests in WSL to include them.", selection::UNSUPPORTED.join(", "));
    } else if !cfg!(target_os = "linux") {
        println!("Left out: the tests that inject faults into servers. They need Linux.");
    }
    if options.is_default() {
        println!("Left out: some seeds and variants, and {}.", selection::REST.join(", "));
        println!("  On Linux, run `cargo xtask test --all-backends --install`.");
    }
    if !options.full {
        println!("Left out: slow tests and other server versions. On Linux, run `cargo xtask test --full --install`.");
    }
}

/// Installs the prerequisites if the options say so, and returns those that are still missing.
pub(crate) fn prepare(backends: &[&BackendNeeds], options: &Options) -> Result<Missing> {
    let skips = skips::read(&workspace::root().join("skips.toml"))?;
    let unknown: Vec<&str> = skips.servers().filter(|name| servers::find(name).is_none()).collect();
    if !unknown.is_empty() {
        bail!("skips.toml names servers that don't exist: {}", unknown.join(", "));
    }
    let search_path = programs::search_path()?;
    let find_missing =
        || plan::missing(backends, options.full, &skips, |program| needs::find(program, &search_path).is_some());
    if options.install
        && let Err(error) = install::install(&find_missing().packages())
    {
        eprintln!("warning: {error:#}");
    }
    let missing = find_missing();
    if options.require_servers && missing.has_required {
        bail!("cannot run {}", missing.report().trim_end());
    }
    if !missing.servers.is_empty() {
        eprintln!("warning: skipping the tests of missing servers: {}", missing.servers.join(", "));
    }
    Ok(missing)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use clap::Parser;

    #[test]
    fn rest_is_an_alias_of_all_backends() {
        let task = crate::Cli::parse_from(["xtask", "test", "--rest"]).task;
        assert!(matches!(task, crate::Task::Test(Options { all_backends: true, .. })));
    }

    #[test]
    fn required_servers_excuse_only_those_that_another_run_starts() {
        let may_lack = |options: &Options, name| options.may_lack(&selection::backends(options).unwrap(), name);
        let default = Options::requiring_servers(false);
        let all = Options { all_backends: true, ..Options::requiring_servers(false) };
        assert!(may_lack(&Options::default(), "redis") && may_lack(&default, "mariadb"));
        for name in ["redis", "redis-cluster", "faketime"] {
            assert!(!may_lack(&default, name), "{name}");
        }
        assert!(SERVERS.iter().all(|kind| !may_lack(&all, kind.name)));
    }
}
