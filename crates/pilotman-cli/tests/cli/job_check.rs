//! Tests the alerts of `jobs`, and `--forget`.

use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, SystemTime};

use jiff::tz::TimeZone;
use jiff::{Timestamp, ToSpan, ZonedDateTime};
use pilotman::clock::{Alarm, Clock, SystemClock, Time};
use serde_json::{Value, json};

use crate::common::*;

/// The system's clock, on another date.
#[derive(Debug)]
struct Dated(SystemClock, SystemTime);

impl Clock for Dated {
    fn now(&self) -> Time {
        self.0.now()
    }

    fn arm(&self, at: Time, waker: Waker) -> Alarm {
        self.0.arm(at, waker)
    }

    fn disarm(&self, alarm: Alarm) {
        self.0.disarm(alarm);
    }

    fn wall_time(&self) -> SystemTime {
        self.1
    }
}

/// Records a run that started at `time`.
fn run_at(scratch: &Scratch, name: &str, schedule: &str, time: &ZonedDateTime, succeeds: bool) {
    let time = SystemTime::UNIX_EPOCH + Duration::from_secs(time.timestamp().as_second().try_into().unwrap());
    let clock = Arc::new(Dated(SystemClock::new(), time));
    let locks = pilotman::Locks::builder().use_url(&scratch.url()).clock(clock).build().unwrap();
    let job = pilotman::blocking::Locks::from(locks).mutex(name).job().schedule(schedule.parse().unwrap());
    let mut has_run = false;
    let outcome = job.run(|_, _| {
        has_run = true;
        if succeeds { Ok(()) } else { Err(std::fmt::Error) }
    });
    assert!(has_run && outcome.is_ok() == succeeds, "{outcome:?}");
}

/// Returns the whole minute that was `minutes` ago. Tests choose due times far from now, so they pass at any time.
fn minutes_ago(minutes: i64) -> ZonedDateTime {
    Timestamp::from_second((Timestamp::now().as_second() / 60 - minutes) * 60).unwrap().to_zoned_datetime(TimeZone::UTC)
}

fn daily_at(time: &ZonedDateTime) -> String {
    format!("{} {} * * * UTC", time.minute(), time.hour())
}

fn tick(time: &ZonedDateTime) -> String {
    time.timestamp().to_string()
}

fn run(scratch: &Scratch, line: &str) -> std::process::Output {
    scratch.run(&Vec::from_iter(line.split(' ')))
}

/// Returns the problems that `jobs --check` names, without the last success.
#[track_caller]
fn problems(scratch: &Scratch, options: &str) -> Vec<String> {
    let output = run(scratch, format!("jobs --check -q {options}").trim_end());
    let problem = |line: &str| line.trim_start_matches("pilotman: ").split(';').next().unwrap().to_owned();
    let problems: Vec<_> = err(&output).lines().map(problem).collect();
    assert_eq!((code(&output), out(&output).as_str()), (i32::from(!problems.is_empty()), ""), "{output:?}");
    problems
}

fn overdue(name: &str, due: &ZonedDateTime) -> String {
    format!("'{name}' is overdue: the run due at {} has not succeeded", tick(due))
}

fn json_of(scratch: &Scratch, line: &str) -> Value {
    serde_json::from_slice(&run(scratch, line).stdout).unwrap()
}

#[test]
fn weekday_job_is_in_order_over_its_weekend() {
    // The weekend is yesterday and today.
    let (scratch, friday) = (Scratch::new(), minutes_ago(49 * 60));
    let days = (0..5).map(|back| (&friday - back.days()).weekday().to_sunday_zero_offset().to_string());
    let schedule = format!("{} {} * * {} UTC", friday.minute(), friday.hour(), Vec::from_iter(days).join(","));
    run_at(&scratch, "good", &schedule, &friday, true);
    run_at(&scratch, "late", &schedule, &(&friday - 1.day()), true);
    assert_eq!(problems(&scratch, ""), [overdue("late", &friday)]);
    assert_eq!(json_of(&scratch, "jobs --json good")[0]["next_due"], tick(&(&friday + 3.days())));
}

