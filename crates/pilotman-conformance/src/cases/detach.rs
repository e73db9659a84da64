//! Tests that any client can extend and shorten a detached hold, and that none can revive it.

use std::time::Duration;

use pilotman_core::{ErrorKind, LeaseId, Release};

use super::test_case;
use crate::api::{Client, Kind};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

const NEEDS: &[&str] = &["mutex", "lease", "detach"];

pub(super) const CASES: &[Case] = &[
    test_case("detach", "an_extension_keeps_a_waiter_out", NEEDS, an_extension_keeps_a_waiter_out),
    test_case("detach", "a_waiter_notices_a_shorter_lease", NEEDS, a_waiter_notices_a_shorter_lease),
    test_case("detach", "an_ended_hold_stays_ended", NEEDS, an_ended_hold_stays_ended),
    test_case("detach", "an_expired_hold_stays_ended", NEEDS, an_expired_hold_stays_ended),
    test_case("detach", "an_unknown_id_is_not_renewed", NEEDS, an_unknown_id_is_not_renewed),
];

const HOUR: Duration = Duration::from_secs(3600);

/// How much later than its lease a hold may end on a server whose clock shows only whole seconds.
const ROUNDING: Duration = Duration::from_secs(2);

fn an_unknown_id_is_not_renewed(ctx: &Ctx) {
    let unknown = format!("pm1-{:032x}", 1).parse().unwrap();
    assert_ended(&ctx.client(), &ctx.mutex_name(), &unknown, HOUR);
}

fn shortest_lease(ctx: &Ctx) -> Duration {
    ctx.capabilities.lease.expect("the case needs leases").min.max(Duration::from_millis(100))
}

#[track_caller]
fn assert_ended(client: &Client, name: &str, id: &LeaseId, duration: Duration) {
    let renewed = client.renew_lease(name, id, duration).map_err(|error| error.kind());
    assert_eq!(renewed, Err(ErrorKind::Lost), "a hold that has ended must not be renewed");
}

fn an_extension_keeps_a_waiter_out(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    let token = hold.token();
    let waiter = ctx.client().mutex(&name).start_waiting();
    let id = hold.detach(ctx.lease()).unwrap();
    other.renew_lease(&name, &id, HOUR).unwrap();
    assert!(waiter.within(ctx.lease() + ROUNDING).is_none(), "the wait ended although the hold was extended");
    if ctx.capabilities.inspect {
        let holders = other.inspect(&Kind::Mutex, &name).unwrap().holders;
        let [holder] = &holders[..] else { panic!("there should be one holder: {holders:?}") };
        assert!(holder.token.is_none() || holder.token == token, "the token was {token:?}: {holder:?}");
        assert!(holder.remaining.is_none_or(|left| left > HOUR / 2 && left <= HOUR), "{holder:?}");
    }
    assert_eq!(client.release_lease(&name, &id).unwrap(), Release::Released);
    waiter.hold_within(STEP_TIMEOUT).0.release();
}

fn a_waiter_notices_a_shorter_lease(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let lease = shortest_lease(ctx);
    let id = client.mutex(&name).take().detach(HOUR).unwrap();
    let waiter = ctx.client().mutex(&name).start_waiting();
    let sent = std::time::Instant::now();
    client.renew_lease(&name, &id, lease).unwrap();
    let (next, granted) = waiter.hold_within(lease + ctx.capabilities.frees_dead_holder_within + STEP_TIMEOUT);
    assert!(granted >= sent + lease - pilotman_core::backend::drift(lease), "the hold ended before its new time");
    assert_ended(&client, &name, &id, HOUR);
    next.release();
}

fn an_ended_hold_stays_ended(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let released = client.mutex(&name).take().detach(HOUR).unwrap();
    assert_ended(&client, &ctx.mutex_name(), &released, HOUR);
    assert_eq!(other.release_lease(&name, &released).unwrap(), Release::Released);
    assert_ended(&client, &name, &released, HOUR);

    let next = other.mutex(&name).take().detach(HOUR).unwrap();
    assert_ended(&client, &name, &released, shortest_lease(ctx));
    if ctx.capabilities.inspect {
        let holders = client.inspect(&Kind::Mutex, &name).unwrap().holders;
        let is_untouched = matches!(&holders[..], [holder] if holder.remaining.is_none_or(|left| left > HOUR / 2));
        assert!(is_untouched, "an old id must not affect the next holder: {holders:?}");
    }
    if ctx.capabilities.force_release {
        assert_eq!(client.force_release(&Kind::Mutex, &name).unwrap().len(), 1);
    } else {
        assert_eq!(client.release_lease(&name, &next).unwrap(), Release::Released);
    }
    assert_ended(&other, &name, &next, HOUR);
}

/// Nobody else asks for the lock, so the server may still have the hold's entry.
fn an_expired_hold_stays_ended(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let lease = shortest_lease(ctx);
    let id = client.mutex(&name).take().detach(lease).unwrap();
    std::thread::sleep(lease + ROUNDING);
    assert_ended(&client, &name, &id, HOUR);
    assert_ended(&ctx.client(), &name, &id, HOUR);
}
