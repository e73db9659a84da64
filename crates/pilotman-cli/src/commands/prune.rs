//! `pilotman prune`: removes what unused locks have left behind.

mod leftovers;
mod progress;

use std::time::Duration;

use pilotman::backend::Leftover;
use pilotman::blocking::Locks;
use pilotman::unstable::LocksExt;
use serde_json::json;

use self::leftovers::Leftovers;
use self::progress::Progress;
use crate::args::Prune;
use crate::backend::Backend;
use crate::exit::{Code, Ending, Failure};
use crate::output::{confirm, json_array, print, print_parts, say};
use crate::text::{escape, format_duration, millis};

pub(crate) fn prune(args: &Prune, backend: Option<String>) -> Result<Ending, Failure> {
    let progress = Progress::start(args.quiet)?;
    let mut locks = Backend::choose_and_warn(backend)?.connect()?;
    let pass = |is_dry_run| prune_pages(&locks, args.older_than, is_dry_run, &progress);
    let leftovers = if !locks.capabilities().prune {
        say(&format!("this {} backend has nothing that it can prune", locks.backend_kind()));
        Leftovers::default()
    } else if args.dry_run || args.yes {
        pass(args.dry_run)?
    } else {
        let found = pass(true)?.len();
        match found {
            0 => Leftovers::default(),
            _ if is_confirmed(args, found)? => pass(false)?,
            _ => {
                say("nothing was done");
                return Ok(Code::NotAcquired.into());
            }
        }
    };
    locks.report_warnings();
    if args.quiet {
        print(&total(leftovers.len(), args.dry_run))?;
    } else if args.json {
        print_parts(as_json(leftovers.sorted(), args.dry_run))?;
    } else {
        print_parts(as_text(leftovers.sorted(), args.dry_run))?;
    }
    Ok(Ending::Success)
}

fn prune_pages(
    locks: &Locks,
    older_than: Duration,
    is_dry_run: bool,
    progress: &Progress,
) -> pilotman::Result<Leftovers> {
    let mut leftovers = Leftovers::default();
    let mut cursor = None;
    progress.begin(locks, is_dry_run);
    loop {
        let page = pollster::block_on(locks.as_async().prune_page(older_than, is_dry_run, cursor));
        let page = page.inspect_err(|_| progress.stop_early())?;
        progress.add_page(page.items.len());
        for leftover in &page.items {
            leftovers.push(leftover);
        }
        cursor = page.next;
        if cursor.is_none() {
            progress.finish();
            return Ok(leftovers);
        }
    }
}

fn is_confirmed(args: &Prune, found: usize) -> Result<bool, Failure> {
    let age = format_duration(args.older_than);
    say(&format!("found {} older than {age}; --dry-run lists them", count(found)));
    confirm("Remove them?", "prune")
}

fn count(number: usize) -> String {
    format!("{number} leftover{}", if number == 1 { "" } else { "s" })
}

fn total(leftovers: usize, is_dry_run: bool) -> String {
    format!("{} {}\n", if is_dry_run { "would remove" } else { "removed" }, count(leftovers))
}

/// Lists the leftovers below the names of their locks.
fn as_text(leftovers: impl ExactSizeIterator<Item = Leftover>, is_dry_run: bool) -> impl Iterator<Item = String> {
    let summary = total(leftovers.len(), is_dry_run);
    let mut leftovers = leftovers.peekable();
    let next_lock = move || {
        let Leftover { name, physical, mut age, .. } = leftovers.next()?;
        let mut lines = format!("  {}\n", escape(&physical));
        while let Some(other) = leftovers.next_if(|other| name.is_some() && other.name == name) {
            age = age.min(other.age);
            lines += &format!("  {}\n", escape(&other.physical));
        }
        let name = name.as_deref().map_or("a lock without a name".into(), escape);
        Some(format!("{name}, last used {} ago\n{lines}", format_duration(age)))
    };
    std::iter::from_fn(next_lock).chain([summary])
}

/// Returns the parts of an indented document.
fn as_json(leftovers: impl ExactSizeIterator<Item = Leftover>, is_dry_run: bool) -> impl Iterator<Item = String> {
    let start = format!("{{\n  \"dry_run\": {is_dry_run},\n  \"leftovers\": ");
    let item =
        |Leftover { name, physical, age, .. }| json!({ "name": name, "physical": physical, "age_ms": millis(age) });
    [start].into_iter().chain(json_array(leftovers.map(item), 1)).chain(["\n}\n".to_owned()])
}
