//! `pilotman list`: lists the locks of a backend.

use crate::args::List;
use crate::backend::Backend;
use crate::backend::queries;
use crate::exit::{Ending, Failure};
use crate::output::table::{self, Names};
use crate::output::{print, print_json};

pub(crate) fn list(args: &List, backend: Option<String>) -> Result<Ending, Failure> {
    let mut locks = Backend::choose_and_warn(backend)?.connect()?;
    let mut all = queries::list_filtered(&locks, |lock| !args.held || !lock.holders.is_empty())?;
    locks.report_warnings();
    let names = if args.physical && !args.json { Names::Physical } else { Names::Logical };
    all.sort_by(|a, b| names.of(a).cmp(names.of(b)));
    if args.json {
        print_json(&all.iter().map(table::json).collect())?;
    } else if !all.is_empty() {
        print(&table::render_locks(&Vec::from_iter(all.iter().map(|lock| (lock, Vec::new()))), names))?;
    }
    Ok(Ending::Success)
}
