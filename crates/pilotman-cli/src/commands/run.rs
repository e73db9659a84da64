//! `pilotman run`: runs a command under a lock.

use crate::args::Run;
use crate::exit::Ending;
use crate::supervision::execute;
use crate::supervision::plan::Plan;

/// Runs a command under a lock. On Unix this function forks, and returns in both processes.
pub(crate) fn run(args: Run, backend: Option<String>) -> Ending {
    execute(Plan::new(args, None, false), backend).unwrap_or_else(crate::output::report)
}
