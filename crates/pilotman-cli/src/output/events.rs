//! Events reported while waiting for or holding a lock, and helpers that format them as text or JSON.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime};

use pilotman::LastRun;
use pilotman::backend::{Holder, Inspection};
use serde_json::{Value, json};

use super::holder::{id, owner};
use super::records::run_json;
use crate::exit::{Ending, Failure};
use crate::text::{format_duration, millis, printable};

#[cfg(unix)]
mod cron;
mod reporter;
mod sink;

#[cfg(unix)]
pub(crate) use cron::CronEvent;
pub(crate) use reporter::Reporter;

/// An event to report.
#[derive(Debug)]
pub(crate) enum Event<'a> {
    /// The wait has begun. `inspection` is `None` if the holders are unknown.
    Waiting { backend: &'a str, inspection: Option<&'a Inspection> },
    /// The backend is unreachable, and `pilotman` tries again.
    Unreachable(&'a Failure),
    /// The lock was acquired.
    Acquired { backend: &'a str, waited: Duration, token: Option<u64>, owner: &'a str },
    /// A renewal failed.
    AtRisk { remaining: Option<Duration> },
    /// The lock was lost, or is about to reach the end of its lease or its time limit.
    Lost { reason: &'a pilotman::LossReason, held: Duration },
    /// The job's command is still running after `SIGKILL`.
    Overdue { held: Duration },
    /// The lock was released.
    Released { held: Duration },
    /// The backend has not confirmed the release, or the end of an attempt that may have been granted.
    Unreleased { held: Duration, reason: &'a str },
    /// The lock was not acquired in time.
    NotAcquired { waited: Duration, inspection: Option<&'a Inspection> },
    /// The job was skipped for this run. `is_failure` means that its tick has failed, and the exit status says so.
    /// `is_exhausted` means that the run has reached `--max-attempts`. `is_late` means that it ended long ago.
    Skipped { run: &'a LastRun, is_failure: bool, is_exhausted: bool, is_late: bool },
    /// Others kept the lock until the wait ended, and none of them ran this tick.
    Missed { tick: &'a str, waited: Duration, inspection: Option<&'a Inspection> },
    /// `pilotman wait` found the lock free.
    Free { waited: Duration },
    /// The command has ended, and `elect --restart` campaigns again after `pause`.
    Restarting { ending: Ending, pause: Duration },
    /// Something has happened in `pilotman cron`.
    #[cfg(unix)]
    Cron(CronEvent<'a>),
    /// Something may not work as the user expects, but `pilotman` continues.
    Warning(&'a str),
    /// A warning that is also shown with `-q`: why the lock was lost, or that a job may run more often than it should.
    Notice(&'a str),
    /// Something failed.
    Failed(&'a Failure),
    /// The process exits.
    Exit(Ending),
}

impl Event<'_> {
    /// Returns the event as JSON. Scripts parse it, so the format must stay compatible.
    fn json(&self, name: &str) -> Value {
        let (event, details) = match self {
            Self::Waiting { backend, inspection } => {
                ("waiting", json!({ "backend": backend, "holders": inspection.map(holders) }))
            }
            Self::Unreachable(failure) => ("unreachable", json!({ "message": failure.message })),
            Self::Acquired { backend, waited, token, owner } => (
                "acquired",
                json!({ "backend": backend, "waited_ms": millis(*waited), "token": token, "owner": owner }),
            ),
            Self::AtRisk { remaining } => ("at-risk", json!({ "remaining_ms": remaining.map(millis) })),
            Self::Lost { reason, held } => ("lost", json!({ "reason": reason.as_str(), "held_ms": millis(*held) })),
            Self::Overdue { held } => ("overdue", json!({ "held_ms": millis(*held) })),
            Self::Released { held } => ("released", json!({ "held_ms": millis(*held) })),
            Self::Unreleased { held, reason } => ("unreleased", json!({ "held_ms": millis(*held), "message": reason })),
            Self::NotAcquired { waited, inspection } => {
                ("not-acquired", json!({ "waited_ms": millis(*waited), "holders": inspection.map(holders) }))
            }
            Self::Skipped { run, .. } => ("skipped", run_json(run)),
            Self::Missed { tick, waited, inspection } => {
                ("missed", json!({ "tick": tick, "waited_ms": millis(*waited), "holders": inspection.map(holders) }))
            }
            Self::Free { waited } => ("free", json!({ "waited_ms": millis(*waited) })),
            #[cfg(unix)]
            Self::Cron(event) => event.json(),
            Self::Warning(message) | Self::Notice(message) => ("warning", json!({ "message": message })),
            Self::Failed(failure) => ("error", json!({ "code": failure.code as u8, "message": failure.message })),
            Self::Restarting { ending, pause } => {
                let mut details = ending_json(*ending);
                details["pause_ms"] = json!(millis(*pause));
                ("restarting", details)
            }
            Self::Exit(ending) => ("exit", ending_json(*ending)),
        };
        let mut object = json!({ "event": event, "name": name });
        if let (Value::Object(fields), Value::Object(details)) = (&mut object, details) {
            fields.extend(details);
        }
        object
    }
}

fn ending_json(ending: Ending) -> Value {
    let source = if ending.is_from_child() { "child" } else { "pilotman" };
    let mut details = json!({ "source": source, "code": ending.status() });
    if let Ending::ChildSignal(signal) | Ending::Signal(signal) = ending {
        details["signal"] = json!(signal);
    }
    details
}

/// Returns the holders as JSON.
pub(crate) fn holders(inspection: &Inspection) -> Value {
    inspection.holders.iter().map(holder).collect()
}

fn holder(holder: &Holder) -> Value {
    let since = holder.since.and_then(|since| since.duration_since(SystemTime::UNIX_EPOCH).ok());
    json!({
        "owner": owner(holder),
        "primitive": holder.primitive,
        "since_unix": since.map(|since| since.as_millis() as f64 / 1_000.0),
        "held_ms": age(holder).map(millis),
        "remaining_ms": holder.remaining.map(millis),
        "token": holder.token,
        "id": id(holder),
    })
}

/// Returns how long the holder has had the lock.
pub(crate) fn age(holder: &Holder) -> Option<Duration> {
    holder.since.and_then(|since| SystemTime::now().duration_since(since).ok())
}

/// Describes the holders: `held by pid 12 for 3 min, pid 13`.
pub(crate) fn held_by(inspection: Option<&Inspection>) -> String {
    describe_holders(inspection.map_or(&[], |inspection| &inspection.holders))
}

pub(crate) fn describe_holders(holders: &[Holder]) -> String {
    const MAX_SHOWN: usize = 3;
    describe_first_holders(holders, MAX_SHOWN)
}

/// Like [`describe_holders`], but names up to `max_shown` holders.
pub(crate) fn describe_first_holders(holders: &[Holder], max_shown: usize) -> String {
    if holders.is_empty() {
        return "held by others".into();
    }
    let mut text = String::from("held by ");
    for (index, holder) in holders.iter().take(max_shown).enumerate() {
        let separator = if index == 0 { "" } else { ", " };
        // Some backends append the owner id. `status` shows it, but in a sentence it would only puzzle.
        let id = holder.owner_id.as_ref().map(|id| format!(" ({id})")).unwrap_or_default();
        let _ = write!(text, "{separator}{}", printable(&owner(holder).replacen(&id, "", 1)));
        if let Some(age) = age(holder) {
            let _ = write!(text, " for {}", format_duration(age));
        }
    }
    if let more @ 1.. = holders.len().saturating_sub(max_shown) {
        let _ = write!(text, " and {more} more");
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder_named(owner: &str) -> Holder {
        let mut holder = Holder::default();
        holder.owner = owner.into();
        holder
    }

    #[test]
    fn exit_event_names_its_source() {
        let json = |ending| Event::Exit(ending).json("x");
        assert_eq!(json(Ending::Child(75))["source"], "child");
        assert_eq!(json(Ending::Own(75))["source"], "pilotman");
        let killed = r#"{"event":"exit","name":"x","source":"child","code":137,"signal":9}"#;
        assert_eq!(json(Ending::ChildSignal(9)).to_string(), killed);
    }

    #[test]
    fn at_most_three_holders_are_named() {
        let mut inspection = Inspection::default();
        assert_eq!(held_by(Some(&inspection)), "held by others");
        inspection.holders = vec![holder_named("pid 12")];
        assert_eq!(held_by(Some(&inspection)), "held by pid 12");
        inspection.holders = ["a", "b", "c", "d", "e"].map(holder_named).to_vec();
        assert_eq!(held_by(Some(&inspection)), "held by a, b, c and 2 more");
    }
}
