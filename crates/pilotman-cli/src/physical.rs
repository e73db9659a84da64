//! `pilotman name`: prints the physical name of a lock.

use pilotman::blocking::Locks;

use crate::args::{Kind, Physical};
use crate::backend::Backend;
use crate::events::{describe_holders, printable};
use crate::exit::{Ending, Failure};
use crate::holder::actual_holders;
use crate::output::print;

pub(crate) fn name(args: &Physical, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    print(&format!("{}\n", locks.physical_name(&args.name, args.kind.primitive())?))?;
    Ok(Ending::Success)
}

/// For the name of a free lock: returns advice if the same text is the physical name of a held one.
pub(crate) fn hint(locks: &Locks, name: &str, kind: Kind) -> Option<String> {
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
