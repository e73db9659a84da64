//! Runs the release, which takes no notes, beside the current build on a Redis that can evict.

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;

use crate::checks::{InspectionSupport, check_without_lease_ids};
use crate::command::{both_versions, until};
use crate::jobs::run;

fn start_cache() -> Option<Node> {
    (!is_skipped("redis")).then(|| Node::start(&["--maxmemory", "64mb", "--maxmemory-policy", "volatile-lru"]).unwrap())
}

/// The lease outlasts every wait, so a note that either version leaves behind would fail a check.
#[test]
fn both_versions_share_locks_and_records() {
    let Some(node) = start_cache() else { return };
    check_without_lease_ids("redis", &format!("{}?lease=5m", node.url()), InspectionSupport::All);
}

#[test]
fn both_versions_share_the_locks_and_records_of_a_quorum() {
    let [Some(first), Some(second), Some(third)] = [(); 3].map(|()| start_cache()) else { return };
    let nodes = [&first, &second, &third].map(|node| format!("127.0.0.1:{}", node.port()));
    let url = format!("redlock://{}?longest-lease=5m&lease=5m", nodes.join(","));
    check_without_lease_ids("redlock", &url, InspectionSupport::All);
}

#[test]
fn lease_id_of_the_release_frees_its_lock() {
    let Some(node) = start_cache() else { return };
    let [released, current] = both_versions();
    let id = run(&released, &node.url(), "acquire --for 1h NAME", "m").expect(0);
    run(&current, &node.url(), &format!("acquire --for 2h --lease-id {id} NAME"), "m").expect(0);
    run(&current, &node.url(), &format!("release --lease-id {id} NAME"), "m").expect(0);
    assert!(released.acquires(&node.url(), &["m"]) && current.acquires(&node.url(), &["m"]));
}

/// The release deletes only the key, which looks like an eviction. The upgrade page has the order that avoids this.
#[test]
fn note_that_the_release_leaves_behind_is_shown_and_can_be_removed() {
    let Some(node) = start_cache() else { return };
    let url = node.url();
    let [released, current] = both_versions();
    let id = run(&current, &url, "acquire --for 1h NAME", "m").expect(0);
    assert!(!released.acquires(&url, &["m"]));
    run(&released, &url, &format!("release --lease-id {id} NAME"), "m").expect(0);
    assert!(released.acquires(&url, &["m"]));
    assert_eq!(current.json(&url, &["status", "--json", "m"])["held"], true);
    run(&current, &url, "release --force --yes NAME", "m").expect(0);
    assert!(current.acquires(&url, &["m"]));
}

#[test]
fn force_release_of_the_release_frees_a_lock_with_a_note() {
    let Some(node) = start_cache() else { return };
    let url = format!("{}?lease=5m", node.url());
    let [released, current] = both_versions();
    for (lock, rival) in [(&["m"][..], &["m"][..]), (&["--shared", "rw"], &["--exclusive", "rw"])] {
        let holder = current.hold(&url, lock);
        released.run(&url, &[&["release", "--force", "--yes"], lock].concat()).expect(0);
        holder.wait_with_stdin_open();
        assert!(current.acquires(&url, rival), "{lock:?}");
    }
}

/// Had the holders' set no expiry, the release would give it that of its own, shorter lease.
#[test]
fn short_lease_of_the_release_does_not_end_a_longer_read_lock() {
    let Some(node) = start_cache() else { return };
    let [released, current] = both_versions();
    let reader = current.hold(&format!("{}?lease=5m", node.url()), &["--shared", "rw"]);
    assert!(released.acquires(&format!("{}?lease=3s", node.url()), &["--shared", "rw"]));
    std::thread::sleep(std::time::Duration::from_millis(3500));
    assert!(!released.acquires(&node.url(), &["--exclusive", "rw"]));
    reader.wait().expect(0);
}

#[test]
fn sweep_spares_the_record_of_a_leader_of_the_release() {
    let Some(node) = start_cache() else { return };
    let url = format!("{}?lease=5m", node.url());
    let [released, current] = both_versions();
    current.hold_with(&url, "elect", &["--value", "first", "e"]).terminate();
    let leader = released.hold_with(&url, "elect", &["--value", "second", "e"]);
    // A day passes.
    let entries = node.cli(&["ZRANGE", "pilotman:due", "0", "-1"]).unwrap();
    node.cli(&["ZADD", "pilotman:due", "1", entries.items()[0].text().unwrap()]).unwrap();
    until("a sweep has run", || {
        assert!(current.acquires(&url, &["other"]));
        node.cli(&["EXISTS", "pilotman:due"]).unwrap().integer() == Some(0)
    });
    let mut observer = current.start(&url, &["elect", "--observe", "--json", "e"]);
    observer.wait_for("the leader's value", |stdout, _| stdout.contains("\"second\""));
    leader.terminate();
}

#[test]
fn release_waits_for_a_block() {
    let Some(node) = start_cache() else { return };
    let [released, current] = both_versions();
    let job = "trap 'echo stopping; read line; exit' TERM; echo held; while sleep 0.1 || :; do :; done";
    let mut holder = current.start(&node.url(), &["run", "m", "--", "sh", "-c", job]);
    holder.wait_for("the lock", |stdout, _| stdout == "held\n");
    node.cli(&["FLUSHDB"]).unwrap();
    holder.wait_for("the loss", |stdout, _| stdout.ends_with("stopping\n"));
    assert!(!released.acquires(&node.url(), &["m"]));
    holder.wait();
    assert!(released.acquires(&node.url(), &["m"]));
}
