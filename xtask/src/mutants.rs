//! `cargo xtask mutants`: removes safety checks from a copy of the tree, one at a time, and expects a test to fail.

mod copy;
pub(crate) mod list;
mod outcome;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Args;
use pilotman_testkit::needs::BACKENDS;
use pilotman_testkit::servers::{SEARCH_VARIABLE, SKIP_VARIABLE};

use self::copy::TreeCopy;
use self::list::Mutant;
use self::outcome::Outcome;
use crate::test::build::{self, Program};
use crate::test::interrupt::Interrupt;
use crate::test::{self, programs, selection};
use crate::{shell, workspace};

/// A test that runs longer than this is considered hung.
const TEST_TIMEOUT: Duration = Duration::from_secs(5 * 60);

#[derive(Args)]
pub(crate) struct Options {
    /// Try only the mutants that have one of these texts in their name, or in the path of the file that they edit.
    filters: Vec<String>,
}

pub(crate) fn run(options: &Options) -> Result<()> {
    let mut mutants = list::read()?;
    let matches = |mutant: &Mutant, filter: &str| mutant.name.contains(filter) || mutant.file.contains(filter);
    for filter in &options.filters {
        let is_known = mutants.iter().any(|mutant| matches(mutant, filter));
        ensure!(is_known, "no mutant in {} matches {filter:?}", list::DIRECTORY);
    }
    if !options.filters.is_empty() {
        mutants.retain(|mutant| options.filters.iter().any(|filter| matches(mutant, filter)));
    }

    let copy = TreeCopy::update(workspace::root(), &workspace::metadata()?.target_directory.join("mutants"))?;
    let runner = Runner { copy, interrupt: Interrupt::catch()? };

    // All tests first run without an edit, so that they share one build.
    let mut passing = BTreeSet::new();
    for (program, test) in BTreeSet::from_iter(mutants.iter().map(|mutant| (&mutant.program, &mutant.test))) {
        let (outcome, output) = runner.run(program, test)?;
        println!("{program} {test}: {outcome} without an edit");
        if outcome == Outcome::Passed {
            passing.insert((program, test));
        } else {
            println!("{output}");
        }
    }

    let mut missed = Vec::new();
    for mutant in &mutants {
        let is_caught = passing.contains(&(&mutant.program, &mutant.test)) && runner.catches(mutant)?;
        if !is_caught {
            missed.push(mutant.name.as_str());
        }
    }
    println!("\n{} of {} mutants were caught", mutants.len() - missed.len(), mutants.len());
    ensure!(missed.is_empty(), "a test must pass without the edit and fail with it; see {}", missed.join(", "));
    Ok(())
}

/// Builds and runs single tests in the copy.
struct Runner {
    copy: TreeCopy,
    interrupt: Interrupt,
}

impl Runner {
    /// Runs the mutant's test with its edit, and prints the result.
    fn catches(&self, mutant: &Mutant) -> Result<bool> {
        let Mutant { name, harm, program, test, .. } = mutant;
        let path = self.copy.root().join(&mutant.file);
        let context = || format!("cannot edit {}", path.display());
        let original = fs::read_to_string(&path).with_context(context)?;
        fs::write(&path, mutant.apply(&original)?).with_context(context)?;
        let result = self.run(program, test);
        fs::write(&path, original).with_context(context)?;

        let (outcome, output) = result?;
        if outcome == Outcome::Failed {
            println!("{name}: caught\n  {}", outcome::failure_message(&output));
        } else {
            println!("{name}: NOT CAUGHT, because its test {outcome} with the edit\n  {harm}\n{output}");
        }
        Ok(outcome == Outcome::Failed)
    }

    /// Returns what became of one test, and the output that shows it.
    fn run(&self, program_name: &str, test: &str) -> Result<(Outcome, String)> {
        let mut cargo = shell::cargo();
        // Unlike the other tasks, this one builds the same crates many times.
        cargo.env("CARGO_INCREMENTAL", "1").env_remove("CARGO_PROFILE_DEV_CODEGEN_UNITS");
        cargo.current_dir(self.copy.root()).env("CARGO_TARGET_DIR", self.copy.target_directory());
        cargo.args(["test", "--no-run", "--quiet", "--message-format=json-render-diagnostics"]);
        let built = cargo.args(selection::one_program(program_name)?).output().context("cannot start cargo")?;
        self.interrupt.check()?;
        let Some(program) = build::find_program(&built, program_name) else {
            return Ok((Outcome::NotBuilt, String::from_utf8_lossy(&built.stderr).into_owned()));
        };
        let output = self.output_of(&program, test).with_context(|| format!("cannot run {program_name}"))?;
        self.interrupt.check()?;
        Ok((Outcome::of(&output), output))
    }

    /// Runs a test as before a merge. So a long test, or one that needs another server version, is skipped.
    fn output_of(&self, program: &Program, test: &str) -> Result<String> {
        let other_versions = Vec::from_iter(BACKENDS.iter().flat_map(|needs| needs.full_tier_servers).copied());
        let mut command = Command::new(&program.path);
        command.args(["--exact", test]).current_dir(&program.directory);
        command.env(SKIP_VARIABLE, other_versions.join(","));
        command.env(SEARCH_VARIABLE, std::env::join_paths(programs::search_path()?)?);
        if program.is_conformance_suite() {
            command.env(test::ONE_VARIANT, "1");
        }
        let log = program.path.with_extension("log");
        let output = File::create(&log)?;
        let mut child = command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output).spawn()?;
        self.interrupt.wait(&mut child, Some(TEST_TIMEOUT))?;
        Ok(String::from_utf8_lossy(&fs::read(log)?).into_owned())
    }
}
