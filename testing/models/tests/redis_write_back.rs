//! Checks the write-back of a lost hold, and that the search catches each mutant (a deliberate defect).

use pilotman_models::explore::explore;
use pilotman_models::write_back::{Mutant, WriteBack};

const MAX_STATES: usize = 3_000_000;
const SETUP: WriteBack = WriteBack { resets: 1, removals: 1, mutant: None };

#[track_caller]
fn assert_safe(setup: WriteBack) {
    let explored = explore(&setup, MAX_STATES);
    println!("{explored}");
    assert!(explored.violation.is_none(), "{explored}");
}

#[test]
fn safe_with_a_reset_and_a_force_release() {
    assert_safe(SETUP);
}

#[test]
fn safe_with_two_resets() {
    assert_safe(WriteBack { resets: 2, removals: 0, ..SETUP });
}

#[test]
fn each_mutant_is_caught() {
    for (mutant, violation) in [
        (Mutant::SameId, "a renewal extends a lost hold"),
        (Mutant::RewritesBlock, "a block is extended"),
        (Mutant::OverwritesAnyHold, "a block replaces a later holder"),
        (Mutant::OverwritesTokenZero, "a block replaces a later holder"),
        (Mutant::KeepsEarlierHold, "the lock is granted beside a holder that has written it back"),
        (Mutant::SetsCounter, "a write-back lowers the counter"),
        (Mutant::IgnoresRelease, "a block outlives its guard"),
        (Mutant::ReleaseOvertakes, "a block outlives its guard"),
        (Mutant::LeavesBlock, "a block outlives its guard"),
        (Mutant::IgnoresResets, "a force release doesn't stay in force"),
    ] {
        let explored = explore(&WriteBack { mutant: Some(mutant), ..SETUP }, MAX_STATES);
        println!("{mutant:?}: {explored}");
        assert_eq!(explored.violation.map(|found| found.what).as_deref(), Some(violation), "{mutant:?}");
    }
}
