//! Jobs that something else starts, such as cron: which due time a start belongs to, and when a job is overdue.

use std::time::{Duration, SystemTime};

use pilotman_core::blocking::{Job, JobStart, Locks};
use pilotman_core::testing::TestLocks;
use pilotman_core::unstable::{JobExt, JobStatusExt, ScheduleExt};
use pilotman_core::{ErrorKind, JobOutcome, Schedule};

pub(super) fn time(text: &str) -> SystemTime {
    text.parse::<jiff::Timestamp>().unwrap().try_into().unwrap()
}

struct Fleet {
    test: TestLocks,
    locks: Locks,
}

impl Fleet {
    fn new() -> Self {
        let test = TestLocks::new();
        Self { locks: test.locks().into(), test }
    }

    fn job(&self) -> Job {
        self.locks.mutex("nightly").job()
    }

    fn retire(&self) -> pilotman_core::Result<bool> {
        pollster::block_on(self.test.locks().mutex("nightly").job().retire())
    }

    fn at(&self, now: &str, schedule: &str) -> Job {
        self.test.set_wall_time(time(now));
        self.job().schedule(schedule.parse().unwrap())
    }

    /// Returns the tick that a start has run, or "skipped".
    fn start(&self, now: &str, schedule: &str) -> String {
        match self.at(now, schedule).run(|_, _| ()).unwrap() {
            JobOutcome::Ran(()) => self.job().last_run().unwrap().unwrap().tick.unwrap(),
            _ => "skipped".into(),
        }
    }

    fn fail(&self, now: &str, schedule: &str) {
        let error = self.at(now, schedule).run(|_, _| Err::<(), _>("no")).unwrap_err();
        assert!(error.to_string().ends_with("the job failed: no"), "{error}");
    }

    fn overdue(&self, now: &str) -> Option<String> {
        self.job().status().unwrap().overdue(Duration::from_secs(300), time(now)).unwrap().map(Schedule::tick)
    }
}

fn assert_starts(schedule: &str, starts: &[(&str, &str)]) {
    let fleet = Fleet::new();
    for (now, tick) in starts {
        assert_eq!(fleet.start(now, schedule), *tick, "{schedule} at {now}");
    }
}

#[test]
fn machine_that_catches_up_in_the_morning_leaves_the_evening_its_run() {
    let starts = [
        ("2026-03-02T20:00:00+01", "2026-03-02T19:00:00Z"),
        ("2026-03-03T08:00:00+01", "skipped"),
        ("2026-03-03T20:00:00+01", "2026-03-03T19:00:00Z"),
    ];
    assert_starts("0 20 * * * Europe/Berlin", &starts);
}

#[test]
fn random_delay_across_midnight_runs_once() {
    let starts = [
        ("2026-03-02T23:20:00Z", "2026-03-02T23:00:00Z"),
        ("2026-03-03T00:40:00Z", "skipped"),
        ("2026-03-04T00:10:00Z", "2026-03-03T23:00:00Z"),
    ];
    assert_starts("0 23 * * *", &starts);
}

#[test]
fn machine_in_utc_loses_no_day_when_summer_time_ends() {
    let starts = [
        ("2026-10-24T22:00:00Z", "2026-10-24T22:00:00Z"),
        ("2026-10-25T22:00:00Z", "2026-10-25T22:00:00Z"),
        ("2026-10-26T22:00:00Z", "2026-10-26T22:00:00Z"),
    ];
    assert_starts("0 22 * * * UTC", &starts);
}

#[test]
fn fixed_time_runs_once_across_both_clock_changes() {
    let starts = [
        ("2026-03-28T02:30:00+01", "2026-03-28T01:30:00Z"),
        ("2026-03-29T03:00:00+02", "2026-03-29T01:00:00Z"),
        ("2026-03-29T03:30:00+02", "skipped"),
        ("2026-10-25T02:30:00+02", "2026-10-25T00:30:00Z"),
        ("2026-10-25T02:30:00+01", "skipped"),
        ("2026-10-26T02:30:00+01", "2026-10-26T01:30:00Z"),
    ];
    assert_starts("30 2 * * * Europe/Berlin", &starts);
}

#[test]
fn retry_in_the_afternoon_repeats_the_failed_run_and_not_the_next() {
    let (fleet, schedule) = (Fleet::new(), "0 3 * * * Europe/Berlin");
    fleet.fail("2026-03-02T03:00:00+01", schedule);
    let retry = fleet.at("2026-03-03T01:00:00+09", schedule).retry_failed();
    assert!(matches!(retry.run(|_, _| ()).unwrap(), JobOutcome::Ran(())));
    assert_eq!(fleet.job().last_run().unwrap().unwrap().tick.unwrap(), "2026-03-02T02:00:00Z");
    assert_eq!(fleet.start("2026-03-03T03:00:00+01", schedule), "2026-03-03T02:00:00Z");
}

