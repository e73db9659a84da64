//! `pilotman jobs --history`: prints the runs that a job's record remembers.

use pilotman::LastRun;
use pilotman::blocking::Locks;
use pilotman::unstable::{JobStatusExt, LastRunExt};
use serde_json::Value;

use super::ALERT;
use crate::exit::{Ending, Failure};
use crate::output::columns::render;
use crate::output::records::{known, run_json};
use crate::output::{print, print_json, say};
use crate::text::{escape, format_compact, printable};

pub(super) fn show(locks: &Locks, name: &str, is_json: bool) -> Result<Ending, Failure> {
    let job = locks.mutex(name).job().status()?;
    if job.last_run.is_none() {
        say(&format!("'{}' has no run on record on this backend; `pilotman jobs` lists the names", printable(name)));
        return Ok(ALERT);
    }
    if is_json {
        print_json(&job.runs().map(as_json).collect())?;
    } else {
        let header = ["TICK", "STATE", "STARTED", "ATTEMPTS", "TOOK", "HOST"];
        print(&render(header, &Vec::from_iter(job.runs().map(row))))?;
    }
    Ok(Ending::Success)
}

fn as_json(run: &LastRun) -> Value {
    let mut value = run_json(run);
    value["host"] = run.host().into();
    value
}

fn row(run: &LastRun) -> [String; 6] {
    let state = match run.exit_status {
        Some(status @ 1..) => format!("{} ({status})", run.state.as_str()),
        _ => run.state.as_str().to_owned(),
    };
    let cells = [
        run.tick.as_deref().map(escape),
        Some(state),
        known(run.ago).map(|ago| format_compact(ago) + " ago"),
        Some(run.attempts.to_string()),
        run.duration.map(format_compact),
        run.host().as_deref().map(escape),
    ];
    cells.map(|cell| cell.unwrap_or_else(|| "-".to_owned()))
}
