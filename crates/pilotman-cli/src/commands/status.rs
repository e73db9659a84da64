//! `pilotman status`: shows the holders of one lock, its leader and its last run.

use pilotman::Primitive;
use pilotman::backend::Finding;
use serde_json::json;

use crate::args::Status;
use crate::backend::{Backend, describe, queries};
use crate::exit::{Ending, Failure};
use crate::output::records::Records;
use crate::output::{print, print_json, say, table};
use crate::text::escape;

/// Prints the holders. Succeeds whether the lock is held or not; scripts can read the `held` field of `--json`.
pub(crate) fn status(args: &Status, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    let mut inspection = locks.inspect(&args.name, args.kind.primitive())?;
    // Show the given name even if the backend doesn't store names.
    if !args.kind.physical {
        inspection.name.get_or_insert_with(|| args.name.clone());
    }
    let is_mutex = args.kind.primitive() == Primitive::Mutex;
    let records = if is_mutex { Records::read(&locks, &args.name, &inspection) } else { Records::default() };
    let neighbours = locks.neighbours(&args.name, args.kind.primitive());
    if args.json {
        let mut lock = table::json(&inspection);
        records.add_to(&mut lock);
        if !neighbours.is_empty() {
            let as_json = |finding: &Finding| json!({ "what": finding.what, "advice": finding.advice });
            lock["neighbours"] = neighbours.iter().map(as_json).collect();
        }
        print_json(&lock)?;
    } else {
        let notes: Vec<_> = neighbours.iter().map(describe).chain(records.lines()).collect();
        table::print_locks([(&inspection, &*notes)].into_iter(), table::Names::Logical)?;
        print(&format!("physical name: {}\n", escape(&inspection.physical)))?;
    }
    if inspection.holders.is_empty()
        && let Some(hint) = queries::physical_name_hint(&locks, &args.name, args.kind)
    {
        say(&hint);
    }
    Ok(Ending::Success)
}
