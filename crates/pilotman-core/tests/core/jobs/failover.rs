//! Tests which calls outlast a cluster's failover, on simulated time.

use std::time::Duration;

use pilotman_core::clock::Time;
use pilotman_core::unstable::Acquisition;
use pilotman_core::{ErrorKind, JobOutcome, Locks, Result};
use tokio::time::{Instant, sleep};

use super::flaky::{FAILOVER, Fault, Members, cluster};

const SECOND: Duration = Duration::from_secs(1);
const ELECTION: Duration = Duration::from_secs(17);

/// A call that should wait for a leader.
#[derive(Debug, Clone, Copy)]
enum Call {
    Acquire,
    CommandThatWaits,
    Job,
}

const CALLS: [Call; 3] = [Call::Acquire, Call::CommandThatWaits, Call::Job];

impl Call {
    /// Returns whether the call got the lock.
    #[allow(clippy::future_not_send, reason = "the command's futures are not Send")]
    async fn run(self, locks: &Locks) -> Result<bool> {
        let mutex = locks.mutex("a");
        match self {
            Self::Acquire => Ok(mutex.acquire().await?.ensure_held().is_ok()),
            Self::CommandThatWaits => {
                let mut acquisition = Acquisition::new(locks, Time::NEVER, true, false);
                let guard = acquisition.run(async |limit| mutex.try_acquire_for(limit).await, None, async {}, |_| ());
                Ok(guard.await?.is_some())
            }
            Self::Job => Ok(matches!(mutex.job().tick("today").run(async |_| ()).await?, JobOutcome::Ran(()))),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn call_that_begins_during_an_election_outlasts_it() {
    for call in CALLS {
        for fault in [Fault::Rejected, Fault::RequestLost] {
            let [locks, _] = cluster(Members::Answer, move |_, time| (time < ELECTION).then_some(fault));
            let result = call.run(&locks).await;
            assert!(matches!(result, Ok(true)), "{call:?}, {fault:?}: {result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_outlasts_one_election_after_another() {
    let is_electing = |time: Duration| (10..27).contains(&(time.as_secs() % 30));
    let [locks, healthy] = cluster(Members::Answer, move |_, time| is_electing(time).then_some(Fault::Rejected));
    let guard = healthy.mutex("a").acquire().await.unwrap();
    let hold = async {
        sleep(95 * SECOND).await;
        drop(guard);
    };
    let (result, ()) = tokio::join!(Call::Acquire.run(&locks), hold);
    assert!(result.unwrap());
}

#[tokio::test(start_paused = true)]
async fn call_fails_at_once_without_members_and_after_the_failover_time_without_a_leader() {
    for call in CALLS {
        for (members, expected) in [(Members::Refuse, Duration::ZERO), (Members::Answer, FAILOVER)] {
            let [locks, _] = cluster(members, |_, _| Some(Fault::Rejected));
            let began = Instant::now();
            assert_eq!(call.run(&locks).await.unwrap_err().kind(), ErrorKind::Unavailable);
            let took = began.elapsed();
            assert!((expected..=expected + SECOND).contains(&took), "{call:?}, {members:?}: {took:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn failover_extends_no_timeout_of_the_caller() {
    for limit in [Duration::ZERO, 7 * SECOND] {
        let [locks, _] = cluster(Members::Answer, |_, _| Some(Fault::Rejected));
        let began = Instant::now();
        let error = locks.mutex("a").try_acquire_for(limit).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert_eq!(began.elapsed().as_secs(), limit.as_secs());
    }
}
