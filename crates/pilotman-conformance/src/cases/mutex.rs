//! The behaviour of every exclusive lock. These cases run with each primitive that can serve as a mutex.

use std::panic::resume_unwind;
use std::time::{Duration, Instant};

use pilotman_core::blocking::CancelToken;
use pilotman_core::{ErrorKind, HoldState, Waiting};

use super::{exclusive, only};
use crate::api::{Client, Pending, Wait};
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    exclusive("mutex", "basic", &[], basic),
    exclusive("mutex", "four_ways_to_acquire", &[], four_ways_to_acquire),
    exclusive("mutex", "excludes_other_clients", &[], excludes_other_clients),
    exclusive("mutex", "drop_releases", &[], drop_releases),
    exclusive("mutex", "a_waiter_gets_it", &[], a_waiter_gets_it),
    exclusive("mutex", "an_old_witness_is_harmless", &[], an_old_witness_is_harmless),
    exclusive("mutex", "timeouts", &[], timeouts),
    exclusive("mutex", "milliseconds_count", &[], milliseconds_count),
    exclusive("mutex", "cancelled_wait", &[], cancelled_wait),
    only(Forms::Blocking, exclusive("mutex", "cancelled_before_the_call", &[], cancelled_before_the_call)),
    only(Forms::Async, exclusive("mutex", "dropped_before_the_first_poll", &[], dropped_before_the_first_poll)),
    exclusive("mutex", "parallelism", &[], parallelism),
];

fn basic(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let other_name = primitive.name(ctx);
    let lock = primitive.lock(&client, &name);
    let hold = lock.take();
    assert_eq!(hold.state(), HoldState::Held);
    hold.guard().ensure_held().expect("the lock should be held");
    lock.assert_contended();
    primitive.lock(&client, &name).assert_contended();
    primitive.lock(&client, &other_name).try_once().expect("a different name should be free").release();
    hold.release();
    lock.try_once().expect("the lock should be free after its release").release();
}

/// Each kind of [`Wait`] acquires a free lock. `Wait::For` is also tried with the largest possible limit.
fn four_ways_to_acquire(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    for wait in
        [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Timeout(STEP_TIMEOUT), Wait::Forever, Wait::For(Duration::MAX)]
    {
        let hold = primitive
            .lock(&client, &name)
            .get(wait)
            .unwrap()
            .unwrap_or_else(|| panic!("{wait:?} did not get a free lock"));
        primitive.lock(&client, &name).assert_contended();
        hold.release();
    }
}

fn excludes_other_clients(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&one, &name).take();
    primitive.lock(&other, &name).assert_contended();
    hold.release();
    let hold = primitive.lock(&other, &name).take();
    primitive.lock(&one, &name).assert_contended();
    hold.release();
}

fn drop_releases(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    for _ in 0..10 {
        drop(primitive.lock(&one, &name).take());
        drop(primitive.lock(&other, &name).take());
    }
}

fn a_waiter_gets_it(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    for client in [&one, &other] {
        let hold = primitive.lock(&one, &name).take();
        let waiter = primitive.lock(client, &name).start_waiting();
        assert!(waiter.is_waiting(), "the holder should block the waiter");
        hold.release();
        waiter.hold_within(STEP_TIMEOUT).0.release();
    }
}

/// A `Held` handle (the *witness*) that outlives its hold neither reports the next hold's state nor affects that hold.
fn an_old_witness_is_harmless(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let lock = primitive.lock(&client, &name);
    let hold = lock.take();
    let old = hold.guard().held();
    let lost = hold.guard().lost();
    assert_eq!(old.state(), HoldState::Held);
    hold.release();
    assert_eq!(old.state(), HoldState::Released);
    let newer = lock.take();
    assert_eq!(old.state(), HoldState::Released, "an old handle must not report a newer hold's state");
    assert_eq!(old.ensure_held().unwrap_err().kind(), ErrorKind::Lost);
    drop((old.clone(), old, lost));
    assert_eq!(newer.state(), HoldState::Held);
    lock.assert_contended();
    newer.release();
}

