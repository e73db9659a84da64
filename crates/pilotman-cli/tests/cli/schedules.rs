//! Tests `run --schedule`. The library's tests cover dates and clock changes, on a simulated clock.

use std::process::{Command, Output};

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};

use crate::common::*;

/// Two zones without clock changes. No machine that runs the tests is likely to be in them.
const EAST: &str = "Pacific/Kiritimati";
const WEST: &str = "Pacific/Marquesas";

/// A daily schedule that was last due about half a day ago, so that no test crosses a due time.
struct Daily {
    expression: String,
    tick: String,
}

impl Daily {
    fn in_zone(zone: &TimeZone) -> Self {
        let time = zone.to_datetime(Timestamp::now() - SignedDuration::from_hours(12));
        let due = zone.to_timestamp(time.date().at(time.hour(), time.minute(), 0, 0)).unwrap();
        Self { expression: format!("{} {} * * *", time.minute(), time.hour()), tick: due.to_string() }
    }

    /// Returns the schedule's text with the zone, and its tick.
    fn with_zone(name: &str) -> (String, String) {
        let Self { expression, tick } = Self::in_zone(&TimeZone::get(name).unwrap());
        (format!("{expression} {name}"), tick)
    }
}

/// Returns a job that prints its tick.
fn job(scratch: &Scratch, schedule: &str, options: &[&str]) -> Command {
    let mut command = scratch.pilotman(&["run", "--schedule", schedule]);
    command.args(options).args(["x", "printenv", "PILOTMAN_TICK"]).env_remove("TZ").env_remove("CRON_TZ");
    command
}

#[track_caller]
fn expect(command: &mut Command, status: i32, printed: &str) -> Output {
    let output = command.output().unwrap();
    assert_eq!((code(&output), out(&output).trim()), (status, printed), "{command:?}: {output:?}");
    output
}

#[test]
fn latest_due_time_runs_once_unless_it_is_forced() {
    let (scratch, (schedule, tick)) = (Scratch::new(), Daily::with_zone(EAST));
    assert_eq!(err(&expect(&mut job(&scratch, &schedule, &[]), 0, &tick)), "");
    let skipped = events(&err(&expect(&mut job(&scratch, &schedule, &["--json"]), 0, "")));
    assert!(skipped.iter().any(|event| event["event"] == "skipped" && event["tick"] == *tick), "{skipped:?}");
    expect(&mut scratch.pilotman(&["run", "--tick", &tick, "x", "echo", "again"]), 0, "");
    expect(&mut job(&scratch, &schedule, &["--force"]), 0, &tick);
    expect(&mut job(&scratch, &schedule, &[]), 0, "");
}

#[test]
fn run_in_another_zone_counts_as_that_of_the_tick() {
    let Daily { expression, tick } = Daily::in_zone(&TimeZone::get("Etc/GMT-1").unwrap());
    let [east, west] = ["Etc/GMT-1", "UTC"].map(|zone| format!("{expression} {zone}"));
    let scratch = Scratch::new();
    expect(&mut job(&scratch, &east, &[]), 0, &tick);
    let skipped = expect(&mut job(&scratch, &west, &[]), 0, "");
    assert!(err(&skipped).contains("the same schedule and time zone"), "{skipped:?}");

    let scratch = Scratch::new();
    expect(&mut scratch.pilotman(&["run", "--schedule", &east, "x", "false"]), 1, "");
    expect(&mut job(&scratch, &west, &[]), 75, "");
}

#[test]
fn failed_due_time_runs_again_only_on_request() {
    let (scratch, (schedule, tick)) = (Scratch::new(), Daily::with_zone("UTC"));
    expect(&mut scratch.pilotman(&["run", "--schedule", &schedule, "x", "false"]), 1, "");
    expect(&mut job(&scratch, &schedule, &[]), 75, "");
    expect(&mut job(&scratch, &schedule, &["--retry-failed"]), 0, &tick);
}

