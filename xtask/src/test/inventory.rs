//! Checks that `--full` has run every test that the workspace lists with all features.
//!
//! A feature, a manifest's `test = false` or a filter can each keep a test from running without a word. So this check
//! makes its own list, and doesn't ask the selection.

use std::collections::BTreeSet;
use std::sync::mpsc;

use anyhow::Result;

use super::build::{self, Program};
use super::run::{self, Settings};

/// Every target that can have tests, whatever its manifest says.
const ALL_TARGETS: [&str; 6] = ["--workspace", "--all-features", "--lib", "--bins", "--examples", "--test=*"];

/// The programs that belong to another step: `cargo xtask compat binaries` and `.ci/cross wine`.
const IN_OTHER_STEPS: [&str; 2] = ["pilotman-cli::released", "pilotman-cli::wine"];

/// Returns the tests that are neither among the `started` ones nor part of another step.
pub(super) fn forgotten_tests(started: &BTreeSet<String>, settings: &Settings<'_>) -> Result<Vec<String>> {
    let (sender, programs) = mpsc::channel();
    build::build(&[ALL_TARGETS.map(str::to_owned).into()], sender, settings.interrupt)?;
    forgotten_in(programs, started, |program| run::list_tests(program, settings))
}

fn forgotten_in(
    programs: impl IntoIterator<Item = Program>,
    started: &BTreeSet<String>,
    list: impl Fn(&Program) -> Result<BTreeSet<String>>,
) -> Result<Vec<String>> {
    let mut tests = Vec::new();
    for program in programs.into_iter().filter(|program| !IN_OTHER_STEPS.contains(&&*program.name)) {
        tests.extend(list(&program)?.iter().map(|test| program.name_of(test)));
    }
    tests.retain(|test| !started.contains(test));
    Ok(tests)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_is_forgotten_unless_it_has_started_or_belongs_to_another_step() {
        let program = |name: &str| Program { name: name.to_owned(), path: name.into(), directory: name.into() };
        let programs = ["partly", "unselected", "pilotman-cli::wine"].map(program);
        let started = ["partly a".to_owned()].into();
        let forgotten = forgotten_in(programs, &started, |_| Ok(["a", "b"].map(str::to_owned).into()));
        assert_eq!(forgotten.unwrap(), ["partly b", "unselected a", "unselected b"]);
    }
}
