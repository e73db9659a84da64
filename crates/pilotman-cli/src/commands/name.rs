//! `pilotman name`: prints the physical name of a lock.

use crate::args::Physical;
use crate::backend::Backend;
use crate::exit::{Ending, Failure};
use crate::output::print;

pub(crate) fn name(args: &Physical, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    print(&format!("{}\n", locks.physical_name(&args.name, args.kind.primitive())?))?;
    Ok(Ending::Success)
}
