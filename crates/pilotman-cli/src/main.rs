//! The `pilotman` command. See the README for its manual.
//!
//! A module uses only those below it:
//!
//! | module | holds |
//! |---|---|
//! | [`commands`] | one module for each subcommand |
//! | [`supervision`] | waiting for a lock, and running a job under it |
//! | [`backend`] | choosing the backend, its secrets, and queries that subcommands share |
//! | [`output`] | events, tables and messages |
//! | [`args`] | the command line and its values |
//! | [`platform`] | processes, signals and the terminal |
//! | [`panics`], [`exit`], [`text`] | failures, exit statuses, and texts that are safe to print |

use std::ffi::OsString;

use clap::error::ErrorKind;

mod args;
mod backend;
mod commands;
mod exit;
mod output;
mod panics;
mod platform;
mod supervision;
mod text;

use args::Cli;
use exit::{Code, Ending};
use output::report;

fn main() {
    panics::silence();
    platform::init();
    let ending = panics::catch(|| execute(std::env::args_os().collect()));
    platform::exit(ending.unwrap_or_else(report))
}

fn execute(line: Vec<OsString>) -> Ending {
    #[cfg(unix)]
    if let [_, first, command @ ..] = &line[..]
        && first == commands::cron::runner::ARGUMENT
    {
        return commands::cron::runner::run(command).unwrap_or_else(report);
    }
    #[cfg(unix)]
    if let [_, only] = &line[..]
        && only == platform::relay::ARGUMENT
    {
        return platform::relay::run().unwrap_or_else(report);
    }
    #[cfg(unix)]
    platform::overwrite_arguments(&line, &backend::mask_arguments(&line));
    match Cli::read(line) {
        Ok(cli) => commands::dispatch(cli),
        Err(error) => {
            // If printing fails, there is nowhere to report that.
            let _ = error.print();
            match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ending::Success,
                _ => Code::Usage.into(),
            }
        }
    }
}
