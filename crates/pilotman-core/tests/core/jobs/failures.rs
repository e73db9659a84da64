//! Tests that work which has not succeeded is an error, now and for later callers of its tick.

use std::error::Error as _;
use std::future::pending;
use std::time::Duration;
use std::{fmt, io, iter};

use pilotman_core::backend::BackendError;
use pilotman_core::testing::TestLocks;
use pilotman_core::{Error, ErrorKind, Job, JobOutcome, JobStart, JobState, Primitive, Result, blocking};
use tokio::time::{sleep, timeout};

const HOUR: Duration = Duration::from_secs(3600);

type BoxedError = Box<dyn std::error::Error + Send + Sync>;

fn job(test: &TestLocks) -> Job {
    test.locks().mutex("migrate").job().tick("v7")
}

fn blocking_job(test: &TestLocks) -> blocking::Job {
    blocking::Locks::from(test.locks()).mutex("migrate").job().tick("v7")
}

/// Returns what the async and the blocking API make of work that fails with `cause`.
fn errors_for<E: Into<BoxedError> + Send>(cause: impl Fn() -> E + Sync) -> [Error; 2] {
    let of_async = pollster::block_on(job(&TestLocks::new()).run(async |_| Err::<(), _>(cause())));
    let of_blocking = blocking_job(&TestLocks::new()).run(|_, _| Err::<(), _>(cause()));
    [of_async, of_blocking].map(Result::unwrap_err)
}

#[track_caller]
fn assert_work_has_begun(error: &Error, kind: ErrorKind) {
    assert_eq!((error.kind(), error.lock()), (kind, Some("migrate")), "{error}");
    assert!(!error.is_retryable() && !error.has_no_effect(), "{error:?}");
}

#[track_caller]
fn assert_not_repeated<T: fmt::Debug>(result: Result<T>, state: JobState, advice: &str) {
    let error = result.unwrap_err();
    assert_eq!((error.kind(), error.lock()), (ErrorKind::Failed, Some("migrate")), "{error}");
    assert!(!error.is_retryable() && error.has_no_effect() && error.source().is_none(), "{error:?}");
    assert!(error.to_string().contains(&format!("the tick v7 has {}", state.as_str())), "{error}");
    assert!(error.advice().unwrap().contains(advice), "{error}");
}

/// Leaves the job's tick in this state.
async fn end_as(job: &Job, state: JobState) {
    if state == JobState::Failed {
        job.run(async |_| Err::<(), _>("no table")).await.unwrap_err();
    } else {
        timeout(HOUR, job.run(async |_| pending::<()>().await)).await.unwrap_err();
    }
}

#[test]
fn failed_work_is_an_error_whose_source_can_be_downcast() {
    let cause = || io::Error::from(io::ErrorKind::StorageFull);
    for error in [errors_for(cause), errors_for(|| BoxedError::from(cause()))].concat() {
        assert_work_has_begun(&error, ErrorKind::Failed);
        let source = error.source().unwrap().downcast_ref::<io::Error>();
        assert_eq!(source.map(io::Error::kind), Some(io::ErrorKind::StorageFull));
        assert_eq!(error.to_string(), format!("lock 'migrate' (memory): the job failed: {}", cause()));
    }
}

#[test]
fn outage_inside_the_work_is_not_retryable() {
    for error in errors_for(|| Error::unsent("another backend is down")) {
        assert_work_has_begun(&error, ErrorKind::Failed);
        assert_eq!(error.source().unwrap().downcast_ref().map(Error::kind), Some(ErrorKind::Unavailable));
    }
}

#[test]
fn error_of_the_work_shows_no_password() {
    for error in errors_for(|| "can't reach postgres://app:SECRET@db/shop") {
        let causes = iter::successors(Some(&error as &dyn std::error::Error), |cause| (*cause).source());
        let text: String = causes.flat_map(|cause| [cause.to_string(), format!("{cause:?}")]).collect();
        assert!(text.contains("postgres://***@db/shop") && !text.contains("SECRET"), "{text}");
    }
}

