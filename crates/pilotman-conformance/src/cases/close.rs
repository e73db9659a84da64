//! Tests closing a [`Locks`](pilotman_core::Locks).

use std::time::Instant;

use pilotman_core::{ErrorKind, HoldState};

use super::{exclusive, test_case};
use crate::api::{Kind, Wait};
use crate::case::{Case, Exclusive};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    exclusive("close", "refuses_new_acquires", &[], refuses_new_acquires),
    exclusive("close", "ends_waits", &[], ends_waits),
    test_case("close", "drains_what_was_dropped", &["mutex"], drains_what_was_dropped),
    test_case("close", "of_an_unused_backend", &["mutex"], of_an_unused_backend),
];

fn refuses_new_acquires(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let held_name = primitive.name(ctx);
    let guard = primitive.lock(&client, &held_name).take();
    client.close();
    for wait in [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Timeout(STEP_TIMEOUT), Wait::Forever] {
        let error = primitive.lock(&client, &name).get(wait).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
        assert!(error.has_no_effect(), "{error:?}");
    }
    // Existing guards remain valid.
    assert_eq!(guard.state(), HoldState::Held);
    primitive.lock(&ctx.client(), &held_name).assert_contended();
    guard.release();
    primitive.lock(&ctx.client(), &held_name).take().release();
    client.close();
}

fn ends_waits(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let blocker = primitive.lock(&other, &name).take();
    let waiters = [primitive.lock(&client, &name).start_waiting(), primitive.lock(&client, &name).start_waiting()];
    let start = Instant::now();
    client.close();
    for waiter in waiters {
        let outcome = waiter.within(STEP_TIMEOUT).expect("close should end the wait");
        assert_eq!(outcome.result.unwrap_err().kind(), ErrorKind::Closed);
    }
    assert!(start.elapsed() < STEP_TIMEOUT);
    blocker.release();
    primitive.lock(&other, &name).take().release();
}

/// `close` waits for the background releases of dropped guards.
fn drains_what_was_dropped(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let names: Vec<_> = (0..50).map(|_| ctx.name_for(Kind::Mutex)).collect();
    let holds: Vec<_> = names.iter().map(|name| client.mutex(name).take()).collect();
    drop(holds);
    client.close();
    // The locks must be free when the close returns.
    for name in &names {
        other.mutex(name).try_once().unwrap_or_else(|| panic!("close returned before {name:?} was released")).release();
    }
}

/// Closing a client that was never used returns promptly, and doesn't affect other clients.
fn of_an_unused_backend(ctx: &Ctx) {
    let client = ctx.client();
    let start = Instant::now();
    client.close();
    assert!(start.elapsed() < STEP_TIMEOUT);
    let error = client.mutex(&ctx.name()).get(Wait::Try).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Closed, "{error}");
    ctx.client().check().expect("other clients should still work");
}
