//! Tests that a lost lock is reported promptly, and that the loss affects no other holder.

use std::time::{Duration, Instant};

use pilotman_core::{ErrorKind, Fencing, HoldState, LossReason, Release};

use super::{for_kinds, only, test_case};
use crate::api::Wait;
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    for_kinds(Exclusive::WITH_READER, "loss", "is_told", &["loss", "lose"], is_told),
    for_kinds(
        Exclusive::WITH_READER,
        "loss",
        "before_anybody_listened_is_told",
        &["loss", "lose"],
        before_anybody_listened_is_told,
    ),
    for_kinds(Exclusive::WITH_READER, "loss", "is_not_told_after_a_release", &[], is_not_told_after_a_release),
    test_case("loss", "release_while_watched", &["mutex"], release_while_watched),
    test_case(
        "loss",
        "a_late_release_spares_the_next_holder",
        &["mutex", "loss", "lose"],
        a_late_release_spares_the_next_holder,
    ),
    test_case("loss", "is_told_at_a_hand_off", &["mutex", "loss", "lose"], is_told_at_a_hand_off),
    only(Forms::Async, test_case("loss", "ends_the_work", &["mutex", "loss", "lose"], ends_the_work)),
    only(
        Forms::Blocking,
        test_case("loss", "is_told_after_the_work", &["mutex", "loss", "lose"], is_told_after_the_work),
    ),
    test_case("loss", "work_without_loss_returns", &["mutex"], work_without_loss_returns),
    test_case("loss", "hold_at_most", &["mutex"], hold_at_most),
];

/// A loss is reported to the holder.
fn is_told(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.short_lease_client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let lock = primitive.lock(&client, &name);
    let hold = lock.take();
    assert_eq!(hold.lost_within(Duration::from_millis(50)), None, "the lock should not be lost yet");
    if !ctx.lose(&lock, &hold) {
        return;
    }
    let start = Instant::now();
    let reason = hold.lost_within(STEP_TIMEOUT).expect("the loss should be reported");
    println!("reported after {:?}: {reason}", start.elapsed());
    assert_ne!(reason, LossReason::HoldLimit);
    assert_eq!(hold.state(), HoldState::Lost);
    let error = hold.guard().ensure_held().unwrap_err();
    assert_eq!((error.kind(), error.loss()), (ErrorKind::Lost, Some(&reason)));
    assert_eq!(
        hold.lost_within(Duration::from_millis(200)),
        Some(reason.clone()),
        "a loss should be reported to every caller"
    );
    assert_eq!(hold.try_release().unwrap(), Release::AlreadyLost(reason));
    primitive.rival(&other, &name).take().release();
}

/// A loss is reported even if it happened before the holder began to watch for one.
fn before_anybody_listened_is_told(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.short_lease_client();
    let name = primitive.name(ctx);
    let lock = primitive.lock(&client, &name);
    let hold = lock.take();
    if !ctx.lose(&lock, &hold) {
        return;
    }
    std::thread::sleep(Duration::from_millis(50));
    assert!(hold.lost_within(STEP_TIMEOUT).is_some(), "a loss from before the call should be reported");
    assert!(matches!(hold.try_release().unwrap(), Release::AlreadyLost(_)));
}

/// A release is not reported as a loss.
fn is_not_told_after_a_release(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    for watched in [true, false] {
        let hold = primitive.lock(&client, &name).take();
        if watched {
            assert_eq!(hold.lost_within(Duration::from_millis(20)), None);
        }
        let lost = hold.guard().lost();
        hold.release();
        let reported = ctx.handle().block_on(async { tokio::time::timeout(Duration::from_millis(150), lost).await });
        assert!(reported.is_err(), "a release must not be reported as a loss: {reported:?}");
    }
}

/// Releasing a lock doesn't complete a task that is waiting for its loss.
fn release_while_watched(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    for _ in 0..20 {
        let hold = client.mutex(&name).take();
        let watcher = ctx.handle().spawn(hold.guard().lost());
        std::thread::sleep(Duration::from_millis(2));
        hold.release();
        assert!(!watcher.is_finished(), "a release must not be reported as a loss");
        watcher.abort();
    }
}

/// Releasing or dropping a lost hold doesn't affect the next holder.
fn a_late_release_spares_the_next_holder(ctx: &Ctx) {
    let client = ctx.short_lease_client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    for dropped in [true, false] {
        let lock = client.mutex(&name);
        let lost_hold = lock.take();
        assert!(ctx.lose(&lock, &lost_hold));
        lost_hold.lost_within(STEP_TIMEOUT).expect("the loss should be reported");
        let next = other.mutex(&name).take();
        if dropped {
            drop(lost_hold);
        } else {
            assert!(matches!(lost_hold.try_release().unwrap(), Release::AlreadyLost(_)));
        }
        // Whatever the late release does in the background, the next holder keeps the lock.
        std::thread::sleep(Duration::from_millis(100));
        assert_eq!(next.state(), HoldState::Held);
        ctx.client().mutex(&name).assert_contended();
        next.release();
    }
}