#[tokio::test(start_paused = true)]
async fn time_limit_is_an_error_for_this_caller_and_the_next() {
    let job = job(&TestLocks::with_tokio_time()).at_most(HOUR);
    let error = job.run(async |_| sleep(2 * HOUR).await).await.unwrap_err();
    assert_work_has_begun(&error, ErrorKind::Overran);
    assert!(error.to_string().ends_with("raise at_most, which is 1 hour"), "{error}");
    assert_not_repeated(job.run(async |_| ()).await, JobState::Failed, "retry_failed");
}

#[test]
fn blocking_work_that_outlasts_its_limit_has_overrun_whatever_it_returns() {
    for returned in [Ok(()), Err(fmt::Error)] {
        let test = TestLocks::new();
        let job = blocking_job(&test).at_most(HOUR);
        let work = |_, _| {
            test.advance(HOUR);
            returned
        };
        let error = job.run(work).unwrap_err();
        assert_work_has_begun(&error, ErrorKind::Overran);
        assert_eq!(error.source().map(|source| *source.downcast_ref::<fmt::Error>().unwrap()), returned.err());
        assert_not_repeated(job.run(|_, _| ()), JobState::Failed, "retry_failed");
    }
}

#[test]
fn work_that_fails_after_the_loss_of_its_lock_is_lost() {
    let test = TestLocks::new();
    let work = |_, _| {
        blocking::Locks::from(test.locks()).force_release("migrate", Primitive::Mutex).unwrap();
        Err::<(), _>("stopped")
    };
    assert_eq!(blocking_job(&test).run(work).unwrap_err().kind(), ErrorKind::Lost);
}

#[tokio::test(start_paused = true)]
async fn tick_that_has_failed_or_crashed_is_an_error_until_it_is_repeated() {
    for state in [JobState::Failed, JobState::Crashed] {
        let test = TestLocks::with_tokio_time();
        let job = job(&test);
        end_as(&job, state).await;

        let mut runs = 0;
        assert_not_repeated(job.run(async |_| runs += 1).await, state, "retry_failed");
        assert_not_repeated(job.clone().max_attempts(1).run(async |_| runs += 1).await, state, "max_attempts above 1");
        let guard = test.locks().mutex("migrate").fenced().unwrap().acquire().await.unwrap();
        assert_not_repeated(job.start(&guard).await, state, "retry_failed");
        guard.release().await.unwrap();
        assert_eq!(runs, 0);

        assert!(matches!(job.clone().retry_failed().run(async |_| ()).await, Ok(JobOutcome::Ran(()))));
        assert!(matches!(job.run(async |_| ()).await, Ok(JobOutcome::SkippedRecent(_))));
    }
}

#[tokio::test(start_paused = true)]
async fn caller_that_waits_for_a_tick_learns_of_its_failure() {
    let job = job(&TestLocks::with_tokio_time());
    let fail_later = async |_| {
        sleep(HOUR).await;
        Err::<(), _>("no table")
    };
    let wait = async {
        sleep(HOUR / 2).await;
        job.run(async |_| ()).await
    };
    let (first, second) = tokio::join!(job.run(fail_later), wait);
    assert_work_has_begun(&first.unwrap_err(), ErrorKind::Failed);
    assert_not_repeated(second, JobState::Failed, "retry_failed");
}

#[tokio::test(start_paused = true)]
async fn failed_tick_stays_a_skip_with_skip_if_held() {
    for state in [JobState::Failed, JobState::Crashed] {
        let test = TestLocks::with_tokio_time();
        let job = job(&test).skip_if_held();
        end_as(&job, state).await;
        assert!(matches!(job.run(async |_| ()).await, Ok(JobOutcome::SkippedRecent(run)) if run.state == state));
        let guard = test.locks().mutex("migrate").fenced().unwrap().acquire().await.unwrap();
        assert!(matches!(job.start(&guard).await, Ok(JobStart::Recent(run)) if run.state == state));
    }
}

#[test]
fn failure_of_another_run_within_the_interval_stays_a_skip() {
    let test = TestLocks::new();
    blocking_job(&test).run(|_, _| Err::<(), _>("no table")).unwrap_err();
    let without_tick = blocking::Locks::from(test.locks()).mutex("migrate").job();
    for job in [without_tick.clone().tick("v8"), without_tick] {
        assert!(job.at_least(HOUR).run(|_, _| ()).unwrap().is_skipped());
    }
}