#[test]
fn bad_schedule_is_refused_before_any_traffic() {
    let scratch = Scratch::new();
    for (schedule, options, named) in [
        ("", &[][..], "schedule"),
        ("0 3 * *", &[], "0 3 * *"),
        ("61 3 * * *", &[], "61 3 * * *"),
        ("0 3 * * * Europe/Berln", &[], "Europe/Berln"),
        ("0 0 30 2 *", &[], "never"),
        ("@reboot", &[], "@reboot"),
        ("@daily", &["--once-per", "day"], "--once-per"),
        ("@daily", &["--tick", "a"], "--tick"),
    ] {
        let output = expect(&mut job(&scratch, schedule, options), 64, "");
        assert!(err(&output).contains(named), "{output:?}");
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn schedule_without_a_zone_follows_the_machine() {
    let scratch = Scratch::new();
    let Daily { expression, tick } = Daily::in_zone(&TimeZone::try_system_with_tz_env(None).unwrap_or(TimeZone::UTC));
    expect(&mut job(&scratch, &expression, &[]), 0, &tick);
    expect(job(&scratch, &expression, &[]).env("TZ", ":/etc/localtime"), 0, "");
}

#[test]
fn variable_with_another_zone_asks_for_the_zone_in_the_text() {
    let scratch = Scratch::new();
    for variable in ["TZ", "CRON_TZ"] {
        for zone in [WEST, "Europe/Berln"] {
            let message = err(&expect(job(&scratch, "0 3 * * *", &[]).env(variable, zone), 78, ""));
            assert!([variable, zone, "--schedule '0 3 * * * "].iter().all(|part| message.contains(part)), "{message}");
        }
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn retry_from_a_shell_in_another_zone_uses_up_nothing() {
    let (scratch, (schedule, tick)) = (Scratch::new(), Daily::with_zone(WEST));
    expect(&mut scratch.pilotman(&["run", "--schedule", &schedule, "x", "false"]), 1, "");
    let retry =
        expect(job(&scratch, &schedule, &["--retry-failed"]).env("TZ", EAST).env("CRON_TZ", "Nowhere"), 0, &tick);
    assert_eq!(err(&retry), "");
    let tomorrow = (tick.parse::<Timestamp>().unwrap() + SignedDuration::from_hours(24)).to_string();
    expect(&mut scratch.pilotman(&["run", "--tick", &tomorrow, "x", "echo", "ran"]), 0, "ran");
}

#[test]
fn recorded_schedule_with_another_tick_gets_a_warning() {
    let (scratch, Daily { expression, tick }) = (Scratch::new(), Daily::in_zone(&TimeZone::UTC));
    expect(&mut job(&scratch, &format!("{expression} UTC"), &[]), 0, &tick);
    // These zones give the same due time, the one an hour before, and the one an hour after.
    for (zone, warns) in [("Africa/Abidjan", false), ("Africa/Lagos", true), ("Atlantic/Cape_Verde", true)] {
        let output = job(&scratch, &format!("{expression} {zone}"), &["-q"]).output().unwrap();
        let has_warning = err(&output).lines().any(|line| line.contains("same schedule") && line.contains(zone));
        assert_eq!((has_warning, out(&output).as_str()), (warns, ""), "{output:?}");
    }
}

#[test]
fn default_wait_ends_at_the_next_due_time() {
    let scratch = Scratch::new();
    let holder = scratch.hold("x", &[]);
    let missed = expect(&mut job(&scratch, "* * * * * * UTC", &[]), 75, "");
    assert!(err(&missed).contains("missed the tick 20"), "{missed:?}");

    let (schedule, tick) = Daily::with_zone("UTC");
    let waiter = Running::start(job(&scratch, &schedule, &["--status-fd=1"]), r#"{"event":"waiting""#);
    drop(holder);
    let (status, rest) = waiter.finish();
    assert!(status.success() && rest.lines().any(|line| line == tick), "{status}: {rest}");
}

#[test]
fn late_start_is_missed_unless_its_due_time_has_run() {
    let scratch = Scratch::new();
    let (schedule, tick) = Daily::with_zone("UTC");
    let strict = ["-q", "--skip-if-held", "--start-within", "1h"];
    let missed = expect(&mut job(&scratch, &schedule, &strict), 75, "");
    assert!(err(&missed).contains("could not start within 1"), "{missed:?}");
    expect(&mut job(&scratch, &schedule, &["--start-within", "13h"]), 0, &tick);
    expect(&mut job(&scratch, &schedule, &strict), 0, "");
    expect(&mut scratch.pilotman(&["run", "--start-within", "1h", "x", "true"]), 64, "");
}

#[test]
fn step_beyond_the_hour_gets_a_warning() {
    let output = job(&Scratch::new(), "*/90 * * * * UTC", &[]).output().unwrap();
    assert!(code(&output) == 0 && err(&output).contains("once in each hour"), "{output:?}");
}

#[cfg(all(target_os = "linux", not(pilotman_portable), feature = "redis"))]
#[test]
fn skip_long_after_the_run_is_printed_despite_quiet_on_redis() {
    let scratch = Scratch::new();
    let (schedule, tick) = Daily::with_zone("UTC");
    let server = pilotman_testkit::servers::redis::Node::start(&[]).unwrap();
    let started = (Timestamp::now() - SignedDuration::from_hours(1)).as_microsecond();
    for (state, took, advice) in [
        ("succeeded", "took=1000", Some("--schedule may differ")),
        ("failed", "took=1000", Some("--retry-failed")),
        ("running", "", Some("--retry-failed")),
        ("succeeded", "took=3540000", None),
        ("failed", "took=3540000", None),
    ] {
        let record = format!("1 1 {started} {state} pid 1 on other  tick={tick} {took}");
        server.cli(&["SET", "pilotman:record:job:{x}", &record]).unwrap();
        let options = ["-q", "--skip-if-held", "--backend", &server.url()];
        let message = err(&expect(&mut job(&scratch, &schedule, &options), 0, ""));
        assert!(advice.map_or(message.is_empty(), |advice| message.contains(advice)), "{record}: {message}");
    }
}
