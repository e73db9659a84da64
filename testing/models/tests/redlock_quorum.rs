//! Checks that the hand-off on three nodes is safe, and that the search catches each mutant (a deliberate defect).
//!
//! A *push* notifies a waiter that a node has handed it the lock. A waiter *yields* by passing a node's vote to an
//! earlier waiter. A *prompt* waiter refreshes its queue entries in every tick.

use pilotman_models::explore::explore;
use pilotman_models::quorum::{Faults, Mutant, Plan, Quorum, Setup};
use pilotman_models::split::{self, Split};

const MAX_STATES: usize = 3_000_000;
const NONE: Faults = Faults {
    slow: 0,
    slow_push: 0,
    lose_push: 0,
    disconnect: 0,
    crash: 0,
    cancel: 0,
    down: 0,
    restart: 0,
    step: 0,
    step_unnoticed: 0,
    vanish: 0,
    skew: 0,
};
/// Network faults.
const NETWORK_FAULTS: Faults = Faults { slow: 2, slow_push: 1, lose_push: 1, disconnect: 1, ..NONE };
/// Client and node faults.
const PROCESS_FAULTS: Faults = Faults { crash: 1, cancel: 1, down: 1, restart: 1, step: 1, skew: 1, ..NONE };
const ALL_FAULTS: Faults = Faults { crash: 1, cancel: 1, down: 1, restart: 1, step: 1, skew: 1, ..NETWORK_FAULTS };
const NO_FAULTS: Setup = Setup {
    plans: &[Plan::Wait, Plan::Wait],
    faults: NONE,
    max_total_faults: 0,
    refresh_every_tick: false,
    ordered: false,
    bound: 5,
    mutant: None,
};
const PROMPT: Setup = Setup { refresh_every_tick: true, ..NO_FAULTS };
const THREE_WAITERS: &[Plan] = &[Plan::Wait; 3];

/// Returns `setup` with the given `faults`, of which at most `max_total_faults` happen in one run.
const fn with_faults(max_total_faults: u8, faults: Faults, setup: Setup) -> Setup {
    Setup { faults, max_total_faults, ..setup }
}

/// Asserts that all waiters are served and the nodes are empty within `bound` ticks. Each test sets `bound` to one tick
/// more than the worst case that its search prints.
#[track_caller]
fn assert_safe(name: &str, bound: u8, setup: Setup) {
    let model = Quorum::new(Setup { bound, ..setup });
    let explored = explore(&model, MAX_STATES);
    let (served_ticks, empty_ticks) = model.slowest();
    println!("{name}: {explored}; all served within {served_ticks} ticks, nothing left within {empty_ticks}");
    assert!(explored.violation.is_none(), "{explored}");
}

#[track_caller]
fn assert_violation(name: &str, what: &str, setup: Setup) {
    let explored = explore(&Quorum::new(setup), MAX_STATES);
    println!("{name}: {explored}");
    let violation = explored.violation.expect("the search should find a violation");
    assert!(violation.what.contains(what), "found for another reason: {}", violation.what);
}

#[track_caller]
fn assert_caught(mutant: Mutant, what: &str, setup: Setup) {
    assert_violation(&format!("{mutant:?}"), what, Setup { mutant: Some(mutant), ..setup });
}

const TWO_HOLDERS: &str = "2 clients hold the lock";
const STARVED: &str = "a waiter is still waiting";
const RENEWED_AFTER_OVERLAP: &str = "is renewed although another client held the lock";
const OVERTAKEN: &str = "a waiter was overtaken";

#[test]
fn two_waiters_and_any_fault() {
    assert_safe("2 waiters, any 1 fault", 5, with_faults(1, ALL_FAULTS, NO_FAULTS));
}

#[test]
fn two_waiters_and_a_request_that_outlives_its_connection() {
    assert_safe(
        "2 waiters, 1 slow message and 1 lost connection",
        4,
        with_faults(2, Faults { slow: 1, disconnect: 1, ..NONE }, NO_FAULTS),
    );
}

#[test]
fn two_prompt_waiters_and_two_network_faults() {
    assert_safe("2 waiters, prompt, 2 network faults", 4, with_faults(2, NETWORK_FAULTS, PROMPT));
}

