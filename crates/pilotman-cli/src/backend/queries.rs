//! Questions to a backend that several subcommands ask.

use pilotman::backend::{Inspection, Page};
use pilotman::blocking::Locks;

use crate::args::Kind;
use crate::output::events::describe_holders;
use crate::output::holder::actual_holders;
use crate::text::printable;

/// For the name of a free lock: returns advice if the same text is the physical name of a held one.
pub(crate) fn physical_name_hint(locks: &Locks, name: &str, kind: Kind) -> Option<String> {
    let primitive = kind.primitive();
    if kind.physical || locks.physical_name(name, primitive).ok()? == name {
        return None;
    }
    // An error only costs the hint: most names aren't valid as physical names.
    let holders = actual_holders(primitive, &locks.with_physical_names().inspect(name, primitive).ok()?.holders);
    let name = printable(name);
    let held = describe_holders(&holders);
    (!holders.is_empty())
        .then(|| format!("'{name}' is also the physical name of a lock {held}; for that, add --physical"))
}

/// Lists the locks that `keep` accepts. The others take up memory for only one page.
pub(crate) fn list_filtered(locks: &Locks, keep: impl Fn(&Inspection) -> bool) -> pilotman::Result<Vec<Inspection>> {
    pollster::block_on(Page::collect(|cursor| async {
        let mut page = locks.as_async().list_page(cursor).await?;
        page.items.retain(&keep);
        Ok(page)
    }))
}
