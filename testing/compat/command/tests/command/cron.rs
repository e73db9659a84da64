//! `cron`: its file, its options and its events.

use serde_json::{Value, json};

use crate::backends;
use crate::command::{Scratch, Started, signal, until, variables};
use crate::schema::{assert_type, document, events};
use crate::schedules::{distant_hour, run};

/// Returns a directory that has these lines in the file `crontab`.
fn with_crontab(lines: &[&str]) -> Scratch {
    let scratch = Scratch::new();
    std::fs::write(scratch.path("crontab"), lines.join("\n")).unwrap();
    scratch
}

fn start(scratch: &Scratch) -> Started {
    scratch.start(scratch.command(&["cron", "--json", "crontab"]))
}

/// Waits for the first event of this kind.
#[track_caller]
pub(crate) fn event(daemon: &Started, kind: &str) -> Value {
    let mut found = None;
    until(kind, || {
        let log = daemon.stderr();
        let complete = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        found = complete.map(|line| serde_json::from_str::<Value>(line).unwrap()).find(|event| event["event"] == kind);
        found.is_some()
    });
    found.unwrap()
}

/// Waits for an event that only `cron` has, and asserts its type.
#[track_caller]
fn cron_event(daemon: &Started, kind: &str) -> Value {
    let found = event(daemon, kind);
    assert_type(&format!("event `{kind}` of `cron`"), &found);
    found
}

/// Machines with different releases must record the same schedule for a line.
#[test]
fn lines_keep_their_schedules() {
    for (line, schedule) in [
        ("0 3 * * * echo ran", "0 3 * * *"),
        ("@daily echo ran", "@daily"),
        ("30 0 3 * * * * echo ran", "30 0 3 * * *"),
        ("0/15 3 */1 March Monday echo ran", "0-59/15 3 * mar mon"),
        (" -0\t3  * * *\t-n echo ran", "0 3 * * *"),
    ] {
        let scratch = with_crontab(&["# A comment.", "", "CRON_TZ=Asia/Tokyo", "#pilotman: x", line]);
        assert_eq!(run(&scratch, "cron --now x crontab").expect(0), "ran\n", "{line}");
        let jobs = document("array of schedule", &run(&scratch, "jobs --json").expect(0));
        assert_eq!(jobs[0]["schedule"], format!("{schedule} Asia/Tokyo"));
    }
}

#[test]
fn check_accepts_the_options_of_a_job_and_runs_nothing() {
    let scratch = with_crontab(&[
        "MAILTO=root",
        "RANDOM_DELAY=5",
        "# pilotman: backup --at-most 2h --start-within 10m --retry-failed --lease 30s --grace 5s --on-lost kill",
        "@daily touch ran",
        "# pilotman: report --hold-at-most=2h --max-attempts=3 --skip-if-held",
        "@daily touch ran",
    ]);
    let printed = run(&scratch, "cron --check crontab").expect(0);
    assert!(printed.contains("backup") && printed.contains("report"), "{printed}");
    assert!(!scratch.path("ran").exists());
}

#[test]
fn offline_check_contacts_no_server() {
    let server = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let backend = format!("PILOTMAN_BACKEND=redis://{}", server.local_addr().unwrap());
    let backend = if backends::tested().contains(&"redis") { &backend } else { "" };
    let scratch = with_crontab(&[backend, "# pilotman: x", "@daily true"]);
    run(&scratch, "cron --check --offline crontab").expect(0);
    server.set_nonblocking(true).unwrap();
    assert!(server.accept().is_err());
}

#[test]
fn one_bad_line_refuses_the_file() {
    let scratch = with_crontab(&["# pilotman: x", "@daily echo ran", "# pilotman: y", "61 * * * * true"]);
    for line in ["cron crontab", "cron --check crontab", "cron --now x crontab"] {
        assert_eq!(run(&scratch, line).expect(78), "");
    }
    let log = events(&run(&scratch, "cron --json crontab").stderr);
    assert!(log.iter().any(|event| event["event"] == "error" && event["code"] == 78), "{log:?}");
}

#[test]
fn variables_count_for_the_jobs_below_them() {
    let scratch = with_crontab(&[
        "CRON_TZ=UTC",
        "TZ=Asia/Tokyo",
        "WORD = ' $HOME '",
        "# pilotman: first",
        r#"@daily echo "[$WORD]" $TZ '\%' 5%"#,
        "WORD=later",
        "SHELL=/bin/echo",
        "# pilotman: second",
        "@daily anything",
    ]);
    assert_eq!(run(&scratch, "cron --now first crontab").expect(0), "[ $HOME ] Asia/Tokyo % 5%\n");
    assert_eq!(run(&scratch, "cron --now second crontab").expect(0), "-c anything\n");
}