#[test]
fn two_prompt_waiters_and_two_process_faults() {
    assert_safe("2 waiters, prompt, 2 process faults", 5, with_faults(2, PROCESS_FAULTS, PROMPT));
}

#[test]
fn two_prompt_waiters_with_a_slow_message_and_a_process_fault() {
    assert_safe(
        "2 waiters, prompt, 1 slow message and 1 process fault",
        5,
        with_faults(2, Faults { slow: 1, ..PROCESS_FAULTS }, PROMPT),
    );
}

#[test]
fn two_prompt_waiters_with_a_lost_message_and_a_process_fault() {
    let lost = Faults { slow_push: 1, lose_push: 1, disconnect: 1, ..PROCESS_FAULTS };
    assert_safe("2 waiters, prompt, 2 push, connection or process faults", 5, with_faults(2, lost, PROMPT));
}

#[test]
fn three_waiters() {
    assert_safe("3 waiters", 2, Setup { plans: THREE_WAITERS, ..NO_FAULTS });
}

/// Also checks that no later waiter overtakes one that is queued on a quorum.
#[test]
fn three_prompt_waiters_and_a_network_fault() {
    let three = Setup { plans: THREE_WAITERS, ordered: true, ..PROMPT };
    assert_safe("3 waiters, prompt, 1 network fault", 3, with_faults(1, NETWORK_FAULTS, three));
}

/// Also checks that no waiter is overtaken.
#[test]
fn three_prompt_waiters_and_a_process_fault() {
    let three = Setup { plans: THREE_WAITERS, ordered: true, ..PROMPT };
    assert_safe("3 waiters, prompt, 1 process fault", 5, with_faults(1, Faults { skew: 0, ..PROCESS_FAULTS }, three));
}

#[test]
fn a_waiter_and_a_non_waiting_client_and_any_fault() {
    assert_safe(
        "1 waits, 1 tries, any 1 fault",
        5,
        with_faults(1, ALL_FAULTS, Setup { plans: &[Plan::Wait, Plan::Try], ..NO_FAULTS }),
    );
}

#[test]
fn two_waiters_and_a_non_waiting_client() {
    assert_safe("2 wait, 1 tries", 2, Setup { plans: &[Plan::Wait, Plan::Wait, Plan::Try], ..NO_FAULTS });
}

/// A known limitation.
#[test]
fn clock_skew_lets_a_later_waiter_overtake() {
    let three = Setup { plans: THREE_WAITERS, ordered: true, ..PROMPT };
    assert_violation("3 waiters, skewed", OVERTAKEN, with_faults(1, Faults { skew: 1, ..NONE }, three));
}

const SLOW: Setup = with_faults(1, Faults { slow: 1, ..NONE }, NO_FAULTS);
const SLOW_PUSH: Setup = with_faults(1, Faults { slow_push: 1, ..NONE }, NO_FAULTS);
const LATE_REQUEST: Setup = with_faults(2, Faults { slow: 1, slow_push: 1, disconnect: 1, ..NONE }, NO_FAULTS);
const NODE_DOWN: Setup = with_faults(1, Faults { down: 1, ..NONE }, NO_FAULTS);
const KEY_DELETED: Setup = with_faults(1, Faults { vanish: 1, ..NONE }, NO_FAULTS);

#[test]
fn offer_to_yield_suspends_the_vote() {
    assert_caught(Mutant::VotesWhileYielding, TWO_HOLDERS, SLOW);
}

#[test]
fn offer_to_yield_expires() {
    assert_caught(Mutant::YieldsLate, TWO_HOLDERS, LATE_REQUEST);
}

#[test]
fn grant_does_not_count_while_an_offer_to_yield_is_unanswered() {
    assert_caught(Mutant::IgnoresOffer, TWO_HOLDERS, LATE_REQUEST);
}

#[test]
fn holder_remembers_unanswered_offers() {
    let faults = Faults { slow: 1, disconnect: 1, down: 1, ..NONE };
    assert_caught(Mutant::ForgetsOffer, TWO_HOLDERS, with_faults(3, faults, PROMPT));
}

#[test]
fn a_late_request_does_not_shorten_the_lease() {
    assert_caught(Mutant::Shortens, TWO_HOLDERS, LATE_REQUEST);
}

