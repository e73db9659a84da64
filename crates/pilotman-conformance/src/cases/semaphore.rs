//! Semaphores.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::mutex::most_holders;
use super::test_case;
use crate::api::{Kind, Wait};
use crate::case::Case;
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    test_case("semaphore", "tells_its_permits", &["semaphore"], tells_its_permits),
    test_case("semaphore", "concurrency", &["semaphore"], concurrency),
    test_case("semaphore", "drain", &["semaphore"], drain),
    test_case("semaphore", "many_permits_and_a_long_name", &["semaphore"], many_permits_and_a_long_name),
    test_case("semaphore", "parallelism", &["semaphore"], parallelism),
    test_case("semaphore", "each_release_lets_one_in", &["semaphore"], each_release_lets_one_in),
];

/// A semaphore reports the permit count that it was created with.
fn tells_its_permits(ctx: &Ctx) {
    let client = ctx.client();
    for permits in [1, 5, u32::MAX] {
        assert_eq!(client.locks.semaphore(ctx.name(), permits).permits(), permits);
    }
}

/// Ten threads compete for three permits. There are never more than three holders.
fn concurrency(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let name = ctx.name_for(Kind::Permit(3));
    let holders = AtomicUsize::new(0);
    let peak = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        for thread in 0..10 {
            let client = &clients[thread % 2];
            let name = &name;
            let holders = &holders;
            let peak = &peak;
            scope.spawn(move || {
                for _ in 0..25 {
                    let hold = client.semaphore(name, 3).take();
                    peak.fetch_max(holders.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_micros(500));
                    holders.fetch_sub(1, Ordering::SeqCst);
                    hold.release();
                }
            });
        }
    });
    assert_eq!(holders.load(Ordering::SeqCst), 0);
    // On a busy machine the peak can stay below three. `drain` checks that all permits can be held at once.
    assert!(peak.load(Ordering::SeqCst) <= 3, "3 permits had {peak:?} concurrent holders");
}

/// All permits can be held at once, and each release frees exactly one.
fn drain(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Permit(4));
    let mut permits: Vec<_> = [&one, &other, &one, &other].map(|client| client.semaphore(&name, 4).take()).into();
    one.semaphore(&name, 4).assert_contended();
    other.semaphore(&name, 4).assert_contended();
    for client in [&one, &other] {
        permits.pop().unwrap().release();
        let again = client.semaphore(&name, 4).take();
        one.semaphore(&name, 4).assert_contended();
        other.semaphore(&name, 4).assert_contended();
        permits.insert(0, again);
    }
}

fn many_permits_and_a_long_name(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = format!("{}-{}", ctx.name(), "n".repeat(1000));
    for count in [i32::MAX as u32, u32::MAX] {
        ctx.track(Kind::Permit(count), &name);
        let permits: Vec<_> =
            (0..30).map(|i| if i % 2 == 0 { &one } else { &other }.semaphore(&name, count).take()).collect();
        for permit in permits {
            permit.release();
        }
    }
}

/// A hundred waiters share ten permits. The number of holders reaches ten and never exceeds it.
fn parallelism(ctx: &Ctx) {
    let clients: Vec<_> = (0..ctx.crowd_size()).map(|_| ctx.long_lease_client()).collect();
    let name = ctx.name_for(Kind::Permit(10));
    let waiters = (0..100).map(|i| clients[i % clients.len()].semaphore(&name, 10).start(Wait::Forever));
    let started = AtomicUsize::new(0);
    let peak = most_holders(waiters.collect(), || {
        // The first holders keep their permits until all ten permits are in use.
        started.fetch_add(1, Ordering::SeqCst);
        let since = Instant::now();
        while started.load(Ordering::SeqCst) < 10 && since.elapsed() < 3 * STEP_TIMEOUT {
            std::thread::sleep(Duration::from_millis(1));
        }
        std::thread::sleep(Duration::from_millis(5));
    });
    assert!(peak <= 10, "too many holders: {peak} had one of ten permits at once");
    assert!(peak == 10, "too few holders: only {peak} of ten permits were in use at once, although others waited");
}

/// Each release lets exactly one waiter acquire a permit.
fn each_release_lets_one_in(ctx: &Ctx) {
    let one = ctx.client();
    let other = ctx.client();
    let name = ctx.name_for(Kind::Permit(2));
    let first = one.semaphore(&name, 2).take();
    let second = other.semaphore(&name, 2).take();
    let waiters = [one.semaphore(&name, 2).start_waiting(), other.semaphore(&name, 2).start_waiting()];
    assert!(waiters.iter().all(|waiter| waiter.is_waiting()));
    first.release();
    let deadline = Instant::now() + STEP_TIMEOUT;
    let (winner, loser) = loop {
        let [one, other] = &waiters;
        if let Some(outcome) = one.within(Duration::from_millis(20)) {
            break (outcome, other);
        }
        if let Some(outcome) = other.within(Duration::from_millis(20)) {
            break (outcome, one);
        }
        assert!(Instant::now() < deadline, "no waiter got the released permit");
    };
    let winner = winner.result.unwrap().expect("a wait with no timeout gave up");
    assert!(loser.within(Duration::from_millis(100)).is_none(), "only one permit was released");
    second.release();
    loser.hold_within(STEP_TIMEOUT).0.release();
    winner.release();
}
