//! Tests queue order and deadlocks on the lock table, without a socket.

use pilotman_testkit_mssql::Mode::{self, Exclusive, IntentExclusive, IntentShared, Shared, Update};
use pilotman_testkit_mssql::locks::{Key, Owner, RequestOutcome, Table, Ticket, Waiting};

fn key(name: &str) -> Key {
    Key::new("locks", "public", name)
}

fn session(id: i32) -> Owner {
    Owner::session(id)
}

fn wait(table: &mut Table, id: i32, name: &str, mode: Mode) -> Ticket {
    match table.ask(session(id), &key(name), mode, true) {
        RequestOutcome::Waits(ticket) => ticket,
        other => panic!("expected session {id} to wait, got {other:?}"),
    }
}

fn holders(table: &Table) -> Vec<i32> {
    table.rows().iter().filter(|row| row.granted).map(|row| row.owner.session).collect()
}

#[test]
fn waiters_are_served_in_arrival_order() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Exclusive, false);
    for id in 2..6 {
        wait(&mut table, id, "x", Exclusive);
    }
    for id in 1..6 {
        assert_eq!(holders(&table), [id]);
        table.release(session(id), &key("x")).unwrap();
        let next = if id < 5 { vec![id + 1] } else { vec![] };
        assert_eq!(table.take_woken(), next);
    }
    assert!(table.rows().is_empty());
}

#[test]
fn readers_behind_a_writer_wait_for_it_and_are_granted_together() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Shared, false);
    wait(&mut table, 2, "x", Exclusive);
    // The request is compatible with the holder, but a writer is waiting.
    assert!(!table.would_grant(session(3), &key("x"), Shared));
    assert_eq!(table.ask(session(3), &key("x"), Shared, false), RequestOutcome::Refused);
    wait(&mut table, 3, "x", Shared);
    wait(&mut table, 4, "x", Shared);
    table.release(session(1), &key("x")).unwrap();
    assert_eq!(holders(&table), [2]);
    table.release(session(2), &key("x")).unwrap();
    assert_eq!(holders(&table), [3, 4]);
}

#[test]
fn request_compatible_with_all_waiters_skips_the_queue() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Update, false);
    wait(&mut table, 2, "x", Update);
    // Shared is compatible with both the holder and the waiter.
    assert_eq!(table.ask(session(3), &key("x"), Shared, false), RequestOutcome::Granted);
}

#[test]
fn reentrant_request_skips_the_queue() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Shared, false);
    wait(&mut table, 2, "x", Exclusive);
    assert_eq!(table.ask(session(1), &key("x"), Shared, false), RequestOutcome::Granted);
    assert_eq!(table.ask(session(1), &key("x"), Exclusive, false), RequestOutcome::Granted);
    assert_eq!(table.mode(session(1), &key("x")), Some(Exclusive));
}

#[test]
fn an_upgrade_waits_for_readers_and_goes_before_new_requests() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Update, false);
    table.ask(session(2), &key("x"), Shared, false);
    wait(&mut table, 3, "x", Exclusive);
    let upgrade = wait(&mut table, 1, "x", Exclusive);
    assert!(table.rows().iter().any(|row| row.converts && !row.granted && row.owner == session(1)));
    // The session keeps its mode while it waits.
    assert_eq!(table.mode(session(1), &key("x")), Some(Update));
    table.release(session(2), &key("x")).unwrap();
    assert_eq!(table.status(upgrade), Waiting::Granted);
    assert_eq!(table.mode(session(1), &key("x")), Some(Exclusive));
}

#[test]
fn upgrade_overtakes_an_earlier_new_request() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), IntentExclusive, false);
    table.ask(session(2), &key("x"), IntentShared, false);
    let newcomer = wait(&mut table, 3, "x", Shared);
    let upgrade = wait(&mut table, 2, "x", Exclusive);
    table.release(session(1), &key("x")).unwrap();
    assert_eq!((table.status(upgrade), table.status(newcomer)), (Waiting::Granted, Waiting::Still));
}

