//! The `pilotman` command. See the README for its manual.

#![cfg_attr(not(unix), allow(dead_code, reason = "most code serves run and wait, which need Unix"))]

use std::process::ExitCode;

use clap::error::ErrorKind;

mod args;
mod backend;
mod backends;
mod connection;
mod doctor;
mod duration;
mod elect;
mod events;
mod exit;
mod holder;
mod kind;
mod labels;
mod layout;
mod list;
mod output;
mod pages;
mod panics;
mod physical;
mod prune;
mod records;
mod release;
mod status;
mod table;
mod top;

#[cfg(unix)]
mod run;
#[cfg(unix)]
mod wait;

use args::{Cli, Command};
use exit::{Code, Ending, Failure};

fn main() -> ExitCode {
    panics::silence();
    #[cfg(unix)]
    run::signals::exit_on_signal_as_pid_1();
    let ending = panics::catch(|| match Cli::read(std::env::args_os()) {
        Ok(cli) => dispatch(cli),
        Err(error) => {
            // If printing fails, there is nowhere to report that.
            let _ = error.print();
            match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ending::Success,
                _ => Code::Usage.into(),
            }
        }
    });
    let ending = ending.unwrap_or_else(report);
    #[cfg(unix)]
    run::exit_process(ending);
    #[cfg(not(unix))]
    ExitCode::from(ending.status())
}

fn report(failure: Failure) -> Ending {
    events::say(&failure.message);
    failure.code.into()
}

fn dispatch(cli: Cli) -> Ending {
    let backend = cli.backend;
    let result = match cli.command {
        #[cfg(unix)]
        Command::Run(args) => return run::run(*args, backend),
        #[cfg(unix)]
        Command::Wait(args) => return wait::wait(args, backend),
        Command::Elect(args) => return elect::elect(*args, backend),
        Command::Status(args) => status::status(&args, backend),
        Command::List(args) => list::list(&args, backend),
        Command::Top(args) => top::top(&args, backend),
        Command::Name(args) => physical::name(&args, backend),
        Command::Release(args) => release::release(&args, backend),
        Command::Prune(args) => prune::prune(&args, backend),
        Command::Doctor(args) => doctor::doctor(&args, backend),
        Command::Backends(args) => backends::backends(&args),
        Command::Completions(args) => pages::completions(&args),
        Command::Man(args) => pages::man(&args),
    };
    result.unwrap_or_else(report)
}