/// A release reports a loss, also if it would pass the lock to a waiter of the same client.
fn is_told_at_a_hand_off(ctx: &Ctx) {
    let other = ctx.long_lease_client();
    for is_fenced in [false, ctx.capabilities.fencing != Fencing::None] {
        let client = ctx.long_lease_client();
        let name = ctx.mutex_name();
        let lock = if is_fenced { client.mutex(&name).fenced() } else { client.mutex(&name) };
        let lost_hold = lock.take();
        assert!(ctx.lose(&lock, &lost_hold));
        let rival = other.mutex(&name).take();

        let waiter = lock.start(Wait::Forever);
        std::thread::sleep(Duration::from_millis(50));
        let release = lost_hold.try_release().unwrap();
        assert!(matches!(release, Release::AlreadyLost(_)), "a rival has the lock, but the release says {release:?}");
        rival.release();
        drop(waiter.hold_within(STEP_TIMEOUT));
    }
}

/// A loss cancels the future that `run` executes under the lock.
fn ends_the_work(ctx: &Ctx) {
    let client = ctx.short_lease_client();
    let name = ctx.mutex_name();
    let lock = client.mutex(&name);
    let (sender, started) = std::sync::mpsc::channel();
    let mutex = client.locks.mutex(&name);
    let work = ctx.handle().spawn(async move {
        mutex
            .run(|held| async move {
                held.ensure_held().expect("the lock should be held");
                sender.send(()).expect("the case should still be listening");
                std::future::pending::<()>().await;
            })
            .await
    });
    started.recv_timeout(STEP_TIMEOUT).expect("the work should start");
    // The `lose` hook needs the guard, which `run` owns, so use `force_release` instead.
    let other = ctx.client();
    if ctx.capabilities.force_release {
        assert_eq!(other.force_release(lock.kind(), &name).unwrap().len(), 1);
    } else {
        work.abort();
        return ctx.skip("the case needs `force_release`, because `run` hides the guard from the `lose` hook");
    }
    let ended = ctx.handle().block_on(async { tokio::time::timeout(STEP_TIMEOUT, work).await });
    let error = ended.expect("the work should be cancelled").expect("the task panicked").unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
    assert!(error.loss().is_some(), "{error:?}");
}

/// The blocking `run` can't cancel its closure, so it reports the loss when the closure returns.
fn is_told_after_the_work(ctx: &Ctx) {
    if !ctx.capabilities.force_release {
        return ctx.skip("the case needs `force_release`, because `run` hides the guard from the `lose` hook");
    }
    let client = ctx.client();
    let name = ctx.mutex_name();
    let mutex = pilotman_core::blocking::Locks::from(client.locks.clone()).mutex(&name);
    let error = mutex
        .run(|held| {
            held.ensure_held().expect("the lock should be held");
            assert_eq!(ctx.client().force_release(&crate::api::Kind::Mutex, &name).unwrap().len(), 1);
            let start = Instant::now();
            while held.ensure_held().is_ok() && start.elapsed() < STEP_TIMEOUT {
                std::thread::sleep(Duration::from_millis(2));
            }
        })
        .unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Lost, "{error}");
}

/// If the lock is not lost, `run` returns the result of its closure.
fn work_without_loss_returns(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let async_mutex = client.locks.mutex(&name);
    let blocking = pilotman_core::blocking::Locks::from(client.locks.clone()).mutex(&name);
    let result = match ctx.form {
        crate::api::Form::Async => ctx.handle().block_on(async_mutex.run(|held| async move { held.name().len() })),
        crate::api::Form::Blocking => blocking.run(|held| held.name().len()),
    };
    assert_eq!(result.unwrap(), name.len());
    client.mutex(&name).take().release();
}

fn hold_at_most(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let limit = Duration::from_millis(300);
    let start = Instant::now();
    let hold = client.mutex(&name).hold_at_most(limit).take();
    let waiter = other.mutex(&name).start_waiting();
    assert_eq!(hold.lost_within(STEP_TIMEOUT), Some(LossReason::HoldLimit));
    let reported = start.elapsed();
    assert!(reported >= limit, "a limit of {limit:?} ended after {reported:?}");
    assert_eq!(hold.state(), HoldState::Lost);
    let (next, _) = waiter.hold_within(STEP_TIMEOUT);
    assert_eq!(hold.try_release().unwrap(), Release::AlreadyLost(LossReason::HoldLimit));
    assert_eq!(next.state(), HoldState::Held, "the next holder should keep the lock");
    other.mutex(&name).assert_contended();
    next.release();
    // Releasing early cancels the `hold_at_most` timer. On a busy machine, the release may come too late for that.
    let release = client.mutex(&name).hold_at_most(limit).take().try_release().unwrap();
    assert!(matches!(release, Release::Released | Release::AlreadyLost(LossReason::HoldLimit)), "{release:?}");
    let hold = client.mutex(&name).take();
    assert_eq!(hold.lost_within(limit * 2), None);
    hold.release();
}
