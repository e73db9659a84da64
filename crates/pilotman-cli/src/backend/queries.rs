//! Questions to a backend that several subcommands ask.

use pilotman::backend::{Inspection, Page};
use pilotman::blocking::Locks;
use pilotman::unstable::LocksExt;

use super::kinds::is_in_use;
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

/// Which locks to list.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Listing {
    All,
    /// Those with a holder or a waiter.
    InUse,
    Held,
}

/// Lists locks, and calls `on_page` as each page arrives. The other locks take up memory for only one page.
pub(crate) fn list(locks: &Locks, listing: Listing, on_page: impl Fn()) -> pilotman::Result<Vec<Inspection>> {
    let locks = locks.as_async();
    let is_listed = |lock: &Inspection| match listing {
        Listing::All => true,
        Listing::InUse => is_in_use(lock),
        Listing::Held => !lock.holders.is_empty(),
    };
    pollster::block_on(Page::collect(|cursor| async {
        let mut page = if listing == Listing::All {
            locks.list_page(cursor).await?
        } else {
            locks.list_page_in_use(cursor).await?
        };
        on_page();
        page.items.retain(is_listed);
        Ok(page)
    }))
}
