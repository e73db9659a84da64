//! `cargo xtask bench`: runs the benchmark program, and compares its figures with `budgets.toml`.

mod against;
mod budgets;
mod chart;
mod figures;
mod main_rows;
mod report;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::budgets::Budgets;
use self::figures::{Figures, Row};
use crate::{shell, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// Run only the rows whose names contain one of these words, such as `redis` or `pair-file`.
    #[arg(value_name = "WORD")]
    rows: Vec<String>,
    /// Run a third of the usual rounds, however noisy the figures are.
    #[arg(long, conflicts_with_all = ["check", "record"])]
    short: bool,
    /// Fail if a figure is past its limit in benches/budgets.toml. A missed goal is only shown.
    #[arg(long)]
    check: bool,
    /// Save the figures to benches/figures.json, from which `cargo xtask docs` generates its tables. Use an idle
    /// machine.
    #[arg(long)]
    record: bool,
    /// Compare this tree with another commit, in alternating rounds.
    #[arg(long, value_name = "COMMIT", conflicts_with_all = ["check", "record"])]
    against: Option<String>,
    /// Measure nothing, and compare the recorded figures with their goals.
    #[arg(long, exclusive = true)]
    goals: bool,
}

/// How many more times `--check` runs a row with a figure past its limit. A regression shows in every run, and a burst
/// of other load doesn't.
const RETRIES: usize = 2;
/// The only rows that run the command, whose build takes as long as the benchmark's.
const COMMAND_ROWS: [&str; 3] = ["command", "run-etcd", "turns-table-postgres"];
/// Keeps the program from adding rounds until its ratios are precise.
const FIXED: &str = "--fixed";
const SHORT: &str = "--short";
/// How often `--against` runs a row on each commit.
const AGAINST_ROUNDS: usize = 9;

/// A program that the benchmark needs. Both profiles build into `target/release`.
struct Program {
    package: &'static str,
    profile: &'static str,
    file: &'static str,
}

const BENCH: Program = Program { package: "pilotman-bench", profile: "bench", file: "bench" };
/// It gets the profile and the features of an installation.
const COMMAND: Program = Program { package: "pilotman-cli", profile: "release", file: "pilotman" };

impl Program {
    fn build(&self) -> Command {
        let mut cargo = shell::cargo();
        cargo.args(["build", "--bins", "--profile", self.profile, "--package", self.package]);
        cargo
    }
}

pub(crate) fn run(options: &Options) -> Result<()> {
    if options.goals {
        print!("{}", block("goals")?);
        return Ok(());
    }
    let (budgets, target) = (read_budgets()?, workspace::metadata()?.target_directory);
    shell::run(&mut BENCH.build())?;
    let program = target.join("release").join(BENCH.file);
    let names = shell::output(Command::new(&program).arg("--list").args(&options.rows))?;
    if names.lines().any(|name| COMMAND_ROWS.contains(&name)) {
        shell::run(&mut COMMAND.build())?;
    }
    if let Some(revision) = &options.against {
        let rounds = if options.short { AGAINST_ROUNDS / 3 } else { AGAINST_ROUNDS };
        return against::compare(revision, &names.lines().collect::<Vec<_>>(), rounds, &budgets, &target);
    }
    if options.rows.is_empty() {
        budgets.check_rows(&names.lines().collect::<Vec<_>>())?;
    }
    let (mut figures, mut failures) = (Figures::of_this_machine()?, Vec::new());
    // The limits leave room for noise, so a mere check needs no extra rounds.
    let length = if options.short { Some(SHORT) } else { (options.check && !options.record).then_some(FIXED) };
    for name in names.lines() {
        match measure(&program, name, length) {
            Ok(row) => figures.rows.push(row),
            Err(error) => failures.push(format!("{error:#}")),
        }
    }
    print!("{}", report::all(&budgets, &figures));
    fs::create_dir_all(target.join("bench")).context("cannot create target/bench")?;
    figures.write(&target.join("bench/figures.json"))?;
    if options.record {
        Figures::read(&figures_path())?.updated_with(&figures).write(&figures_path())?;
    }
    if options.check {
        for row in &figures.rows {
            match regressions(&budgets, row, || measure(&program, &row.name, Some(FIXED))) {
                Ok(regressions) => failures.extend(regressions),
                Err(error) => failures.push(format!("{error:#}")),
            }
        }
    }
    if !failures.is_empty() {
        bail!("the benchmark failed:\n  {}", failures.join("\n  "));
    }
    Ok(())
}

/// Returns a block of the documentation: `machine`, `headlines`, `goals`, or a table of `budgets.toml`.
///
/// # Errors
///
/// Fails if the name is unknown, or a figure is not recorded.
pub(crate) fn block(name: &str) -> Result<String> {
    report::block(name, &read_budgets()?, &Figures::read(&figures_path())?)
}

/// Returns the chart of the main rows, as SVG.
///
/// # Errors
///
/// Fails if a figure is not recorded.
pub(crate) fn chart() -> Result<String> {
    Ok(chart::draw(main_rows::all(&Figures::read(&figures_path())?)?))
}

