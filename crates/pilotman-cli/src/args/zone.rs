//! Gives a schedule without a time zone the zone of this machine, which is the one that cron follows.

use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::path::Path;
use std::{env, fs, io};

use jiff::tz::{self, TimeZone, TimeZoneDatabase};
use jiff::{SignedDuration, Timestamp};
use pilotman::Schedule;
use pilotman::unstable::ScheduleExt;

use crate::exit::{Code, Failure};
use crate::text::printable;

const YEAR: SignedDuration = SignedDuration::from_hours(366 * 24);

/// The year 2025. It precedes the bundled database, so a system's newer one has the same rules for it.
const SETTLED_YEAR: Range<Timestamp> = Timestamp::constant(1_735_689_600, 0)..Timestamp::constant(1_767_225_600, 0);

/// Returns the schedule in the machine's zone, unless its text names a zone.
pub(crate) fn with_machine_zone(schedule: &Schedule) -> Result<Schedule, Failure> {
    if schedule.names_zone() {
        return Ok(schedule.clone());
    }
    Machine::this().localize(schedule)
}

/// Returns the zone of a crontab without `CRON_TZ`, by the same rule. `tz` is the crontab's `TZ`.
#[cfg(unix)]
pub(crate) fn for_crontab(tz: Option<&str>) -> Result<String, String> {
    let mut machine = Machine::this();
    if let Some(tz) = tz {
        machine.variables.retain(|(name, _)| *name != "TZ");
        machine.variables.push(("TZ", tz.into()));
    }
    machine.certain_zone().map_err(|Doubt { problem, candidates }| {
        format!("{problem}; say which zone counts, with CRON_TZ={} above the job", candidates.join(" or CRON_TZ="))
    })
}

/// Why the user must name the zone, and the zones that may be meant.
struct Doubt {
    problem: String,
    candidates: Vec<String>,
}

/// The inputs that decide the zone.
struct Machine<'a> {
    /// The file with the zone's rules. Windows has none.
    localtime: Option<&'a Path>,
    variables: Vec<(&'static str, OsString)>,
    /// Where a schedule looks up the name of its zone.
    database: &'a TimeZoneDatabase,
    now: Timestamp,
}

impl Machine<'_> {
    fn this() -> Self {
        Self {
            localtime: cfg!(unix).then_some(Path::new("/etc/localtime")),
            variables: ["CRON_TZ", "TZ"].into_iter().filter_map(|name| Some((name, env::var_os(name)?))).collect(),
            database: tz::db(),
            now: Timestamp::now(),
        }
    }

    fn localize(&self, schedule: &Schedule) -> Result<Schedule, Failure> {
        let Doubt { problem, candidates } = match self.certain_zone() {
            Ok(name) => return Ok(schedule.in_zone(&name)?),
            Err(doubt) => doubt,
        };
        let examples = candidates.iter().map(|zone| Ok(format!("--schedule '{}'", schedule.in_zone(zone)?)));
        let examples = examples.collect::<pilotman::Result<Vec<_>>>()?.join(" or ");
        let message = format!("{problem}; add the scheduler's time zone to the schedule, as in {examples}");
        Err(Failure::new(Code::Misconfigured, message))
    }

    /// Returns the name of the machine's zone, unless a variable names another one.
    fn certain_zone(&self) -> Result<String, Doubt> {
        let (name, rules) =
            self.zone().map_err(|problem| Doubt { problem, candidates: vec!["Europe/Berlin".into()] })?;
        // Some schedulers follow these variables, and others only pass them on.
        for (variable, value) in self.variables.iter().filter(|(_, value)| !value.is_empty()) {
            let shown = printable(&value.to_string_lossy());
            let named = zone_of_variable(value);
            let problem = match &named {
                Some(zone) if self.has_same_rules(zone, &rules) => continue,
                Some(_) => format!("{variable} names the time zone '{shown}', but this machine is in {name}"),
                None => format!("{variable} names the unknown time zone '{shown}'"),
            };
            let named = named.as_ref().and_then(TimeZone::iana_name).filter(|named| TimeZone::get(named).is_ok());
            return Err(Doubt { problem, candidates: named.map(str::to_owned).into_iter().chain([name]).collect() });
        }
        Ok(name)
    }

    /// Returns the machine's rules, and a name by which other machines know them.
    fn zone(&self) -> Result<(String, TimeZone), String> {
        // On Unix, this takes the name from the link's target.
        let named = TimeZone::try_system_with_tz_env(self.localtime.map(|path| path.as_os_str().as_encoded_bytes()));
        let named = named.ok().filter(|zone| !zone.is_unknown());
        let rules = match self.localtime {
            Some(path) => {
                read_zone(path).map_err(|error| format!("can't read the time zone in {}: {error}", path.display()))?
            }
            None => named.clone().ok_or("can't find the time zone of this machine")?,
        };
        let name = self.name_of(&rules, named.as_ref().and_then(TimeZone::primary_iana_name));
        Ok((name.ok_or("the time zone of this machine has the rules of no known zone")?, rules))
    }

    /// Returns `claimed` if that zone has these rules, or else the name of the zone that has had them longest.
    fn name_of(&self, rules: &TimeZone, claimed: Option<&str>) -> Option<String> {
        let bundled = TimeZoneDatabase::bundled();
        let matching = |name: &str| {
            let zone = self.database.get(name).ok().filter(|zone| self.has_same_rules(zone, rules))?;
            // Docker mounts the host's zone over the link's target, so that the system's database lies about it too.
            last_difference(&bundled.get(name).ok()?, rules, SETTLED_YEAR).is_none().then_some(zone)
        };
        let obvious = claimed.into_iter().chain(["UTC"]).find(|name| matching(name).is_some());
        obvious.map(str::to_owned).or_else(|| {
            let ranked = bundled.available().filter_map(|name| {
                let zone = matching(name.as_str())?;
                Some((last_difference(&zone, rules, Timestamp::MIN..self.now), !zone.is_primary(), name.to_string()))
            });
            ranked.min().map(|(.., name)| name)
        })
    }

    /// Compares only the years around now: aliases and versions of the database differ in their history.
    fn has_same_rules(&self, a: &TimeZone, b: &TimeZone) -> bool {
        last_difference(a, b, self.now - YEAR..self.now + YEAR).is_none()
    }
}

