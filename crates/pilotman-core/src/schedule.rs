//! Cron expressions with a time zone.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Year};
use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

use crate::{Error, Result};

mod dialect;
mod extension;

pub use extension::ScheduleExt;

/// A start this long before a due time counts for it, because this clock may be behind the scheduler's.
pub(crate) const MAX_LEAD: Duration = Duration::from_secs(5);
/// A job's record has to hold the expression.
const MAX_EXPRESSION_BYTES: usize = 200;
const EXAMPLE: &str =
    "write minute, hour, day, month and weekday, as in '0 20 * * mon-fri'; a range must not run backwards";

/// The times at which a [`Job`](crate::Job) is due: a cron expression, and the time zone in which to read it.
///
/// | text | due |
/// |---|---|
/// | `0 20 * * mon-fri Europe/Berlin` | on weekdays at 20:00 in Berlin |
/// | `*/15 * * * *` | every quarter of an hour |
/// | `*/10 * * * * *` | every ten seconds: a sixth field, in front, is the second |
/// | `@daily America/New_York` | at midnight in New York |
///
/// The five fields are those of a crontab: minute, hour, day of the month, month, and day of the week. `@hourly`,
/// `@daily`, `@weekly`, `@monthly` and `@yearly` can stand for them. Without a zone, the times are in UTC.
///
/// Some forms of other schedulers are accepted too, and shown in the plain form: `0/15` for `0-59/15`, whole names of
/// days and months, and the zone as a prefix, as in `CRON_TZ=Europe/Berlin 0 3 * * *`.
///
/// Clock changes follow the rules of Debian's cron. A fixed time that a change skips is due at the end of the gap, and
/// one that it repeats is due only the first time. A schedule whose minute or hour begins with `*` follows the clock,
/// so it is also due during the repeated hour.
///
/// ```
/// # use pilotman_core as pilotman;
/// use std::time::SystemTime;
///
/// let schedule: pilotman::Schedule = "0 20 * * mon-fri Europe/Berlin".parse()?;
/// assert!(schedule.next_after(SystemTime::now()).is_some());
/// # Ok::<(), pilotman::Error>(())
/// ```
///
/// # Errors
///
/// Parsing fails with `Misconfigured` for a bad expression, an unknown zone, or a schedule that is never due.
#[derive(Clone)]
pub struct Schedule {
    cron: Arc<Cron>,
    expression: String,
    /// Whether the minute or the hour begins with `*`, so that the schedule has no fixed times of day.
    follows_clock: bool,
    /// `None` if the text names no zone.
    zone: Option<TimeZone>,
}

impl Schedule {
    /// Returns the first due time after `time`, or `None` if `time` is thousands of years away.
    pub fn next_after(&self, time: SystemTime) -> Option<SystemTime> {
        self.cron.find_next_occurrence(&self.local(time)?, false).ok()?.try_into().ok()
    }

    /// Returns the latest due time at or before `time`, or `None` if `time` is thousands of years away.
    pub fn latest_at(&self, time: SystemTime) -> Option<SystemTime> {
        self.cron.find_previous_occurrence(&self.local(time)?, true).ok()?.try_into().ok()
    }

    /// Due times are whole seconds, so the searches drop the fraction.
    fn local(&self, time: SystemTime) -> Option<ZonedDateTime> {
        let second = Timestamp::from_second(Timestamp::try_from(time).ok()?.as_second()).ok()?;
        Some(second.to_zoned_datetime(self.zone.clone().unwrap_or(TimeZone::UTC)))
    }

    /// Returns the due times on both sides of `time`.
    pub(crate) fn around(&self, time: SystemTime) -> Result<(SystemTime, SystemTime)> {
        self.latest_at(time).zip(self.next_after(time)).ok_or_else(|| {
            Error::misconfigured(format!("the schedule '{self}' has no due time near the current date"))
                .with_advice("check the clock of this machine")
        })
    }

    /// Returns the due time of `other` that has the same wall-clock time as `due`. Returns `None` unless `other` is the
    /// same expression in a zone where `due` itself is no due time.
    pub(crate) fn counterpart_in(&self, other: &Self, due: SystemTime) -> Option<SystemTime> {
        if self.expression != other.expression || other.latest_at(due) == Some(due) {
            return None;
        }
        let there = other.zone.clone().unwrap_or(TimeZone::UTC).to_timestamp(self.local(due)?.datetime()).ok()?;
        // A clock change may have moved either due time to the end of its gap.
        other.latest_at(there.try_into().ok()?)
    }

    pub(crate) fn follows_clock(&self) -> bool {
        self.follows_clock
    }

    /// An expression that needs no translation keeps its text, because records compare that.
    fn from_fields(fields: &[&str]) -> Result<Self> {
        Self::from_plain_fields(fields).or_else(|error| {
            let translated = dialect::translate(fields);
            if translated == fields {
                return Err(error);
            }
            Self::from_plain_fields(&translated.iter().map(String::as_str).collect::<Vec<_>>())
        })
    }

