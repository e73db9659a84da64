//! `pilotman prune`: removes what unused locks have left behind.

use pilotman::backend::Leftover;
use serde_json::{Value, json};

use crate::args::Prune;
use crate::backend::Backend;
use crate::duration::format_duration;
use crate::events::{escape, millis, say};
use crate::exit::{Code, Ending, Failure};
use crate::output::{confirm, print, print_json};

pub(crate) fn prune(args: &Prune, backend: Option<String>) -> Result<Ending, Failure> {
    let locks = Backend::choose_and_warn(backend)?.connect()?;
    let leftovers = if !locks.capabilities().prune {
        say(&format!("this {} backend has nothing that it can prune", locks.backend_kind()));
        Vec::new()
    } else if args.dry_run {
        locks.prunable(args.older_than)?
    } else if args.yes {
        locks.prune(args.older_than)?
    } else {
        match locks.prunable(args.older_than)?.len() {
            0 => Vec::new(),
            found if is_confirmed(args, found)? => locks.prune(args.older_than)?,
            _ => {
                say("nothing was done");
                return Ok(Code::NotAcquired.into());
            }
        }
    };
    if args.json {
        let all: Value = leftovers.iter().map(as_json).collect();
        print_json(&json!({ "dry_run": args.dry_run, "leftovers": all }))?;
    } else {
        print(&as_text(&leftovers, args.dry_run))?;
    }
    Ok(Ending::Success)
}

fn is_confirmed(args: &Prune, found: usize) -> Result<bool, Failure> {
    let age = format_duration(args.older_than);
    say(&format!("found {} older than {age}; --dry-run lists them", count(found)));
    say(&format!("a job whose --at-least is longer than {age} could then run too early"));
    confirm("Remove them?", "prune")
}

fn count(number: usize) -> String {
    format!("{number} leftover{}", if number == 1 { "" } else { "s" })
}

/// Lists the leftovers below the names of their locks.
fn as_text(leftovers: &[Leftover], is_dry_run: bool) -> String {
    let mut page = String::new();
    for of_one_lock in leftovers.chunk_by(|a, b| a.name.is_some() && a.name == b.name) {
        let name = of_one_lock[0].name.as_deref().map_or("a lock without a name".into(), escape);
        let age = of_one_lock.iter().map(|leftover| leftover.age).min().unwrap_or_default();
        page += &format!("{name}, last used {} ago\n", format_duration(age));
        page.extend(of_one_lock.iter().map(|leftover| format!("  {}\n", escape(&leftover.physical))));
    }
    page + &format!("{} {}\n", if is_dry_run { "would remove" } else { "removed" }, count(leftovers.len()))
}

fn as_json(leftover: &Leftover) -> Value {
    json!({ "name": leftover.name, "physical": leftover.physical, "age_ms": millis(leftover.age) })
}