#[test]
fn quarterly_job_is_overdue_only_after_a_missed_quarter() {
    let (scratch, due) = (Scratch::new(), minutes_ago(35 * 24 * 60).first_of_month().unwrap().start_of_day().unwrap());
    let schedule = format!("0 0 1 {}-12/3 * UTC", (due.month() - 1) % 3 + 1);
    run_at(&scratch, "good", &schedule, &due, true);
    run_at(&scratch, "late", &schedule, &(&due - 3.months()), true);
    assert_eq!(problems(&scratch, ""), [overdue("late", &due)]);
}

#[test]
fn backfill_does_not_end_the_alert_of_a_failed_run() {
    let (scratch, due) = (Scratch::new(), minutes_ago(60));
    run_at(&scratch, "bad", &daily_at(&due), &due, false);
    run_at(&scratch, "good", &daily_at(&due), &due, true);
    for days in 1..=20 {
        let tick = tick(&(&due - days.days()));
        assert_eq!(code(&run(&scratch, &format!("run --tick {tick} bad true"))), 0);
        assert_eq!(code(&run(&scratch, &format!("run --tick {tick} good false"))), 1);
    }
    assert_eq!(problems(&scratch, ""), [overdue("bad", &due)]);
    assert_eq!(code(&scratch.run(&["run", "--schedule", &daily_at(&due), "--retry-failed", "bad", "true"])), 0);
    assert_eq!(problems(&scratch, ""), [""; 0]);
}

#[test]
fn job_is_overdue_after_the_grace() {
    let scratch = Scratch::new();
    let [recent, late] = [1, 6].map(minutes_ago);
    for (name, due) in [("recent", &recent), ("late", &late)] {
        run_at(&scratch, name, &daily_at(due), &(due - 1.day()), true);
    }
    assert_eq!(problems(&scratch, ""), [overdue("late", &late)]);
    assert_eq!(problems(&scratch, "--grace 30s"), [overdue("late", &late), overdue("recent", &recent)]);
    assert_eq!(problems(&scratch, "--grace 1h"), [""; 0]);
    let overdue =
        |line| Value::from_iter(json_of(&scratch, line).as_array().unwrap().iter().map(|job| job["overdue"].clone()));
    assert_eq!(overdue("jobs --json --check"), json!([true, false]));
    assert_eq!(overdue("jobs --json --check -q"), json!([true]));
    assert_eq!(overdue("jobs --json"), json!([null, null]));
}

#[test]
fn running_job_is_in_order_unless_it_follows_a_failure() {
    let (scratch, due) = (Scratch::new(), minutes_ago(60));
    let _running = [("good", true), ("bad", false)].map(|(name, succeeds)| {
        run_at(&scratch, name, &daily_at(&due), &(&due - 1.day()), succeeds);
        scratch.hold(name, &["--schedule", &daily_at(&due)])
    });
    assert_eq!(problems(&scratch, ""), [overdue("bad", &due)]);
}

#[test]
fn check_names_failures_without_a_schedule_and_jobs_that_never_ran() {
    let scratch = Scratch::new();
    assert!(problems(&scratch, "")[0].starts_with("no job has run"));
    run(&scratch, "run --tick a good true");
    run(&scratch, "run --tick a bad false");
    let _running = scratch.hold("busy", &["--tick", "a"]);
    scratch.run(&["run", "--tick", "a", "killed", "sh", "-c", "kill -9 $PPID $$"]);
    until("the crash shows", || json_of(&scratch, "jobs --json killed")[0]["state"] == "crashed");
    assert_eq!(problems(&scratch, ""), ["'bad' has failed in its last run", "'killed' has crashed in its last run"]);
    assert_eq!(problems(&scratch, "good busy typo"), ["'typo' has never run"]);
}

#[test]
fn unreadable_schedule_is_one_problem_among_others() {
    let (scratch, due) = (Scratch::new(), minutes_ago(60));
    run_at(&scratch, "alien", "0 3 * * * Europe/Berlin", &due, true);
    run_at(&scratch, "late", &daily_at(&due), &(&due - 1.day()), true);
    let record = format!("{}.pm-job", out(&run(&scratch, "name alien")).trim());
    std::fs::write(&record, std::fs::read_to_string(&record).unwrap().replace("Europe/Berlin", "Europe/Nobody"))
        .unwrap();
    let problems = problems(&scratch, "");
    assert!(problems[0].starts_with("'alien' can't be checked: ") && problems[0].contains("Nobody"), "{problems:?}");
    assert_eq!(problems[1..], [overdue("late", &due)]);
    for line in ["jobs", "jobs --json", "jobs --prometheus", "status alien"] {
        assert_eq!(code(&run(&scratch, line)), 0, "{line}");
    }
}

