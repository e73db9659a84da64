//! `cargo xtask bench`: measures pilotman against its baselines and checks the results against `budgets.toml`.

pub(crate) mod budgets;
mod measure;
pub(crate) mod report;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use clap::Args;

use self::budgets::Budgets;
use self::measure::Measure;
use self::report::Row;
use crate::{shell, workspace};

#[derive(Args)]
pub(crate) struct Options {
    /// The benchmarks to run (default: all). `peers` compares with other lock libraries. It must come first, and any
    /// names after it select groups of that comparison: local, redis, postgres, mariadb, command.
    #[arg(value_name = "WHAT")]
    rows: Vec<String>,
    /// Fail if a result exceeds its ceiling in budgets.toml.
    #[arg(long)]
    check: bool,
    /// Print JSON instead of a table. The JSON is always saved in target/bench.
    #[arg(long)]
    json: bool,
    /// Save the results to benches/figures.json, from which `cargo xtask docs` generates its table. Use an idle
    /// machine.
    #[arg(long)]
    record: bool,
    /// Build the benchmarks, but don't run them.
    #[arg(long, conflicts_with_all = ["check", "json", "record"])]
    no_run: bool,
}

/// The name of each benchmark (a "row" of the report), and the `pilotman-bench` binary that runs it.
const ROWS: [(&str, &str); 11] = [
    ("azure", "bench-azure"),
    ("file", "bench-file"),
    ("leave-free", "bench-leave-free"),
    ("memory", "bench-memory"),
    ("mysql", "bench-mysql"),
    ("os", "bench-os"),
    ("postgres", "bench-postgres"),
    ("redis", "bench-redis"),
    ("redlock", "bench-redlock"),
    ("run", "bench-run"),
    ("zookeeper", "bench-zookeeper"),
];

/// How many times `--check` runs a benchmark that exceeds a ceiling. The best run counts, because other load on the
/// machine can make a figure worse but hardly ever better. The ceilings themselves include no margin for such noise.
const MAX_RUNS: usize = 3;

/// The benchmark that needs other lock libraries. They are downloaded and built only when it is selected.
const PEERS: &str = "peers";

pub(crate) fn run(options: &Options) -> Result<()> {
    if let Some((first, groups)) = options.rows.split_first()
        && first == PEERS
    {
        return run_peers(options, groups);
    }
    let rows = select_rows(&options.rows)?;
    let budgets = Budgets::read(&workspace::root().join("budgets.toml"))?;
    budgets.check_rows(&ROWS.map(|(name, _)| name))?;
    let target = workspace::metadata()?.target_directory;
    build(&["--bins"])?;
    if options.no_run {
        return Ok(());
    }

    let mut results = Vec::new();
    for (name, program) in rows {
        let measures = measure(name, &target.join("release").join(program), &budgets, options.check)?;
        let row = Row::new(name, measures, &budgets);
        let file = target.join("bench").join(format!("{name}.json"));
        fs::create_dir_all(file.parent().unwrap_or(&target)).context("cannot create target/bench")?;
        fs::write(&file, row.json()? + "\n").with_context(|| format!("cannot write {}", file.display()))?;
        results.push(row);
    }
    if options.record {
        report::record(&figures_path(), results.clone())?;
    }
    if options.json {
        println!("{}", serde_json::to_string_pretty(&results)?);
    } else {
        print!("{}", report::table(&results));
    }
    let over_budget: Vec<String> = results.iter().flat_map(Row::failures).collect();
    if options.check && !over_budget.is_empty() {
        bail!("budgets exceeded:\n  {}", over_budget.join("\n  "));
    }
    Ok(())
}

/// Builds the binaries that `cargo_flags` select, in release mode. Always selects both packages, so that every call
/// builds the dependencies with the same features.
fn build(cargo_flags: &[&str]) -> Result<()> {
    let packages = ["--package", "pilotman-bench", "--package", "pilotman-cli"];
    shell::run(shell::cargo().args(["build", "--release"]).args(packages).args(cargo_flags))
}

fn run_peers(options: &Options, groups: &[String]) -> Result<()> {
    build(&["--bin", "pilotman"])?;
    let mut run = shell::cargo();
    run.args([if options.no_run { "build" } else { "run" }, "--release", "--locked", "--manifest-path"]);
    run.arg(workspace::root().join("benches/peers/Cargo.toml"));
    run.arg("--target-dir").arg(workspace::metadata()?.target_directory).arg("--");
    run.args(options.check.then_some("--check")).args(options.record.then_some("--record"));
    if !options.no_run {
        run.args(groups);
    }
    shell::run(&mut run)
}

/// Returns the path of the recorded figures that the documentation shows.
pub(crate) fn figures_path() -> PathBuf {
    workspace::root().join("benches/figures.json")
}

fn select_rows(names: &[String]) -> Result<Vec<(&'static str, &'static str)>> {
    if names.is_empty() {
        return Ok(ROWS.to_vec());
    }
    let find = |name: &String| {
        ROWS.into_iter()
            .find(|(row, _)| row == name)
            .with_context(|| format!("unknown benchmark {name:?} (known: {})", ROWS.map(|(row, _)| row).join(", ")))
    };
    names.iter().map(find).collect()
}

fn measure(row: &str, program: &Path, budgets: &Budgets, check: bool) -> Result<BTreeMap<String, Measure>> {
    let mut best = BTreeMap::new();
    for run in 1..=if check { MAX_RUNS } else { 1 } {
        measure::keep_better(&mut best, measure::run(program)?);
        let over_budget = budgets.over_budget(row, &best);
        if over_budget.is_empty() {
            break;
        }
        if check && run < MAX_RUNS {
            eprintln!("{row}: {} over budget in run {run}; retrying", over_budget.join(", "));
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_benchmark_error_lists_valid_names() {
        let error = select_rows(&["files".to_owned()]).unwrap_err().to_string();
        let known = ROWS.map(|(row, _)| row).join(", ");
        assert!(error.contains("files") && error.contains(&known), "{error}");
        assert_eq!(select_rows(&["run".to_owned()]).unwrap(), [("run", "bench-run")]);
        assert_eq!(select_rows(&[]).unwrap().len(), ROWS.len());
    }
}
