//! Runs real processes against real servers under faults, and judges them with the simulator's checkers.
//!
//! A *cell* is one fault on one backend. Each cell has its own servers and workers.
//!
//! | module | contents |
//! |---|---|
//! | `backends` | one entry for each backend: its servers, their faults, and what each fault may lose |
//! | `cell` | starts the workers, injects the fault, and waits for the recovery |
//! | `worker` | the program of the processes that use the locks |
//! | `journal` | the workers' reports, and the history that they make |
//! | `outcome` | the checks and figures of a cell |
//! | `table` | the table in the output |
//! | `fleet` | a separate kind of run, with `pilotman cron` and its own checkers |
//! | `network` | another kind of run, with the command, dropped packets and name servers |

#![cfg(unix)]
#![forbid(unsafe_code)]

mod backends;
mod cell;
mod fleet;
mod journal;
mod network;
mod outcome;
mod table;
mod worker;

use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, thread};

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use clap::{Parser, ValueEnum};

use backends::{BACKENDS, Backend, CONTROL, Fault};
use table::HEADER;

/// Runs real processes against real servers under faults.
#[derive(Parser)]
#[command(name = "cargo xtask faults", bin_name = "cargo xtask faults")]
struct Options {
    /// The backends to run (default: all). `memory` is a control that must fail, because processes don't share it.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(selectable().map(|b| b.name)))]
    backend: Vec<String>,
    /// The faults to inject (default: all that apply).
    #[arg(long, value_delimiter = ',')]
    fault: Vec<Fault>,
    /// By default, inject only kill, cut and restart.
    #[arg(long)]
    quick: bool,
    /// How many cells run side by side. A machine that is too busy makes cells fail.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,
    /// Run as a worker with this assignment.
    #[arg(long, hide = true)]
    worker: Option<String>,
    /// The `pilotman` that --fleet or --network tests (default: the workspace's).
    #[arg(long, requires = "of_command", value_name = "PATH")]
    command: Option<PathBuf>,
    #[command(flatten)]
    fleet: fleet::FleetOptions,
    #[command(flatten)]
    network: network::NetworkOptions,
}

/// Returns the full path of the `pilotman` to test.
fn find_command(chosen: Option<PathBuf>) -> Result<PathBuf> {
    let command = chosen.unwrap_or(env::current_exe()?.with_file_name("pilotman"));
    command.canonicalize().with_context(|| format!("can't find {}", command.display()))
}

fn selectable() -> impl Iterator<Item = &'static Backend> {
    BACKENDS.iter().chain([&CONTROL])
}

fn cells(backends: impl Iterator<Item = &'static Backend>) -> Vec<(&'static Backend, Fault)> {
    backends.flat_map(|backend| backend.faults().map(move |fault| (backend, fault))).collect()
}

/// Returns how many cells have failed.
fn run_cells(selected: &[(&'static Backend, Fault)], options: &Options) -> usize {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut failed = 0;
        while let Some(&(backend, fault)) = selected.get(next.fetch_add(1, Ordering::Relaxed)) {
            let outcome = cell::run(backend, fault);
            let findings: String = outcome.findings.iter().map(|finding| format!("    {finding}\n")).collect();
            print!("{}{findings}", table::row(&outcome));
            failed += usize::from(!findings.is_empty());
        }
        failed
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..options.jobs).map(|_| scope.spawn(work)).collect();
        threads.into_iter().map(|thread| thread.join().expect("a cell doesn't panic")).sum()
    })
}

/// Runs the cells that the command line selects.
///
/// # Errors
///
/// Fails if a cell breaks a guarantee or can't be carried out.
pub fn run() -> Result<()> {
    let options = Options::parse();
    if let Some(assignment) = &options.worker {
        return worker::run(serde_json::from_str(assignment)?);
    }
    if options.fleet.fleet {
        return fleet::run(&options.fleet, &options.backend, options.command);
    }
    if options.network.network {
        return network::run(&options.network, &options.backend, find_command(options.command)?);
    }
    let mut selected = if options.backend.is_empty() {
        cells(BACKENDS.iter())
    } else {
        cells(selectable().filter(|backend| options.backend.iter().any(|name| name == backend.name)))
    };
    let faults = match &options.fault[..] {
        [] if options.quick => &[Fault::Kill, Fault::Cut, Fault::Restart],
        [] => Fault::value_variants(),
        faults => faults,
    };
    selected.retain(|(_, fault)| faults.contains(fault));
    ensure!(!selected.is_empty(), "none of these faults applies to these backends");
    // Neighbours in this order have different servers, so the costly ones don't all run at once.
    selected.sort_by_key(|(_, fault)| *fault);

    println!("{HEADER}");
    let failed = run_cells(&selected, &options);
    ensure!(failed == 0, "{failed} of {} cells failed", selected.len());
    println!("all {} cells kept the guarantees", selected.len());
    Ok(())
}
