//! Tests waiter ordering and fairness, and behaviour with many waiters or names.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use super::{exclusive, test_case};
use crate::api::{Hold, Kind, Wait, settle_time};
use crate::case::{Case, Exclusive};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    exclusive("queue", "first_in_first_out_in_a_process", &[], first_in_first_out_in_a_process),
    test_case("queue", "first_in_first_out_between_clients", &["mutex", "fifo"], first_in_first_out_between_clients),
    test_case("queue", "nobody_overtakes_a_waiter", &["mutex"], nobody_overtakes_a_waiter),
    test_case("queue", "others_get_a_turn", &["mutex"], others_get_a_turn),
    test_case("queue", "many_waiters_on_one_name", &["mutex"], many_waiters_on_one_name),
    test_case("queue", "many_names_at_once", &["mutex"], many_names_at_once),
    test_case("queue", "options_do_not_mix", &["mutex"], options_do_not_mix),
];

/// Returns the order in which waiters get the lock. Each releases it at once.
fn acquisition_order(waiters: Vec<crate::api::Pending>) -> Vec<usize> {
    let served = std::sync::Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for (position, waiter) in waiters.into_iter().enumerate() {
            let served = &served;
            scope.spawn(move || {
                let (hold, _) = waiter.hold_within(STEP_TIMEOUT * 2);
                served.lock().unwrap().push(position);
                hold.release();
            });
        }
    });
    served.into_inner().unwrap()
}

fn first_in_first_out_in_a_process(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&client, &name).take();
    let waiters: Vec<_> = (0..6).map(|_| primitive.lock(&client, &name).start_waiting()).collect();
    assert!(waiters.iter().all(|waiter| waiter.is_waiting()));
    hold.release();
    assert_eq!(acquisition_order(waiters), [0, 1, 2, 3, 4, 5]);
}

fn first_in_first_out_between_clients(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client(), ctx.client(), ctx.client()];
    let name = ctx.mutex_name();
    let hold = clients[0].mutex(&name).take();
    // Queue the holder's own client first. A local hand-off would serve that client first wherever it had queued.
    let mut waiters = vec![clients[0].mutex(&name).start_waiting()];
    let count_waiters = || {
        ctx.capabilities.inspect.then(|| clients[0].inspect(&Kind::Mutex, &name).expect("inspect").waiters).flatten()
    };
    // The first waiter stays in its client's own queue, so the backend doesn't count it.
    for (position, client) in clients.iter().enumerate().skip(1) {
        waiters.push(client.mutex(&name).start_waiting());
        let start = Instant::now();
        let may_be_missing = || match count_waiters() {
            Some(count) => count < position && start.elapsed() < STEP_TIMEOUT,
            // Without a count, leave the time that a new connection may need.
            None => start.elapsed() < Duration::from_secs(3),
        };
        while may_be_missing() {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    // Within their first second, PostgreSQL's waiters move to another queue. A release at that instant can swap two.
    std::thread::sleep(Duration::from_secs(2));
    hold.release();
    assert_eq!(acquisition_order(waiters), [0, 1, 2, 3]);
}

fn nobody_overtakes_a_waiter(ctx: &Ctx) {
    let mutex = ctx.client().mutex(&ctx.mutex_name());
    let hold = mutex.take();
    let waiter = mutex.start_waiting();
    hold.release();
    assert!(mutex.try_once().is_none(), "a newcomer overtook the waiter");
    waiter.hold_within(STEP_TIMEOUT).0.release();
}

/// A client that always has waiters of its own doesn't starve another client.
fn others_get_a_turn(ctx: &Ctx) {
    if ctx.capabilities.waiting == pilotman_core::Waiting::Poll {
        return ctx.skip("a polling waiter may miss every moment in which a busy lock is free");
    }
    let busy = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let stop = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        // The busy client always has a waiter, so it could keep the lock for itself.
        for _ in 0..4 {
            scope.spawn(|| {
                while !stop.load(Ordering::SeqCst) {
                    let hold = busy.mutex(&name).take();
                    rounds.fetch_add(1, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(1));
                    hold.release();
                }
            });
        }
        std::thread::sleep(settle_time());
        // Acquire an unrelated lock first, so that connecting isn't part of the measured waits.
        drop(other.mutex(&ctx.mutex_name()).get(Wait::For(STEP_TIMEOUT * 2)));
        let mut hand_offs_waited = Vec::new();
        for _ in 0..5 {
            let before = rounds.load(Ordering::SeqCst);
            let start = Instant::now();
            let got = other.mutex(&name).get(Wait::For(STEP_TIMEOUT * 2));
            let waited = rounds.load(Ordering::SeqCst) - before;
            if !matches!(got, Ok(Some(_))) {
                stop.store(true, Ordering::SeqCst);
                panic!(
                    "the other client was still waiting after {:?} and {waited} hand-offs: {got:?}",
                    start.elapsed()
                );
            }
            hand_offs_waited.push(waited);
            drop(got);
            std::thread::sleep(Duration::from_millis(10));
        }
        stop.store(true, Ordering::SeqCst);
        hand_offs_waited.sort_unstable();
        println!("the other client waited {hand_offs_waited:?} hand-offs");
        // After 16 local hand-offs, the busy client releases the lock at the backend, where any client can get it. If
        // the backend has no queue, the other client might miss some of these releases, so the bound is higher.
        // Check the median, because a busy machine causes outliers.
        let median = hand_offs_waited[2];
        let bound = if ctx.capabilities.fifo { 40 } else { 600 };
        assert!(
            median <= bound,
            "another client waited for {hand_offs_waited:?} hand-offs; the median must be at most {bound}"
        );
    });
}

