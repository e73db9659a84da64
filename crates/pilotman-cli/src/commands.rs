//! One module for each subcommand.

#![allow(clippy::future_not_send, reason = "the main thread polls these futures")]

use crate::args::{Cli, Command};
use crate::exit::Ending;
#[cfg(windows)]
use crate::exit::{Code, Failure};
use crate::output::report;

mod acquire;
mod backends;
mod completions;
#[cfg(unix)]
pub(crate) mod cron;
mod doctor;
mod elect;
mod jobs;
mod list;
mod man;
mod name;
mod prune;
mod release;
mod run;
mod status;
mod top;
mod wait;

pub(crate) fn dispatch(cli: Cli) -> Ending {
    let backend = cli.backend;
    let result = match cli.command {
        Command::Run(args) => return run::run(*args, backend),
        Command::Wait(args) => return wait::wait(args, backend),
        Command::Elect(args) => return elect::elect(*args, backend),
        Command::Acquire(args) => return acquire::acquire(&args, backend),
        #[cfg(unix)]
        Command::Cron(args) => cron::cron(&args, backend),
        #[cfg(windows)]
        Command::Cron(_) => Err(Failure::new(
            Code::Misconfigured,
            "`pilotman cron` is not available on Windows; let the Task Scheduler start `pilotman run --schedule`",
        )),
        Command::Jobs(args) => jobs::jobs(&args, backend),
        Command::Status(args) => status::status(&args, backend),
        Command::List(args) => list::list(&args, backend),
        Command::Top(args) => top::top(&args, backend),
        Command::Name(args) => name::name(&args, backend),
        Command::Release(args) => release::release(&args, backend),
        Command::Prune(args) => prune::prune(&args, backend),
        Command::Doctor(args) => doctor::doctor(&args, backend),
        Command::Backends(args) => backends::backends(&args),
        Command::Completions(args) => completions::completions(&args),
        Command::Man(args) => man::man(&args),
    };
    result.unwrap_or_else(report)
}