#[test]
fn due_time_in_the_future_counts_for_nothing() {
    let fleet = Fleet::new();
    assert_eq!(fleet.start("2027-03-02T00:00:00Z", "@daily"), "2027-03-02T00:00:00Z");
    assert_eq!(fleet.overdue("2026-03-02T01:00:00Z").unwrap(), "2026-03-02T00:00:00Z");
    assert_eq!(fleet.start("2026-03-02T01:00:00Z", "@daily"), "2026-03-02T00:00:00Z");
}

#[test]
fn due_time_older_than_all_remembered_ones_is_skipped() {
    let fleet = Fleet::new();
    for minute in 0..20 {
        assert_ne!(fleet.start(&format!("2026-03-02T10:{minute:02}:00Z"), "* * * * *"), "skipped");
    }
    // This caller has waited for the lock since 10:00, and the record has forgotten that run.
    let job = fleet.test.locks().mutex("nightly").job().schedule("* * * * *".parse().unwrap());
    let late = job.due_at(time("2026-03-02T10:00:00Z")).unwrap();
    assert!(pollster::block_on(late.run(async |_| ())).unwrap().is_skipped());
}

#[test]
fn machine_in_another_zone_is_warned() {
    let fleet = Fleet::new();
    let warning = |now, schedule| {
        let guard = fleet.test.locks().mutex("nightly").fenced().unwrap();
        fleet.test.set_wall_time(time(now));
        let job = fleet.test.locks().mutex("nightly").job().schedule(str::parse(schedule).unwrap());
        let started = pollster::block_on(async { job.start(&guard.acquire().await?).await }).unwrap();
        let pilotman_core::JobStart::Started(run) = started else { panic!("{started:?}") };
        run.warning().map(str::to_owned)
    };
    assert_eq!(warning("2026-03-02T19:00:00Z", "0 20 * * * Europe/Berlin"), None);
    assert_eq!(warning("2026-03-03T19:00:00Z", "0 20 * * * Europe/Paris"), None);
    let warning = warning("2026-03-04T20:00:00Z", "0 20 * * * UTC").unwrap();
    assert!(warning.contains("'0 20 * * * Europe/Paris', which is due at 2026-03-04T19:00:00Z"), "{warning}");
}

/// Each start has its time in 2026 in UTC, the zone of its machine, and whether it runs.
#[track_caller]
fn assert_zones(expression: &str, starts: &[(&str, &str, bool)]) {
    let fleet = Fleet::new();
    for (now, zone, runs) in starts {
        let started = fleet.start(&format!("2026-{now}:00Z"), &format!("{expression} {zone}"));
        assert_eq!(started != "skipped", *runs, "{expression} at {now} in {zone}");
    }
}

const BERLIN: &str = "Europe/Berlin";

#[test]
fn wall_clock_time_runs_once_across_zones() {
    let day = |berlin, utc| [(berlin, BERLIN, true), (utc, "UTC", false)];
    assert_zones("0 3 * * *", &[day("03-02T02:00", "03-02T03:00"), day("03-03T02:00", "03-03T03:00")].concat());
    assert_zones("@daily", &day("03-01T23:00", "03-02T00:00"));
    assert_zones("0 */6 * * *", &[day("03-02T05:00", "03-02T06:00"), day("03-02T11:00", "03-02T12:00")].concat());
    // In Berlin, 02:30 doesn't exist, and then it comes twice.
    assert_zones("30 2 * * *", &[day("03-29T01:00", "03-29T02:30"), day("10-25T00:30", "10-25T02:30")].concat());

    let east = [("03-02T02:00", BERLIN, true), ("03-02T03:00", BERLIN, true)];
    let west = [("03-02T08:00", "America/New_York", false), ("03-02T09:00", "America/New_York", false)];
    assert_zones("0 3,4 * * *", &[east, west].concat());
}

#[test]
fn machine_in_another_zone_takes_over_and_a_moved_job_runs_on_the_next_day() {
    let starts = [
        ("03-02T02:00", BERLIN, true),
        ("03-03T03:00", "UTC", true),
        ("03-04T03:00", "UTC", true),
        ("03-05T02:00", BERLIN, true),
    ];
    assert_zones("0 3 * * *", &starts);
}

#[test]
fn frequent_job_loses_no_run_to_another_zone() {
    assert_zones("0 * * * *", &[("03-02T09:00", BERLIN, true), ("03-02T10:00", "UTC", true)]);
    // The first of these runs is at 10:00 in India.
    let india = ["03-02T04:30", "03-02T09:30"].map(|now| (now, "Asia/Kolkata", true));
    assert_zones("0 * * * *", &[&india[..], &[("03-02T10:00", "UTC", true)]].concat());
}

#[test]
fn other_expression_in_another_zone_is_another_run() {
    let fleet = Fleet::new();
    fleet.start("2026-03-02T02:00:00Z", "0 3 * * * Europe/Berlin");
    assert_eq!(fleet.start("2026-03-02T04:00:00Z", "0 4 * * * UTC"), "2026-03-02T04:00:00Z");
}