#[tokio::test]
async fn spawned_job_borrows_and_fails_with_a_boxed_error() {
    async fn migrate(table: &str) -> Result<(), BoxedError> {
        tokio::task::yield_now().await;
        Err(format!("{table} is missing").into())
    }

    let (job, table) = (job(&TestLocks::new()), String::from("orders"));
    let task = tokio::spawn(async move { job.run(async |_| migrate(&table).await).await });
    assert_work_has_begun(&task.await.unwrap().unwrap_err(), ErrorKind::Failed);
}

#[cfg(feature = "schedule")]
mod in_schedulers {
    use std::thread;

    use tracing::instrument::WithSubscriber;

    use super::*;
    use crate::trace::Events;

    fn describe(result: Result<JobOutcome<()>>) -> &'static str {
        match result {
            Ok(JobOutcome::Ran(())) => "ran",
            Ok(JobOutcome::SkippedRecent(run)) if run.state == JobState::Failed => "skipped a failure",
            Ok(_) => "skipped",
            Err(error) => error.kind().as_str(),
        }
    }

    fn failure_of(hour: u32) -> String {
        format!("the run of 2026-01-01T0{hour}:30:00Z has not succeeded")
    }

    #[tokio::test(start_paused = true)]
    async fn each_failure_is_reported_and_logged_once_and_the_replicas_go_on() {
        let (test, events) = (TestLocks::with_tokio_time(), Events::new().without_debug());
        let job = job(&test).schedule("30 * * * *".parse().unwrap()).at_most(HOUR / 4);
        let work = async |run: pilotman_core::ScheduledRun| match &run.tick()[11..13] {
            "00" => Err(Error::unavailable("another backend is down")),
            "01" => pending().await,
            _ => Ok(()),
        };
        let replica = async || {
            let mut reports = Vec::new();
            job.run_on_schedule(sleep(3 * HOUR), work, |_, result| reports.push(describe(result))).await.unwrap();
            reports
        };
        let (one, other) = async { tokio::join!(replica(), replica()) }.with_subscriber(events.clone()).await;

        let mut by_due_time = Vec::from_iter(iter::zip(&one, &other).map(|(one, other)| [*one, *other]));
        for reports in &mut by_due_time {
            reports.sort_unstable();
        }
        assert_eq!(one.len(), other.len());
        assert_eq!(
            by_due_time,
            [["failed", "skipped a failure"], ["overran", "skipped a failure"], ["ran", "skipped"]]
        );
        let mut messages = events.messages();
        messages.retain(|message| !message.contains("is passed over"));
        assert_eq!(messages, [failure_of(0), failure_of(1)]);
    }

    #[test]
    fn blocking_scheduler_reports_and_logs_a_failure_once_and_goes_on() {
        let (test, shutdown, events) = (TestLocks::new(), blocking::CancelToken::new(), Events::new().without_debug());
        let mutex = blocking::Locks::from(test.locks()).mutex("migrate").with_cancel(&shutdown);
        let job = mutex.job().schedule("30 * * * *".parse().unwrap());
        job.run(|_, _| ()).unwrap();
        test.advance(HOUR * 3 / 4);

        let work = |run: pilotman_core::ScheduledRun, _| {
            if run.tick().contains("T00") {
                return Err("can't reach redis://:SECRET@cache");
            }
            shutdown.cancel();
            Ok(())
        };
        let mut reports = Vec::new();
        let report = |_, result| {
            reports.push(describe(result));
            if !shutdown.is_cancelled() {
                test.advance(HOUR);
            }
        };
        thread::scope(|scope| {
            let serve = || tracing::subscriber::with_default(events.clone(), || job.run_on_schedule(work, report));
            let scheduler = scope.spawn(serve);
            // After a failure, the scheduler sleeps for up to a second to let other replicas go first.
            while !scheduler.is_finished() {
                test.advance(Duration::from_millis(10));
                thread::sleep(Duration::from_millis(1));
            }
            scheduler.join().unwrap().unwrap();
        });
        assert_eq!(reports, ["failed", "ran"]);
        assert_eq!(events.messages(), [failure_of(0)]);
        assert_eq!(events.errors(), ["lock 'migrate' (memory): the job failed: can't reach redis://***@cache"]);
    }
}
