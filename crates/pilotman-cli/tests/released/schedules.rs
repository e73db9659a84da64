//! Checks that the release shares a scheduled job with the current version.

use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use crate::command::{Version, both_versions};
use crate::jobs::run;

/// Returns a daily schedule, and its tick. It was due half a day ago, so that no check crosses a due time.
pub(crate) fn daily() -> (String, String) {
    let time = TimeZone::UTC.to_datetime(Timestamp::now() - SignedDuration::from_hours(12));
    (format!("{} {} * * * UTC", time.minute(), time.hour()), time.strftime("%FT%H:%M:00Z").to_string())
}

/// `first` runs a due time, and `second` reads, retires and repeats it.
pub(crate) fn check_shared(first: &Version, second: &Version, url: &str, name: &str) {
    let (schedule, tick) = daily();
    let scheduled = |version: &Version, options: &[&str], program| {
        version.run(url, &[&["run", "--schedule", &schedule], options, &[name, program]].concat())
    };
    let alert = |version| run(version, url, "jobs --check NAME", name);

    scheduled(first, &[], "false").expect(1);
    scheduled(second, &[], "true").expect(75);
    scheduled(first, &["--retry-failed"], "false").expect(1);
    alert(second).expect(1);
    let [own, other] = [first, second].map(|version| version.json(url, &["jobs", "--json", name])[0].take());
    let found = json!([other["schedule"], other["last_run"]["tick"], other["next_due"]]);
    assert_eq!(found, json!([schedule, tick, own["next_due"]]));

    run(second, url, "jobs --forget NAME", name).expect(0);
    alert(first).expect(0);

    scheduled(second, &["--retry-failed"], "true").expect(0);
    scheduled(first, &["--retry-failed"], "false").expect(0);
    scheduled(first, &["--force"], "false").expect(1);
}

/// Checks that the release reads what the current version records of a schedule.
pub(crate) fn check(url: &str, name: &str) {
    due_time_runs_once(url, name);
    interval_covers_a_switch(url, &format!("{name}-switch"));
    release_reads_translated_schedules(url, &format!("{name}-dialect"));
    release_runs_a_job_that_awaits_its_first_due_time(url, &format!("{name}-new"));
}

fn release_runs_a_job_that_awaits_its_first_due_time(url: &str, name: &str) {
    let [released, current] = both_versions();
    let crontab = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&crontab, format!("CRON_TZ=UTC\n# pilotman: {name}\n0 0 29 2 * echo ran\n")).unwrap();
    let start_scheduler = |version: &Version| {
        let mut daemon = version.start(url, &["cron", "--json", crontab.path().to_str().unwrap()]);
        daemon.wait_for("the start of the scheduler", |_, events| events.contains("is passed over"));
        daemon.terminate().expect(0);
    };
    let state = |version: &Version| version.json(url, &["jobs", "--json", name])[0]["state"].take();

    for version in [&current, &released] {
        start_scheduler(version);
    }
    assert_eq!([&released, &current].map(state), ["never-ran"; 2]);
    run(&current, url, "jobs --check NAME", name).expect(0);
    run(&released, url, "run --tick a NAME true", name).expect(0);

    // The job is retired, and comes back.
    run(&released, url, "jobs --forget NAME", name).expect(0);
    start_scheduler(&current);
    assert_eq!([&released, &current].map(state), ["succeeded"; 2]);
    run(&released, url, "run --tick a NAME false", name).expect(0);
}

/// The release parses the recorded schedule.
fn release_reads_translated_schedules(url: &str, name: &str) {
    let [released, current] = both_versions();
    let crontab = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&crontab, format!("CRON_TZ=Asia/Tokyo\n# pilotman: {name}\n30/40 0 3 1 March * * true")).unwrap();
    let from_cron = ["cron", "--now", name, crontab.path().to_str().unwrap()];
    let from_run = ["run", "--force", "--schedule", "TZ=Asia/Tokyo 20/45 3 */1 January Monday", name, "true"];
    for arguments in [&from_cron[..], &from_run] {
        current.run(url, arguments).expect(0);
        let [old, new] = [&released, &current].map(|version| version.json(url, &["jobs", "--json", name])[0].take());
        assert!(old["next_due"].is_string(), "{old}");
        assert_eq!(old["next_due"], new["next_due"]);
    }
}

fn due_time_runs_once(url: &str, name: &str) {
    let ([released, current], (schedule, tick)) = (both_versions(), daily());
    let scheduled = || current.run(url, &["run", "--schedule", &schedule, name, "printenv", "PILOTMAN_TICK"]).expect(0);
    let released_runs =
        |tick: &str| run(&released, url, &format!("run --tick {tick} NAME echo ran"), name).expect(0) == "ran\n";
    let release_reads_the_run = |state: &str| {
        let job = released.json(url, &["jobs", "--json", "--max-age", "1h", name])[0].take();
        assert_eq!(json!([job["state"], job["last_run"]["tick"]]), json!([state, tick]));
        assert!(!released_runs(&tick), "the release has repeated the due time");
    };

    assert_eq!(scheduled().trim(), tick);
    release_reads_the_run("succeeded");
    run(&current, url, "jobs --forget NAME", name).expect(0);
    release_reads_the_run("retired");

    assert!(released_runs("backfill"));
    assert_eq!(scheduled(), "");
    assert_eq!(current.json(url, &["jobs", "--json", name])[0]["last_run"]["tick"], "backfill");

    // The due time is now an earlier run in a record that the current version has written.
    run(&current, url, "run --tick later NAME true", name).expect(0);
    assert!(!released_runs(&tick), "the release has repeated the due time");
}

/// `--once-per` and `--schedule` have different ticks, so only `--at-least` keeps them from both running.
fn interval_covers_a_switch(url: &str, name: &str) {
    let ([released, current], (schedule, _)) = (both_versions(), daily());
    let (old, new) = ((&released, ["--once-per", "day"]), (&current, ["--schedule", &schedule]));
    for (name, callers) in [(format!("{name}-old"), [old, new, old]), (format!("{name}-new"), [new, old, new])] {
        let printed = callers.map(|(version, option)| {
            let rest = ["--at-least", "1h", "--skip-if-held", &name, "echo", "ran"];
            version.run(url, &[&["run"], &option[..], &rest].concat()).expect(0)
        });
        assert_eq!(printed, ["ran\n", "", ""], "{name}");
    }
}
