//! `pilotman status`: shows the holders of one lock.

use crate::args::Status;
use crate::backend::Backend;
use crate::events::escape;
use crate::exit::{Ending, Failure};
use crate::output::{print, print_json};
use crate::table;

/// Prints the holders. Succeeds whether the lock is held or not; scripts can read the `held` field of `--json`.
pub(crate) fn status(args: &Status, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    let mut inspection = locks.inspect(&args.name, args.kind.primitive())?;
    // Show the given name even if the backend doesn't store names.
    if !args.kind.physical {
        inspection.name.get_or_insert_with(|| args.name.clone());
    }
    if args.json {
        print_json(&table::json(&inspection))?;
    } else {
        print(&table::render_locks(std::slice::from_ref(&inspection)))?;
        print(&format!("physical name: {}\n", escape(&inspection.physical)))?;
    }
    Ok(Ending::Success)
}
