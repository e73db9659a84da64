//! Tests that fencing tokens keep increasing when two versions of `pilotman` take turns with a lock.

use std::fs;

use crate::command::{Version, both_versions};

const TURNS: usize = 3;

/// Lets the two versions take turns with a lock, and returns their tokens. Calls `after_hold` after each hold.
pub(crate) fn collect_alternating(
    versions: [&Version; 2],
    url: &str,
    lock_arguments: &[&str],
    mut after_hold: impl FnMut(),
) -> Vec<u64> {
    let script = ["--", "sh", "-c", "echo $PILOTMAN_TOKEN"];
    let turns = std::iter::repeat_n(versions, TURNS).flatten();
    turns
        .map(|version| {
            let printed = version.run(url, &[&["run", "--token"], lock_arguments, &script].concat()).expect(0);
            after_hold();
            printed.trim().parse().unwrap_or_else(|_| panic!("the {} command gave no token", version.name))
        })
        .collect()
}

#[track_caller]
pub(crate) fn assert_rising(tokens: &[u64]) {
    assert!(is_rising(tokens), "tokens did not keep increasing as the two versions took turns: {tokens:?}");
}

fn is_rising(tokens: &[u64]) -> bool {
    tokens.is_sorted_by(|before, after| before < after)
}

#[test]
fn token_check_detects_deleted_counter() {
    let directory = tempfile::tempdir().unwrap();
    let url = format!("file://{}", directory.path().join("locks").display());
    let [released, current] = both_versions();
    let lock_file = released.run(&url, &["name", "x"]).expect(0);
    let counter = format!("{}.token", lock_file.trim_end());
    // Tokens also follow the clock, so only a counter that is ahead of it matters.
    assert!(released.acquires(&url, &["--token", "x"]));
    fs::write(&counter, "00007000000000000000\n").unwrap();
    let with_counter = collect_alternating([&released, &current], &url, &["x"], || ());
    assert!(is_rising(&with_counter), "{with_counter:?}");
    let without_counter =
        collect_alternating([&released, &current], &url, &["x"], || fs::remove_file(&counter).unwrap());
    assert!(!is_rising(&without_counter), "{without_counter:?}");
}
