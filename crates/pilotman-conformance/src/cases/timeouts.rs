//! Timeouts when the server fails: it hangs, rejects requests, or responds late or never.

use std::time::{Duration, Instant};

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, ErrorKind, Release, Waiting};

use super::test_case;
use crate::api::{MAX_DELAY, Wait};
use crate::case::Case;
use crate::context::{Ctx, FAULTY_TIMEOUT, STEP_TIMEOUT, eventually};
use crate::faults::{Faults, Operation};

pub(super) const CASES: &[Case] = &[
    test_case("timeouts", "zero_is_one_attempt", &["mutex"], zero_is_one_attempt),
    test_case("timeouts", "a_hung_server_does_not_hang_an_acquire", &["mutex"], a_hung_server_does_not_hang_an_acquire),
    test_case(
        "timeouts",
        "a_hung_server_does_not_hang_one_attempt",
        &["mutex"],
        a_hung_server_does_not_hang_one_attempt,
    ),
    test_case("timeouts", "a_hung_server_does_not_hang_a_release", &["mutex"], a_hung_server_does_not_hang_a_release),
    test_case("timeouts", "a_hung_server_does_not_hang_a_close", &["mutex"], a_hung_server_does_not_hang_a_close),
    test_case("timeouts", "outage_is_no_contention", &["mutex"], outage_is_no_contention),
    test_case("timeouts", "contention_is_no_outage", &["mutex"], contention_is_no_outage),
    test_case("timeouts", "a_refusal_is_an_error", &["mutex"], a_refusal_is_an_error),
    test_case("timeouts", "a_lost_answer_leaves_nothing", &["mutex"], a_lost_answer_leaves_nothing),
    test_case("timeouts", "a_failed_release_is_repeated", &["mutex"], a_failed_release_is_repeated),
];

/// Returns how many acquire attempts have reached the backend.
fn attempts(faults: &Faults) -> usize {
    faults.calls(Operation::TryAcquire) + faults.calls(Operation::Enqueue)
}

/// An acquire with a timeout of zero makes exactly one attempt.
fn zero_is_one_attempt(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let other = ctx.client();
    let name = ctx.mutex_name();
    for held in [true, false] {
        let hold = held.then(|| other.mutex(&name).take());
        for wait in [Wait::Try, Wait::For(Duration::ZERO), Wait::Timeout(Duration::ZERO)] {
            faults.clear_log();
            match client.mutex(&name).get(wait) {
                Ok(None) => assert!(held && !matches!(wait, Wait::Timeout(_))),
                Ok(Some(got)) => {
                    assert!(!held, "two holders");
                    got.release();
                }
                Err(error) => {
                    assert!(held && matches!(wait, Wait::Timeout(_)), "{error}");
                    assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
                }
            }
            assert_eq!(attempts(&faults), 1, "{wait:?} should make one attempt: {:?}", faults.log());
            assert_eq!(faults.calls(Operation::Watch), 0, "{wait:?} should not wait");
        }
        // Release explicitly: a drop releases in the background, so the next round might find the lock still held.
        if let Some(hold) = hold {
            hold.release();
        }
    }
}

fn a_hung_server_does_not_hang_an_acquire(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    for operation in [Operation::TryAcquire, Operation::Enqueue, Operation::Watch] {
        faults.hang(operation);
    }
    for millis in [20, 200] {
        let limit = Duration::from_millis(millis);
        let start = Instant::now();
        let got = client.mutex(&name).get(Wait::For(limit));
        let took = start.elapsed();
        let error = got.expect_err("an outage must not look like contention");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        println!("a timeout of {limit:?} on a hung server took {took:?}");
        assert!(took < limit + MAX_DELAY, "a timeout of {limit:?} on a hung server took {took:?}");
    }
    faults.heal();
    client.mutex(&name).take().release();
}

/// A wait that times out during an outage reports the outage, not contention.
fn outage_is_no_contention(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    // Acquire once, so that the outage hits a client that has already reached the server.
    client.mutex(&name).take().release();
    let limit = Duration::from_millis(100);
    let outage = || Error::unavailable("stopped by the test");
    let outages: [(&str, &dyn Fn(Operation)); 3] = [
        ("hangs", &|operation| faults.hang(operation)),
        ("refuses", &|operation| faults.fail(operation, outage())),
        ("responds late", &|operation| faults.delay(operation, limit + MAX_DELAY)),
    ];
    for (fault, inject) in outages {
        [Operation::TryAcquire, Operation::Enqueue, Operation::Watch].into_iter().for_each(inject);
        for wait in [Wait::For(limit), Wait::Timeout(limit)] {
            // Use new names each time. Otherwise a late response to an earlier call could grant the lock to this one.
            let names = [ctx.mutex_name(), ctx.mutex_name(), ctx.mutex_name()];
            for lock in [client.mutex(&names[0]), client.all(&[&names[1], &names[2]])] {
                let start = Instant::now();
                let error = lock.get(wait).expect_err("an outage must not look like contention");
                let took = start.elapsed();
                assert_eq!(error.kind(), ErrorKind::Unavailable, "the server {fault}: {error}");
                assert!(took < limit + MAX_DELAY, "the server {fault}: a timeout of {limit:?} took {took:?}");
            }
        }
        faults.heal();
    }
    client.mutex(&name).take().release();
}

