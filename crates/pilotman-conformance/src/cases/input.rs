//! Tests that invalid input causes a clear error before anything is locked.

use std::time::Duration;

use pilotman_core::unstable::LocksExt;
use pilotman_core::{Error, ErrorKind};

use super::test_case;
use crate::api::{Kind, Lock, Wait};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("input", "bad_names", &["mutex"], bad_names),
    test_case("input", "no_permits", &["semaphore"], no_permits),
    test_case("input", "lease_out_of_bounds", &["mutex", "lease"], lease_out_of_bounds),
    test_case("input", "lease_where_there_are_none", &["mutex", "no lease"], lease_where_there_are_none),
    test_case("input", "hold_at_most_zero", &["mutex"], hold_at_most_zero),
    test_case("input", "no_names_at_once", &["mutex"], no_names_at_once),
    test_case("input", "what_is_not_claimed_is_refused", &[], what_is_not_claimed_is_refused),
];

/// Checks that all four acquire methods fail in the same way and have no effect.
#[track_caller]
fn assert_rejected(lock: &Lock, kind: ErrorKind) -> Error {
    let mut last = None;
    for wait in [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Timeout(STEP_TIMEOUT), Wait::Forever] {
        let error = lock.get(wait).expect_err("invalid input must be rejected");
        assert_eq!(error.kind(), kind, "{error}");
        assert!(error.has_no_effect(), "{error:?} must have no effect");
        assert!(!error.is_retryable(), "{error:?} must not be retryable");
        assert!(error.to_string().len() < 1000, "the message has {} bytes", error.to_string().len());
        last = Some(error);
    }
    last.expect("there are four methods")
}

fn supported_kinds(ctx: &Ctx) -> Vec<Kind> {
    let capabilities = &ctx.capabilities;
    [
        (capabilities.mutex, Kind::Mutex),
        (capabilities.mutex, Kind::MultiMutex(vec!["fine".into()])),
        (capabilities.rw_lock, Kind::Reader),
        (capabilities.rw_lock, Kind::Writer),
        (capabilities.upgradeable, Kind::Upgradeable),
        (capabilities.semaphore, Kind::Permit(2)),
    ]
    .into_iter()
    .filter_map(|(is_supported, kind)| is_supported.then_some(kind))
    .collect()
}

fn bad_names(ctx: &Ctx) {
    let client = ctx.client();
    let huge = "x".repeat(1 << 20);
    for name in ["", "\0", "a\0b", &format!("{}\0", ctx.name()), &huge] {
        for kind in supported_kinds(ctx) {
            assert_rejected(&client.lock(kind, name), ErrorKind::InvalidName);
        }
    }
    client.check().expect("the backend should still work");
}

/// A semaphore with zero permits is rejected.
fn no_permits(ctx: &Ctx) {
    assert_rejected(&ctx.client().semaphore(&ctx.name(), 0), ErrorKind::Misconfigured);
}

fn lease_out_of_bounds(ctx: &Ctx) {
    let bounds = ctx.capabilities.lease.expect("this case requires leases");
    let client = ctx.client();
    let name = ctx.mutex_name();
    let too_short = bounds.min.saturating_sub(Duration::from_nanos(1));
    if too_short < bounds.min {
        assert_rejected(&client.mutex(&name).lease(too_short), ErrorKind::Misconfigured);
        assert_rejected(&client.mutex(&name).lease(Duration::ZERO), ErrorKind::Misconfigured);
    }
    if bounds.max < Duration::MAX {
        assert_rejected(&client.mutex(&name).lease(Duration::MAX), ErrorKind::Misconfigured);
    }
    client
        .mutex(&name)
        .lease(bounds.min.max(ctx.lease()))
        .try_once()
        .expect("a lease within the bounds should be accepted")
        .release();
}

/// A backend without leases rejects a lock that sets a lease.
fn lease_where_there_are_none(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    assert_rejected(&client.mutex(&name).lease(Duration::from_secs(30)), ErrorKind::Unsupported);
}

fn hold_at_most_zero(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    assert_rejected(&client.mutex(&name).hold_at_most(Duration::ZERO), ErrorKind::Misconfigured);
    client.mutex(&name).try_once().expect("the lock should still be free").release();
}

/// `acquire_all` rejects an empty list, and a list that contains an invalid name.
fn no_names_at_once(ctx: &Ctx) {
    let client = ctx.client();
    let error = ctx.handle().block_on(client.locks.acquire_all::<[&str; 0]>([])).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{error}");
    assert!(error.has_no_effect(), "{error:?}");
    // With one invalid name, none of the others is locked.
    let valid_name = ctx.mutex_name();
    let error = client.all(&[&valid_name, ""]).get(Wait::Try).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidName, "{error}");
    ctx.client().mutex(&valid_name).try_once().expect("the lock should still be free").release();
}

/// Using a feature that the backend's capabilities exclude fails with `Unsupported`.
fn what_is_not_claimed_is_refused(ctx: &Ctx) {
    let client = ctx.client();
    let capabilities = &ctx.capabilities;
    for kind in [Kind::Mutex, Kind::Reader, Kind::Writer, Kind::Upgradeable, Kind::Permit(2)] {
        if !capabilities.supports(kind.primitive()) {
            assert_rejected(&client.lock(kind, &ctx.name()), ErrorKind::Unsupported);
        }
    }
    if capabilities.fencing == pilotman_core::Fencing::None {
        assert_rejected(&client.mutex(&ctx.name()).fenced(), ErrorKind::Unsupported);
    }
    let name = ctx.name();
    if !capabilities.inspect {
        assert_eq!(client.inspect(&Kind::Mutex, &name).unwrap_err().kind(), ErrorKind::Unsupported);
    }
    if !client.locks.may_list() {
        assert_eq!(client.list().unwrap_err().kind(), ErrorKind::Unsupported);
    }
    if !capabilities.force_release {
        assert_eq!(client.force_release(&Kind::Mutex, &name).unwrap_err().kind(), ErrorKind::Unsupported);
    }
}
