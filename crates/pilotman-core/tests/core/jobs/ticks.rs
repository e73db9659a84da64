//! Tests ticks, and what a job's record remembers, on simulated time.

use std::time::Duration;

use pilotman_core::testing::TestLocks;
use pilotman_core::{ErrorKind, Job, JobOutcome, JobStart, JobState, Locks, blocking};
use tokio::time::{Instant, sleep};

use super::flaky::machines;
use crate::budget::PausedClock;

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_secs(86_400);

pub(crate) fn locks() -> Locks {
    let builder = Locks::builder(pilotman_core::memory::MemoryBackend::new());
    builder.clock(std::sync::Arc::new(PausedClock(Instant::now()))).runtime(tokio::runtime::Handle::current()).build()
}

async fn runs(job: &Job, time: Duration) -> bool {
    !job.run(async |_| sleep(time).await).await.unwrap().is_skipped()
}

#[test]
fn run_without_a_tick_keeps_the_last_sixteen_ticks_for_a_hundred_days() {
    let test = TestLocks::new();
    let job = blocking::Locks::from(test.locks()).mutex("a").job();
    let runs = |tick: u32| !job.clone().tick(tick.to_string()).run(|_, _| ()).unwrap().is_skipped();
    assert!((0..=16).all(runs));
    test.advance(DAY);
    assert!(!job.clone().at_least(SECOND).run(|_, _| ()).unwrap().is_skipped());
    test.advance(100 * DAY - SECOND);
    assert!(!(1..=16).any(runs) && runs(0));
    for tick in ["", "a b", "a\0", &"x".repeat(65)] {
        assert_eq!(job.clone().tick(tick).run(|_, _| ()).unwrap_err().kind(), ErrorKind::Misconfigured);
    }
}

#[tokio::test(start_paused = true)]
async fn waiter_counts_the_interval_from_its_arrival() {
    let job = locks().mutex("a").job().at_least(2 * SECOND).retry_failed();
    let arrive = async |after| {
        sleep(after).await;
        runs(&job, 3 * SECOND).await
    };
    assert_eq!(tokio::join!(arrive(SECOND), arrive(2 * SECOND), arrive(SECOND * 7 / 2)), (true, false, true));
}

#[tokio::test(start_paused = true)]
async fn skip_if_held_waits_for_a_recorded_start_for_a_lease_and_five_seconds() {
    let mutex = locks().mutex("a").lease(30 * SECOND);
    let (job, began) = (mutex.job().tick("t").skip_if_held().retry_failed(), Instant::now());
    let guard = mutex.fenced().unwrap().acquire().await.unwrap();
    assert_eq!(job.run(async |_| ()).await.unwrap_err().kind(), ErrorKind::TimedOut);
    assert_eq!(began.elapsed().as_secs(), 35);

    let (outcome, _) = tokio::join!(job.run(async |_| ()), async {
        sleep(SECOND).await;
        job.start(&guard).await.unwrap()
    });
    assert!(matches!(outcome, Ok(JobOutcome::SkippedHeld(_))) && began.elapsed() < 38 * SECOND, "{outcome:?}");

    // Behind another holder, that run has crashed.
    drop(guard);
    let (_, has_run) = tokio::join!(mutex.run(async |_| sleep(SECOND).await), runs(&job, SECOND));
    assert!(has_run);
}

#[tokio::test(start_paused = true)]
async fn skip_if_held_without_a_lease_outwaits_the_retries_of_a_winner_but_not_a_run() {
    let [on_server, _] = machines(|_, _| None);
    for (locks, behind_winner) in [(on_server, 35), (locks(), 5)] {
        let mutex = locks.mutex("a");
        let seconds_to_miss = async || {
            let began = Instant::now();
            let error = mutex.job().tick("t").skip_if_held().run(async |_| ()).await.unwrap_err();
            assert_eq!(error.kind(), ErrorKind::TimedOut);
            began.elapsed().as_secs()
        };
        let guard = mutex.fenced().unwrap().acquire().await.unwrap();
        assert_eq!(seconds_to_miss().await, behind_winner);
        mutex.job().tick("earlier").start(&guard).await.unwrap();
        assert_eq!(seconds_to_miss().await, 5);
    }
}

#[tokio::test(start_paused = true)]
async fn last_success_keeps_its_time_through_later_starts() {
    let locks = locks();
    let mutex = locks.mutex("a");
    assert!(runs(&mutex.job().tick("a"), DAY).await);
    for (tick, is_withdrawn) in [("b", false), ("c", true), ("c", true)] {
        sleep(DAY).await;
        let guard = mutex.fenced().unwrap().acquire().await.unwrap();
        let JobStart::Started(run) = mutex.job().tick(tick).start(&guard).await.unwrap() else { panic!("{tick}") };
        if is_withdrawn {
            run.withdraw().await.unwrap();
        }
    }
    let [status] = &locks.jobs().await.unwrap()[..] else { panic!("there is one job") };
    let last = status.last_run.as_ref().unwrap();
    assert_eq!((last.state, last.ago, status.last_success), (JobState::Crashed, 2 * DAY, Some(3 * DAY)));
    assert_eq!(mutex.job().last_run().await.unwrap(), None);
}