#[test]
fn cancelled_wait_unblocks_later_waiters() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Shared, false);
    let writer = wait(&mut table, 2, "x", Exclusive);
    let reader = wait(&mut table, 3, "x", Shared);
    assert_eq!(table.end_wait(&key("x"), writer), Waiting::Still);
    assert_eq!(table.status(reader), Waiting::Granted);
    assert_eq!(table.take_woken(), [3]);
    // A waiter that gives up just after being granted the lock still holds it.
    assert_eq!(table.end_wait(&key("x"), reader), Waiting::Granted);
    assert_eq!(holders(&table), [1, 3]);
}

#[test]
fn ended_session_leaves_no_holds_or_waits() {
    let mut table = Table::default();
    table.ask(session(1), &key("x"), Exclusive, false);
    table.ask(session(1), &key("y"), Exclusive, false);
    table.ask(Owner::transaction(1, 7), &key("z"), Exclusive, false);
    wait(&mut table, 2, "x", Exclusive);
    wait(&mut table, 3, "y", Exclusive);
    table.ask(session(9), &key("w"), Exclusive, false);
    wait(&mut table, 1, "w", Exclusive);
    table.forget(|owner| owner.session == 1);
    assert_eq!(holders(&table), [9, 2, 3]);
    assert!(table.rows().iter().all(|row| row.granted));
}

#[test]
fn transaction_and_its_session_are_separate_owners_that_do_not_conflict() {
    let mut table = Table::default();
    let transaction_owner = Owner::transaction(1, 7);
    table.ask(transaction_owner, &key("x"), Exclusive, false);
    assert_eq!(table.ask(session(1), &key("x"), Exclusive, false), RequestOutcome::Granted);
    table.forget(|owner| owner == transaction_owner);
    assert_eq!(table.ask(session(2), &key("x"), Exclusive, false), RequestOutcome::Refused);
    table.release(session(1), &key("x")).unwrap();
    assert_eq!(table.ask(session(2), &key("x"), Exclusive, false), RequestOutcome::Granted);
}

#[test]
fn deadlock_of_two_sessions_has_one_victim() {
    let mut table = Table::default();
    table.ask(session(1), &key("a"), Exclusive, false);
    table.ask(session(2), &key("b"), Exclusive, false);
    let first = wait(&mut table, 1, "b", Exclusive);
    assert!(table.resolve_deadlocks().is_empty());
    let second = wait(&mut table, 2, "a", Exclusive);
    assert_eq!(table.resolve_deadlocks(), [2]);
    assert_eq!(table.status(second), Waiting::Victim);
    assert_eq!(table.status(first), Waiting::Still);
    // The victim keeps its locks until the caller releases them.
    assert_eq!(table.mode(session(2), &key("b")), Some(Exclusive));
    table.release(session(2), &key("b")).unwrap();
    assert_eq!(table.status(first), Waiting::Granted);
}

#[test]
fn long_cycles_and_competing_upgrades_are_deadlocks_but_chains_are_not() {
    let mut chain = Table::default();
    chain.ask(session(0), &key("0"), Exclusive, false);
    for id in 1..200 {
        chain.ask(session(id), &key(&id.to_string()), Exclusive, false);
        wait(&mut chain, id, &(id - 1).to_string(), Exclusive);
    }
    assert!(chain.resolve_deadlocks().is_empty());
    wait(&mut chain, 0, "199", Exclusive);
    assert_eq!(chain.resolve_deadlocks(), [0]);

    let mut upgrades = Table::default();
    upgrades.ask(session(1), &key("x"), Shared, false);
    upgrades.ask(session(2), &key("x"), Shared, false);
    wait(&mut upgrades, 1, "x", Exclusive);
    wait(&mut upgrades, 2, "x", Exclusive);
    assert_eq!(upgrades.resolve_deadlocks(), [2]);

    // A cycle can also pass through an incompatible waiter rather than a holder.
    let mut via_waiter = Table::default();
    via_waiter.ask(session(1), &key("x"), Shared, false);
    via_waiter.ask(session(3), &key("y"), Exclusive, false);
    wait(&mut via_waiter, 2, "x", Exclusive);
    wait(&mut via_waiter, 3, "x", Shared);
    assert!(via_waiter.resolve_deadlocks().is_empty());
    wait(&mut via_waiter, 1, "y", Exclusive);
    assert_eq!(via_waiter.resolve_deadlocks().len(), 1);
}
