//! Checks that the hand-off on a single Redis server is safe, and that a search of the model's states catches each
//! mutant (a deliberate defect).
//!
//! A *push* notifies a waiter that it was handed the lock. A *ticket* is the number that orders a queue entry.

use pilotman_models::explore::explore;
use pilotman_models::hand_off::{Act, Action, Faults, HandOff, Mutant, Setup};

const MAX_STATES: usize = 2_000_000;
const ONE_OF_EACH_FAULT: Faults =
    Faults { disconnect: 1, lose_push: 1, lose_reply: 1, give_up: 1, crash: 1, cancel: 1, step_back: 1 };

/// Two clients with one attempt each, no faults, and unbounded delays (called "slow" in the labels below).
const NO_FAULTS: Setup = Setup {
    clients: 2,
    attempts: [1; 3],
    without_token: 0,
    faults: Faults { disconnect: 0, lose_push: 0, lose_reply: 0, give_up: 0, crash: 0, cancel: 0, step_back: 0 },
    max_total_faults: 0,
    prompt: false,
    before: &[],
    mutant: None,
};

fn assert_safe(name: &str, setup: Setup) {
    let model = HandOff::new(setup);
    let explored = explore(&model, MAX_STATES);
    let (served, quiet) = model.slowest();
    println!("{name}: {explored}; all served within {served} ticks, nothing left within {quiet}");
    assert!(explored.violation.is_none(), "{explored}");
}

#[track_caller]
fn assert_caught(mutant: Mutant, expected_violation: &str, setup: Setup) {
    let explored = explore(&HandOff::new(Setup { mutant: Some(mutant), ..setup }), MAX_STATES);
    println!("{mutant:?}: {explored}");
    let violation = explored.violation.expect("the mutant must be caught");
    assert!(violation.what.contains(expected_violation), "caught for another reason: {}", violation.what);
}

const TWO_HOLDERS: &str = "2 clients hold the lock";
const TOKEN_NOT_LARGER: &str = "a token is not larger";
const STARVED: &str = "a waiter is still waiting";
const LEFT_BEHIND: &str = "something is left on the server";

#[test]
fn two_clients_with_two_attempts_each() {
    assert_safe("2 clients, 2 attempts each, slow", Setup { attempts: [2; 3], ..NO_FAULTS });
}

#[test]
fn three_clients() {
    assert_safe("3 clients, slow", Setup { clients: 3, ..NO_FAULTS });
}

#[test]
fn two_clients_and_a_fault() {
    assert_safe("2 clients, any fault, slow", Setup { faults: ONE_OF_EACH_FAULT, max_total_faults: 1, ..NO_FAULTS });
}

#[test]
fn two_clients_with_two_attempts_each_and_a_fault() {
    assert_safe(
        "2 clients, 2 attempts each, any fault",
        Setup { attempts: [2; 3], faults: ONE_OF_EACH_FAULT, max_total_faults: 1, prompt: true, ..NO_FAULTS },
    );
}

#[test]
fn three_clients_and_two_faults() {
    let faults = Faults { disconnect: 1, lose_push: 1, crash: 1, ..NO_FAULTS.faults };
    assert_safe("3 clients, two faults", Setup { clients: 3, faults, max_total_faults: 2, prompt: true, ..NO_FAULTS });
}

#[test]
fn stale_push_is_ignored() {
    assert_caught(Mutant::AcceptsStalePush, TWO_HOLDERS, Setup { attempts: [2; 3], ..NO_FAULTS });
}

#[test]
fn handed_off_lease_is_measured_from_the_last_failed_acquire() {
    assert_caught(Mutant::FromArrival, TWO_HOLDERS, Setup { attempts: [2; 3], ..NO_FAULTS });
}

#[test]
fn hand_off_grants_only_the_initial_lease() {
    assert_caught(Mutant::WholeLease, TWO_HOLDERS, Setup { attempts: [2; 3], ..NO_FAULTS });
}

/// Three clients and any one fault. Nothing is delayed beyond the current tick.
const PROMPT: Setup = Setup { clients: 3, faults: ONE_OF_EACH_FAULT, max_total_faults: 1, prompt: true, ..NO_FAULTS };

#[test]
fn release_checks_the_owner() {
    assert_caught(Mutant::AnyOwner, TWO_HOLDERS, PROMPT);
}

#[test]
fn renewal_never_creates_a_key() {
    assert_caught(Mutant::RenewalCreates, LEFT_BEHIND, PROMPT);
}

#[test]
fn waiter_retries_after_a_lost_push() {
    assert_caught(Mutant::NoTimer, STARVED, PROMPT);
}

#[test]
fn abandoned_attempt_releases_its_grant() {
    assert_caught(Mutant::LeavesQueueOnly, LEFT_BEHIND, PROMPT);
}

#[test]
fn tokens_need_a_counter() {
    assert_caught(Mutant::TokenByClock, TOKEN_NOT_LARGER, PROMPT);
}

/// Two clients, of which only one needs a fencing token.
const MIXED: Setup = Setup { without_token: 1, faults: ONE_OF_EACH_FAULT, max_total_faults: 1, ..NO_FAULTS };

#[test]
#[ignore = "long: 1.7 million states"]
fn clients_without_tokens() {
    assert_safe("2 clients, 1 without a token, any fault, slow", MIXED);
    assert_safe("2 clients without tokens, any fault, slow", Setup { without_token: 2, ..MIXED });
    assert_safe("3 clients, 1 without a token, any fault", Setup { without_token: 1, ..PROMPT });
}

#[test]
fn plain_set_checks_the_queue() {
    assert_caught(Mutant::IgnoresQueue, "overtaken a waiter", Setup { without_token: 1, ..PROMPT });
}

#[test]
fn attempt_ends_after_a_repeated_undo() {
    let faults = Faults { disconnect: 2, ..NO_FAULTS.faults };
    let setup = Setup { faults, max_total_faults: 2, prompt: true, ..MIXED };
    assert_safe("2 clients, 1 without a token, two lost connections", setup);
    assert_caught(Mutant::ContinuesAfterRepeatedUndo, TWO_HOLDERS, setup);
}

/// Client 0 holds the lock. Client 2 queues and dies. The server's clock is set back. Client 1 queues behind client 2.
/// Client 0 releases, which hands the lock to client 1.
const DEAD_WAITER_AHEAD: [Action; 12] = [
    Action { client: 0, act: Act::Begin },
    Action { client: 0, act: Act::Serve },
    Action { client: 2, act: Act::Begin },
    Action { client: 2, act: Act::Serve },
    Action { client: 2, act: Act::Crash },
    Action { client: 2, act: Act::DetectDisconnect },
    Action { client: 0, act: Act::StepBack },
    Action { client: 1, act: Act::Begin },
    Action { client: 1, act: Act::Serve },
    Action { client: 0, act: Act::Receive },
    Action { client: 0, act: Act::Release },
    Action { client: 0, act: Act::Serve },
];

#[test]
fn tickets_are_unique() {
    let setup = Setup {
        clients: 3,
        attempts: [2, 1, 1],
        faults: ONE_OF_EACH_FAULT,
        max_total_faults: 2,
        before: &DEAD_WAITER_AHEAD,
        ..NO_FAULTS
    };
    assert_safe("a unique ticket for each queue entry", setup);
    assert_caught(Mutant::TicketByClock, TWO_HOLDERS, setup);
}
