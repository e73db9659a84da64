//! What jobs and the command need from a schedule besides its next time.

use std::time::SystemTime;

use jiff::Timestamp;

use super::{MAX_LEAD, Schedule, dialect, find_zone};
use crate::error::printable_name;
use crate::{Error, Result};

/// The methods of [`Schedule`] for jobs and the command.
pub trait ScheduleExt: Sized {
    /// Returns the due time to which a start at `time` belongs, and the one after it.
    fn due(&self, time: SystemTime) -> Result<(SystemTime, SystemTime)>;

    /// Returns the tick of a due time. Machines compare these texts, so they must never change.
    fn tick(due: SystemTime) -> String;

    /// Returns the due time that a tick names.
    fn due_of(tick: &str) -> Option<SystemTime>;

    /// Returns whether the text has named a zone.
    fn names_zone(&self) -> bool;

    /// Returns the same expression in the zone `name`.
    fn in_zone(&self, name: &str) -> Result<Self>;

    /// Returns a time as the clocks in the schedule's zone show it.
    fn local_time(&self, time: SystemTime) -> String;

    /// Returns why the schedule probably doesn't mean what its author thinks.
    fn warning(&self) -> Option<String>;

    /// Parses an expression that may not name a zone.
    fn without_zone(expression: &str) -> Result<Self>;
}

impl ScheduleExt for Schedule {
    fn due(&self, time: SystemTime) -> Result<(SystemTime, SystemTime)> {
        let (latest, next) = self.around(time)?;
        let lead = MAX_LEAD.min(next.duration_since(latest).unwrap_or_default() / 10);
        if time + lead >= next { self.around(next) } else { Ok((latest, next)) }
    }

    fn tick(due: SystemTime) -> String {
        Timestamp::try_from(due).unwrap_or(Timestamp::MAX).strftime("%Y-%m-%dT%H:%M:%SZ").to_string()
    }

    fn due_of(tick: &str) -> Option<SystemTime> {
        tick.parse::<Timestamp>().ok()?.try_into().ok()
    }

    fn names_zone(&self) -> bool {
        self.zone.is_some()
    }

    fn in_zone(&self, name: &str) -> Result<Self> {
        let zone = find_zone(name).ok_or_else(|| {
            Error::misconfigured(format!("the time zone '{}' is unknown", printable_name(name)))
                .with_advice("use a name such as Europe/Berlin or UTC")
        })?;
        Ok(Self { zone: Some(zone), ..self.clone() })
    }

    fn local_time(&self, time: SystemTime) -> String {
        self.local(time).map_or_else(|| Self::tick(time), |local| local.strftime("%a %Y-%m-%d %H:%M:%S %Z").to_string())
    }

    fn warning(&self) -> Option<String> {
        dialect::misleading_item(&self.expression)
    }

    fn without_zone(expression: &str) -> Result<Self> {
        Self::from_fields(&expression.split_whitespace().collect::<Vec<_>>())
    }
}
