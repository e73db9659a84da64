//! The reload of a crontab, the checks and fields of `cron`, and the record of a crashed run.

use std::fs;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::command::{Scratch, Started, signal, until};
use crate::cron::event;
use crate::schema::{assert_type, document};
use crate::schedules::run;

/// The file with the record of the job `x`.
const RECORD: &str = "locks/xE5KJNCRRJSV2CBGQVIUVTPQZKXE7HJRW.lock.pm-job";

fn write_crontab(scratch: &Scratch, lines: &[&str]) {
    fs::write(scratch.path("crontab"), lines.join("\n")).unwrap();
}

/// Starts `cron` on these lines, and returns when it has accepted them.
fn start(scratch: &Scratch, lines: &[&str]) -> Started {
    write_crontab(scratch, lines);
    let daemon = scratch.start(scratch.command(&["cron", "--json", "--reload-on-hup", "crontab"]));
    event(&daemon, "scheduling");
    daemon
}

/// Returns the output of the jobs.
#[track_caller]
fn stop(daemon: Started) -> String {
    signal("TERM", daemon.id());
    daemon.wait().expect(0)
}

/// Makes the daemon's first successful reload, and returns the added, changed and removed jobs.
#[track_caller]
fn reload(scratch: &Scratch, daemon: &Started, lines: &[&str]) -> Value {
    write_crontab(scratch, lines);
    signal("HUP", daemon.id());
    let reloaded = event(daemon, "reloaded");
    assert_type("event `reloaded` of `cron`", &reloaded);
    assert_eq!(reloaded["name"], "crontab");
    json!([reloaded["added"], reloaded["changed"], reloaded["removed"]])
}

/// Stores a record as if it had been written just now, with the token 2.
fn store_record(scratch: &Scratch, text: &str) {
    for _token in 1..=2 {
        run(scratch, "run --token x true").expect(0);
    }
    let micros = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_micros();
    fs::write(scratch.path(RECORD), format!("{:020} {:010} {micros:020} {:04}\n{text}", 2, 1, text.len())).unwrap();
}

#[test]
fn reload_names_its_changes_and_starts_the_new_job() {
    let scratch = Scratch::new();
    let same = "# pilotman: same\n@daily true";
    let daemon = start(&scratch, &[same, "# pilotman: edited", "@daily true", "# pilotman: old", "@daily true"]);

    let lines = [same, "# pilotman: edited", "@weekly true", "# pilotman: new", "* * * * * * * touch ran"];
    assert_eq!(reload(&scratch, &daemon, &lines), json!([["new"], ["edited"], ["old"]]));
    until("the new job", || scratch.path("ran").exists());
    stop(daemon);
}

#[test]
fn running_job_finishes_under_its_old_line() {
    let scratch = Scratch::new();
    let old = "* * * * * * * touch busy; while test -e busy; do sleep 0.05; done; echo old";
    let daemon = start(&scratch, &["# pilotman: x --start-within 1m", old]);
    until("the old line", || scratch.path("busy").exists());

    let lines = ["# pilotman: x --start-within 1m", "* * * * * * * echo new; touch ran"];
    assert_eq!(reload(&scratch, &daemon, &lines), json!([[], ["x"], []]));
    fs::remove_file(scratch.path("busy")).unwrap();
    until("the new line", || scratch.path("ran").exists());
    let printed = stop(daemon);
    assert!(printed.starts_with("old\nnew\n"), "{printed}");
}

#[test]
fn failed_reload_changes_nothing() {
    let other = Scratch::new();
    let other_backend = format!("PILOTMAN_BACKEND={}\n# pilotman: y\n@daily true", other.url());
    for text in [Some("# pilotman: y\n61 * * * * true"), Some(&other_backend), None] {
        let scratch = Scratch::new();
        let lines = ["# pilotman: x", "@daily true"];
        let daemon = start(&scratch, &lines);
        match text {
            Some(text) => write_crontab(&scratch, &[text]),
            None => fs::remove_file(scratch.path("crontab")).unwrap(),
        }

        signal("HUP", daemon.id());
        assert_type("event `error`", &event(&daemon, "error"));
        assert_eq!(reload(&scratch, &daemon, &lines), json!([[], [], []]), "{text:?}");
        stop(daemon);
    }
}

#[test]
fn daemon_names_its_backend() {
    let scratch = Scratch::new();
    let daemon = start(&scratch, &["# pilotman: x", "@daily true"]);
    let scheduling = event(&daemon, "scheduling");
    assert_type("backend of a crontab", &scheduling);
    assert_eq!(scheduling["backend_url"], scratch.url());
    stop(daemon);
}

#[test]
fn missed_due_times_have_a_range_and_a_count() {
    let scratch = Scratch::new();
    let holder = scratch.hold(&["x"]);
    let daemon = start(&scratch, &["# pilotman: x", "* * * * * * * true"]);
    let missed = event(&daemon, "missed");
    assert_type("range of due times", &missed);

    // A tick has the form `2026-03-29T18:00:00Z`, and the job is due every second.
    let second_of_day = |field: &str| {
        let time = &missed[field].as_str().unwrap()[11..19];
        time.split(':').fold(0, |sum, part| 60 * sum + part.parse::<i64>().unwrap())
    };
    assert_eq!(missed["count"], (second_of_day("last_tick") - second_of_day("tick")).rem_euclid(86_400) + 1);
    stop(daemon);
    holder.release().expect(0);
}

#[test]
fn check_covers_the_backend_and_creates_nothing() {
    let scratch = Scratch::new();
    for (query, status) in [("", 0), ("?no-such-option=1", 78)] {
        let backend = format!("PILOTMAN_BACKEND={}{query}", scratch.url());
        write_crontab(&scratch, &[&backend, "# pilotman: x", "@daily true"]);
        run(&scratch, "cron --check crontab").expect(status);
    }
    assert!(!scratch.path("locks").exists());
}

#[test]
fn record_keeps_the_tokens_of_crashed_ticks() {
    let scratch = Scratch::new();
    store_record(&scratch, "running pid 7 on web-1  tick=b c:9:a x2 t1");
    run(&scratch, "run --tick c x true").expect(0);

    // The token of `b` was that of the record, and the token of `a` is copied.
    let record = scratch.read(RECORD);
    assert!(record.contains(":b t2") && record.contains(":a x2 t1"), "{record}");
    run(&scratch, "run --tick a --max-attempts 2 x true").expect(75);
    assert_eq!(run(&scratch, "run --tick a --max-attempts 3 x echo ran").expect(0), "ran\n");
}

#[test]
fn earlier_start_adds_to_the_age_of_a_record() {
    let scratch = Scratch::new();
    store_record(&scratch, "succeeded pid 7 on web-1  took=7200000 exit=0 before=7200000");

    let jobs = document("array of job", &run(&scratch, "jobs --json x").expect(0));
    assert!(jobs[0]["last_run"]["ago_ms"].as_f64().unwrap() >= 7_200_000.0, "{jobs}");
    assert_eq!(run(&scratch, "run --at-least 3h x echo ran").expect(75), "");
    assert_eq!(run(&scratch, "run --at-least 1h x echo ran").expect(0), "ran\n");
}
