//! The `pilotman` command. See the README for its manual.

use std::ffi::OsString;

use clap::error::ErrorKind;

mod args;
mod backend;
mod backends;
mod connection;
#[cfg(unix)]
mod crontab;
mod doctor;
mod duration;
mod elect;
mod events;
mod exit;
mod holder;
mod jobs;
mod kind;
mod labels;
mod layout;
mod list;
mod on_lost;
mod output;
mod pages;
mod panics;
mod period;
mod physical;
mod platform;
mod prune;
mod records;
mod release;
mod run;
mod status;
mod table;
mod top;
mod wait;
mod zone;

use args::{Cli, Command};
use exit::{Code, Ending, Failure};

fn main() {
    panics::silence();
    platform::init();
    let ending = panics::catch(|| execute(std::env::args_os().collect()));
    platform::exit(ending.unwrap_or_else(report))
}

fn execute(line: Vec<OsString>) -> Ending {
    #[cfg(unix)]
    if let [_, first, command @ ..] = &line[..]
        && first == run::cron::runner::ARGUMENT
    {
        return run::cron::runner::run(command).unwrap_or_else(report);
    }
    #[cfg(unix)]
    if let [_, only] = &line[..]
        && only == platform::relay::ARGUMENT
    {
        return platform::relay::run().unwrap_or_else(report);
    }
    match Cli::read(line) {
        Ok(cli) => dispatch(cli),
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

fn report(failure: Failure) -> Ending {
    events::say(&failure.message);
    failure.code.into()
}

fn dispatch(cli: Cli) -> Ending {
    let backend = cli.backend;
    let result = match cli.command {
        Command::Run(args) => return run::run(*args, backend),
        Command::Wait(args) => return wait::wait(args, backend),
        Command::Elect(args) => return elect::elect(*args, backend),
        Command::Acquire(args) => return run::detach::acquire(&args, backend),
        #[cfg(unix)]
        Command::Cron(args) => run::cron::cron(&args, backend),
        #[cfg(windows)]
        Command::Cron(_) => Err(Failure::new(
            Code::Misconfigured,
            "`pilotman cron` is not available on Windows; let the Task Scheduler start `pilotman run --schedule`",
        )),
        Command::Jobs(args) => jobs::jobs(&args, backend),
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
