//! Runs a *fleet*, three instances of `pilotman cron` with default settings, under faults.
//!
//! | module | contents |
//! |---|---|
//! | `servers` | the backends and their servers |
//! | `jobs` | the crontab and its script |
//! | `instance` | one `pilotman cron`, with its network and its log |
//! | `plan` | which fault comes next, and what it aims at |
//! | `drive` | starts a fleet, injects the faults, and stops it |
//! | `history` | the files that a fleet leaves, and the runs in them |
//! | `check` | the rules |

mod check;
mod drive;
mod history;
mod instance;
mod jobs;
mod plan;
mod servers;

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Result, ensure};
use clap::Args;

use history::History;
use servers::Backend;

/// How many violations of one rule are printed. The file `violations` has all.
const MAX_SHOWN: usize = 3;

#[derive(Args)]
#[command(next_help_heading = "A fleet")]
pub(crate) struct FleetOptions {
    /// Run three instances of `pilotman cron` instead, on redis, quorum, postgres, postgres-lease and etcd.
    #[arg(long, group = "of_command", conflicts_with_all = ["fault", "quick", "jobs"])]
    pub(crate) fleet: bool,
    /// For how long new faults begin.
    #[arg(long, requires = "fleet", default_value_t = 15, value_parser = clap::value_parser!(u16).range(1..))]
    minutes: u16,
    /// Decides the order of the faults (default: the time).
    #[arg(long, requires = "fleet")]
    seed: Option<u64>,
    /// Start nothing, and check the files that a failed run has kept.
    #[arg(long, requires = "fleet", value_name = "DIRECTORY", conflicts_with_all = ["minutes", "command", "seed"])]
    judge: Option<PathBuf>,
}

pub(crate) fn run(options: &FleetOptions, names: &[String], command: Option<PathBuf>) -> Result<()> {
    let backends = Backend::select(names)?;
    if let Some(directory) = &options.judge {
        ensure!(judge_all(&backends, directory), "a fleet has failed");
        return Ok(());
    }

    let command = crate::find_command(command)?;
    let seed = options.seed.unwrap_or_else(|| history::now() as u64);
    let length = Duration::from_secs(60 * u64::from(options.minutes));
    let directory = tempfile::Builder::new().prefix("pilotman-fleet-").tempdir()?.keep();
    println!("running {} with seed {seed} in {}", command.display(), directory.display());

    let drive = |backend: Backend| {
        let result = drive::run(backend, &command, &directory.join(backend.name()), length, seed);
        result.inspect_err(|error| println!("{}: the run broke off: {error:#}", backend.name()))
    };
    let broken = thread::scope(|scope| {
        let threads: Vec<_> = backends.iter().map(|backend| scope.spawn(|| drive(*backend))).collect();
        threads.into_iter().map(|thread| thread.join()).filter(|result| !matches!(result, Ok(Ok(())))).count()
    });

    let is_clean = judge_all(&backends, &directory) && broken == 0;
    ensure!(is_clean, "a fleet has failed; the logs, faults and journals are in {}", directory.display());
    println!("every fleet kept the rules");
    Ok(fs::remove_dir_all(directory)?)
}

/// Prints the verdicts, and returns whether all are clean.
fn judge_all(backends: &[Backend], directory: &Path) -> bool {
    let mut is_clean = true;
    for &backend in backends {
        if let Err(error) = judge(backend, &directory.join(backend.name())) {
            println!("{} failed: {error:#}", backend.name());
            is_clean = false;
        }
    }
    is_clean
}

fn judge(backend: Backend, directory: &Path) -> Result<()> {
    let verdict = check::check(&History::read(backend, directory)?);
    println!("{}: checked {:?}, excused {:?}", backend.name(), verdict.checked, verdict.excused);

    let mut all = Vec::new();
    for (rule, violations) in &verdict.violations {
        println!("  broke {rule:?} ({})", violations.len());
        for violation in violations.iter().take(MAX_SHOWN) {
            println!("    {violation}");
        }
        all.extend(violations.iter().map(|violation| format!("{rule:?}: {violation}\n")));
    }
    fs::write(directory.join("violations"), all.concat())?;
    ensure!(all.is_empty(), "{} violations", all.len());
    Ok(())
}
