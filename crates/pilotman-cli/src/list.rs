//! `pilotman list`: lists the locks of a backend.

use pilotman::backend::Page;

use crate::args::List;
use crate::backend::Backend;
use crate::exit::{Ending, Failure};
use crate::output::{print, print_json};
use crate::table::{self, Names};

pub(crate) fn list(args: &List, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?;
    let mut all = pollster::block_on(Page::collect(|cursor| async {
        let mut page = locks.as_async().list_page(cursor).await?;
        page.items.retain(|inspection| !args.held || !inspection.holders.is_empty());
        Ok(page)
    }))?;
    let names = if args.physical && !args.json { Names::Physical } else { Names::Logical };
    all.sort_by(|a, b| names.of(a).cmp(names.of(b)));
    if args.json {
        print_json(&all.iter().map(table::json).collect())?;
    } else if !all.is_empty() {
        print(&table::render_locks(&Vec::from_iter(all.iter().map(|lock| (lock, Vec::new()))), names))?;
    }
    Ok(Ending::Success)
}