#[test]
fn zones_share_the_attempts_of_a_wall_clock_time() {
    let (fleet, now) = (Fleet::new(), "2026-03-02T09:00:00Z");
    let attempt = |zone: &str, most, result: Result<(), &'static str>| {
        fleet.at(now, &format!("0 3 * * * {zone}")).max_attempts(most).run(|_, _| result)
    };
    for zone in [BERLIN, "UTC"] {
        assert!(attempt(zone, 2, Err("no")).unwrap_err().to_string().ends_with("the job failed: no"));
    }
    let used_up = attempt(BERLIN, 2, Ok(())).unwrap_err();
    assert!(used_up.to_string().ends_with("raise max_attempts above 2"), "{used_up}");
    assert!(!attempt(BERLIN, 9, Ok(())).unwrap().is_skipped());
    assert!(attempt("UTC", 9, Ok(())).unwrap().is_skipped(), "the run has succeeded in Berlin");
}

#[test]
fn job_is_overdue_only_after_a_due_time_and_its_grace() {
    for (schedule, run, in_order, due, overdue) in [
        ("0 6 * * 1-5", "2026-03-06T06:00:00Z", "2026-03-09T06:04:59Z", "2026-03-09T06:00:00Z", "2026-03-09T06:05:00Z"),
        ("0 0 1 */3 *", "2026-01-01T00:00:00Z", "2026-03-31T23:00:00Z", "2026-04-01T00:00:00Z", "2026-04-01T00:05:00Z"),
        ("0 0 29 2 *", "2024-02-29T00:00:00Z", "2027-03-01T00:00:00Z", "2028-02-29T00:00:00Z", "2028-03-01T00:00:00Z"),
    ] {
        let fleet = Fleet::new();
        fleet.start(run, schedule);
        assert_eq!((fleet.overdue(in_order), fleet.overdue(overdue).as_deref()), (None, Some(due)), "{schedule}");
    }
}

#[test]
fn backfill_neither_ends_the_alert_nor_repeats_a_run() {
    let (fleet, today) = (Fleet::new(), "2026-03-02T00:00:00Z");
    let backfill = |form: &str| {
        for day in 1..=28 {
            let tick = form.replace("DD", &format!("{day:02}"));
            assert!(!fleet.job().tick(tick).run(|_, _| ()).unwrap().is_skipped());
        }
    };
    fleet.fail(today, "@daily");
    backfill("2026-02-DDT00:00:00Z");
    assert_eq!(fleet.overdue("2026-03-02T09:00:00Z").as_deref(), Some(today));
    assert!(!fleet.at(today, "@daily").retry_failed().run(|_, _| ()).unwrap().is_skipped());
    backfill("2026-01-DD");
    assert_eq!(fleet.overdue("2026-03-02T09:00:00Z"), None);
    assert_eq!(fleet.start("2026-03-02T09:00:00Z", "@daily"), "skipped");
}

#[test]
fn running_job_is_overdue_only_after_a_failure() {
    let fleet = Fleet::new();
    let is_overdue_while_running = |day: &str, succeeds| {
        let guard = fleet.locks.mutex("nightly").fenced().unwrap().acquire().unwrap();
        let started = fleet.at(&format!("{day}T00:00:00Z"), "@daily").retry_failed().start(&guard).unwrap();
        let JobStart::Started(run) = started else { panic!("{started:?}") };
        let is_overdue = fleet.overdue(&format!("{day}T01:00:00Z")).is_some();
        run.finish(succeeds).unwrap();
        is_overdue
    };
    assert!(!is_overdue_while_running("2026-03-01", false));
    assert!(is_overdue_while_running("2026-03-01", false), "a retry");
    assert!(is_overdue_while_running("2026-03-02", true), "the next day");
    assert!(!is_overdue_while_running("2026-03-03", true));
}

#[test]
fn retired_job_keeps_its_ticks_until_a_run_clears_the_mark() {
    let fleet = Fleet::new();
    assert!(!fleet.retire().unwrap());
    fleet.start("2026-03-01T00:00:00Z", "@daily");
    let other = fleet.test.hold("nightly");
    assert_eq!(fleet.retire().unwrap_err().kind(), ErrorKind::TimedOut);
    drop(other);
    assert!(fleet.retire().unwrap());
    assert_eq!(fleet.start("2026-03-01T09:00:00Z", "@daily"), "skipped");
    assert_eq!((fleet.job().status().unwrap().is_retired, fleet.overdue("2026-04-01T09:00:00Z")), (true, None));
    fleet.start("2026-03-02T00:00:00Z", "@daily");
    assert!(!fleet.job().status().unwrap().is_retired && fleet.overdue("2026-04-01T09:00:00Z").is_some());
}
