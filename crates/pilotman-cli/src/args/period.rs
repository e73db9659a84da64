//! `--once-per`: derives a job's tick from the clock. Machines compare these texts, so they must never change.

use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use jiff::tz::TimeZone;
use jiff::{Timestamp, civil};
use pilotman::{parse_duration, show_duration};

use crate::exit::{Code, Failure};
use crate::text::printable;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);
const DAY: Duration = Duration::from_secs(86_400);

/// A start this long before a period counts for that period, because this clock may be behind the scheduler's.
const MAX_LEAD: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Period {
    PartOfDay { length: Duration, has_unit: bool },
    Day,
    Week,
    Month,
}

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, parse_duration(text)) {
            ("minute", _) => Ok(Self::PartOfDay { length: MINUTE, has_unit: true }),
            ("hour", _) => Ok(Self::PartOfDay { length: HOUR, has_unit: true }),
            ("day", _) | (_, Ok(DAY)) => Ok(Self::Day),
            ("week", _) => Ok(Self::Week),
            ("month", _) => Ok(Self::Month),
            (_, Ok(length)) if divides(length, DAY) => {
                Ok(Self::PartOfDay { length, has_unit: text.contains(char::is_alphabetic) })
            }
            _ => Err("use minute, hour, day, week, month, or a duration that divides a day, such as 15m or 6h"),
        }
    }
}

fn divides(part: Duration, whole: Duration) -> bool {
    whole.as_nanos().is_multiple_of(part.as_nanos())
}

impl Period {
    pub(crate) fn length(self) -> Duration {
        match self {
            Self::PartOfDay { length, .. } => length,
            Self::Day => DAY,
            Self::Week => DAY * 7,
            Self::Month => DAY * 31,
        }
    }

    pub(crate) fn current_tick(self) -> Result<String, Failure> {
        let now = Timestamp::now();
        let zone = local_zone()?;
        self.check_clock_changes(now, &zone)?;
        Ok(self.tick(now, &zone))
    }

    /// Refuses a period whose runs would all be skipped in an hour that `zone` repeats within a year. Counting it in
    /// UTC instead would change its ticks, and so repeat runs beside an older release.
    fn check_clock_changes(self, now: Timestamp, zone: &TimeZone) -> Result<(), Failure> {
        let length = self.length();
        if length >= HOUR || divides(length, HOUR) || !sets_clocks_back(zone, now) {
            return Ok(());
        }
        let example = match length.as_secs() {
            seconds @ ..60 => format!("*/{} * * * * *", seconds.max(1)),
            seconds => format!("*/{} * * * *", seconds / 60),
        };
        let message = format!(
            "--once-per {} would skip every run in the hour that this time zone repeats in autumn; give the schedule \
             that starts the job instead, as in --schedule '{example}', or use a period that divides an hour",
            show_duration(length)
        );
        Err(Failure::new(Code::Misconfigured, message))
    }

    fn tick(self, now: Timestamp, zone: &TimeZone) -> String {
        let time = now + MAX_LEAD.min(self.length() / 10);
        // In local time, the hour that a clock change repeats would be skipped.
        let is_utc = divides(self.length(), HOUR);
        let time = if is_utc { TimeZone::UTC.to_datetime(time) } else { zone.to_datetime(time) };
        match self {
            Self::PartOfDay { length, .. } => {
                let since_midnight = time.time().duration_since(civil::Time::midnight()).unsigned_abs();
                let start = time - Duration::from_nanos((since_midnight.as_nanos() % length.as_nanos()) as u64);
                let format = if divides(MINUTE, length) { "%FT%H:%M" } else { "%FT%T%.f" };
                // With the length, a run of another period can't pass for this one.
                format!("{}{}_{}", start.strftime(format), if is_utc { "Z" } else { "" }, show_duration(length))
            }
            Self::Day => time.strftime("%F").to_string(),
            Self::Week => time.strftime("%G-W%V").to_string(),
            Self::Month => time.strftime("%Y-%m").to_string(),
        }
    }
}

fn sets_clocks_back(zone: &TimeZone, now: Timestamp) -> bool {
    let mut changes = zone.following(now).take_while(|change| change.timestamp() < now + DAY * 366);
    changes.any(|change| change.offset() < zone.to_offset(change.timestamp() - MINUTE))
}

