//! Checks that two versions run each tick once between them.

use serde_json::{Value, json};

use crate::command::{Version, both_versions};
use crate::jobs::run;

/// `first` starts each tick, and `second` reads and rewrites its record.
pub(crate) fn check(first: &Version, second: &Version, url: &str, name: &str) {
    let job = |version, options: &str, status| {
        run(version, url, &format!("run {options} NAME printenv PILOTMAN_TICK"), name).expect(status)
    };
    assert_eq!([job(first, "--tick a", 0), job(second, "--tick a", 0)], ["a\n", ""]);

    run(first, url, "run --tick b NAME false", name).expect(1);
    let listed = second.json(url, &["jobs", "--json", "--max-age", "1h", name])[0].take();
    let found = json!([listed["state"], listed["last_run"]["tick"], listed["last_run"]["exit_status"]]);
    assert_eq!(found, json!(["failed", "b", 1]));
    assert_eq!([job(second, "--tick b", 75), job(second, "--tick b --retry-failed", 0)], ["", "b\n"]);
    assert_eq!([job(first, "--tick a", 0), job(first, "--tick b --retry-failed", 0)], ["", ""]);

    let holder = first.hold(url, &["--tick", "c", name]);
    assert_eq!(job(second, "--tick c --retry-failed --skip-if-held", 0), "");
    let mut waiter = second.start(url, &["run", "--json", "--tick", "c", name, "echo", "again"]);
    waiter.wait_for("the wait", |_, events| events.contains("\"waiting\""));
    holder.wait().expect(0);
    assert_eq!(waiter.wait().expect(0), "");

    // A second run is right only if the month has ended between the two calls.
    let [month, next] = [first, second].map(|version| job(version, "--once-per month", 0));
    assert!(!month.is_empty() && (next.is_empty() || next > month && next.len() == month.len()), "{month} {next}");
}

/// Checks that the release reads and replaces a record in which the current version has counted a tick's attempts.
pub(crate) fn check_attempts(url: &str, name: &str) {
    let [released, current] = both_versions();
    let attempt = |version, rest: &str| run(version, url, &format!("run --tick b --retry-failed {rest}"), name);
    let release_reads = |state: &str| {
        let [old, new] = [&released, &current].map(|version| version.json(url, &["jobs", "--json", name])[0].take());
        assert_eq!(json!([old["state"], old["last_run"]["tick"]]), json!([state, "b"]));
        assert!(old["last_success_ago_ms"].is_number(), "{old}");
        for field in ["owner", "duration_ms", "exit_status"] {
            assert_eq!(old["last_run"][field], new["last_run"][field], "{field} of {old} and {new}");
        }
    };

    run(&current, url, "run --tick a NAME true", name).expect(0);
    attempt(&current, "--max-attempts 2 NAME false").expect(1);
    attempt(&current, "--max-attempts 2 NAME false").expect(1);
    // This refusal proves that the record has the count.
    attempt(&current, "--max-attempts 2 NAME false").expect(75);
    release_reads("failed");
    run(&released, url, "run --tick a NAME false", name).expect(0);
    run(&released, url, "run --tick b NAME false", name).expect(75);
    attempt(&released, "NAME false").expect(1);

    let holder = current.hold(url, &["--tick", "b", "--retry-failed", name]);
    release_reads("running");
    holder.wait().expect(0);
    release_reads("succeeded");
    attempt(&released, "NAME false").expect(0);
}

/// Checks that two versions continue each other's count of attempts.
pub(crate) fn check_shared_attempts(first: &Version, second: &Version, url: &str, name: &str) {
    let attempt = |version, most| run(version, url, &format!("run --tick a --max-attempts {most} NAME false"), name);

    attempt(first, 2).expect(1);
    attempt(first, 2).expect(1);
    attempt(second, 2).expect(75);
    attempt(second, 3).expect(1);

    // The record stores the count of an earlier tick in another form.
    run(first, url, "run --tick b NAME true", name).expect(0);
    attempt(second, 3).expect(75);
    attempt(second, 4).expect(1);
}

/// Checks that `second` reads a record that has the token of a crashed tick. The lock must be free after a crash.
pub(crate) fn check_crash(first: &Version, second: &Version, url: &str, name: &str) {
    first.hold(url, &["--tick", "a", name]).crash();
    run(first, url, "run --tick b NAME true", name).expect(0);

    run(second, url, "run --tick a NAME true", name).expect(75);
    run(second, url, "run --tick b NAME false", name).expect(0);
    run(second, url, "run --tick c NAME true", name).expect(0);
    run(first, url, "run --tick a NAME true", name).expect(75);
    run(second, url, "run --tick a --retry-failed NAME true", name).expect(0);
    run(first, url, "run --tick a --retry-failed NAME false", name).expect(0);
}

/// Checks that the release reads a record with the details of earlier runs, and that its own run misplaces none.
pub(crate) fn check_details(url: &str, name: &str) {
    let [released, current] = both_versions();
    let fail = |version: &Version, tick, status: i32| {
        version
            .run(url, &["run", "--tick", tick, "--retry-failed", name, "sh", "-c", &format!("exit {status}")])
            .expect(status);
    };
    let history = |version: &Version, field: &str| {
        let runs = version.json(url, &["jobs", "--json", "--history", name]);
        Value::from_iter(runs.as_array().unwrap().iter().map(|run| json!([run["tick"], run[field]])))
    };

    for (tick, status) in [("a", 0), ("b", 2), ("b", 3), ("c", 4)] {
        fail(&current, tick, status);
    }
    assert_eq!(history(&current, "exit_status"), json!([["c", 4], ["b", 3], ["a", 0]]));
    assert_eq!(history(&released, "state"), history(&current, "state"));
    run(&released, url, "run --tick a NAME false", name).expect(0);
    run(&released, url, "run --tick b --max-attempts 2 NAME true", name).expect(75);

    // The release moves the tick that it repeats to the front.
    fail(&released, "b", 5);
    fail(&current, "d", 6);
    for version in [&released, &current] {
        assert_eq!(history(version, "exit_status"), json!([["d", 6], ["b", 5], ["c", 4], ["a", 0]]));
        run(version, url, "run --tick a NAME false", name).expect(0);
        run(version, url, "run --tick c NAME true", name).expect(75);
    }
}

/// Checks that the release reads and replaces a record whose older ticks are in pages, and lists no page as a job.
pub(crate) fn check_pages(url: &str, name: &str) {
    let [released, current] = both_versions();
    let runs =
        |version, tick: u32| !run(version, url, &format!("run --tick {tick} NAME echo ran"), name).expect(0).is_empty();
    assert!((0..18).all(|tick| runs(&current, tick)));

    assert!(!runs(&released, 0) && !runs(&released, 2) && !runs(&released, 17));
    assert_eq!(released.json(url, &["jobs", "--json", name])[0]["last_run"]["tick"], "17");
    let listed = released.run(url, &["jobs", "--json"]);
    // A Redis cluster can't list its jobs.
    if listed.status != Some(78) {
        let jobs = listed.expect(0);
        assert!(jobs.contains(name) && !jobs.contains("pilotman-ticks") && !jobs.contains("pilotman_ticks"), "{jobs}");
    }

    assert!(runs(&released, 18));
    assert!(!runs(&current, 0) && !runs(&current, 2) && !runs(&current, 18));
}
