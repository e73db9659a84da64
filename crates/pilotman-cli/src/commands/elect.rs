//! `pilotman elect`: runs a command while this process is the leader of an election, or shows the leader.

use serde_json::json;

use crate::args::Elect;
use crate::backend::Backend;
use crate::exit::{Ending, Failure};
use crate::output::{say, try_print};
use crate::platform;
use crate::supervision::execute;
use crate::supervision::plan::Plan;
use crate::text::printable;

/// Runs the command, or observes the leader.
pub(crate) fn elect(args: Elect, backend: Option<String>) -> Ending {
    if args.observe {
        return observe(&args, backend).unwrap_or_else(crate::output::report);
    }
    run_elected(args, backend)
}

/// Runs a command while this process is the leader of an election.
fn run_elected(args: Elect, backend: Option<String>) -> Ending {
    let value = args.value.clone().unwrap_or_else(pilotman::backend::host_name);
    execute(Plan::new(args.as_run(), Some(value), args.restart), backend).unwrap_or_else(crate::output::report)
}

/// Prints each leader change, until standard output is closed or a signal arrives.
fn observe(args: &Elect, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?;
    // The leader may never change again, and then no failed write would show that the reader has gone.
    let exit_when_unread = || {
        if platform::wait_until_output_is_unread() {
            platform::exit(Ending::Success);
        }
    };
    std::thread::Builder::new().name("pilotman-output".into()).spawn(exit_when_unread).map_err(Failure::no_thread)?;
    let mut observer = locks.election(&args.name).observe();
    loop {
        let leader = match observer.next() {
            Ok(leader) => leader,
            Err(error) if error.is_retryable() => {
                say(&error.to_string());
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let line = if args.verbosity.json {
            let (value, token) = leader.as_ref().map(|leader| (leader.value(), leader.token())).unzip();
            json!({ "event": "leader", "name": args.name, "value": value, "token": token }).to_string()
        } else {
            match leader {
                Some(leader) => format!("{} leads with token {}", printable(leader.value()), leader.token()),
                None => "nobody leads".to_owned(),
            }
        };
        if !try_print(&(line + "\n"))? {
            return Ok(Ending::Success);
        }
    }
}
