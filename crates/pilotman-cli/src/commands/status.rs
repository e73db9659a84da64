//! `pilotman status`: shows the holders of one name, its leader and its last run.

use pilotman::Primitive;
use pilotman::backend::Finding;
use pilotman::unstable::LocksExt;
use serde_json::json;

use crate::args::Status;
use crate::backend::kinds::{Kinds, is_in_use, kind_name};
use crate::backend::{Backend, describe, queries};
use crate::exit::{Ending, Failure};
use crate::output::records::Records;
use crate::output::{holder, print, print_json, say, table};
use crate::text::escape;

/// Prints the holders. Succeeds whether the lock is held or not; scripts can read the `held` field of `--json`.
pub(crate) fn status(args: &Status, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?.with_name_mode(args.kind);
    let mut kinds = Kinds::inspect(&locks, &args.name, args.kind)?;
    // Show the given name even if the backend doesn't store names.
    if !args.kind.physical {
        for lock in kinds.others.iter_mut().map(|(_, lock)| lock).chain([&mut kinds.selected]) {
            lock.name.get_or_insert_with(|| args.name.clone());
        }
    }

    let is_mutex = args.kind.primitive() == Primitive::Mutex;
    let records = if is_mutex { Records::read(&locks, &args.name, &kinds.selected) } else { Records::default() };
    let neighbours = pollster::block_on(locks.as_async().neighbours(&args.name, args.kind.primitive()));
    if args.json {
        show_json(&kinds, &records, &neighbours)?;
    } else {
        show_text(&kinds, &records, &neighbours)?;
    }

    if kinds.selected.holders.is_empty()
        && kinds.others.is_empty()
        && let Some(hint) = queries::physical_name_hint(&locks, &args.name, args.kind)
    {
        say(&hint);
    }
    Ok(Ending::Success)
}

/// The other kinds get a field of their own, because scripts read `held` to learn whether they would get the mutex.
fn show_json(kinds: &Kinds, records: &Records, neighbours: &[Finding]) -> Result<(), Failure> {
    let mut lock = table::json(&kinds.selected);
    records.add_to(&mut lock);
    lock["other_kinds"] = kinds.others.iter().map(|(_, other)| table::json(other)).collect();
    if !kinds.errors.is_empty() {
        lock["other_kinds_error"] = unknown_kinds(kinds).join("; ").into();
    }
    if !neighbours.is_empty() {
        let as_json = |finding: &Finding| json!({ "what": finding.what, "advice": finding.advice });
        lock["neighbours"] = neighbours.iter().map(as_json).collect();
    }
    print_json(&lock)
}

fn show_text(kinds: &Kinds, records: &Records, neighbours: &[Finding]) -> Result<(), Failure> {
    // Beside a holder of another kind, "nobody" would mislead.
    let selected = Some(&kinds.selected).filter(|lock| is_in_use(lock) || kinds.others.is_empty());
    let others = kinds.others.iter().map(|(_, lock)| lock);
    let notes: Vec<_> = neighbours.iter().map(describe).chain(records.lines()).chain(unknown_kinds(kinds)).collect();
    let mut shown: Vec<table::Shown<'_>> = selected.into_iter().chain(others).map(|lock| (lock, &[][..])).collect();
    if let Some((_, last_notes)) = shown.last_mut() {
        *last_notes = &notes;
    }
    table::print_locks(shown.into_iter(), table::Names::Logical, holder::describe_with_id)?;

    if let Some(lock) = selected {
        print(&format!("physical name: {}\n", escape(&lock.physical)))?;
    }
    for (primitive, lock) in &kinds.others {
        print(&format!("physical name of the {}: {}\n", kind_name(*primitive), escape(&lock.physical)))?;
    }
    Ok(())
}

fn unknown_kinds(kinds: &Kinds) -> Vec<String> {
    kinds.errors.iter().map(|(primitive, error)| format!("{} unknown: {error}", kind_name(*primitive))).collect()
}