    fn from_plain_fields(fields: &[&str]) -> Result<Self> {
        let expression = fields.join(" ").to_ascii_lowercase();
        if expression.len() > MAX_EXPRESSION_BYTES {
            return Err(Error::misconfigured(format!("the schedule has more than {MAX_EXPRESSION_BYTES} bytes"))
                .with_advice("use ranges and steps instead of lists"));
        }
        let refuse = |why: &str, advice: &'static str| {
            Error::misconfigured(format!("the schedule '{}' {why}", expression.escape_debug())).with_advice(advice)
        };
        if let Some((why, advice)) = dialect::foreign_syntax(&expression) {
            return Err(refuse(why, advice));
        }
        let follows_clock = match *fields {
            [nickname] if nickname.starts_with('@') => expression == "@hourly",
            [minute, hour, day, _, weekday] | [_, minute, hour, day, _, weekday] => {
                // Debian's cron then demands both days, and Kubernetes either.
                let days = [day, weekday];
                if days.iter().any(|it| it.starts_with("*/")) && !days.iter().any(|it| ["*", "?"].contains(it)) {
                    let why = "has a day and a weekday, one with '*/', which schedulers read in different ways";
                    let advice = "to be due when either matches, write a range such as 1-31/2; to need both, as cron \
                                  does here, leave one out and test it in the job";
                    return Err(refuse(why, advice));
                }
                minute.starts_with('*') || hour.starts_with('*')
            }
            _ => return Err(refuse("needs five fields, or six with seconds", EXAMPLE)),
        };
        let rule = if follows_clock { FixedTimeRule::NoWildcard } else { FixedTimeRule::All };
        let cron = CronParser::builder().year(Year::Disallowed).fixed_time_rule(rule).build().parse(&expression);
        let cron = cron.map_err(|error| {
            let error = error.to_string().replace(char::is_control, "?");
            refuse(&format!("is invalid ({})", error.trim_end_matches('.')), EXAMPLE)
        })?;
        let schedule = Self { cron: Arc::new(cron), expression: expression.clone(), follows_clock, zone: None };
        match schedule.next_after(SystemTime::UNIX_EPOCH) {
            Some(_) => Ok(schedule),
            None => Err(refuse("is never due", "check its day and its month")),
        }
    }
}

fn find_zone(name: &str) -> Option<TimeZone> {
    // A system's database may list "localtime", which is another zone on each machine.
    TimeZone::get(name).ok().filter(|zone| zone.iana_name().is_some_and(|name| name != "localtime"))
}

impl FromStr for Schedule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let words: Vec<_> = text.split_whitespace().collect();
        if let Some((first, fields)) = words.split_first()
            && let Some(("CRON_TZ" | "TZ", zone)) = first.split_once('=')
        {
            return Self::from_fields(fields)?.in_zone(zone);
        }
        // No field looks like a zone, so the last word is one if the words before it are complete without it.
        Self::from_fields(&words).or_else(|error| match words.split_last() {
            Some((zone, fields)) if find_zone(zone).is_some() => Self::from_fields(fields)?.in_zone(zone),
            Some((zone, fields)) if zone.starts_with(char::is_alphabetic) => {
                Self::from_fields(fields).map_err(|_| error)?.in_zone(zone)
            }
            _ => Err(error),
        })
    }
}

/// Always names the zone. Parsing the text gives an equal schedule.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.expression, self.zone.as_ref().and_then(TimeZone::iana_name).unwrap_or("UTC"))
    }
}

impl fmt::Debug for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Schedule").field(&self.to_string()).finish()
    }
}

/// Compares the texts, apart from case and spacing.
impl PartialEq for Schedule {
    fn eq(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }
}