/// The C library takes an unknown zone for UTC. That would give this machine other days than the rest.
fn local_zone() -> Result<TimeZone, Failure> {
    let problem = match (TimeZone::try_system().ok().filter(|zone| !zone.is_unknown()), std::env::var_os("TZ")) {
        (Some(zone), _) => return Ok(zone),
        (None, Some(name)) => format!("TZ names the unknown time zone '{}'", printable(&name.to_string_lossy())),
        (None, None) if cfg!(unix) && Path::new("/etc/localtime").symlink_metadata().is_err() => {
            return Ok(TimeZone::UTC);
        }
        (None, None) => "can't find the time zone of this machine".into(),
    };
    Err(Failure::new(Code::Misconfigured, format!("{problem}; set TZ to a name such as Europe/Berlin or UTC")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each row is one start of the same job: its period, zone and time, its tick, and whether it runs.
    #[test]
    fn job_runs_once_in_each_period() {
        let berlin = "Europe/Berlin";
        let kathmandu = "Asia/Kathmandu";
        let job = pilotman::blocking::Locks::memory().mutex("x").job();
        for (period, zone, time, tick, runs) in [
            // A second early, and then a day of 23 hours.
            ("day", berlin, "2026-03-28T23:59:54+01", "2026-03-28", true),
            ("day", berlin, "2026-03-28T23:59:59+01", "2026-03-29", true),
            ("24h", berlin, "2026-03-29T23:59:00+02", "2026-03-29", false),
            ("day", berlin, "2026-03-30T00:00:00+02", "2026-03-30", true),
            ("2h", berlin, "2026-03-29T01:59:00+01", "2026-03-29T00:00_2h", true),
            ("2h", berlin, "2026-03-29T03:00:00+02", "2026-03-29T02:00_2h", true),
            // A day of 25 hours, on which 02:30 comes twice.
            ("day", berlin, "2026-10-25T02:30:00+02", "2026-10-25", true),
            ("day", berlin, "2026-10-25T02:30:00+01", "2026-10-25", false),
            ("day", berlin, "2026-10-25T23:30:00+01", "2026-10-25", false),
            ("hour", berlin, "2026-10-25T02:30:00+02", "2026-10-25T00:00Z_1h", true),
            ("hour", berlin, "2026-10-25T02:30:00+01", "2026-10-25T01:00Z_1h", true),
            // Two zones share their hours, but not their days.
            ("60m", kathmandu, "2026-10-25T01:30:00Z", "2026-10-25T01:00Z_1h", false),
            ("day", berlin, "2026-11-01T20:00:00Z", "2026-11-01", true),
            ("day", kathmandu, "2026-11-01T20:00:00Z", "2026-11-02", true),
            // A clock that is a year ahead neither repeats nor blocks the runs of the others.
            ("day", berlin, "2027-11-01T20:00:00Z", "2027-11-01", true),
            ("day", berlin, "2026-11-01T20:00:01Z", "2026-11-01", false),
            ("day", berlin, "2026-11-03T20:00:00Z", "2026-11-03", true),
            // A changed period has ticks of its own.
            ("month", berlin, "2027-01-01T00:00:00+01", "2027-01", true),
            ("week", berlin, "2027-01-01T00:00:00+01", "2026-W53", true),
            ("week", berlin, "2027-01-03T23:59:59+01", "2027-W01", true),
            ("6h", berlin, "2027-01-01T00:00:00+01", "2027-01-01T00:00_6h", true),
            ("15m", berlin, "2027-01-01T00:00:00+01", "2026-12-31T23:00Z_15m", true),
            ("minute", berlin, "2027-01-01T00:00:00+01", "2026-12-31T23:00Z_1m", true),
            // The lead is a tenth of a short period.
            ("10s", berlin, "2027-02-01T00:00:08.9Z", "2027-02-01T00:00:00Z_10s", true),
            ("10s", berlin, "2027-02-01T00:00:09Z", "2027-02-01T00:00:10Z_10s", true),
        ] {
            let found = period.parse::<Period>().unwrap().tick(time.parse().unwrap(), &TimeZone::get(zone).unwrap());
            let has_run = !job.clone().tick(&found).run(|_, _| ()).unwrap().is_skipped();
            assert_eq!((found.as_str(), has_run), (tick, runs), "{period} at {time} in {zone}");
        }
    }

    #[test]
    fn duration_must_divide_a_day() {
        for text in ["0", "7m", "5h", "25h", "7d", "year", ""] {
            assert!(text.parse::<Period>().is_err(), "{text}");
        }
    }
}
