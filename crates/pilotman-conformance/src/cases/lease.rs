//! Tests that leases are renewed while held, that expiry is reported in time, and that renewals never revive a hold.

use std::time::{Duration, Instant};

use pilotman_core::{Error, HoldState, LossReason, Release};

use super::{for_kinds, only, test_case};
use crate::api::Lock;
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};
use crate::faults::Operation;

pub(super) const CASES: &[Case] = &[
    for_kinds(Exclusive::WITH_READER, "lease", "is_renewed_while_held", &["lease"], is_renewed_while_held),
    for_kinds(
        Exclusive::DISTINCT,
        "lease",
        "loss_is_told_before_others_hold",
        &["lease", "loss"],
        loss_is_told_before_others_hold,
    ),
    test_case("lease", "a_transient_failure_loses_nothing", &["mutex", "lease"], a_transient_failure_loses_nothing),
    test_case(
        "lease",
        "a_renewal_never_recreates_a_hold",
        &["mutex", "lease", "loss", "lose"],
        a_renewal_never_recreates_a_hold,
    ),
    test_case("lease", "a_late_renewal_does_not_resurrect", &["mutex", "lease"], a_late_renewal_does_not_resurrect),
    test_case("lease", "remaining_is_within_the_lease", &["mutex", "lease"], remaining_is_within_the_lease),
    only(
        Forms::Async,
        test_case(
            "lease",
            "is_renewed_while_the_callers_runtime_is_blocked",
            &["mutex", "lease"],
            is_renewed_while_the_callers_runtime_is_blocked,
        ),
    ),
];

/// Applies the short test lease, except to multi-mutex locks, which take no options.
fn with_short_lease(ctx: &Ctx, lock: Lock) -> Lock {
    match lock.kind() {
        crate::api::Kind::MultiMutex(_) => lock,
        _ => lock.lease(ctx.lease()),
    }
}

fn is_renewed_while_held(ctx: &Ctx, primitive: Exclusive) {
    if primitive == Exclusive::MultiMutex {
        return ctx.skip("a list of mutexes has no lease option");
    }
    let client = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = with_short_lease(ctx, primitive.lock(&client, &name)).take();
    let start = Instant::now();
    while start.elapsed() < ctx.lease() * 3 / 2 {
        std::thread::sleep(ctx.lease() / 20);
        assert_ne!(hold.state(), HoldState::Lost, "lost after {:?}", start.elapsed());
        primitive.rival(&other, &name).assert_contended();
    }
    match hold.try_release() {
        Ok(release) => assert!(matches!(release, pilotman_core::Release::Released), "{release:?}"),
        // A short lease leaves a busy server little time to reply. The release continues in the background.
        Err(error) => assert!(error.is_retryable(), "{error}"),
    }
    primitive.rival(&other, &name).take().release();
}

/// A holder that can't renew learns of its loss before another client gets the lock.
fn loss_is_told_before_others_hold(ctx: &Ctx, primitive: Exclusive) {
    let (client, faults) = ctx.faulty();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&client, &name).lease(ctx.lease()).take();
    // From now on, no renewal and no release reaches the backend.
    faults.hang_all();
    let waiter = primitive.rival(&other, &name).start_waiting();
    let (next, _) = waiter.hold_within(ctx.lease() + STEP_TIMEOUT);
    assert!(hold.guard().ensure_held().is_err(), "another client has the lock, but the loss is not reported");
    let reason = hold.lost_within(STEP_TIMEOUT).expect("the loss should be reported");
    assert_eq!(reason, LossReason::Expired);
    assert_eq!(hold.guard().remaining(), Some(Duration::ZERO));
    faults.heal();
    assert_eq!(hold.try_release().unwrap(), Release::AlreadyLost(LossReason::Expired));
    std::thread::sleep(Duration::from_millis(100));
    assert_eq!(next.state(), HoldState::Held, "a late release must not affect the next holder");
    primitive.rival(&ctx.client(), &name).assert_contended();
    next.release();
}

