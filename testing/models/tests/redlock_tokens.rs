//! Checks that a quorum's tokens increase from holder to holder, and that the search of the model's states catches each
//! mutant (a deliberate defect).
//!
//! A client sends a timestamp as its *proposal* for the token. Each node that grants the lock replies with a token. The
//! client takes the largest of these, and *raises* the other nodes' counters to that value.

use pilotman_models::explore::explore;
use pilotman_models::tokens::{Mutant, Setup, Tokens};

const MAX_STATES: usize = 3_000_000;
/// No node loses its data.
const NO_DATA_LOSS: Setup = Setup {
    tokens: 5,
    proposal_spread: 1,
    losses: 0,
    downtime: 0,
    ticks: 0,
    late: false,
    own_clock: false,
    mutant: None,
};
/// A node loses its data, and all clients make the same proposal.
const DATA_LOSS: Setup = Setup { tokens: 4, proposal_spread: 0, losses: 1, downtime: 1, ticks: 2, ..NO_DATA_LOSS };
/// Part of the message that reports a token that did not increase.
const TOKEN_NOT_LARGER: &str = "a holder has the token";

#[track_caller]
fn assert_safe(name: &str, setup: Setup) {
    let explored = explore(&Tokens::new(setup), MAX_STATES);
    println!("{name}: {explored}");
    assert!(explored.violation.is_none(), "{explored}");
}

#[track_caller]
fn assert_violation(name: &str, setup: Setup) {
    let explored = explore(&Tokens::new(setup), MAX_STATES);
    println!("{name}: {explored}");
    let violation = explored.violation.expect("the search should find a violation");
    assert!(violation.what.contains(TOKEN_NOT_LARGER), "the search found a different violation: {}", violation.what);
}

#[track_caller]
fn assert_caught(mutant: Mutant, setup: Setup) {
    assert_violation(&format!("{mutant:?}"), Setup { mutant: Some(mutant), ..setup });
}

#[test]
fn tokens_increase_with_any_proposals() {
    assert_safe("any proposals", NO_DATA_LOSS);
}

#[test]
fn counters_must_be_raised_to_the_largest_token() {
    assert_caught(Mutant::TakesLargest, NO_DATA_LOSS);
}

#[test]
fn raising_a_counter_requires_the_hold() {
    assert_caught(Mutant::RaisesForAnybody, NO_DATA_LOSS);
}

/// A raise sent on a connection that has since closed may arrive after a newer grant.
#[test]
fn raising_never_lowers_the_token_of_a_key() {
    assert_caught(Mutant::RaiseLowers, NO_DATA_LOSS);
}

#[test]
fn proposals_alone_do_not_keep_tokens_increasing() {
    assert_caught(Mutant::KeepsNoCounter, NO_DATA_LOSS);
}

#[test]
fn votes_that_expire_during_a_raise_do_not_count() {
    assert_caught(Mutant::CountsExpiredVotes, NO_DATA_LOSS);
}

#[test]
fn local_hand_off_must_also_raise_the_counters() {
    assert_caught(Mutant::HandsOffLargest, Setup { tokens: 6, proposal_spread: 2, ..NO_DATA_LOSS });
}

#[test]
fn proposals_compensate_for_a_lost_counter() {
    assert_safe("data loss, equal proposals", DATA_LOSS);
}

#[test]
fn data_loss_is_safe_if_downtime_exceeds_proposal_spread() {
    assert_safe(
        "data loss, differing proposals, longer downtime",
        Setup { proposal_spread: 1, downtime: 2, ticks: 3, ..DATA_LOSS },
    );
}

/// A known limitation of the protocol.
#[test]
fn differing_proposals_can_lower_the_token_after_data_loss() {
    assert_violation("data loss, differing proposals", Setup { proposal_spread: 1, downtime: 1, ..DATA_LOSS });
}

/// A known limitation of the protocol.
#[test]
fn stale_proposals_can_lower_the_token_after_data_loss() {
    assert_violation("data loss, late proposals", Setup { late: true, ..DATA_LOSS });
}

#[test]
fn node_clock_compensates_for_late_proposals() {
    assert_safe("data loss, late proposals, own clock", Setup { late: true, own_clock: true, ..DATA_LOSS });
}
