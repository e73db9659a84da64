//! Tests locks with no async runtime, with several, and with one that is blocked or shutting down.

use std::time::Duration;

use pilotman_core::HoldState;
use tokio::runtime::Builder;

use super::{exclusive, only, test_case};
use crate::api::settle_time;
use crate::case::{Case, Exclusive, Forms};
use crate::context::{Ctx, STEP_TIMEOUT, eventually};

pub(super) const CASES: &[Case] = &[
    exclusive("runtime", "drop_in_a_plain_thread", &[], drop_in_a_plain_thread),
    only(
        Forms::Async,
        test_case("runtime", "drop_while_the_runtime_shuts_down", &["mutex"], drop_while_the_runtime_shuts_down),
    ),
    only(Forms::Async, test_case("runtime", "two_runtimes_share_locks", &["mutex"], two_runtimes_share_locks)),
    only(
        Forms::Async,
        test_case("runtime", "a_runtime_without_timers_or_io", &["mutex"], a_runtime_without_timers_or_io),
    ),
    only(
        Forms::Async,
        test_case("runtime", "a_blocked_runtime_is_no_obstacle", &["mutex"], a_blocked_runtime_is_no_obstacle),
    ),
    only(
        Forms::Async,
        test_case("runtime", "blocking_calls_inside_a_runtime", &["mutex"], blocking_calls_inside_a_runtime),
    ),
    test_case("runtime", "locks_outlive_their_handles", &["mutex"], locks_outlive_their_handles),
    test_case("runtime", "drop_while_panicking", &["mutex"], drop_while_panicking),
];

fn drop_in_a_plain_thread(ctx: &Ctx, primitive: Exclusive) {
    let client = ctx.client();
    let other = ctx.client();
    let name = primitive.name(ctx);
    for _ in 0..5 {
        let hold = primitive.lock(&client, &name).take();
        std::thread::spawn(move || drop(hold)).join().expect("dropping a guard panicked");
        primitive.lock(&other, &name).take().release();
    }
}

fn drop_while_the_runtime_shuts_down(ctx: &Ctx) {
    let other = ctx.client();
    for in_background in [true, false] {
        let client = ctx.client();
        let held_name = ctx.mutex_name();
        let awaited_name = ctx.mutex_name();
        let blocker = other.mutex(&awaited_name).take();
        let runtime =
            Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("can't build a runtime");
        let mutex = client.locks.mutex(&held_name);
        let (sender, taken) = std::sync::mpsc::channel();
        runtime.spawn(async move {
            let _guard = mutex.acquire().await.unwrap();
            sender.send(()).expect("the case should still be listening");
            std::future::pending::<()>().await;
        });
        let waiting = client.locks.mutex(&awaited_name);
        runtime.spawn(async move { drop(waiting.acquire().await) });
        taken.recv_timeout(STEP_TIMEOUT).expect("the task should get the lock");
        std::thread::sleep(settle_time());
        if in_background {
            runtime.shutdown_background();
        } else {
            drop(runtime);
        }
        // Dropping the tasks must release the hold and cancel the wait.
        other.mutex(&held_name).take().release();
        blocker.release();
        other.mutex(&awaited_name).take().release();
    }
}

fn two_runtimes_share_locks(ctx: &Ctx) {
    let client = ctx.client();
    let name = ctx.mutex_name();
    let runtimes = [(); 2]
        .map(|()| Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("can't build a runtime"));
    let tasks: Vec<_> = (0..40)
        .map(|i| {
            let mutex = client.locks.mutex(&name);
            runtimes[i % 2].spawn(async move {
                let guard = mutex.acquire().await.unwrap();
                tokio::task::yield_now().await;
                guard.release().await.unwrap()
            })
        })
        .collect();
    for task in tasks {
        let result = ctx.handle().block_on(async { tokio::time::timeout(STEP_TIMEOUT * 2, task).await });
        assert_eq!(
            result.expect("every task should get the lock").expect("the task panicked"),
            pilotman_core::Release::Released
        );
    }
    // A guard can outlive the runtime that acquired it, and be released on another.
    let [one, other] = runtimes;
    let guard = one.block_on(client.locks.mutex(&name).acquire()).unwrap();
    one.shutdown_background();
    assert_eq!(guard.state(), HoldState::Held);
    other.block_on(guard.release()).unwrap();
    client.mutex(&name).take().release();
}

fn a_runtime_without_timers_or_io(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let runtime = Builder::new_current_thread().build().expect("can't build a runtime");
    let hold = other.mutex(&name).take();
    let mutex = client.locks.mutex(&name);
    // A server on a busy machine may not answer within so short a wait.
    eventually(STEP_TIMEOUT, "a wait times out", || {
        match runtime.block_on(mutex.try_acquire_for(Duration::from_millis(500))) {
            Ok(None) => Ok(()),
            Err(error) if error.is_retryable() => Err(error.to_string()),
            answer => panic!("the wait returned {answer:?}, though another client has the lock"),
        }
    });
    let releaser = std::thread::spawn(move || {
        std::thread::sleep(settle_time());
        hold.release();
    });
    runtime.block_on(async { mutex.acquire_timeout(STEP_TIMEOUT).await.unwrap().release().await }).unwrap();
    releaser.join().expect("the releasing thread panicked");
    // Acquiring and releasing also work without any runtime.
    pollster::block_on(async { mutex.acquire_timeout(STEP_TIMEOUT).await.unwrap().release().await }).unwrap();
}

/// Dropping a guard releases the lock even while the caller's runtime is blocked.
fn a_blocked_runtime_is_no_obstacle(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let runtime = Builder::new_current_thread().enable_all().build().expect("can't build a runtime");
    runtime.block_on(async {
        let guard = client.locks.mutex(&name).acquire().await.unwrap();
        let waiter = other.mutex(&name).start(crate::api::Wait::Forever);
        drop(guard);
        // The background release must finish although this call blocks the runtime's only thread.
        let (hold, _) = waiter.hold_within(STEP_TIMEOUT);
        hold.into_async_guard().release().await.unwrap();
    });
}

fn blocking_calls_inside_a_runtime(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = other.mutex(&name).take();
    let locks = pilotman_core::blocking::Locks::from(client.locks.clone());
    let task = ctx.handle().spawn({
        let name = name.clone();
        async move {
            // This blocks the runtime, but must neither panic nor deadlock.
            locks.mutex(&name).acquire_timeout(STEP_TIMEOUT).unwrap().release().unwrap()
        }
    });
    std::thread::sleep(settle_time());
    hold.release();
    let result = ctx.handle().block_on(async { tokio::time::timeout(STEP_TIMEOUT * 2, task).await });
    assert_eq!(
        result.expect("the task should get the lock").expect("the task panicked"),
        pilotman_core::Release::Released
    );
}

/// A hold or a wait continues after its client is dropped.
fn locks_outlive_their_handles(ctx: &Ctx) {
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = {
        let client = ctx.client();
        client.mutex(&name).take()
    };
    assert_eq!(hold.state(), HoldState::Held);
    other.mutex(&name).assert_contended();
    let waiter = {
        let client = ctx.client();
        client.mutex(&name).start_waiting()
    };
    drop(hold);
    waiter.hold_within(STEP_TIMEOUT).0.release();
    other.mutex(&name).take().release();
}

fn drop_while_panicking(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    let unwound = std::thread::spawn(move || {
        let _hold = hold;
        // Avoid `panic!`, because its message would look like a test failure.
        std::panic::resume_unwind(Box::new("on purpose"));
    });
    assert!(unwound.join().is_err());
    other.mutex(&name).take().release();
}