fn many_waiters_on_one_name(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let name = ctx.mutex_name();
    let count = ctx.under_test.waiters;
    let hold = clients[0].mutex(&name).take();
    let waiters: Vec<_> = (0..count)
        .map(|i| {
            let waiter = clients[i % 2].mutex(&name).start(Wait::Forever);
            // Spread the arrivals a little, as in a busy program.
            if i % 100 == 99 {
                std::thread::yield_now();
            }
            waiter
        })
        .collect();
    std::thread::sleep(settle_time());
    hold.release();
    let mut pending: HashMap<usize, _> = waiters.into_iter().enumerate().collect();
    let deadline = Instant::now() + Duration::from_secs(60);
    while !pending.is_empty() {
        assert!(Instant::now() < deadline, "{} of {count} waiters were never served", pending.len());
        pending.retain(|_, waiter| match waiter.within(Duration::ZERO) {
            Some(outcome) => {
                drop(outcome.result.expect("acquire failed").expect("a wait with no timeout gave up"));
                false
            }
            None => true,
        });
        // Spinning would take a processor from the server.
        std::thread::sleep(Duration::from_micros(200));
    }
}

fn many_names_at_once(ctx: &Ctx) {
    let count = ctx.under_test.names;
    let client = ctx.long_lease_client();
    let base = ctx.name();
    if let Some(reason) = raise_file_limit(count) {
        return ctx.skip(reason);
    }
    let names: Vec<_> = (0..count).map(|i| format!("{base}-{i}")).collect();
    let start = Instant::now();
    let mut holds: Vec<Hold> = Vec::with_capacity(count);
    for batch in names.chunks(100) {
        let waiters: Vec<_> = match ctx.form {
            crate::api::Form::Async => {
                // Don't wait for each task to start: on a busy machine, that would take milliseconds per name.
                batch.iter().map(|name| client.mutex(name).spawn(Wait::For(STEP_TIMEOUT * 3), || ())).collect()
            }
            crate::api::Form::Blocking => Vec::new(),
        };
        if waiters.is_empty() {
            holds.extend(batch.iter().map(|name| client.mutex(name).take()))
        } else {
            holds.extend(waiters.into_iter().map(|waiter| waiter.hold_within(STEP_TIMEOUT * 4).0))
        }
    }
    println!("{count} names taken in {:?}", start.elapsed());
    let other = ctx.client();
    for name in names.iter().step_by((count / 50).max(1)) {
        other.mutex(name).assert_contended();
        ctx.track(Kind::Mutex, name);
    }
    assert!(holds.iter().all(|hold| hold.guard().ensure_held().is_ok()));
    // Release half of them explicitly. Drop the others, which releases them in the background.
    for (i, hold) in holds.into_iter().enumerate() {
        match i % 2 {
            0 => hold.release(),
            _ => drop(hold),
        }
    }
}

/// Raises the open-file limit, in case each lock needs a file. Returns `None` on success, or else why it failed.
fn raise_file_limit(locks: usize) -> Option<String> {
    #[cfg(unix)]
    {
        use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
        let needed = locks as u64 + 1000;
        let limit = getrlimit(Resource::Nofile);
        if limit.current.is_none_or(|current| current >= needed) {
            return None;
        }
        if let Some(maximum) = limit.maximum.filter(|maximum| *maximum < needed) {
            return Some(format!("the case needs {needed} open files, but the limit is {maximum}"));
        }
        let raised = setrlimit(Resource::Nofile, Rlimit { current: Some(needed), maximum: limit.maximum });
        raised.err().map(|error| format!("can't raise the open-file limit to {needed}: {error}"))
    }
    #[cfg(not(unix))]
    {
        let _ = locks;
        None
    }
}

/// Waiters with different options are in separate lock queues, and both get the lock.
fn options_do_not_mix(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let long = Duration::from_secs(3600);
    let hold = client.mutex(&name).take();
    let limited = client.mutex(&name).hold_at_most(long).start_waiting();
    let unlimited = client.mutex(&name).start_waiting();
    assert!(limited.is_waiting() && unlimited.is_waiting());
    hold.release();
    // Either can be first. Each gets a hold with its own options, one after the other.
    let deadline = Instant::now() + STEP_TIMEOUT;
    let mut pending = vec![limited, unlimited];
    while !pending.is_empty() {
        assert!(Instant::now() < deadline, "{} of two waiters with different options starved", pending.len());
        pending.retain(|waiter| match waiter.within(Duration::from_millis(5)) {
            Some(outcome) => {
                outcome.result.expect("acquire failed").expect("a wait with no timeout gave up").release();
                false
            }
            None => true,
        });
    }
}
