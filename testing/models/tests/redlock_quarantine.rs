//! Checks that it is safe to enroll nodes and lift their quarantine, and that the search catches each mutant (a
//! deliberate defect).
//!
//! A client *enrolls* a node by giving it a membership record with a quarantine and a nonce. If no node has ever voted,
//! the client *claims* each node by replacing the node's nonce with its own, and then lifts the quarantines.

use pilotman_models::explore::explore;
use pilotman_models::quarantine::{Mutant, Quarantine, Setup};

const MAX_STATES: usize = 1_500_000;
/// Nodes that have never voted. One of them can lose its data.
const NEW_NODES: Setup =
    Setup { used: false, enrolling: 1, lease: 2, losses: 1, restarts: 0, one_by_one: false, mutant: None };
/// Two clients enroll nodes concurrently.
const RACE: Setup = Setup { enrolling: 2, lease: 1, ..NEW_NODES };
const USED_NODES: Setup = Setup { used: true, ..NEW_NODES };
const TWO_HOLDERS: &str = "2 clients hold the lock";

#[track_caller]
fn assert_safe(name: &str, setup: Setup) {
    let explored = explore(&Quarantine::new(setup), MAX_STATES);
    println!("{name}: {explored}");
    assert!(explored.violation.is_none(), "{explored}");
}

#[track_caller]
fn assert_caught(mutant: Mutant, setup: Setup) {
    let explored = explore(&Quarantine::new(Setup { mutant: Some(mutant), ..setup }), MAX_STATES);
    println!("{mutant:?}: {explored}");
    let violation = explored.violation.expect("the mutant must be caught");
    assert!(violation.what.contains(TWO_HOLDERS), "caught for another reason: {}", violation.what);
}

#[test]
fn safe_when_a_new_node_loses_data() {
    assert_safe("new nodes, 1 loss", NEW_NODES);
}

#[test]
fn safe_when_clients_race_to_enroll_and_a_node_loses_data() {
    assert_safe("new nodes, 2 enrolling clients, 1 loss", RACE);
}

#[test]
fn safe_when_a_new_node_restarts() {
    assert_safe("new nodes, 1 restart", Setup { losses: 0, restarts: 1, ..NEW_NODES });
}

#[test]
fn safe_when_most_used_nodes_lose_data() {
    assert_safe("used nodes, 2 losses at any time", Setup { losses: 2, ..USED_NODES });
}

#[test]
fn safe_when_used_nodes_lose_data_one_by_one() {
    assert_safe("used nodes, 3 losses, one by one", Setup { losses: 3, one_by_one: true, ..USED_NODES });
}

// A test that calls `assert_caught` is named after the rule that its mutant breaks.

#[test]
fn enrolled_nodes_start_in_quarantine() {
    assert_caught(Mutant::NoQuarantine, USED_NODES);
}

#[test]
fn nodes_are_claimed_before_quarantine_is_lifted() {
    assert_caught(Mutant::LiftsWithoutClaims, RACE);
}

#[test]
fn claim_replaces_only_the_expected_nonce() {
    assert_caught(Mutant::ClaimsAnyNonce, RACE);
}

#[test]
fn lifting_quarantine_requires_matching_nonce() {
    assert_caught(Mutant::LiftsAnyNonce, RACE);
}

#[test]
fn all_claims_must_succeed() {
    assert_caught(Mutant::LiftsWithSomeClaims, RACE);
}

#[test]
fn a_nonce_ends_with_its_quarantine() {
    assert_caught(Mutant::NonceOutlivesQuarantine, NEW_NODES);
}

/// If old nonces stayed valid, data losses months apart could make all nodes look unused.
#[test]
fn nonce_from_an_earlier_data_loss_does_not_count() {
    assert_caught(Mutant::NonceOutlivesQuarantine, Setup { losses: 3, one_by_one: true, ..USED_NODES });
}

/// A known limitation: if all nodes lose their data at about the same time, two clients can hold the lock.
#[test]
fn nodes_look_unused_after_all_of_them_lose_data() {
    let explored = explore(&Quarantine::new(Setup { losses: 3, ..USED_NODES }), MAX_STATES);
    println!("used nodes, 3 losses at any time: {explored}");
    assert!(explored.violation.is_some_and(|violation| violation.what.contains(TWO_HOLDERS)));
}

#[test]
fn votes_count_only_once_a_quorum_is_known_to_be_out_of_quarantine() {
    assert_caught(Mutant::CountsEarlyVotes, NEW_NODES);
}

#[test]
fn restart_with_an_old_record_starts_a_quarantine() {
    assert_caught(Mutant::TrustsRestart, Setup { losses: 0, restarts: 1, ..USED_NODES });
}
