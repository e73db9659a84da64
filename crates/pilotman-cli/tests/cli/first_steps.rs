//! Tests what a new user of a quorum is told.

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;

use crate::common::*;

#[test]
fn long_lease_is_told_of_longest_lease_wherever_it_is_set() {
    if is_skipped("redis") {
        return;
    }
    let nodes = [(); 3].map(|()| Node::start(&[]).unwrap());
    let hosts = nodes.each_ref().map(|node| format!("127.0.0.1:{}", node.port())).join(",");
    let scratch = Scratch::new();
    let crontab = scratch.path("crontab");
    std::fs::write(&crontab, "# pilotman: a --lease 5m\n@daily true\n").unwrap();

    for (query, arguments) in [
        ("?lease=5m", &["run", "a", "true"][..]),
        ("", &["run", "--lease", "5m", "a", "true"]),
        ("", &["cron", "--check", crontab.to_str().unwrap()]),
    ] {
        let url = format!("redlock://{hosts}{query}");
        let output = pilotman_command(arguments).env("PILOTMAN_BACKEND", url).output().unwrap();
        assert!(code(&output) == 78 && err(&output).contains("raise longest-lease"), "{arguments:?}: {output:?}");
    }
}