fn read_budgets() -> Result<Budgets> {
    let path = workspace::root().join("benches/budgets.toml");
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    Budgets::parse(&text).context("budgets.toml is invalid")
}

fn figures_path() -> PathBuf {
    workspace::root().join("benches/figures.json")
}

fn measure(program: &Path, row: &str, length: Option<&str>) -> Result<Row> {
    eprintln!("measuring {row}");
    let mut command = Command::new(program);
    let text = shell::output(command.args(["--json", row]).args(length).stdin(Stdio::null()))?;
    serde_json::from_str(&text).with_context(|| format!("cannot parse the figures of {row}"))
}

/// Describes each figure that is past its limit in `row` and in every retry.
fn regressions(budgets: &Budgets, row: &Row, mut retry: impl FnMut() -> Result<Row>) -> Result<Vec<String>> {
    let mut suspects: Vec<_> = budgets.iter().filter(|budget| budget.is_past_limit(row)).collect();
    for _ in 0..RETRIES {
        if !suspects.is_empty() {
            let again = retry()?;
            suspects.retain(|budget| budget.is_past_limit(&again));
        }
    }
    Ok(suspects.iter().map(|budget| budget.describe_regression(row)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn budgets() -> Budgets {
        Budgets::parse(
            r#"
            pair = [{ label = "file", figure = "pair-file time", against = "bare", goal = 2, ceiling = 3 }]
            tasks = [{ label = "Redis", figure = "tasks-redis rate", against = "rslock", goal = 0.95, floor = 0.5 }]
            scale = [{ label = "memory", figure = "scale-memory hold", goal = 1024, ceiling = 1500 }]
            "#,
        )
        .unwrap()
    }

    /// Returns a row with one figure, in which pilotman has `ratio` times the value of `side`.
    pub(super) fn row(figure: &str, unit: &str, side: &str, value: f64, ratio: f64) -> Row {
        let (row, figure) = figure.split_once(' ').unwrap();
        let sides = serde_json::json!([
            { "name": "pilotman", "value": value * ratio, "ratio": null },
            { "name": side, "value": value, "ratio": [ratio, ratio * 0.04] },
        ]);
        let row = serde_json::json!({ "name": row, "figures": [{ "name": figure, "unit": unit, "sides": sides }] });
        serde_json::from_value(row).unwrap()
    }

    pub(super) fn pair(ratio: f64) -> Row {
        row("pair-file time", "µs", "bare", 1.2, ratio)
    }

    /// Returns a figure with the medians of pilotman and rslock, their ratio round by round, and its margin.
    pub(super) fn against_rslock(figure: &str, unit: &str, [ours, theirs, ratio, margin]: [f64; 4]) -> Row {
        let mut row = row(figure, unit, "rslock", theirs, ours / theirs);
        row.figures[0].sides[1].ratio = Some((ratio, margin));
        row
    }

    pub(super) fn skipped(name: &str) -> Row {
        serde_json::from_value(serde_json::json!({ "name": name, "skipped": "no server" })).unwrap()
    }

    fn check(first: Row, retries: impl IntoIterator<Item = Row>) -> Vec<String> {
        let mut retries = retries.into_iter();
        let found = regressions(&budgets(), &first, || Ok(retries.next().expect("too many retries"))).unwrap();
        assert!(retries.next().is_none(), "too few retries");
        found
    }

    #[test]
    fn a_missed_goal_or_a_skipped_row_is_no_regression() {
        assert!(check(pair(2.9), []).is_empty());
        assert!(check(skipped("pair-file"), []).is_empty());
    }

    #[test]
    fn a_regression_must_show_in_every_run() {
        assert!(check(pair(3.5), [pair(2.0)]).is_empty());
        assert!(check(pair(3.5), [pair(4.0), pair(2.0)]).is_empty());
        assert_eq!(check(pair(3.5), [pair(4.0), pair(3.1)]), ["pair-file time is 3.5; its ceiling is 3"]);
    }

    #[test]
    fn a_rate_regresses_downwards() {
        let rate = |ratio| row("tasks-redis rate", "/s", "rslock", 1000.0, ratio);
        assert!(check(rate(9.0), []).is_empty());
        assert_eq!(check(rate(0.4), [rate(0.4), rate(0.4)]), ["tasks-redis rate is 0.4; its floor is 0.5"]);
    }

    #[test]
    fn a_figure_that_is_missing_fails_the_check() {
        let other = || row("pair-file time", "µs", "flock", 1.0, 1.0);
        assert_eq!(check(other(), [other(), other()]), ["pair-file time was not measured"]);
    }

    #[test]
    fn every_budget_has_a_recorded_figure_on_a_page() {
        let page = fs::read_to_string(workspace::root().join("docs/performance.md")).unwrap();
        for (table, budgets) in read_budgets().unwrap().0 {
            let is_shown = page.contains(&format!("<!-- generated: bench {table} -->"));
            assert_eq!(is_shown, budgets.iter().any(|budget| !budget.internal), "{table}");
        }
        block("goals").unwrap();
    }
}