/// Returns the start of the last stretch of `times` in which the zones have different offsets.
fn last_difference(a: &TimeZone, b: &TimeZone, times: Range<Timestamp>) -> Option<Timestamp> {
    let changes = [a, b].into_iter().flat_map(|zone| {
        zone.following(times.start).map(|change| change.timestamp()).take_while(|time| *time < times.end)
    });
    changes.chain([times.start]).filter(|time| a.to_offset(*time) != b.to_offset(*time)).max()
}

/// Interprets a value as the C library does, but returns `None` for an unknown name.
fn zone_of_variable(value: &OsStr) -> Option<TimeZone> {
    match value.to_str().map(|text| text.trim_start_matches(':')).filter(|text| text.starts_with('/')) {
        Some(path) => read_zone(Path::new(path)).ok(),
        None => TimeZone::try_system_with_tz_env(Some(value.as_encoded_bytes())).ok().filter(|zone| !zone.is_unknown()),
    }
}

/// A missing file means UTC, as it does to cron.
fn read_zone(path: &Path) -> io::Result<TimeZone> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(TimeZone::UTC),
        data => TimeZone::tzif("", &data?).map_err(io::Error::other),
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::symlink;
    use std::path::PathBuf;

    use super::*;

    /// Returns a zone's file without any history. `rule` is in the syntax of `TZ`.
    fn zone_file(rule: &str, offset: i32) -> Vec<u8> {
        let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
        let part = [&b"TZif2"[..], &[0; 15], &counts, &offset.to_be_bytes(), b"\0\0STD\0"].concat();
        [&part[..], &part, format!("\n{rule}\n").as_bytes()].concat()
    }

    fn berlin() -> Vec<u8> {
        zone_file("CET-1CEST,M3.5.0,M10.5.0/3", 3_600)
    }

    /// A machine's `localtime` and `zoneinfo`.
    struct Root(tempfile::TempDir);

    impl Root {
        fn new() -> Self {
            let root = Self(tempfile::tempdir().unwrap());
            root.install("Etc/UTC", &zone_file("UTC0", 0));
            root.install("Europe/Amsterdam", &berlin());
            root.install("Europe/Berlin", &berlin());
            root.install("Asia/Kolkata", &zone_file("IST-5:30", 19_800));
            root.install("Asia/Calcutta", &zone_file("IST-5:30", 19_800));
            root
        }

        fn linked_to(name: &str) -> Self {
            let root = Self::new();
            symlink(root.0.path().join("zoneinfo").join(name), root.localtime()).unwrap();
            root
        }

        fn install(&self, name: &str, data: &[u8]) {
            let path = self.0.path().join("zoneinfo").join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, data).unwrap();
        }

        fn localtime(&self) -> PathBuf {
            self.0.path().join("localtime")
        }

        /// Returns the zone that a schedule gets, or the message of the refusal.
        fn zone(&self, variables: &[(&'static str, &str)]) -> Result<String, String> {
            let machine = Machine {
                localtime: Some(&self.localtime()),
                variables: variables.iter().map(|(name, value)| (*name, value.into())).collect(),
                database: &TimeZoneDatabase::from_dir(self.0.path().join("zoneinfo")).unwrap(),
                now: "2026-06-01T00:00:00Z".parse().unwrap(),
            };
            match machine.localize(&"0 3 * * *".parse().unwrap()) {
                Ok(schedule) => Ok(schedule.to_string().replace("0 3 * * * ", "")),
                Err(Failure { code, message, .. }) => {
                    assert!(code == Code::Misconfigured && message.contains("--schedule '0 3 * * * "), "{message}");
                    Err(message)
                }
            }
        }
    }

    #[test]
    fn link_names_the_zone() {
        for (link, name) in [("Europe/Berlin", "Europe/Berlin"), ("Asia/Calcutta", "Asia/Kolkata"), ("Etc/UTC", "UTC")]
        {
            assert_eq!(Root::linked_to(link).zone(&[]).unwrap(), name);
        }
    }

    #[test]
    fn missing_file_means_utc() {
        for root in [Root::new(), Root::linked_to("Asia/Tokyo")] {
            assert_eq!(root.zone(&[("TZ", &format!(":{}", root.localtime().display()))]).unwrap(), "UTC");
        }
    }

    #[test]
    fn copied_file_gets_the_name_of_the_zone_with_the_same_history() {
        let root = Root::new();
        fs::write(root.localtime(), zone_file("IST-5:30", 19_800)).unwrap();
        assert_eq!(root.zone(&[]).unwrap(), "Asia/Kolkata");

        // The real zones of Central Europe differ only in their past.
        let database = TimeZoneDatabase::bundled();
        let now = "2026-06-01T00:00:00Z".parse().unwrap();
        let machine = Machine { localtime: None, variables: Vec::new(), database: &database, now };
        for name in ["Europe/Madrid", "Europe/Warsaw", "America/New_York", "UTC"] {
            assert_eq!(machine.name_of(&database.get(name).unwrap(), None).unwrap(), name);
        }
    }

    #[test]
    fn zone_mounted_over_the_target_of_the_link_gets_its_true_name() {
        for target in ["Etc/UTC", "Asia/Kolkata"] {
            let root = Root::linked_to(target);
            root.install(target, &berlin());
            let localtime = format!(":{}", root.localtime().display());
            assert_eq!(root.zone(&[("TZ", &localtime)]).unwrap(), "Europe/Amsterdam");
            assert!(root.zone(&[("TZ", "UTC")]).is_err());
        }
    }

    #[test]
    fn rules_that_are_newer_than_the_bundled_ones_keep_their_name() {
        let root = Root::linked_to("Asia/Kolkata");
        let mut file = zone_file("<+06>-6", 19_800);
        // The second part gains a second offset, and a change to it in 2027.
        file.truncate(54);
        let counts = [0, 0, 0, 1, 2, 8].map(u32::to_be_bytes).concat();
        let offsets = [&19_800_i32.to_be_bytes()[..], &[0, 0], &21_600_i32.to_be_bytes(), &[0, 4]].concat();
        let change = 1_800_000_000_i64.to_be_bytes();
        file.extend([&b"TZif2"[..], &[0; 15], &counts, &change, &[1], &offsets, b"IST\0+06\0\n<+06>-6\n"].concat());
        root.install("Asia/Kolkata", &file);
        assert_eq!(root.zone(&[]).unwrap(), "Asia/Kolkata");
    }

    #[test]
    fn file_without_a_known_zone_is_refused() {
        for (data, problem) in [(zone_file("ODD-1:07", 4_020), "no known zone"), (b"Berlin".into(), "can't read")] {
            let root = Root::new();
            fs::write(root.localtime(), data).unwrap();
            assert!(root.zone(&[]).unwrap_err().contains(problem));
        }
    }

    #[test]
    fn refusal_offers_the_zone_of_the_variable_first() {
        let message = Root::linked_to("Etc/UTC").zone(&[("CRON_TZ", "Europe/London")]).unwrap_err();
        assert!(message.ends_with("--schedule '0 3 * * * Europe/London' or --schedule '0 3 * * * UTC'"), "{message}");
    }

    #[test]
    fn variable_must_have_the_rules_of_the_machine() {
        let utc = Root::linked_to("Etc/UTC");
        let berlin = Root::linked_to("Europe/Berlin");
        for variable in ["TZ", "CRON_TZ"] {
            for value in ["UTC", "Etc/UTC", ":UTC", "GMT", "UTC0", ""] {
                assert_eq!(utc.zone(&[(variable, value)]).unwrap(), "UTC", "{value}");
            }
            for value in ["Europe/Berlin", "Europe/Paris", "CET-1CEST,M3.5.0,M10.5.0/3", ""] {
                assert_eq!(berlin.zone(&[(variable, value)]).unwrap(), "Europe/Berlin", "{value}");
            }
            // The first two share Berlin's offset for a part of the year.
            for value in ["Africa/Lagos", "Africa/Johannesburg", "UTC", "Europe/Berln"] {
                let message = berlin.zone(&[("TZ", "Europe/Berlin"), (variable, value)]).unwrap_err();
                assert!(message.starts_with(variable) && message.contains(&format!("'{value}'")), "{message}");
                assert_eq!(message.contains("unknown"), value == "Europe/Berln", "{message}");
            }
        }
    }
}
