//! Tests that a job with `at_least` and `skip_if_held` skips under its lock, except near the end of its interval.

use std::time::Duration;

use pilotman_core::{ErrorKind, Job, Locks, Primitive};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::first_read::outcome;
use super::flaky::{Fault, machines};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// The numbers of the requests that follow the first read.
const ATTEMPT: usize = 1;
const SECOND_READ: usize = 2;

/// An interval, a lease, and for how long before the interval's end a skip takes no lock.
fn windows() -> [[Duration; 3]; 3] {
    [[20 * HOUR, MINUTE, 2 * HOUR], [20 * MINUTE, MINUTE, 5 * MINUTE], [5 * HOUR, HOUR, 2 * HOUR]]
}

fn job(locks: &Locks, interval: Duration, lease: Duration) -> Job {
    locks.mutex("a").lease(lease).job().skip_if_held().at_least(interval)
}

fn nightly(locks: &Locks) -> Job {
    job(locks, 20 * HOUR, MINUTE)
}

#[tokio::test(start_paused = true)]
async fn skip_needs_the_right_to_lock_until_the_window_begins() {
    for [interval, lease, window] in windows() {
        let [fallback, other] = machines(|number, _| (number % 2 == ATTEMPT).then_some(Fault::ReadOnly));
        assert_eq!(outcome(job(&other, interval, lease)).await, "ran");
        sleep(interval - window - SECOND).await;
        let error = job(&fallback, interval, lease).run(async |_| ()).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Misconfigured);
        sleep(2 * SECOND).await;
        assert_eq!(outcome(job(&fallback, interval, lease)).await, "recent");
    }
}

#[tokio::test(start_paused = true)]
async fn skipper_that_dies_with_the_lock_costs_no_run() {
    for [interval, lease, window] in windows() {
        let end = Instant::now() + interval;
        let [dying, other] = machines(|number, _| (number >= SECOND_READ).then_some(Fault::Down));
        assert_eq!(outcome(job(&other, interval, lease)).await, "ran");
        sleep_until(end - window - SECOND).await;

        // It is never polled again, and its renewals fail.
        let mut skipper = Box::pin(outcome(job(&dying, interval, lease)));
        timeout(SECOND / 2, &mut skipper).await.unwrap_err();
        assert_eq!(other.inspect("a", Primitive::Mutex).await.unwrap().holders.len(), 1);
        assert_eq!(outcome(job(&other, interval, lease)).await, "recent");

        sleep_until(end).await;
        assert_eq!(outcome(job(&other, interval, lease)).await, "ran");
    }
}

#[tokio::test(start_paused = true)]
async fn skippers_in_one_process_do_not_mistake_each_other_for_holders() {
    let [slow, other] = machines(|number, _| (number == SECOND_READ).then_some(Fault::Delayed(SECOND)));
    assert_eq!(outcome(nightly(&other)).await, "ran");
    let later = async {
        sleep(SECOND / 2).await;
        outcome(nightly(&slow)).await
    };
    assert_eq!(tokio::join!(outcome(nightly(&slow)), later), ("recent", "recent"));
}
