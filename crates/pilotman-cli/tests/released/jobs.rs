//! Checks that ticks, the list of jobs and long leases work beside the release.

use std::thread::sleep;
use std::time::Duration;

use serde_json::json;

use crate::command::{Ended, Version, both_versions};

/// Runs a command line, in which `NAME` stands for the name.
pub(crate) fn run(version: &Version, url: &str, line: &str, name: &str) -> Ended {
    version.run(url, &Vec::from_iter(line.split_whitespace().map(|word| if word == "NAME" { name } else { word })))
}

/// Checks a backend with records.
pub(crate) fn check_records(url: &str, name: &str, can_list: bool) {
    waiter_does_not_repeat_a_long_run(url, &format!("{name}-long"));
    // Backends clean or hash such a name.
    record_serves_both(url, &format!("{name}/it's é"), can_list);
}

fn waiter_does_not_repeat_a_long_run(url: &str, name: &str) {
    let [released, current] = both_versions();
    let job = ["--at-least", "3s", "--retry-failed", "-E", "0", name];
    let holder = released.hold(url, &job);
    let mut waiter = current.start(url, &[&["run", "--json"], &job[..], &["echo", "again"]].concat());
    waiter.wait_for("the wait", |_, events| events.contains("\"waiting\""));
    assert_eq!(current.json(url, &["jobs", "--json", name])[0]["state"], "running");
    run(&current, url, "run --tick a --at-least 1h --skip-if-held NAME false", name).expect(0);
    // Some servers count whole seconds.
    sleep(Duration::from_secs(5));
    let is_recorded = !holder.wait().stderr.contains("can't record the end");
    assert!(waiter.wait().expect(0).is_empty() || !is_recorded, "the waiter has repeated the job");
}

fn record_serves_both(url: &str, name: &str, can_list: bool) {
    let [released, current] = both_versions();
    let directory = tempfile::tempdir().unwrap();
    let broken = directory.path().join("broken");
    // Another process writes the script, because `exec` refuses a file that a child of this one has open.
    let write = ["-c", "echo '#!/no/such/interpreter' >$0; chmod +x $0"];
    assert!(std::process::Command::new("sh").args(write).arg(&broken).status().unwrap().success());

    run(&released, url, "run --at-least 1h NAME true", name).expect(0);
    let has_success = current.json(url, &["jobs", "--json", name])[0]["state"] == "succeeded";
    run(&current, url, "run --tick a NAME false", name).expect(1);
    run(&released, url, "run --at-least 1h NAME true", name).expect(75);
    run(&current, url, &format!("run --tick b NAME {}", broken.display()), name).expect(127);
    let listing = run(&current, url, "jobs --json", name);
    let jobs = if can_list {
        serde_json::from_str(&listing.expect(0)).unwrap()
    } else {
        assert!(listing.status == Some(78) && listing.stderr.contains("name the jobs"), "{listing:?}");
        current.json(url, &["jobs", "--json", name])
    };
    let job = jobs.as_array().unwrap().iter().find(|job| job["name"] == name).unwrap_or_else(|| panic!("{jobs}"));
    let found = json!([job["state"], job["last_run"]["tick"], job["last_success_ago_ms"].is_number()]);
    assert_eq!(found, json!(["failed", "a", has_success]));

    // A withdrawn start keeps the interval of the run before it.
    run(&released, url, "run --at-least 1h NAME false", name).expect(75);
    let holder = current.hold(url, &["--tick", "b", name]);
    run(&current, url, "run --tick b --retry-failed --skip-if-held NAME false", name).expect(0);
    holder.wait().expect(0);
    run(&current, url, "run --tick b NAME false", name).expect(0);
    run(&released, url, "run --at-least 1h --retry-failed NAME true", name).expect(75);
}

/// Checks that the release respects the hold of `acquire`, and gets the lock after it.
pub(crate) fn check_long_lease(url: &str, name: &str, is_supported: bool) {
    let [released, current] = both_versions();
    let id = run(&current, url, "acquire --for 7d NAME", name).expect(if is_supported { 0 } else { 78 });
    assert_eq!(released.acquires(url, &[name]), !is_supported);
    if is_supported {
        let status = released.json(url, &["status", "--json", name]);
        assert!(status["holders"][0]["remaining_ms"].as_f64() > Some(6.9 * 86_400e3), "{status}");
        let mut waiter = released.start(url, &["run", "--json", name, "--", "cat"]);
        waiter.wait_for("the wait", |_, events| events.contains("\"waiting\""));
        run(&current, url, &format!("release --lease-id {id} NAME"), name).expect(0);
        waiter.wait_for("the lock", |_, events| events.contains("\"acquired\""));
        run(&current, url, &format!("release --lease-id {id} NAME"), name).expect(76);
        waiter.wait().expect(0);
    }
}

/// Checks that `second` ends a hold with the lease id that `first` has printed, and ends no later hold with it.
pub(crate) fn check_lease_id(first: &Version, second: &Version, url: &str, name: &str) {
    let acquire = |version, status| run(version, url, "acquire -n --for 1h NAME", name).expect(status);
    let release = |version, id: &str, status| {
        run(version, url, &format!("release --lease-id {id} NAME"), name).expect(status);
    };
    let id = acquire(first, 0);
    acquire(second, 75);
    release(second, &id, 0);
    let next = acquire(second, 0);
    release(second, &id, 76);
    acquire(first, 75);
    release(first, &next, 0);
}

/// Checks that `second` renews a hold of `first`, but doesn't bring it back once it has ended.
pub(crate) fn check_renewal(first: &Version, second: &Version, url: &str, name: &str) {
    let id = run(first, url, "acquire --for 1h NAME", name).expect(0);
    let renew = format!("acquire --for 3h --lease-id {id} NAME");
    run(second, url, &renew, name).expect(0);
    let status = first.json(url, &["status", "--json", name]);
    assert!(status["holders"][0]["remaining_ms"].as_f64() > Some(2.0 * 3600e3), "{status}");
    run(first, url, &format!("release --lease-id {id} NAME"), name).expect(0);
    run(second, url, &renew, name).expect(76);
}
