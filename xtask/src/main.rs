//! Development tasks for this repository. `cargo xtask --help` lists them.

#![forbid(unsafe_code)]

mod bench;
mod clients;
mod compat;
mod docs;
mod faults;
mod fuzz;
mod guide;
mod history;
mod lint;
mod mutants;
mod own_stack;
mod servers;
#[cfg(all(test, target_os = "linux"))]
mod sharing;
mod shell;
mod simulate;
mod sweep;
mod test;
mod workspace;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "cargo xtask", about = "Development tasks for this repository", disable_help_subcommand = true)]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Run the tests that can run here, and list what was left out.
    Test(test::Options),
    /// Run rustfmt, clippy and this repository's own lints.
    Lint(lint::Options),
    /// List the servers that tests use, or start one.
    Servers(servers::Options),
    /// Run the benchmarks and compare the results with benches/budgets.toml.
    Bench(bench::Options),
    /// Run real processes against real servers under faults.
    Faults(faults::Options),
    /// Break each exchange between the command and a real server, and judge the result.
    Sweep(sweep::Options),
    /// Run the seeded simulator.
    Simulate(simulate::Options),
    /// Remove safety checks from a copy of the tree, and check that a test fails for each.
    Mutants(mutants::Options),
    /// Fuzz the parsers.
    Fuzz(fuzz::Options),
    /// Check that stored data, and the programs and scripts of the last release, still work.
    Compat(compat::Options),
    /// Test the adapters and examples for other database clients.
    Clients(clients::Options),
    /// Check that a program keeps its own choice of a crypto provider for TLS.
    OwnStack(own_stack::Options),
    /// Build the API documentation with warnings denied, and update the generated tables.
    Docs(docs::Options),
    /// Run the examples and the code in the documentation, and build the book.
    Guide(guide::Options),
    /// Run as an mdBook preprocessor.
    #[command(hide = true)]
    Chapters(guide::chapters::Options),
}

fn main() -> ExitCode {
    let result = match Cli::parse().task {
        Task::Test(options) => test::run(&options),
        Task::Lint(options) => lint::run(&options),
        Task::Servers(options) => servers::run(&options),
        Task::Bench(options) => bench::run(&options),
        Task::Faults(options) => faults::run(&options),
        Task::Sweep(options) => sweep::run(&options),
        Task::Simulate(options) => simulate::run(&options),
        Task::Mutants(options) => mutants::run(&options),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Compat(options) => compat::run(&options),
        Task::Clients(options) => clients::run(&options),
        Task::OwnStack(options) => own_stack::run(&options),
        Task::Docs(options) => docs::run(&options),
        Task::Guide(options) => guide::run(&options),
        Task::Chapters(options) => guide::chapters::run(&options),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
