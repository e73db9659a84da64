//! Tests which requests a job or a candidate repeats, and for how long, on simulated time.

use std::future::pending;
use std::time::Duration;

use pilotman_core::{ErrorKind, Job, JobOutcome, LockOptions, Locks};
use tokio::time::{Instant, sleep};

use super::INTERVAL;
use super::flaky::{FAULTS, Fault, machines};

const SECOND: Duration = Duration::from_secs(1);

// The numbers of the requests of a healthy job.
const ATTEMPT: usize = 0;
const READ: usize = 1;
const START: usize = 2;
const END: usize = 3;

fn break_one(request: usize, fault: Fault) -> [Locks; 2] {
    machines(move |number, _| (number == request).then_some(fault))
}

/// Like [`machines`], but doesn't count the read that [`job`] makes before its attempt.
fn after_first_read(plan: impl Fn(usize, Duration) -> Option<Fault> + Send + Sync + 'static) -> [Locks; 2] {
    machines(move |number, time| plan(number.checked_sub(1)?, time))
}

fn break_one_of_job(request: usize, fault: Fault) -> [Locks; 2] {
    after_first_read(move |number, _| (number == request).then_some(fault))
}

fn job(locks: &Locks) -> Job {
    locks.mutex("a").job().skip_if_held().at_least(INTERVAL)
}

async fn assert_runs(flaky: Job, healthy: &Locks, case: &str) {
    let outcome = flaky.run(async |_| ()).await;
    assert!(matches!(outcome, Ok(JobOutcome::Ran(()))), "{case}: {outcome:?}");
    let again = job(healthy).retry_failed().run(async |_| ()).await;
    assert!(matches!(again, Ok(JobOutcome::SkippedRecent(_))), "{case}: {again:?}");
}

