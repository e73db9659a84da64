//! Measures pilotman beside the bare commands and other lock libraries.

#![cfg(target_os = "linux")]
#![forbid(unsafe_code)]
// Rows are set up on the main thread. Only the workloads run in tasks.
#![allow(clippy::future_not_send)]

mod backends;
mod burst;
mod comparison;
mod counts;
mod distance;
mod figure;
mod jobs;
mod loads;
mod network;
mod new_names;
mod postgres_loads;
mod refill;
mod replicas;
mod rows;
mod scale;
mod service;
mod sharing;
mod traffic;
mod turns;
mod usage;
mod workload;

use std::process::Command;

use pilotman_testkit::servers;
use serde_json::json;

use crate::comparison::Length;
use crate::figure::Figure;
use crate::rows::Row;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "usage: bench [--short | --fixed] [--only=SIDE] [--json] [--list] [PART OF A ROW'S NAME]...";

#[derive(Debug, Clone, Copy, Default)]
struct Options {
    length: Length,
    /// The only side to run, so that a profile shows no other.
    only: Option<&'static str>,
    is_json: bool,
}

/// Runs the rows that the command line selects, and prints their figures.
///
/// # Errors
///
/// Fails if an argument is unknown or a row fails. The other rows still run.
pub fn run(arguments: impl Iterator<Item = String>) -> Result<()> {
    let mut arguments = arguments.peekable();
    if arguments.next_if(|first| first == counts::CLIENT_FLAG).is_some() {
        return counts::client(&arguments.collect::<Vec<_>>());
    }
    if arguments.next_if(|first| first == burst::FLAG).is_some() {
        return burst::run(&arguments.collect::<Vec<_>>());
    }
    if arguments.next_if(|first| first == traffic::FLAG).is_some() {
        return traffic::run(&arguments.collect::<Vec<_>>());
    }
    let (flags, patterns): (Vec<_>, Vec<_>) = arguments.partition(|argument| argument.starts_with('-'));
    let (rows, mut options) = (rows::select(&patterns)?, Options::default());
    for flag in &flags {
        match flag.split_once('=').unwrap_or((flag, "")) {
            ("--short", "") => options.length = Length::Short,
            ("--fixed", "") => options.length = Length::Fixed,
            ("--json", "") => options.is_json = true,
            ("--only", side) => options.only = Some(side.to_owned().leak()),
            ("--list", "") => {
                for row in rows.iter() {
                    println!("{}", row.name);
                }
                return Ok(());
            }
            _ => return Err(USAGE.into()),
        }
    }
    if let [row] = rows[..] {
        return measure(row, options).map_err(|error| format!("{}: {error}", row.name).into());
    }
    // Each row gets a new process, so that it inherits no threads, connections or freed memory.
    let mut failed = Vec::new();
    for row in rows {
        if !Command::new(std::env::current_exe()?).args(&flags).arg(row.name).status()?.success() {
            failed.push(row.name);
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(format!("these rows failed: {}", failed.join(", ")).into()) }
}

fn measure(row: &Row, options: Options) -> Result<()> {
    let server =
        row.server.map(|name| servers::find(name).ok_or("the test kit doesn't know the server")).transpose()?;
    let mut programs = server.iter().flat_map(|server| server.programs).chain(row.tools);
    if let Some(program) = programs.find(|program| servers::program(program).is_err()) {
        let reason = format!("the package {} is not installed", program.package);
        if options.is_json {
            println!("{}", json!({ "name": row.name, "skipped": reason }));
        } else {
            println!("{}: skipped: {reason}", row.name);
        }
        return Ok(());
    }
    let figures = tokio::runtime::Runtime::new()?.block_on((row.measure)(options))?;
    if options.is_json {
        let figures: Vec<_> = figures.iter().map(Figure::to_json).collect();
        println!("{}", json!({ "name": row.name, "figures": figures }));
    } else {
        for figure in figures.iter() {
            println!("{} {figure}", row.name);
        }
    }
    Ok(())
}
