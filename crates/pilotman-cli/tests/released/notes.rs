//! Runs the release beside the current build on a Redis that can evict, where each hold has a note.

use pilotman_testkit::servers::is_skipped;
use pilotman_testkit::servers::redis::Node;

use crate::checks::{InspectionSupport, check};
use crate::command::{Version, both_versions};

fn start_cache() -> Option<Node> {
    (!is_skipped("redis")).then(|| Node::start(&["--maxmemory", "64mb", "--maxmemory-policy", "volatile-lru"]).unwrap())
}

/// The lease outlasts every wait, so a note that either version leaves behind would fail a check.
#[test]
fn both_versions_share_locks_and_records() {
    let Some(node) = start_cache() else { return };
    check("redis", &format!("{}?lease=5m", node.url()), InspectionSupport::All);
}

#[test]
fn both_versions_share_the_locks_and_records_of_a_quorum() {
    let [Some(first), Some(second), Some(third)] = [(); 3].map(|()| start_cache()) else { return };
    let nodes = [&first, &second, &third].map(|node| format!("127.0.0.1:{}", node.port()));
    let url = format!("redlock://{}?longest-lease=5m&lease=5m", nodes.join(","));
    check("redlock", &url, InspectionSupport::All);
}

/// Runs a check on a new cache, with each version in turn as the first.
fn in_both_orders(check: impl Fn(&Version, &Version, &Node)) {
    let [released, current] = both_versions();
    for (first, second) in [(&released, &current), (&current, &released)] {
        let Some(node) = start_cache() else { return };
        check(first, second, &node);
    }
}

#[test]
fn note_of_an_evicted_lock_keeps_the_other_version_out_until_a_force_release() {
    for (lock, key, rival) in [(&["m"][..], "m", &["m"][..]), (&["-s", "rw"], "pilotman:rw:{rw}", &["-x", "rw"])] {
        in_both_orders(|first, second, node| {
            let url = format!("{}?lease=5m", node.url());
            first.hold(&url, lock).crash();
            assert_eq!(node.cli(&["DEL", key]).unwrap().integer(), Some(1));
            assert!(!second.acquires(&url, rival), "{lock:?}");
            second.run(&url, &[&["release", "--force", "--yes"], lock].concat()).expect(0);
            assert!(first.acquires(&url, rival), "{lock:?}");
        });
    }
}

#[test]
fn short_lease_does_not_end_a_longer_read_lock() {
    in_both_orders(|first, second, node| {
        let reader = first.hold(&format!("{}?lease=5m", node.url()), &["--shared", "rw"]);
        assert!(second.acquires(&format!("{}?lease=3s", node.url()), &["--shared", "rw"]));
        std::thread::sleep(std::time::Duration::from_millis(3500));
        assert!(!second.acquires(&node.url(), &["--exclusive", "rw"]));
        reader.wait().expect(0);
    });
}

#[test]
fn other_version_waits_for_a_block() {
    in_both_orders(|first, second, node| {
        let job = "trap 'echo stopping; read line; exit' TERM; echo held; while sleep 0.1 || :; do :; done";
        let mut holder = first.start(&node.url(), &["run", "m", "--", "sh", "-c", job]);
        holder.wait_for("the lock", |stdout, _| stdout == "held\n");
        node.cli(&["FLUSHDB"]).unwrap();
        holder.wait_for("the loss", |stdout, _| stdout.ends_with("stopping\n"));
        assert!(!second.acquires(&node.url(), &["m"]));
        holder.wait();
        assert!(second.acquires(&node.url(), &["m"]));
    });
}