#[tokio::test(start_paused = true)]
async fn job_succeeds_whichever_request_fails() {
    for request in [ATTEMPT, READ, START, END] {
        for fault in FAULTS {
            let case = format!("{fault:?} in request {request}");
            let [flaky, healthy] = break_one_of_job(request, fault);
            assert_runs(job(&flaky), &healthy, &case).await;
            let [flaky, healthy] = break_one(request, fault);
            assert_runs(flaky.mutex("a").job().at_least(INTERVAL), &healthy, &case).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_without_a_record_repeats_its_attempt() {
    let [flaky, _] = break_one(ATTEMPT, Fault::ReplyLost);
    assert!(matches!(flaky.mutex("a").job().skip_if_held().run(async |_| ()).await, Ok(JobOutcome::Ran(()))));
}

#[tokio::test(start_paused = true)]
async fn request_is_repeated_once_even_if_its_timeout_exceeds_five_seconds() {
    for request in [ATTEMPT, READ, START, END] {
        let [flaky, healthy] = break_one_of_job(request, Fault::ReplyLost);
        let flaky = flaky.with_options(LockOptions::default().operation_timeout(8 * SECOND));
        assert_runs(job(&flaky), &healthy, &format!("request {request}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_without_a_lease_tries_for_thirty_seconds_from_its_first_error() {
    for request in [ATTEMPT, READ, START] {
        let outage =
            |length| after_first_read(move |number, time| (number >= request && time < length).then_some(Fault::Reset));
        let [flaky, healthy] = outage(Duration::from_millis(29_900));
        assert_runs(job(&flaky), &healthy, &format!("request {request}")).await;
        let [flaky, healthy] = outage(Duration::from_millis(31_300));
        assert_eq!(job(&flaky).run(async |_| ()).await.unwrap_err().kind(), ErrorKind::Unavailable);
        assert_runs(job(&healthy), &healthy, "the next run").await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_fails_at_once_if_the_server_is_down_from_the_start() {
    let ([flaky, _], began) = (machines(|_, _| Some(Fault::Rejected)), Instant::now());
    assert_eq!(job(&flaky).run(async |_| ()).await.unwrap_err().kind(), ErrorKind::Unavailable);
    assert_eq!(began.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn job_acquires_again_after_a_loss_and_ignores_its_own_start() {
    for (request, taken) in [(READ, Duration::ZERO), (START, Duration::ZERO), (START, SECOND)] {
        let [flaky, healthy] = break_one_of_job(request, Fault::SessionEnded(taken));
        assert_runs(job(&flaky), &healthy, &format!("request {request}")).await;
    }
}

#[tokio::test(start_paused = true)]
async fn job_runs_if_its_own_request_keeps_the_lock_for_more_than_a_lease() {
    let [flaky, healthy] = break_one_of_job(ATTEMPT, Fault::SessionEnded(10 * SECOND));
    let job = flaky.mutex("a").lease(3 * SECOND).job().skip_if_held().at_least(INTERVAL);
    assert_runs(job, &healthy, "the late request").await;
}

#[tokio::test(start_paused = true)]
async fn job_runs_once_if_a_rival_arrives_after_the_loss() {
    for (request, retries_failed, expected) in
        [(READ, false, [false, true]), (START, false, [true, false]), (START, true, [false, true])]
    {
        let [flaky, healthy] = break_one_of_job(request, Fault::SessionEnded(SECOND));
        let runs = async |job: Job, delay| {
            sleep(delay).await;
            let job = if retries_failed { job.retry_failed() } else { job };
            !job.run(async |_| sleep(20 * SECOND).await).await.unwrap().is_skipped()
        };
        let (first, second) = tokio::join!(runs(job(&flaky), Duration::ZERO), runs(job(&healthy), SECOND / 2));
        assert_eq!([first, second], expected, "request {request}");
    }
}

#[tokio::test(start_paused = true)]
async fn start_that_a_later_tick_takes_for_a_crash_still_runs_once() {
    for is_own_start in [true, false] {
        // The first request either stores the start, or is lost while a rival starts the same tick and crashes.
        let fault = if is_own_start { Fault::ReplyLost } else { Fault::RequestLost };
        let [flaky, healthy] = break_one(START, fault);
        let rival = async {
            sleep(SECOND / 2).await;
            healthy.force_release("a", pilotman_core::Primitive::Mutex).await.unwrap();
            if !is_own_start {
                let job = healthy.mutex("a").job().tick("first");
                tokio::time::timeout(SECOND / 2, job.run(async |_| pending::<()>().await)).await.unwrap_err();
            }
            assert!(!healthy.mutex("a").job().tick("second").run(async |_| ()).await.unwrap().is_skipped());
        };
        let job = flaky.mutex("a").job().tick("first");
        let (outcome, ()) = tokio::join!(job.run(async |_| ()), rival);
        assert_eq!(matches!(outcome, Ok(JobOutcome::Ran(()))), is_own_start, "{outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn interval_that_was_skipped_for_an_unused_start_ends_with_an_error() {
    for (configure, first_reads) in [Job::skip_if_held, std::convert::identity].into_iter().zip([1, 0]) {
        let [flaky, healthy] = break_one(first_reads + START, Fault::SessionEnded(12 * SECOND));
        let job = |locks: &Locks| configure(locks.mutex("a").job().at_least(6 * SECOND));
        let rival = async {
            for (pause, skips) in [(1, true), (9, false)] {
                sleep(pause * SECOND).await;
                assert_eq!(job(&healthy).run(async |_| ()).await.unwrap().is_skipped(), skips);
            }
        };
        let winner = job(&flaky);
        let (outcome, ()) = tokio::join!(winner.run(async |_| ()), rival);
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Lost);
    }
}

#[tokio::test(start_paused = true)]
async fn winner_that_never_started_does_not_skip_for_the_run_of_a_later_interval() {
    for request in [ATTEMPT, READ] {
        for (rival_arrives, work, is_error) in [(1, 0, false), (1, 20, false), (10, 0, true), (10, 20, true)] {
            let [flaky, healthy] = after_first_read(move |number, time| match number {
                _ if number == request => Some(Fault::SessionEnded(Duration::ZERO)),
                _ => (number > request && time < 12 * SECOND).then_some(Fault::Rejected),
            });
            let [winner, rival] = [&flaky, &healthy].map(|locks| job(locks).at_least(6 * SECOND));
            let rival = async {
                sleep(rival_arrives * SECOND).await;
                assert!(!rival.run(async |_| sleep(work * SECOND).await).await.unwrap().is_skipped());
            };
            let (outcome, ()) = tokio::join!(winner.run(async |_| ()), rival);
            let expected = if is_error { Err(ErrorKind::Lost) } else { Ok(true) };
            assert_eq!(
                outcome.map(|outcome| outcome.is_skipped()).map_err(|error| error.kind()),
                expected,
                "{request}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn job_whose_start_may_arrive_late_does_not_skip_for_that_of_a_former_holder() {
    // Both have read the record before either writes. The first write is slow, and the second gets no answer.
    let [locks, operator] = machines(|number, _| match number {
        START => Some(Fault::Delayed(SECOND)),
        _ => (number == 2 * START + 1).then_some(Fault::RequestLost),
    });
    let job = locks.mutex("a").job().at_least(INTERVAL);
    let next_holder = async {
        sleep(SECOND / 2).await;
        operator.force_release("a", pilotman_core::Primitive::Mutex).await.unwrap();
        job.run(async |_| ()).await
    };
    let (former, next) = tokio::join!(job.run(async |_| ()), next_holder);
    assert_eq!(next.unwrap_err().kind(), ErrorKind::Lost);
    assert!(matches!(former, Ok(JobOutcome::Ran(()))), "{former:?}");
}

#[tokio::test(start_paused = true)]
async fn job_that_cannot_get_its_lock_back_fails_and_withdraws_its_start() {
    let [flaky, healthy] = break_one_of_job(START, Fault::SessionEnded(60 * SECOND));
    assert_eq!(job(&flaky).run(async |_| ()).await.unwrap_err().kind(), ErrorKind::Lost);
    assert_runs(job(&healthy), &healthy, "the next run").await;
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn due_time_is_made_up_for_if_an_outage_began_with_its_start() {
    use std::sync::atomic::{AtomicUsize, Ordering};

    // The loop reads and writes the record once before its first attempt.
    let [flaky, _] = machines(|number, time| match number.saturating_sub(2) {
        START => Some(Fault::ReplyLost),
        later => (later > START && time < 4000 * SECOND).then_some(Fault::Rejected),
    });
    let (job, runs) = (flaky.mutex("a").job().schedule("@hourly".parse().unwrap()), AtomicUsize::new(0));
    let work = async |_| _ = runs.fetch_add(1, Ordering::SeqCst);
    job.run_on_schedule(tokio::time::sleep(5000 * SECOND), work, |_, _| ()).await.unwrap();
    assert_eq!(runs.into_inner(), 1);
}

#[tokio::test(start_paused = true)]
async fn end_gets_a_lease_and_at_least_two_operation_timeouts() {
    for (lease, expected) in [(60, 60), (1, 4)] {
        for result in [Ok(()), Err("the work failed")] {
            let [flaky, _] = machines(move |number, _| (number >= END).then_some(Fault::Rejected));
            let job = flaky.mutex("a").lease(lease * SECOND).job().at_least(INTERVAL);
            let began = Instant::now();
            let is_skipped = job.run(async |_| result).await.map(|outcome| outcome.is_skipped());
            assert_eq!(is_skipped.map_err(|error| error.kind()), result.map(|()| false).or(Err(ErrorKind::Failed)));
            assert_eq!(began.elapsed().as_secs(), expected, "{result:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn success_is_recorded_after_an_outage_that_the_lock_survives() {
    for fault in [Fault::RequestLost, Fault::Rejected, Fault::ReadOnly] {
        let [flaky, healthy] =
            after_first_read(move |number, time| (number >= END && time < 30 * SECOND).then_some(fault));
        assert_runs(job(&flaky), &healthy, &format!("{fault:?}")).await;
        let last = job(&healthy).last_run().await.unwrap().unwrap();
        assert_eq!(last.duration, Some(Duration::ZERO), "the outage is no part of the run");
    }
}

#[tokio::test(start_paused = true)]
async fn stored_start_outlasts_a_read_only_server() {
    let [flaky, healthy] = after_first_read(|number, time| match number {
        START => Some(Fault::Reset),
        _ => (number > START && time < 10 * SECOND).then_some(Fault::ReadOnly),
    });
    assert_runs(job(&flaky), &healthy, "a failover").await;
}

#[tokio::test(start_paused = true)]
async fn close_leaves_the_end_only_two_operation_timeouts() {
    let [flaky, _] = after_first_read(|number, _| (number >= END).then_some(Fault::RequestLost));
    let began = Instant::now();
    assert!(!job(&flaky).run(async |_| flaky.close().await).await.unwrap().is_skipped());
    assert_eq!(began.elapsed().as_secs(), 4);
}

#[cfg(feature = "schedule")]
#[tokio::test(start_paused = true)]
async fn shutdown_ends_the_long_retries() {
    // The loop reads and writes the record once before its first attempt.
    for request in [START + 2, END + 2] {
        let [flaky, _] = machines(move |number, _| (number >= request).then_some(Fault::Rejected));
        let job = flaky.mutex("a").job().schedule("* * * * *".parse().unwrap());
        let began = Instant::now();
        job.run_on_schedule(sleep(70 * SECOND), async |_| (), |_, _| ()).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), 70, "request {request}");
    }
}

#[tokio::test(start_paused = true)]
async fn candidate_leads_whichever_request_fails() {
    // The attempt, and the write of the value.
    for request in 0..2 {
        for fault in FAULTS.into_iter().chain([Fault::SessionEnded(2 * SECOND)]) {
            let [flaky, healthy] = break_one(request, fault);
            let _leadership = flaky.election("a").candidate("me", pending()).next_term().await.unwrap().unwrap();
            assert_eq!(healthy.election("a").leader().await.unwrap().unwrap().value(), "me");
        }
    }
}

/// `Flaky` has only the released methods, like a stranger's backend.
#[tokio::test(start_paused = true)]
async fn tick_runs_and_keeps_earlier_ticks_whichever_request_fails() {
    let runs = async |locks: &Locks, tick: &str| {
        !locks.mutex("a").job().skip_if_held().tick(tick).run(async |_| ()).await.unwrap().is_skipped()
    };
    for request in [ATTEMPT, READ, START, END] {
        for fault in FAULTS.into_iter().chain((request != END).then_some(Fault::SessionEnded(SECOND))) {
            let [flaky, healthy] = break_one(request, fault);
            for (locks, tick, expected) in
                [(&healthy, "a", true), (&flaky, "b", true), (&healthy, "a", false), (&healthy, "b", false)]
            {
                assert_eq!(runs(locks, tick).await, expected, "{tick} after {fault:?} in request {request}");
            }
        }
    }
}