/// A wait for a held lock reports contention, not an outage.
fn contention_is_no_outage(ctx: &Ctx) {
    let client = ctx.client();
    let other = ctx.client();
    let name = ctx.mutex_name();
    let hold = other.mutex(&name).take();
    let limit = Duration::from_millis(200);
    client.mutex(&name).assert_times_out(limit);
    std::thread::scope(|scope| {
        // Later callers queue behind a caller whose request is in flight.
        for pause in [0, 20, 100] {
            let client = &client;
            let name = &name;
            scope.spawn(move || {
                std::thread::sleep(Duration::from_millis(pause));
                client.mutex(name).assert_times_out(limit);
            });
        }
    });
    hold.release();
}

/// A non-waiting acquire fails in time if the server hangs.
fn a_hung_server_does_not_hang_one_attempt(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    faults.hang(Operation::TryAcquire);
    let start = Instant::now();
    let error = client.mutex(&name).get(Wait::Try).expect_err("the call should fail without a response");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(error.is_retryable(), "{error:?}");
    assert!(start.elapsed() < FAULTY_TIMEOUT + MAX_DELAY, "one attempt took {:?}", start.elapsed());
    faults.heal();
    client.mutex(&name).take().release();
}

fn a_hung_server_does_not_hang_a_release(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    faults.hang(Operation::Release);
    let start = Instant::now();
    let error = hold.try_release().expect_err("the call should fail without a response");
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
    assert!(start.elapsed() < FAULTY_TIMEOUT + MAX_DELAY, "the release took {:?}", start.elapsed());
    faults.heal();
    // The release continues in the background.
    ctx.client().mutex(&name).take().release();
}

fn a_hung_server_does_not_hang_a_close(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    let hold = client.mutex(&name).take();
    faults.hang_all();
    drop(hold);
    let start = Instant::now();
    client.close();
    let took = start.elapsed();
    assert!(took < FAULTY_TIMEOUT * 2 + MAX_DELAY, "closing took {took:?}, but the limit is two operation timeouts");
    faults.heal();
}

/// If the server rejects the request, every kind of acquire fails at once instead of waiting.
fn a_refusal_is_an_error(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    let refusal = || Error::rejected("rejected by the test");
    for operation in [Operation::TryAcquire, Operation::Enqueue] {
        faults.fail(operation, refusal());
    }
    for wait in [Wait::Try, Wait::For(STEP_TIMEOUT), Wait::Timeout(STEP_TIMEOUT), Wait::Forever] {
        let start = Instant::now();
        let error = client.mutex(&name).get(wait).expect_err("a rejected acquire should fail");
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert_eq!(error.lock(), Some(name.as_str()), "the error should name the lock");
        assert!(error.backend().is_some(), "the error should name the backend");
        assert!(start.elapsed() < MAX_DELAY, "the rejection was reported after {:?}, not at once", start.elapsed());
    }
    faults.heal();
    client.mutex(&name).take().release();
}

/// If the reply to a successful attempt is lost, the engine releases the lock.
fn a_lost_answer_leaves_nothing(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    faults.drop_replies(Operation::TryAcquire);
    let error = client.mutex(&name).get(Wait::Try).expect_err("the call should fail without a response");
    assert!(!error.has_no_effect(), "{error:?}: the lock may have been granted");
    // The granted lock is released, though the response was lost.
    ctx.client().mutex(&name).take().release();
    if ctx.capabilities.waiting == Waiting::Queue {
        faults.drop_replies(Operation::Enqueue);
        assert!(!matches!(client.mutex(&name).get(Wait::For(Duration::from_millis(100))), Ok(Some(_))));
        ctx.client().mutex(&name).take().release();
    }
    assert!(faults.calls(Operation::Abandon) > 0);
    faults.heal();
}

fn a_failed_release_is_repeated(ctx: &Ctx) {
    let (client, faults) = ctx.faulty();
    let name = ctx.mutex_name();
    for drops_hold in [true, false] {
        let hold = client.mutex(&name).take();
        faults.clear_log();
        faults.fail_times(Operation::Release, 2, Error::unavailable("rejected by the test"));
        if drops_hold {
            drop(hold);
        } else {
            match hold.try_release() {
                Ok(Release::Released) => {}
                Ok(lost) => panic!("{lost:?}"),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}"),
            }
        }
        eventually(STEP_TIMEOUT, "the third release succeeds", || match faults.calls(Operation::Release) {
            3 => Ok(()),
            calls => Err(format!("{calls}")),
        });
        ctx.client().mutex(&name).take().release();
    }
}