#[test]
fn tick_schedule_and_next_due_time_are_shown() {
    let (scratch, due) = (Scratch::new(), minutes_ago(60));
    let (schedule, next) = (daily_at(&due), tick(&(&due + 1.day())));
    run_at(&scratch, "x", &schedule, &due, true);
    let job = &json_of(&scratch, "jobs --json")[0];
    assert_eq!(json!([job["last_run"]["tick"], job["schedule"], job["next_due"]]), json!([tick(&due), schedule, next]));
    assert_eq!(json_of(&scratch, "status --json x")["schedule"], schedule);
    assert!(out(&run(&scratch, "status x")).contains(&format!("schedule: {schedule}; next due {next}\n")));
    let page = out(&run(&scratch, "jobs"));
    assert!(page.contains(&format!("\n  last tick {}, next due {next} (in 22h5", tick(&due))), "{page}");
    run(&scratch, &format!("run --tick {} x true", "t".repeat(64)));
    let page = out(&run(&scratch, "jobs"));
    assert!(page.contains(&next) && page.lines().all(|line| line.chars().count() <= 80), "{page}");
}

#[test]
fn forgotten_job_is_no_problem_until_it_runs_again() {
    let scratch = Scratch::new();
    run(&scratch, "run --tick a other true");
    let running = scratch.hold("x", &["--tick", "a"]);
    let output = run(&scratch, "jobs --forget x");
    assert!(code(&output) == 75 && err(&output).contains("when its lock is free"), "{output:?}");
    drop(running);
    run(&scratch, "run --tick b x true");
    run(&scratch, "run --tick c x false");
    let output = run(&scratch, "jobs --forget x");
    assert!(code(&output) == 0 && err(&output).contains("retired 'x'"), "{output:?}");
    let output = run(&scratch, "jobs -q --forget x");
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
    assert_eq!(out(&run(&scratch, "run --tick b x echo again")), "");

    assert_eq!(json_of(&scratch, "jobs --json").as_array().unwrap().len(), 1);
    assert_eq!([problems(&scratch, ""), problems(&scratch, "x")], [[""; 0]; 2]);
    let job = &json_of(&scratch, "jobs --json --max-age 1ms x")[0];
    assert_eq!(json!([job["state"], job["overdue"]]), json!(["retired", false]));
    for line in ["jobs x", "status x"] {
        assert!(out(&run(&scratch, line)).contains("retired"), "{line}");
    }
    run(&scratch, "run --tick d x false");
    assert_eq!(problems(&scratch, ""), ["'x' has failed in its last run"]);

    let output = run(&scratch, "jobs --forget typo");
    assert!(code(&output) == 1 && err(&output).contains("'typo': the job has no record"), "{output:?}");
}

#[test]
fn options_that_contradict_each_other_or_have_no_effect_are_refused() {
    let scratch = Scratch::new();
    for options in [
        "--grace 1m",
        "--grace 1m --json",
        "--grace 1m --max-age 1h",
        "-q",
        "--check --max-age 1h",
        "--prometheus --json",
        "--prometheus --max-age 1h",
        "--forget x y",
        "--forget x --check",
        "--forget x --json",
    ] {
        assert_eq!(code(&run(&scratch, &format!("jobs {options}"))), 64, "{options}");
    }
}

