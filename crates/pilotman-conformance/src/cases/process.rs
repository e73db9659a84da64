//! Tests exclusion across processes, and recovery after a holder exits or is killed.

use std::time::{Duration, Instant};

use super::{exclusive, only, test_case};
use crate::api::{Kind, Lock, Pending, Wait};
use crate::case::{Case, Exclusive, Forms};
use crate::child_process::{ChildProcess, Task};
use crate::context::{Ctx, STEP_TIMEOUT};

pub(super) const CASES: &[Case] = &[
    exclusive("process", "excludes", &["cross_process"], excludes),
    exclusive("process", "waits_for_us", &["cross_process"], waits_for_us),
    exclusive("process", "exit_without_release", &["cross_process"], exit_without_release),
    exclusive("process", "kill", &["cross_process"], kill),
    only(Forms::Async, test_case("process", "kill_in_real_time", &["mutex", "cross_process"], kill_in_real_time)),
    test_case("process", "no_update_is_lost", &["mutex", "cross_process"], no_update_is_lost),
];

/// The time that [`kill_in_real_time`] allows for the kill, and for the waiter's last request.
const SLACK: Duration = Duration::from_secs(1);

/// Returns the time within which the backend claims to free the locks of a dead process.
fn freed_within(ctx: &Ctx) -> Duration {
    let lease = ctx.capabilities.lease.map_or(Duration::ZERO, |_| ctx.lease());
    lease + ctx.capabilities.frees_dead_holder_within
}

fn excludes(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let lock = primitive.lock(&client, &name);
    let child = ChildProcess::start(ctx, lock.kind(), &name, &Task::Hold);
    child.wait_until_acquired();
    lock.assert_contended();
    let waiter = lock.start_waiting();
    assert!(waiter.is_waiting());
    child.release();
    waiter.hold_within(STEP_TIMEOUT).0.release();
}

/// A child process waits while this process holds the lock.
fn waits_for_us(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let hold = primitive.lock(&client, &name).take();
    let child = ChildProcess::start(ctx, &primitive.kind(&name), &name, &Task::Hold);
    assert!(child.is_silent_for(Duration::from_millis(300)), "the child should wait for this process");
    hold.release();
    child.wait_until_acquired();
    primitive.lock(&client, &name).assert_contended();
    child.release();
}

fn start_child_and_waiter(ctx: &Ctx, lock: &Lock) -> (ChildProcess, Pending) {
    let child = ChildProcess::start(ctx, lock.kind(), lock.name(), &Task::Hold);
    child.wait_until_acquired();
    let waiter = lock.start_waiting();
    assert!(waiter.is_waiting(), "the child should block the waiter");
    (child, waiter)
}

fn exit_without_release(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let (mut child, waiter) = start_child_and_waiter(ctx, &primitive.lock(&client, &name));
    let start = Instant::now();
    child.exit_without_releasing();
    let (hold, acquired_at) = waiter.hold_within(freed_within(ctx) + STEP_TIMEOUT);
    println!("free {:?} after the exit", acquired_at - start);
    hold.release();
    child.wait_for_exit();
}

fn kill(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let name = primitive.name(ctx);
    let (mut child, waiter) = start_child_and_waiter(ctx, &primitive.lock(&client, &name));
    let start = Instant::now();
    child.kill();
    let (hold, acquired_at) = waiter.hold_within(freed_within(ctx) + STEP_TIMEOUT);
    println!("free {:?} after the kill", acquired_at - start);
    hold.release();
}

/// The backend keeps its `frees_dead_holder_within`. Cases whose names end like this one's are best run alone.
fn kill_in_real_time(ctx: &Ctx) {
    let (mut child, waiter) = start_child_and_waiter(ctx, &ctx.client().mutex(&ctx.mutex_name()));
    child.kill();
    let start = Instant::now();
    let claimed = freed_within(ctx);
    let (hold, acquired_at) = waiter.hold_within(claimed + STEP_TIMEOUT);
    let took = acquired_at.saturating_duration_since(start);
    assert!(took < claimed + SLACK, "free {took:?} after the kill, but the backend claims {claimed:?}");
    hold.release();
}

fn no_update_is_lost(ctx: &Ctx) {
    const PROCESSES: usize = 3;
    const ROUNDS: usize = 60;
    let name = ctx.mutex_name();
    let file = std::env::temp_dir().join(format!("pilotman-{name}"));
    std::fs::write(&file, "0\n").expect("can't create the counter file");
    let children: Vec<_> = (0..PROCESSES)
        .map(|_| ChildProcess::start(ctx, &Kind::Mutex, &name, &Task::Count { rounds: ROUNDS, file: &file }))
        .collect();
    // This process increments the counter too.
    let client = ctx.client();
    for _ in 0..ROUNDS {
        let hold =
            client.mutex(&name).get(Wait::For(STEP_TIMEOUT * 3)).unwrap().expect("timed out waiting for the lock");
        let text = std::fs::read_to_string(&file).expect("can't access the counter file");
        let (count, tokens) = text.split_once('\n').expect("malformed counter file");
        let count: usize = count.parse().expect("invalid count");
        std::fs::write(&file, format!("{}\n{tokens}", count + 1)).expect("can't access the counter file");
        hold.release();
    }
    for child in children {
        child.wait_for_exit();
    }
    let text = std::fs::read_to_string(&file).expect("can't access the counter file");
    std::fs::remove_file(&file).expect("can't access the counter file");
    let mut lines = text.lines();
    let count: usize = lines.next().and_then(|line| line.parse().ok()).expect("invalid count");
    assert_eq!(count, (PROCESSES + 1) * ROUNDS, "updates were lost, so two processes held the lock at once");
    let tokens: Vec<u64> = lines.map(|line| line.parse().expect("invalid token")).collect();
    if ctx.capabilities.fencing != pilotman_core::Fencing::None {
        assert_eq!(tokens.len(), PROCESSES * ROUNDS);
        assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "tokens must increase strictly: {tokens:?}");
    }
}
