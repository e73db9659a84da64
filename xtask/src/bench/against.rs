//! `cargo xtask bench --against COMMIT`: runs the benchmarks of that commit and of this tree in alternating rounds.
//!
//! Each commit runs its own benchmark program, because today's may use names that an older library lacks.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::budgets::{Budget, Budgets};
use super::figures::{PILOTMAN, Row};
use super::{BENCH, COMMAND, COMMAND_ROWS, Program, SHORT, measure, report};
use crate::{history, shell};

/// Measures these rows of both commits, and prints a table.
pub(super) fn compare(revision: &str, names: &[&str], rounds: usize, budgets: &Budgets, target: &Path) -> Result<()> {
    let commit = history::resolve(revision)?;
    let directory = target.join("bench");
    let programs = [build(&commit, &BENCH, &directory)?, target.join("release").join(BENCH.file)];
    if names.iter().any(|name| COMMAND_ROWS.contains(name)) {
        build(&commit, &COMMAND, &directory)?;
    }
    let older_names = shell::output(Command::new(&programs[0]).arg("--list"))?;
    let mut lines = Vec::new();
    for name in names {
        if older_names.lines().all(|older| older != *name) {
            eprintln!("skipping {name}: {commit} has no such row");
            continue;
        }
        let runs = alternate(rounds, |side| measure(&programs[side], name, Some(SHORT)))?;
        lines.extend(budgets.iter().filter(|budget| budget.row() == *name).map(|budget| line(budget, &runs)));
    }
    print!("{}", report::table(["figure", &commit, "this tree"], &lines));
    Ok(())
}

/// Builds a commit's program, unless an earlier comparison has. Returns its path.
fn build(commit: &str, program: &Program, directory: &Path) -> Result<PathBuf> {
    let kept = directory.join(commit).join(program.file);
    if kept.exists() {
        return Ok(kept);
    }
    fs::create_dir_all(directory.join(commit)).with_context(|| format!("cannot create {}", directory.display()))?;
    let source = tempfile::tempdir_in(directory)?;
    history::check_out(commit, directory, source.path())?;
    // Cargo tells two commits of one version apart only by their files' times. So they can't share this tree's builds.
    let builds = directory.join("builds");
    shell::run(program.build().current_dir(source.path()).arg("--target-dir").arg(&builds))?;
    fs::copy(builds.join("release").join(program.file), &kept).context("cannot keep the program")?;
    Ok(kept)
}

/// Returns the results of sides 0 and 1. They take turns at going first, so that a drift in speed favours neither.
fn alternate<T>(rounds: usize, mut run: impl FnMut(usize) -> Result<T>) -> Result<[Vec<T>; 2]> {
    let mut results = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for side in [round % 2, 1 - round % 2] {
            results[side].push(run(side)?);
        }
    }
    Ok(results)
}

fn line(budget: &Budget, [older, newer]: &[Vec<Row>; 2]) -> [String; 3] {
    let cell = |runs| summary(budget, runs).unwrap_or_else(|| "not measured".to_owned());
    [budget.figure.clone(), cell(older), cell(newer)]
}

/// Returns pilotman's median, and the median and the range of what the budget limits.
fn summary(budget: &Budget, runs: &[Row]) -> Option<String> {
    let mut values = Vec::new();
    let mut scores = Vec::new();
    for run in runs {
        let (figure, score) = budget.find(run)?;
        values.push(figure.side(PILOTMAN)?.value);
        scores.push(score);
    }
    values.sort_by(f64::total_cmp);
    scores.sort_by(f64::total_cmp);

    let (figure, _) = budget.find(runs.first()?)?;
    let middle = runs.len() / 2;
    let value = figure.quantity(values[middle]);
    let range = format!("{:.2} to {:.2}", scores.first()?, scores.last()?);
    Some(match &budget.against {
        Some(side) => format!("{value}, {:.2}× {side} ({range})", scores[middle]),
        None => format!("{value} ({range})"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::tests::{budgets, pair, skipped};

    #[test]
    fn commits_take_turns_at_going_first() {
        let mut turns = 0..;
        assert_eq!(alternate(3, |_| Ok(turns.next().unwrap())).unwrap(), [[0, 3, 4], [1, 2, 5]]);
    }

    #[test]
    fn line_has_the_median_and_the_range_of_each_commit() {
        let runs = [vec![pair(5.0), pair(1.0), pair(2.0)], vec![skipped("pair-file")]];
        let expected = ["pair-file time", "2.4 µs, 2.00× bare (1.00 to 5.00)", "not measured"];
        assert_eq!(line(&budgets().0["pair"][0], &runs), expected);
    }
}