fn timeouts(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&one, &name).take();
    for client in [&one, &other] {
        primitive.lock(client, &name).assert_times_out(Duration::from_millis(200));
    }
    assert_eq!(hold.state(), HoldState::Held);
    hold.release();
    primitive.lock(&other, &name).take().release();
}

/// Timeouts of a few milliseconds don't fire early.
fn milliseconds_count(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&client, &name).take();
    for millis in [1, 30, 70] {
        primitive.lock(&client, &name).assert_times_out(Duration::from_millis(millis));
    }
    hold.release();
}

fn cancelled_wait(ctx: &Ctx, primitive: Exclusive) {
    let one = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&one, &name).take();
    for client in [&one, &other] {
        let waiter = primitive.lock(client, &name).start_waiting();
        let start = Instant::now();
        if let Some(outcome) = waiter.cancel() {
            // Only a blocking call returns a result. A dropped future doesn't.
            let error = outcome.result.expect_err("a cancelled wait should fail");
            assert_eq!(error.kind(), ErrorKind::Cancelled, "{error}");
            assert!(error.has_no_effect(), "{error}");
        }
        assert!(start.elapsed() < STEP_TIMEOUT);
    }
    assert_eq!(hold.state(), HoldState::Held, "a cancelled wait must not affect the holder");
    hold.release();
    primitive.lock(&other, &name).take().release();
}

fn cancelled_before_the_call(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let cancel = CancelToken::new();
    cancel.cancel();
    for wait in [Wait::Forever, Wait::Timeout(STEP_TIMEOUT), Wait::For(STEP_TIMEOUT)] {
        let error = primitive.lock(&client, &name).with_cancel(&cancel).get(wait).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Cancelled, "{error}");
    }
    primitive.lock(&client, &name).try_once().expect("the lock should still be free").release();
}

fn dropped_before_the_first_poll(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    // A future that is never polled does nothing.
    match primitive {
        Exclusive::Mutex => drop(client.locks.mutex(&name).acquire()),
        Exclusive::Writer => drop(client.locks.rw_lock(&name).write()),
        Exclusive::Upgradeable => drop(client.locks.rw_lock(&name).upgradeable_read()),
        Exclusive::Semaphore1 => drop(client.locks.semaphore(&name, 1).acquire()),
        Exclusive::Semaphore5 => drop(client.locks.semaphore(&name, 5).acquire()),
        Exclusive::MultiMutex => drop(client.locks.acquire_all([&name])),
        Exclusive::Reader => drop(client.locks.rw_lock(&name).read()),
        Exclusive::Semaphore2 => drop(client.locks.semaphore(&name, 2).acquire()),
    }
    primitive.lock(&ctx.client(), &name).try_once().expect("the lock should still be free").release();
}

fn parallelism(ctx: &Ctx, primitive: Exclusive) {
    // Use many clients, so that the backend, not the in-process queue, picks the next holder. Use fewer clients if they
    // poll, to limit server load.
    let count = if ctx.capabilities.waiting == Waiting::Poll { 5 } else { ctx.crowd_size() };
    let clients: Vec<Client> = (0..count).map(|_| ctx.long_lease_client()).collect();
    let name = primitive.name(ctx);
    let waiters = (0..100).map(|i| primitive.lock(&clients[i % clients.len()], &name).start(Wait::Forever));
    let peak = most_holders(waiters.collect(), || std::thread::sleep(Duration::from_millis(1)));
    assert_eq!(peak, 1, "two holders at once");
}

/// Gives each waiter a thread that runs `work` under its hold. Returns the largest number of holds at one time.
///
/// A hold counts from its grant, so an overlap shows however late its thread runs.
pub(super) fn most_holders(waiters: Vec<Pending>, work: impl Fn() + Sync) -> usize {
    let use_hold = |waiter: Pending| {
        let (hold, acquired_at) = waiter.hold_within(Duration::from_secs(60));
        work();
        let held = acquired_at..Instant::now();
        hold.release();
        held
    };
    let holds: Vec<_> = std::thread::scope(|scope| {
        let threads: Vec<_> = waiters.into_iter().map(|waiter| scope.spawn(|| use_hold(waiter))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    holds.iter().map(|one| holds.iter().filter(|other| other.contains(&one.start)).count()).max().unwrap_or(0)
}