#[test]
fn push_must_match_the_queue_entry() {
    assert_caught(Mutant::AcceptsStalePush, TWO_HOLDERS, SLOW_PUSH);
}

#[test]
fn pushed_vote_is_timed_from_the_last_request() {
    assert_caught(Mutant::FromArrival, TWO_HOLDERS, SLOW_PUSH);
}

#[test]
fn vote_lasts_as_long_as_its_key() {
    assert_caught(Mutant::WholeLease, TWO_HOLDERS, NO_FAULTS);
}

#[test]
fn a_node_that_lost_its_data_is_in_quarantine() {
    assert_caught(Mutant::NoQuarantine, TWO_HOLDERS, with_faults(1, Faults { restart: 1, ..NONE }, NO_FAULTS));
}

#[test]
fn a_push_says_whether_the_node_is_in_quarantine() {
    let three = Setup { plans: THREE_WAITERS, ..NO_FAULTS };
    assert_caught(Mutant::PushHidesQuarantine, TWO_HOLDERS, with_faults(1, Faults { step: 1, ..NONE }, three));
}

#[test]
fn waiters_yield_to_earlier_ones() {
    assert_caught(Mutant::NoYield, STARVED, NODE_DOWN);
}

#[test]
fn tickets_are_the_same_on_all_nodes() {
    assert_caught(Mutant::OwnTickets, STARVED, NODE_DOWN);
}

#[test]
fn renewal_never_creates_a_key() {
    assert_caught(Mutant::RenewalCreates, RENEWED_AFTER_OVERLAP, KEY_DELETED);
}

#[test]
fn restored_key_does_not_count_toward_the_same_renewal() {
    assert_caught(Mutant::CountsFilled, RENEWED_AFTER_OVERLAP, KEY_DELETED);
}

/// A hold that all nodes have renewed survives the deletion of one key.
#[test]
fn deleting_one_key_is_safe() {
    assert_safe("2 waiters, a key is deleted", 2, KEY_DELETED);
}

/// A known limitation: a client that has never read a node's clock can't notice that the clock has jumped ahead.
#[test]
fn unnoticed_clock_step_breaks_a_bare_majority() {
    assert_violation(
        "an unnoticed clock step",
        TWO_HOLDERS,
        with_faults(1, Faults { step_unnoticed: 1, ..NONE }, NO_FAULTS),
    );
}

/// Two single attempts on three nodes, of which one is silent.
const TICK: Split = Split { clients: 2, live: 2, silent: 1, held: 0, rounds: 3, mutant: None };
const ALL_UP: Split = Split { live: 3, silent: 0, ..TICK };

/// Returns the violation that a search finds, if any.
fn split_violation(model: Split) -> Option<String> {
    let explored = explore(&model, MAX_STATES);
    println!("{model:?}: {explored}");
    explored.violation.map(|violation| violation.what)
}

#[test]
fn split_vote_is_never_skipped_by_all_clients() {
    let three = Split { clients: 3, rounds: 2, ..TICK };
    for model in [TICK, three, ALL_UP, Split { live: 3, silent: 2, ..TICK }, Split { live: 4, rounds: 2, ..TICK }] {
        assert_eq!(split_violation(model), None);
    }
}

#[test]
fn split_vote_with_a_holder_is_skipped_by_all_clients() {
    for model in [Split { held: 1, ..TICK }, Split { held: 2, ..TICK }, Split { live: 3, silent: 2, held: 1, ..TICK }] {
        assert_eq!(split_violation(Split { clients: 3, ..model }), None);
    }
}

#[test]
fn split_vote_mutants_are_caught() {
    const ALL_SKIPPED: &str = "all clients skipped a free lock";
    for (mutant, model, what) in [
        (split::Mutant::CountsSilenceForRival, TICK, ALL_SKIPPED),
        (split::Mutant::CountsAnyRefusal, Split { clients: 3, rounds: 1, ..ALL_UP }, ALL_SKIPPED),
        (split::Mutant::IgnoresAge, Split { held: 1, ..TICK }, "a held lock gave an error"),
        (split::Mutant::OvertakesRelease, TICK, TWO_HOLDERS),
    ] {
        assert_eq!(split_violation(Split { mutant: Some(mutant), ..model }).as_deref(), Some(what));
    }
}
