//! Checks that one version reads and replaces the records of jobs and elections that another has written.

use serde_json::Value;

use crate::command::{Running, Version};

/// `first` writes each record, and `second` reads and replaces it.
pub(crate) fn check(first: &Version, second: &Version, url: &str, name: &str) {
    job_runs_once(first, second, url, &format!("{name}-job"));
    leader_is_seen_and_succeeded(first, second, url, &format!("{name}-election"));
}

fn job_runs_once(first: &Version, second: &Version, url: &str, name: &str) {
    let run = |version: &Version, script: &str, options: &[&str]| {
        version.run(url, &[&["run", "--json", "--at-least", "1h", name], options, &["--", "sh", "-c", script]].concat())
    };
    for (writer, reader, status) in [(first, second, 1), (second, first, 0)] {
        let ran = run(writer, &format!("echo ran; exit {status}"), &["--retry-failed"]);
        // The command allows little time to record the end, and warns if a busy server takes longer.
        let may_be_unfinished = ran.stderr.contains("can't record the end");
        assert_eq!(ran.expect(status), "ran\n");

        let ended = run(reader, "true", &[]);
        let skipped = lines(&ended.stderr).into_iter().find(|event| event["event"] == "skipped");
        let last = skipped.unwrap_or_else(|| panic!("the {} version didn't skip: {ended:?}", reader.name));
        assert!(last["succeeded"] == (status == 0) || (may_be_unfinished && last["succeeded"].is_null()), "{last}");
        assert!(last["ago_ms"].as_f64().unwrap() < 600_000.0, "{last}");
        assert!(last["owner"].as_str().unwrap().starts_with("pid "), "{last}");
        ended.expect(75);
    }
}

fn leader_is_seen_and_succeeded(first: &Version, second: &Version, url: &str, name: &str) {
    let observe = |version: &Version| version.start(url, &["elect", "--observe", "--json", name]);
    let leader = first.hold_with(url, "elect", &["--value", "first", name]);
    let mut observers = [observe(first), observe(second)];
    let first_tokens = observers.each_mut().map(|observer| wait_for_leader(observer, "first".into()));

    let mut candidate = second.start(url, &["elect", "--json", "--value", "second", name, "--", "cat"]);
    candidate.wait_for("the campaign", |_, events| events.contains("\"waiting\""));
    leader.wait().expect(0);
    let second_tokens = observers.each_mut().map(|observer| wait_for_leader(observer, "second".into()));
    assert_eq!((first_tokens[0], second_tokens[0]), (first_tokens[1], second_tokens[1]));
    assert!(first_tokens[0].unwrap() < second_tokens[0].unwrap(), "{first_tokens:?}, then {second_tokens:?}");

    candidate.wait().expect(0);
    for observer in &mut observers {
        wait_for_leader(observer, Value::Null);
    }
}

/// Waits until the observer's last line has this value, and returns that line's token.
#[track_caller]
fn wait_for_leader(observer: &mut Running, value: Value) -> Option<u64> {
    observer.wait_for(&format!("the leader {value}"), |printed, _| {
        lines(printed).last().is_some_and(|leader| leader["value"] == value)
    });
    lines(&observer.stdout()).last().unwrap()["token"].as_u64()
}

/// Parses the complete lines of JSON.
pub(crate) fn lines(text: &str) -> Vec<Value> {
    let complete = text.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    complete.map(|line| serde_json::from_str(line).unwrap_or_else(|error| panic!("{error}: {line}"))).collect()
}
