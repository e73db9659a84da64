//! Tests inspecting and force-releasing locks.

use std::time::Duration;

use pilotman_core::{HoldState, Release};

use super::{exclusive, test_case};
use crate::api::{Client, Kind};
use crate::case::{Case, Exclusive};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};

pub(super) const CASES: &[Case] = &[
    exclusive("inspect", "shows_the_holder", &["inspect"], shows_the_holder),
    test_case("inspect", "shows_readers", &["rw_lock", "inspect"], shows_readers),
    test_case("inspect", "a_free_name_has_no_holder", &["mutex", "inspect"], a_free_name_has_no_holder),
    test_case("inspect", "list_has_what_is_held", &["mutex", "list"], list_has_what_is_held),
    exclusive("inspect", "force_release_breaks_a_hold", &["force_release"], force_release_breaks_a_hold),
    test_case(
        "inspect",
        "force_release_tells_the_holder",
        &["mutex", "force_release", "loss"],
        force_release_tells_the_holder,
    ),
    test_case("inspect", "force_release_lets_a_waiter_in", &["mutex", "force_release"], force_release_lets_a_waiter_in),
    test_case("inspect", "force_release_of_a_free_name", &["mutex", "force_release"], force_release_of_a_free_name),
];

/// Returns the number of holders that the backend reports.
fn holder_count(client: &Client, kind: &Kind, name: &str) -> usize {
    client.inspect(kind, name).unwrap_or_else(|error| panic!("inspect: {error}")).holders.len()
}

#[track_caller]
fn wait_for_holders(client: &Client, kind: &Kind, name: &str, count: usize) {
    eventually(STEP_TIMEOUT, "the backend reports all holders", || match holder_count(client, kind, name) {
        found if found == count => Ok(()),
        found => Err(format!("{found} instead of {count}")),
    });
}

fn shows_the_holder(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let kind = match primitive.kind(&name) {
        Kind::MultiMutex(_) => Kind::Mutex,
        kind => kind,
    };
    // With `Semaphore5`, another client already holds four of the five permits.
    let background_holders = if primitive == Exclusive::Semaphore5 { 4 } else { 0 };
    wait_for_holders(&other, &kind, &name, background_holders);
    let hold = primitive.lock(&client, &name).take();
    for inspector in [&client, &other] {
        wait_for_holders(inspector, &kind, &name, background_holders + 1);
    }
    let found = other.inspect(&kind, &name).unwrap();
    assert!(!found.physical.is_empty());
    assert_eq!(found.physical, other.locks.physical_name(&name, kind.primitive()).unwrap());
    assert!(found.holders.iter().all(|holder| !holder.owner.is_empty()), "{found:?}");
    if let Some(token) = hold.token() {
        let tokens: Vec<_> = found.holders.iter().filter_map(|holder| holder.token).collect();
        assert!(tokens.is_empty() || tokens.contains(&token), "{found:?} doesn't contain the token {token}");
    }
    hold.release();
    wait_for_holders(&other, &kind, &name, background_holders);
}

fn shows_readers(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Writer);
    let first = client.reader(&name).take();
    let second = other.reader(&name).take();
    // A backend may report that there are readers, but not how many.
    eventually(STEP_TIMEOUT, "the backend reports readers", || match holder_count(&client, &Kind::Reader, &name) {
        1 | 2 => Ok(()),
        found => Err(format!("{found}")),
    });
    first.release();
    wait_for_holders(&client, &Kind::Reader, &name, 1);
    second.release();
    wait_for_holders(&client, &Kind::Reader, &name, 0);
}

fn a_free_name_has_no_holder(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    assert_eq!(holder_count(&client, &Kind::Mutex, &name), 0, "an unused name should have no holders");
    client.mutex(&name).take().release();
    wait_for_holders(&client, &Kind::Mutex, &name, 0);
}

fn list_has_what_is_held(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let physical = client.locks.physical_name(&name, Kind::Mutex.primitive()).unwrap();
    let listed_holders = |client: &Client| {
        let listed = client.list().unwrap_or_else(|error| panic!("list: {error}"));
        listed.into_iter().filter(|found| found.physical == physical).map(|found| found.holders.len()).sum::<usize>()
    };
    let hold = client.mutex(&name).take();
    eventually(STEP_TIMEOUT, "held locks are listed", || match listed_holders(&other) {
        1 => Ok(()),
        found => Err(format!("{found} holders")),
    });
    hold.release();
    eventually(STEP_TIMEOUT, "released locks are not listed as held", || match listed_holders(&other) {
        0 => Ok(()),
        found => Err(format!("{found} holders")),
    });
}

/// A force release ends a hold, so that another client can acquire the lock.
fn force_release_breaks_a_hold(ctx: &Ctx, primitive: Exclusive) {
    if primitive == Exclusive::Semaphore5 {
        return ctx.skip("a force release ends all holds of a semaphore, including the four of the other client");
    }
    let client = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&client, &name).take();
    let kind = match primitive.kind(&name) {
        Kind::MultiMutex(_) => Kind::Mutex,
        kind => kind,
    };
    let evicted = other.force_release(&kind, &name).unwrap();
    assert_eq!(evicted.len(), 1, "{evicted:?}");
    if primitive == Exclusive::MultiMutex {
        other.mutex(&name).take().release();
    } else {
        let next = primitive.lock(&other, &name).take();
        // A late release by the evicted holder must not affect the next holder.
        drop(hold);
        std::thread::sleep(Duration::from_millis(50));
        primitive.lock(&ctx.client(), &name).assert_contended();
        next.release();
    }
}

/// The holder learns of a force release.
fn force_release_tells_the_holder(ctx: &Ctx) {
    let client = ctx.short_lease_client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    assert_eq!(hold.lost_within(Duration::from_millis(20)), None);
    assert_eq!(other.force_release(&Kind::Mutex, &name).unwrap().len(), 1);
    let reason = hold.lost_within(STEP_TIMEOUT).expect("the loss should be reported");
    assert_eq!(hold.state(), HoldState::Lost);
    assert_eq!(hold.try_release().unwrap(), Release::AlreadyLost(reason));
}

fn force_release_lets_a_waiter_in(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    let waiter = other.mutex(&name).start_waiting();
    assert!(waiter.is_waiting());
    ctx.client().force_release(&Kind::Mutex, &name).unwrap();
    let (next, _) = waiter.hold_within(STEP_TIMEOUT);
    drop(hold);
    next.release();
}

fn force_release_of_a_free_name(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    assert_eq!(client.force_release(&Kind::Mutex, &name).unwrap(), []);
    client.mutex(&name).take().release();
    assert_eq!(client.force_release(&Kind::Mutex, &name).unwrap(), []);
}