impl Eq for Schedule {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn start_belongs_to_the_latest_due_time() {
        for (text, start, tick) in [
            ("0 20 * * * Europe/Berlin", "2026-03-03T07:00:00Z", "2026-03-02T19:00:00Z"),
            // 02:30 doesn't exist, and then it comes twice.
            ("30 2 * * * Europe/Berlin", "2026-03-29T01:00:01Z", "2026-03-29T01:00:00Z"),
            ("30 2 * * * Europe/Berlin", "2026-10-25T01:31:00Z", "2026-10-25T00:30:00Z"),
            ("30 0-23/2 * * * Europe/Berlin", "2026-10-25T01:31:00Z", "2026-10-25T00:30:00Z"),
            ("*/45 * * * * Europe/Berlin", "2026-10-25T01:10:00Z", "2026-10-25T01:00:00Z"),
            ("@hourly Europe/Berlin", "2026-10-25T01:10:00Z", "2026-10-25T01:00:00Z"),
            ("@daily America/Santiago", "2026-09-06T12:00:00Z", "2026-09-06T04:00:00Z"),
            ("*/7 * * * *", "2026-01-01T00:59:00Z", "2026-01-01T00:56:00Z"),
            ("0 6 * * 1-5", "2026-03-08T12:00:00Z", "2026-03-06T06:00:00Z"),
            ("0 0 6 * * fri", "2026-03-08T12:00:00Z", "2026-03-06T06:00:00Z"),
            ("0 0 13 * 5", "2026-04-14T00:00:00Z", "2026-04-13T00:00:00Z"),
            ("0 0 29 2 *", "2026-03-05T00:00:00Z", "2024-02-29T00:00:00Z"),
            ("0 0 1 */3 *", "2026-06-30T00:00:00Z", "2026-04-01T00:00:00Z"),
            // An early start counts within 5 s, and within a tenth of the gap.
            ("0 3 * * *", "2026-01-02T02:59:54.9Z", "2026-01-01T03:00:00Z"),
            ("0 3 * * *", "2026-01-02T02:59:55Z", "2026-01-02T03:00:00Z"),
            ("0 3 * * *", "2026-01-02T03:00:00.5Z", "2026-01-02T03:00:00Z"),
            ("*/10 * * * * *", "2026-01-01T00:00:08.9Z", "2026-01-01T00:00:00Z"),
            ("*/10 * * * * *", "2026-01-01T00:00:09Z", "2026-01-01T00:00:10Z"),
        ] {
            let schedule: Schedule = text.parse().unwrap();
            let (due, next) = schedule.due(start.parse::<Timestamp>().unwrap().try_into().unwrap()).unwrap();
            assert_eq!(Schedule::tick(due), tick, "{text} at {start}");
            assert_eq!(schedule.latest_at(next - Duration::from_millis(1)), Some(due), "{text} at {start}");
        }
    }

    #[test]
    fn text_is_canonical() {
        for (text, shown) in [(" 0  3\t* * MON europe/berlin", "0 3 * * mon Europe/Berlin"), ("@daily", "@daily UTC")] {
            let schedule: Schedule = text.parse().unwrap();
            assert_eq!((schedule.to_string().as_str(), shown.parse::<Schedule>().unwrap()), (shown, schedule));
        }
    }

    #[test]
    fn forms_of_other_schedulers_are_shown_in_plain_syntax() {
        for (text, shown) in [
            ("0/15 * * * *", "0-59/15 * * * * UTC"),
            ("5/10 0 2/6,3 1/7 JAN/3 ?", "5-59/10 0 2-23/6,3 1-31/7 jan-12/3 ? UTC"),
            ("0 3 * January,June Monday-Friday Europe/Berlin", "0 3 * jan,jun mon-fri Europe/Berlin"),
            ("0 0 3 * * Sunday", "0 0 3 * * sun UTC"),
            ("0 3 */1 * mon", "0 3 * * mon UTC"),
            ("0 3 * * 5-0", "0 3 * * 5-7 UTC"),
            ("*/1 * * * *", "*/1 * * * * UTC"),
            ("CRON_TZ=Europe/London 0 3 * * *", "0 3 * * * Europe/London"),
            ("TZ=Asia/Tokyo @daily", "@daily Asia/Tokyo"),
        ] {
            assert_eq!(text.parse::<Schedule>().unwrap().to_string(), shown);
        }
    }

    #[test]
    fn step_beyond_its_field_gets_a_warning() {
        let warning = |text: &str| text.parse::<Schedule>().unwrap().warning();
        assert!(warning("*/90 * * * *").unwrap().contains("once in each hour"));
        assert!(warning("0 0 */48 * * *").unwrap().contains("once in each day"));
        for text in ["*/60 * * * *", "0 */24 * * *", "*/45 * * * *", "@daily"] {
            assert_eq!(warning(text), None, "{text}");
        }
    }

    #[test]
    fn bad_text_is_refused_with_its_reason() {
        for (text, reason) in [
            ("", "needs five fields"),
            ("0 3 * * Europe/Berlin", "needs five fields"),
            ("0 0 3 * * * 2027", "needs five fields"),
            ("0 25 * * *", "is invalid"),
            ("0 25 * * * UTC", "'0 25 * * *' is invalid"),
            ("@reboot", "not a time"),
            ("@every 5m", "uses @every"),
            ("*-*-* 03:00:00", "systemd"),
            ("Mon..Fri 20:00 Europe/Berlin", "systemd"),
            ("weekly", "systemd"),
            ("CRON_TZ=Europe/Berln 0 3 * * *", "'Europe/Berln' is unknown"),
            ("/15 * * * *", "is invalid"),
            ("@dayly", "is invalid"),
            ("0 3 * * * Europe/Berln", "'Europe/Berln' is unknown"),
            ("@daily UTC+2", "'UTC+2' is unknown"),
            ("@daily localtime", "'localtime' is unknown"),
            ("0 0 30 2 *", "never due"),
            ("0 0 */2 * 1", "different ways"),
            (&format!("{}0 * * * *", "1,".repeat(100)), "more than 200 bytes"),
        ] {
            let error = text.parse::<Schedule>().unwrap_err();
            assert!(error.to_string().contains(reason), "{text}: {error}");
            assert!(!error.to_string().contains('…'), "{error}");
        }
    }
}
