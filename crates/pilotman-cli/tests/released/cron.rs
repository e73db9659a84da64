//! Checks that two versions share a crontab.

use serde_json::Value;
use tempfile::NamedTempFile;

use crate::command::{Running, Version};
use crate::records::lines;
use crate::schedules::daily;

/// `first` meets the job while it is new, `second` fails its due time, and both compete for the retry.
pub(crate) fn check(first: &Version, second: &Version, url: &str, name: &str) {
    let (schedule, tick) = daily();
    let fields = schedule.strip_suffix(" UTC").unwrap();
    let crontab = NamedTempFile::new().unwrap();
    let text = format!("CRON_TZ=UTC\n# pilotman: {name} --retry-failed\n{fields} printenv PILOTMAN_TICK\n");
    std::fs::write(&crontab, text).unwrap();
    let start = |version: &Version| version.start(url, &["cron", "--json", crontab.path().to_str().unwrap()]);

    // The loop of a new job writes a record without a run, and then reports that it waits for its first due time.
    let mut daemon = start(first);
    wait_for_event(&mut daemon, "the start of the loop", |event| event["event"] == "info" && event["name"] == name);
    assert_eq!(daemon.terminate().expect(0), "");
    assert_eq!(second.json(url, &["jobs", "--json", name])[0]["state"], "never-ran");
    second.run(url, &["run", "--schedule", &schedule, name, "false"]).expect(1);

    let mut daemons = [first, second].map(start);
    for daemon in &mut daemons {
        wait_for_event(daemon, "the retry", |event| event["event"] == "ended" || event["state"] == "succeeded");
    }
    let printed = daemons.map(|daemon| daemon.terminate().expect(0));
    assert_eq!(printed.concat(), format!("{tick}\n"));
}

#[track_caller]
fn wait_for_event(daemon: &mut Running, what: &str, is_wanted: impl Fn(&Value) -> bool) {
    daemon.wait_for(what, |_, events| lines(events).iter().any(&is_wanted));
}
