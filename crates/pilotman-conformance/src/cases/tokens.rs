//! Tests that each holder's fencing token is greater than all earlier ones.

use std::sync::Mutex;

use super::{exclusive, test_case};
use crate::api::{Kind, Wait};
use crate::case::{Case, Exclusive};
use crate::child_process::{ChildProcess, Task};
use crate::context::Ctx;

pub(super) const CASES: &[Case] = &[
    exclusive("tokens", "increase_over_clean_releases", &["fencing"], increase_over_clean_releases),
    test_case(
        "tokens",
        "increase_over_a_thousand_hand_offs",
        &["mutex", "fencing"],
        increase_over_a_thousand_hand_offs,
    ),
    test_case("tokens", "increase_over_processes", &["mutex", "fencing", "cross_process"], increase_over_processes),
    test_case("tokens", "increase_over_a_loss", &["mutex", "fencing", "loss", "lose"], increase_over_a_loss),
    test_case("tokens", "increase_over_a_break", &["mutex", "fencing", "force_release"], increase_over_a_break),
    test_case("tokens", "of_a_semaphore_are_unique", &["semaphore", "fencing"], of_a_semaphore_are_unique),
    test_case("tokens", "stay_with_a_hold", &["mutex", "fencing"], stay_with_a_hold),
];

#[track_caller]
fn assert_increasing(tokens: &[u64]) {
    assert!(tokens.windows(2).all(|pair| pair[0] < pair[1]), "tokens must increase strictly: {tokens:?}");
}

fn increase_over_clean_releases(ctx: &Ctx, primitive: Exclusive) {
    if matches!(primitive, Exclusive::Upgradeable | Exclusive::MultiMutex) {
        // These primitives have no `fenced` method, so they only get tokens if the backend always issues them
        // (`Fencing::Always`).
        if ctx.capabilities.fencing != pilotman_core::Fencing::Always {
            return ctx.skip("this primitive has no `fenced` method to request a token");
        }
    }
    let clients = [ctx.client(), ctx.client()];
    let name = primitive.name(ctx);
    let mut tokens = Vec::new();
    for round in 0..30 {
        let mut lock = primitive.lock(&clients[round % 2], &name);
        if !matches!(primitive, Exclusive::Upgradeable | Exclusive::MultiMutex) {
            lock = lock.fenced();
        }
        let hold = lock.take();
        tokens.push(hold.fenced_token());
        match round % 3 {
            0 => hold.release(),
            _ => drop(hold),
        }
    }
    assert_increasing(&tokens);
}

fn increase_over_a_thousand_hand_offs(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let name = ctx.mutex_name();
    let tokens = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for worker in 0..8 {
            let client = &clients[worker % 2];
            let name = &name;
            let tokens = &tokens;
            scope.spawn(move || {
                for round in 0..125 {
                    // A polling client may lose every race until the other one is done.
                    let hold = client.mutex(name).fenced().get(Wait::Forever).expect("acquiring failed");
                    let hold = hold.expect("a wait with no timeout gave up");
                    tokens.lock().unwrap().push(hold.fenced_token());
                    match round % 2 {
                        0 => hold.release(),
                        _ => drop(hold),
                    }
                }
            });
        }
    });
    let tokens = tokens.into_inner().unwrap();
    assert_eq!(tokens.len(), 1000);
    assert_increasing(&tokens);
}

fn increase_over_processes(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let mut tokens = Vec::new();
    let next_local_token = || {
        let hold = client.mutex(&name).fenced().take();
        let token = hold.fenced_token();
        hold.release();
        token
    };
    for _ in 0..2 {
        tokens.push(next_local_token());
        let child = ChildProcess::start(ctx, &Kind::Mutex, &name, &Task::Hold);
        tokens.push(child.wait_until_acquired().expect("the child should report a token"));
        child.release();
    }
    tokens.push(next_local_token());
    assert_increasing(&tokens);
}

fn increase_over_a_loss(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let lock = client.mutex(&name).fenced();
    let hold = lock.take();
    let first = hold.fenced_token();
    assert!(ctx.lose(&lock, &hold));
    let second = other.mutex(&name).fenced().take();
    let second_token = second.fenced_token();
    drop(hold);
    second.release();
    assert_increasing(&[first, second_token, lock.take().fenced_token()]);
}

/// Tokens increase across a force release.
fn increase_over_a_break(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let mut tokens = Vec::new();
    for _ in 0..5 {
        let hold = client.mutex(&name).fenced().take();
        tokens.push(hold.fenced_token());
        assert_eq!(other.force_release(&Kind::Mutex, &name).unwrap().len(), 1);
        let next = other.mutex(&name).fenced().take();
        tokens.push(next.fenced_token());
        drop(hold);
        next.release();
    }
    assert_increasing(&tokens);
}

/// Each permit of a semaphore gets a new, greater token.
fn of_a_semaphore_are_unique(ctx: &Ctx) {
    let clients = [ctx.client(), ctx.client()];
    let name = ctx.name_for(Kind::Permit(3));
    let mut last_token = 0;
    for round in 0..10 {
        let holds: Vec<_> = (0..3).map(|i| clients[(round + i) % 2].semaphore(&name, 3).fenced().take()).collect();
        let tokens: Vec<_> = holds.iter().map(|hold| hold.fenced_token()).collect();
        assert_increasing(&tokens);
        assert!(tokens[0] > last_token, "{tokens:?} should be greater than {last_token}");
        last_token = tokens[2];
    }
}

/// A hold's token is the same through its guard and its `Held` handle, even after the release.
fn stay_with_a_hold(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    for wait in
        [Wait::Try, Wait::For(crate::context::STEP_TIMEOUT), Wait::Timeout(crate::context::STEP_TIMEOUT), Wait::Forever]
    {
        let hold = client.mutex(&name).fenced().get(wait).unwrap().expect("the lock should be free");
        let token = hold.fenced_token();
        let held = hold.guard().held();
        assert_eq!(held.token(), Some(token));
        hold.release();
        assert_eq!(held.token(), Some(token), "a handle should keep its token after the release");
    }
    assert!(client.mutex(&name).fenced().name() == name);
}
