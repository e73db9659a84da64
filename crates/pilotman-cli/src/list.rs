//! `pilotman list`: lists the locks of a backend.

use pilotman::backend::{Inspection, Page};
use pilotman::blocking::Locks;

use crate::args::List;
use crate::backend::Backend;
use crate::exit::{Ending, Failure};
use crate::output::{print, print_json};
use crate::table::{self, Names};

pub(crate) fn list(args: &List, backend: Option<String>) -> Result<Ending, Failure> {
    let mut locks = Backend::choose_and_warn(backend)?.connect()?;
    let mut all = filtered(&locks, |lock| !args.held || !lock.holders.is_empty())?;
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

/// Lists the locks that `keep` accepts. The others take up memory for only one page.
pub(crate) fn filtered(locks: &Locks, keep: impl Fn(&Inspection) -> bool) -> pilotman::Result<Vec<Inspection>> {
    pollster::block_on(Page::collect(|cursor| async {
        let mut page = locks.as_async().list_page(cursor).await?;
        page.items.retain(&keep);
        Ok(page)
    }))
}