fn a_transient_failure_loses_nothing(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).lease(ctx.lease()).take();
    let start = Instant::now();
    faults.fail(Operation::Renew, Error::unavailable("rejected by the test"));
    eventually(ctx.lease(), "the hold is at risk after a failed renewal", || match hold.state() {
        HoldState::AtRisk => Ok(()),
        state => Err(format!("{state:?}")),
    });
    assert!(hold.guard().ensure_held().is_ok(), "a hold at risk should still count as held");
    faults.heal();
    eventually(ctx.lease(), "a successful renewal ends the risk", || match hold.state() {
        HoldState::Held => Ok(()),
        state => Err(format!("{state:?}")),
    });
    // Wait beyond the end of the original lease.
    assert_eq!(hold.lost_within(ctx.lease().saturating_sub(start.elapsed())), None);
    other.mutex(&name).assert_contended();
    hold.release();
}

fn a_renewal_never_recreates_a_hold(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let lock = client.mutex(&name).lease(ctx.lease());
    let hold = lock.take();
    // The loss notification may never arrive, in which case the next renewal detects the loss.
    assert!(ctx.lose(&lock, &hold));
    let next = other.mutex(&name).take();
    hold.lost_within(ctx.lease() + STEP_TIMEOUT).expect("a notification or a renewal should reveal the loss");
    let renewals_before = faults.calls(Operation::Renew);
    // If renewals continued, two would fall due during this sleep. Allow for one that had started before the loss.
    std::thread::sleep(ctx.lease() * 3 / 4);
    assert!(faults.calls(Operation::Renew) <= renewals_before + 1, "a lost hold must not be renewed");
    assert_eq!(next.state(), HoldState::Held);
    drop(hold);
    next.release();
    other.mutex(&name).take().release();
}

/// A renewal that reaches the server after the release doesn't re-create the hold.
fn a_late_renewal_does_not_resurrect(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).lease(ctx.lease()).take();
    // Delay renewals, so that one reaches the server after the release below.
    faults.delay(Operation::Renew, ctx.lease() / 8);
    eventually(ctx.lease(), "a renewal has started", || match faults.calls(Operation::Renew) {
        0 => Err("none".into()),
        _ => Ok(()),
    });
    hold.release();
    let next = other.mutex(&name).take();
    next.release();
    std::thread::sleep(ctx.lease() / 4);
    other.mutex(&name).try_once().expect("a late renewal must not re-create the hold").release();
}

/// The time that `Guard::remaining` reports stays between zero and the lease, and a renewal increases it.
fn remaining_is_within_the_lease(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).lease(ctx.lease()).take();
    let mut last = hold.guard().remaining().expect("a leased hold should have a deadline");
    assert!(last <= ctx.lease() && last > ctx.lease() / 2, "{last:?} of {:?}", ctx.lease());
    let mut renewed = false;
    let start = Instant::now();
    while !renewed {
        assert!(start.elapsed() < ctx.lease(), "the lease was not renewed in time");
        let remaining = hold.guard().remaining().expect("a leased hold should have a deadline");
        assert!(remaining < ctx.lease() && !remaining.is_zero(), "{remaining:?} of {:?}", ctx.lease());
        renewed |= remaining > last;
        last = remaining;
        std::thread::sleep(Duration::from_millis(5));
    }
    hold.release();
}

fn is_renewed_while_the_callers_runtime_is_blocked(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("can't build a runtime");
    runtime.block_on(async {
        let guard = client.locks.mutex(&name).lease(ctx.lease()).acquire().await.unwrap();
        // Block the runtime, so that none of its tasks runs.
        std::thread::sleep(ctx.lease() * 3 / 2);
        assert_eq!(guard.state(), HoldState::Held);
        assert_eq!(guard.release().await.unwrap(), Release::Released);
    });
    other.mutex(&name).take().release();
}
