//! Runs real processes against real servers under faults, and judges them with the simulator's checkers.
//!
//! A *cell* is one fault on one backend. Each run of a cell has its own servers and workers.
//!
//! | module | contents |
//! |---|---|
//! | `backends` | one entry for each backend: its servers, their faults, and what each fault may lose |
//! | `cell` | one run: starts the workers, injects the fault, and waits for the recovery |
//! | `worker` | the program of the processes that use the locks |
//! | `journal` | the workers' reports, and the history that they make |
//! | `outcome` | the checks and figures of a run |
//! | `table` | the table in the documentation |

#![cfg(unix)]
#![forbid(unsafe_code)]

mod backends;
mod cell;
mod journal;
mod outcome;
mod table;
mod worker;

use std::path::PathBuf;
use std::sync::Mutex;
use std::thread;

use anyhow::{Result, ensure};
use clap::Parser;
use clap::builder::PossibleValuesParser;

use backends::{BACKENDS, Backend, CONTROL, Fault};
use outcome::Outcome;
pub use table::HEADER;

/// Runs real processes against real servers under faults, and updates their rows in docs/testing.md.
#[derive(Parser)]
#[command(name = "cargo xtask faults", bin_name = "cargo xtask faults")]
struct Options {
    /// The backends to run (default: all). `memory` is a control that must fail, because processes don't share it.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(selectable().map(|b| b.name)))]
    backend: Vec<String>,
    /// The faults to inject (default: all that apply).
    #[arg(long, value_delimiter = ',')]
    fault: Vec<Fault>,
    /// How often to run each cell.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Run each cell once, and leave the table as it is.
    #[arg(long, conflicts_with = "runs")]
    quick: bool,
    /// How many cells run side by side.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..))]
    jobs: u32,
    /// The page with the table.
    #[arg(long, hide = true, default_value = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/testing.md"))]
    page: PathBuf,
    /// Run as a worker with this assignment.
    #[arg(long, hide = true)]
    worker: Option<String>,
}

fn selectable() -> impl Iterator<Item = &'static Backend> {
    BACKENDS.iter().chain([&CONTROL])
}

fn cells(backends: impl Iterator<Item = &'static Backend>) -> Vec<(&'static Backend, Fault)> {
    backends.flat_map(|backend| backend.faults().map(move |fault| (backend, fault))).collect()
}

/// Runs the cells that the command line selects.
///
/// # Errors
///
/// Fails if a run breaks a guarantee or can't be carried out, or if the table can't be written.
pub fn run() -> Result<()> {
    let options = Options::parse();
    if let Some(assignment) = &options.worker {
        return worker::run(serde_json::from_str(assignment)?);
    }
    let mut selected = match options.backend.is_empty() {
        true => cells(BACKENDS.iter()),
        false => cells(selectable().filter(|backend| options.backend.iter().any(|name| name == backend.name))),
    };
    selected.retain(|(_, fault)| options.fault.is_empty() || options.fault.contains(fault));
    ensure!(!selected.is_empty(), "none of these faults applies to these backends");
    // Neighbours in this order have different servers, so the costly ones don't all start at once.
    selected.sort_by_key(|(_, fault)| *fault);

    let runs = if options.quick { 1 } else { options.runs };
    let pending = Mutex::new((0..runs).flat_map(|_| &selected));
    let next = || pending.lock().expect("no thread panics with the lock").next();
    let run_and_print = |&(backend, fault): &(&'static Backend, Fault)| {
        let outcome = cell::run(backend, fault);
        let findings: String = outcome.findings.iter().map(|finding| format!("\n    {finding}")).collect();
        println!("{}{findings}", table::row(&[&outcome]));
        outcome
    };
    println!("{HEADER}");
    let outcomes: Vec<Outcome> = thread::scope(|scope| {
        let work = || std::iter::from_fn(next).map(run_and_print).collect::<Vec<_>>();
        let threads: Vec<_> = (0..options.jobs).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().expect("a run doesn't panic")).collect()
    });
    if !options.quick {
        table::update(&options.page, &cells(BACKENDS.iter()), &outcomes)?;
    }
    let failed = outcomes.iter().filter(|outcome| !outcome.findings.is_empty()).count();
    ensure!(failed == 0, "{failed} of {} runs failed", outcomes.len());
    println!("all {} runs kept the guarantees", outcomes.len());
    Ok(())
}