#[test]
fn backend_of_the_file_replaces_that_of_the_environment() {
    let other = Scratch::new();
    let scratch = with_crontab(&[&format!("PILOTMAN_BACKEND={}", other.url()), "# pilotman: x", "@daily true"]);
    run(&scratch, "cron --now x crontab").expect(0);
    run(&other, "jobs --history x").expect(0);
    run(&scratch, "jobs --history x").expect(1);
}

#[test]
fn now_repeats_a_job_and_exits_with_its_status() {
    let scratch = with_crontab(&["# pilotman: x", "@daily exit 3"]);
    for option in ["-q", "--quiet", "-v", "--verbose", "--json"] {
        scratch.run(&["cron", option, "--now=x", "crontab"]).expect(3);
    }
    run(&scratch, "cron --now unknown crontab").expect(64);
}

#[test]
fn daemon_reports_a_run_and_lets_it_finish_after_a_signal() {
    let job = "* * * * * * * env; until test -e finish; do sleep 0.05; done; exit 3";
    let scratch = with_crontab(&["# pilotman: x --start-within 1m", job]);
    let daemon = start(&scratch);
    let scheduling = cron_event(&daemon, "scheduling");
    assert_eq!(json!([scheduling["name"], scheduling["jobs"]]), json!(["crontab", 1]));
    let started = cron_event(&daemon, "started");

    signal("TERM", daemon.id());
    assert_eq!(cron_event(&daemon, "stopping")["running"], 1);
    std::fs::write(scratch.path("finish"), "").unwrap();
    let ended = cron_event(&daemon, "ended");
    assert_eq!(json!([ended["name"], ended["tick"], ended["code"]]), json!(["x", started["tick"], 3]));

    let seen = variables(&daemon.wait().expect(0));
    assert_eq!(started["tick"], seen["PILOTMAN_TICK"]);
    assert_eq!(started["token"].to_string(), seen["PILOTMAN_TOKEN"]);
}

#[test]
fn second_signal_is_passed_on() {
    let scratch = with_crontab(&["# pilotman: x --start-within 1m", "* * * * * * * touch ready; exec sleep 100"]);
    let daemon = start(&scratch);
    until("the job", || scratch.path("ready").exists());
    signal("HUP", daemon.id());
    cron_event(&daemon, "stopping");

    signal("TERM", daemon.id());
    assert_eq!(cron_event(&daemon, "ended")["code"], 143);
    // A stop by HUP is no success.
    daemon.wait().expect(129);
}

#[test]
fn daemon_starts_neither_a_new_job_nor_one_that_has_run() {
    let job = format!("0 {} * * * echo ran", distant_hour());
    let scratch = with_crontab(&["CRON_TZ=UTC", "MAILTO=root", "# pilotman: old", &job, "# pilotman: new", &job]);
    run(&scratch, "cron --now old crontab").expect(0);

    let daemon = start(&scratch);
    assert_type("event `warning`", &event(&daemon, "warning"));
    assert_eq!(cron_event(&daemon, "info")["name"], "new");
    let skipped = event(&daemon, "skipped");
    assert_type("run", &skipped);
    assert_eq!(skipped["name"], "old");
    signal("TERM", daemon.id());
    assert_eq!(daemon.wait().expect(0), "");

    // The new job has left only its schedule.
    let jobs = document("array of job", &run(&scratch, "jobs --json").expect(0));
    assert_eq!(json!([jobs[0]["name"], jobs[0]["state"], jobs[1]["name"]]), json!(["new", "never-ran", "old"]));
}

#[test]
fn daemon_reports_a_due_time_that_could_not_start() {
    let scratch = with_crontab(&["# pilotman: x", "* * * * * * * echo ran"]);
    let holder = scratch.hold(&["x"]);
    let daemon = start(&scratch);
    assert_eq!(cron_event(&daemon, "missed")["name"], "x");
    signal("TERM", daemon.id());
    assert_eq!(daemon.wait().expect(0), "");
    holder.release().expect(0);
}

#[test]
fn manual_page_is_printed() {
    assert!(run(&Scratch::new(), "man cron").expect(0).contains(".TH pilotman-cron "));
}
