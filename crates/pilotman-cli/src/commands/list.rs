//! `pilotman list`: lists the locks of a backend.

use crate::args::List;
use crate::backend::Backend;
use crate::backend::queries::{self, Listing};
use crate::exit::{Ending, Failure};
use crate::output::table::{self, Names};
use crate::output::{holder, json_array, print_parts};

pub(crate) fn list(args: &List, backend: Option<String>) -> Result<Ending, Failure> {
    let mut locks = Backend::choose_and_warn(backend)?.connect()?;
    let mut all = queries::list(&locks, if args.held { Listing::Held } else { Listing::All }, || {})?;
    locks.report_warnings();
    let names = if args.physical && !args.json { Names::Physical } else { Names::Logical };
    all.sort_by(|a, b| names.of(a).cmp(names.of(b)));
    if args.json {
        print_parts(json_array(all.iter().map(table::json), 0).chain(["\n".to_owned()]))?;
    } else if !all.is_empty() {
        table::print_locks(all.iter().map(|lock| (lock, &[][..])), names, holder::describe)?;
    }
    Ok(Ending::Success)
}