#[test]
fn prometheus_output_has_each_job_once_and_alerts_only_with_check() {
    const ODD: &str = "a \"b\"\\é\n{c}";
    let (scratch, due) = (Scratch::new(), minutes_ago(60));
    run_at(&scratch, ODD, &daily_at(&due), &(&due - 1.day()), true);
    let _running = scratch.hold("busy", &["--tick", "a"]);
    let output = scratch.run(&["jobs", "--prometheus", "busy", ODD, "busy"]);
    assert_eq!((code(&output), err(&output).as_str()), (0, ""));
    let page = out(&output);
    let value = |metric| page.lines().find(|line| line.starts_with(metric)).unwrap().rsplit_once(' ').unwrap().1;
    let (took, success) = (value("pilotman_job_last_duration"), value("pilotman_job_last_success"));
    assert!(took.parse::<f64>().unwrap() < TEST_TIMEOUT.as_secs_f64(), "{took}");
    assert!((0..300).contains(&(Timestamp::now().as_second() - success.parse::<i64>().unwrap())), "{success}");
    let start = value("pilotman_job_running_since");
    let (odd, next) = (r#"{name="a \"b\"\\é\n{c}"}"#, (&due + 1.day()).timestamp().as_second());
    let expected = format!(
        r#"# HELP pilotman_jobs The number of jobs.
# TYPE pilotman_jobs gauge
pilotman_jobs 2
# HELP pilotman_job_overdue Whether `pilotman jobs --check` reports the job.
# TYPE pilotman_job_overdue gauge
pilotman_job_overdue{odd} 1
pilotman_job_overdue{{name="busy"}} 0
# HELP pilotman_job_running Whether the job is running.
# TYPE pilotman_job_running gauge
pilotman_job_running{odd} 0
pilotman_job_running{{name="busy"}} 1
# HELP pilotman_job_running_since_timestamp_seconds When the job that is running started.
# TYPE pilotman_job_running_since_timestamp_seconds gauge
pilotman_job_running_since_timestamp_seconds{{name="busy"}} {start}
# HELP pilotman_job_last_duration_seconds How long the last run took.
# TYPE pilotman_job_last_duration_seconds gauge
pilotman_job_last_duration_seconds{odd} {took}
# HELP pilotman_job_last_success_timestamp_seconds When the last successful run ended.
# TYPE pilotman_job_last_success_timestamp_seconds gauge
pilotman_job_last_success_timestamp_seconds{odd} {success}
# HELP pilotman_job_next_due_timestamp_seconds When the job is due next.
# TYPE pilotman_job_next_due_timestamp_seconds gauge
pilotman_job_next_due_timestamp_seconds{odd} {next}
"#
    );
    assert_eq!(page, expected);
    let output = run(&scratch, "jobs --prometheus --check");
    assert!(code(&output) == 1 && out(&output).contains(&format!("overdue{odd} 1\n")), "{output:?}");
    assert!(out(&run(&scratch, "jobs --prometheus --grace 2h")).contains(&format!("overdue{odd} 0\n")));
    let output = run(&Scratch::new(), "jobs --prometheus");
    assert!(code(&output) == 0 && out(&output).contains("\npilotman_jobs 0\n"), "{output:?}");
}

#[test]
fn alert_tells_a_failure_from_a_crash_and_from_a_run_that_never_started() {
    let scratch = Scratch::new();
    let due = minutes_ago(12 * 60);
    let schedule = daily_at(&due);
    run_at(&scratch, "absent", &schedule, &(&due - 9.days()), true);
    scratch.run(&["run", "--schedule", &schedule, "failed", "sh", "-c", "exit 3"]);
    scratch.run(&["run", "--schedule", &schedule, "crashed", "sh", "-c", "kill -9 $PPID"]);
    let host = pilotman::backend::host_name();
    for (name, reason) in [
        ("absent", "; it never started;".to_owned()),
        ("failed", format!("; it failed with status 3 on {host};")),
        ("crashed", format!("; it crashed on {host},")),
    ] {
        let message = err(&scratch.run(&["jobs", "--check", name]));
        assert!(message.contains(&(overdue(name, &due) + &reason)), "{message}");
    }
    let table = out(&run(&scratch, "jobs absent"));
    assert!(table.contains("absent  overdue "), "{table}");
    assert!(table.contains(&format!("schedule {schedule}, overdue for {}", tick(&due))), "{table}");
}

#[test]
fn history_lists_the_ticks_newest_first() {
    let scratch = Scratch::new();
    assert_eq!(code(&run(&scratch, "jobs --history x")), 1);
    for line in ["run --tick a x true", "run --tick b x false", "run --tick b --retry-failed x false"] {
        run(&scratch, line);
    }
    let table = out(&run(&scratch, "jobs --history x"));
    let rows = table.lines().map(|line| line.split_whitespace().take(2).collect::<Vec<_>>());
    assert_eq!(Vec::from_iter(rows), [["TICK", "STATE"], ["b", "failed"], ["a", "succeeded"]]);
    let runs = json_of(&scratch, "jobs --json --history x");
    assert_eq!(json!([runs[0]["exit_status"], runs[1]["tick"]]), json!([1, "a"]));
}

#[test]
fn history_keeps_the_status_duration_and_host_of_earlier_runs() {
    let scratch = Scratch::new();
    scratch.run(&["run", "--tick", "a", "x", "sh", "-c", "sleep 0.1; exit 3"]);
    let failed = json_of(&scratch, "jobs --json --history x")[0].take();
    for line in ["run --tick b x true", "run --tick c x true"] {
        assert_eq!(code(&run(&scratch, line)), 0);
    }

    let host = pilotman::backend::host_name();
    let runs = json_of(&scratch, "jobs --json --history x");
    let details = |run: &Value| json!([run["tick"], run["exit_status"], run["duration_ms"], run["host"]]);
    assert!(failed["duration_ms"].as_f64().unwrap() >= 100.0, "{failed}");
    assert_eq!(details(&runs[2]), json!(["a", 3, failed["duration_ms"], host]));
    assert_eq!(runs[1]["exit_status"], 0);

    let table = out(&run(&scratch, "jobs --history x"));
    let row = Vec::from_iter(table.lines().last().unwrap().split_whitespace());
    assert!(matches!(row[..], ["a", "failed", "(3)", .., took, on] if took.ends_with('s') && on == host), "{table}");
}

#[test]
fn details_of_earlier_runs_leave_room_for_the_name() {
    let scratch = Scratch::new();
    let name = "n".repeat(250);
    let name_in_record = format!("name={name}");
    let record = format!("{}.pm-job", out(&scratch.run(&["name", &name])).trim());
    assert_eq!(code(&run(&scratch, &format!("run --tick a {name} true"))), 0);
    let earlier: String = (1..16).map(|tick| format!(" s:1:{tick:040} r=0,1,{}", "h".repeat(64))).collect();
    let text = format!("succeeded pid 7 on web-1  tick=a{earlier}");
    std::fs::write(
        &record,
        format!("{:020} {:010} {:020} {:04}\n{text}", 1, 1, Timestamp::now().as_microsecond(), text.len()),
    )
    .unwrap();

    assert_eq!(code(&run(&scratch, &format!("run --tick b {name} true"))), 0);
    assert!(std::fs::read_to_string(&record).unwrap().contains(&name_in_record));
    let runs = json_of(&scratch, &format!("jobs --json --history {name}"));
    assert!(runs[2]["host"].is_string() && runs[15]["host"].is_null() && runs[15]["tick"].is_string(), "{runs}");
}

#[test]
fn prometheus_gets_the_start_only_of_a_running_job() {
    let scratch = Scratch::new();
    let before = Timestamp::now().as_second();
    run(&scratch, "run --tick a ended true");
    let _running = scratch.hold("busy", &["--tick", "a"]);
    let page = out(&run(&scratch, "jobs --prometheus"));
    let samples: String =
        page.lines().filter_map(|line| line.strip_prefix("pilotman_job_running_since_timestamp_seconds")).collect();
    let start: i64 = samples.strip_prefix(r#"{name="busy"} "#).unwrap().parse().unwrap();
    assert!((before..=Timestamp::now().as_second()).contains(&start), "{page}");
}

#[test]
fn prune_keeps_a_scheduled_job_until_it_is_retired() {
    let scratch = Scratch::new();
    let due = minutes_ago(12 * 60);
    run_at(&scratch, "x", &daily_at(&due), &due, true);
    let state_after_prune = || {
        assert_eq!(code(&run(&scratch, "prune --yes --older-than 0s")), 0);
        json_of(&scratch, "jobs --json x")[0]["state"].take()
    };
    assert_eq!(state_after_prune(), "succeeded");
    run(&scratch, "jobs --forget x");
    assert_eq!(state_after_prune(), "never-ran");
}
