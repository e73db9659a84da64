//! Tests what the loop of a scheduled job logs, on simulated time.

use std::time::Duration;

use pilotman_core::blocking::{self, CancelToken};
use pilotman_core::testing::TestLocks;
use pilotman_core::{Job, Locks, Primitive};
use tokio::time::{sleep, timeout};

use super::flaky::{Fault, machines};
use crate::trace::Events;

const MINUTE: Duration = Duration::from_secs(60);

fn job(locks: &Locks, name: &str) -> Job {
    locks.mutex(name).job().schedule("1 * * * *".parse().unwrap())
}

async fn serve(job: Job, time: Duration) {
    job.run_on_schedule(sleep(time), async |_| (), |_, _| ()).await.unwrap();
}

/// Returns the messages that `work` logs and that contain `text`.
pub(super) async fn logged(text: &str, work: impl Future + Send) -> Vec<String> {
    let events = Events::new().without_debug();
    tracing::instrument::WithSubscriber::with_subscriber(work, events.clone()).await;
    events.messages().into_iter().filter(|message| message.contains(text)).collect()
}

#[tokio::test(start_paused = true)]
async fn outage_is_logged_rarely_and_once_for_all_jobs() {
    let [locks, _] = machines(|_, time| (MINUTE..MINUTE * 8).contains(&time).then_some(Fault::Rejected));
    let service = async { tokio::join!(serve(job(&locks, "a"), MINUTE * 9), serve(job(&locks, "b"), MINUTE * 9)) };
    let warning = "a job can't start, and will try again";
    assert_eq!(logged("again", service).await, [warning, warning, "the backend serves jobs again, after 7 minutes"]);
}

#[tokio::test(start_paused = true)]
async fn outage_ends_in_the_log_while_the_tick_runs_elsewhere() {
    let [locks, other] = machines(|_, time| (MINUTE..MINUTE * 2).contains(&time).then_some(Fault::Rejected));
    let winner = job(&other, "a");
    let long_run = winner.run_on_schedule(sleep(MINUTE * 40), async |_| sleep(MINUTE * 30).await, |_, _| ());
    let service = async { tokio::join!(serve(job(&locks, "a"), MINUTE * 40), long_run) };
    assert_eq!(logged("serves jobs again", service).await, ["the backend serves jobs again, after 60s"]);
}

#[tokio::test(start_paused = true)]
async fn missing_write_access_is_logged_at_the_start() {
    for has_record in [false, true] {
        let [locks, other] = machines(|number, _| (number == 1).then_some(Fault::ReadOnly));
        if has_record {
            serve(job(&other, "a"), MINUTE * 2).await;
        }
        assert_eq!(logged("can't write its record", serve(job(&locks, "a"), MINUTE / 2)).await.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn crash_is_logged_once_by_whoever_finds_it() {
    let [locks, other] = machines(|_, _| None);
    let crashing = job(&other, "a");
    let hang = async |_| sleep(MINUTE * 60).await;
    timeout(MINUTE * 2, crashing.run_on_schedule(sleep(MINUTE * 60), hang, |_, _| ())).await.unwrap_err();
    let service = serve(job(&locks, "a").retry_failed(), MINUTE);
    assert_eq!(logged("the tick 1970-01-01T00:01:00Z has crashed", service).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn due_time_that_is_passed_over_is_logged() {
    let [locks, _] = machines(|_, _| None);
    serve(job(&locks, "a"), MINUTE * 10).await;
    let changed = job(&locks, "a").schedule("2 * * * *".parse().unwrap());
    assert_eq!(logged("1970-01-01T00:02:00Z is passed over", serve(changed, MINUTE)).await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn failure_is_logged_with_its_causes() {
    #[derive(Debug)]
    struct NoReport(std::io::Error);

    impl std::fmt::Display for NoReport {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("no report")
        }
    }

    impl std::error::Error for NoReport {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }

    let [locks, _] = machines(|_, _| None);
    let job = job(&locks, "a");
    let work = async |_| Err::<(), _>(NoReport(std::io::Error::other("disk full")));
    let service = job.run_on_schedule(sleep(MINUTE * 2), work, |_, _| ());
    let events = Events::new().without_debug();
    tracing::instrument::WithSubscriber::with_subscriber(service, events.clone()).await.unwrap();
    assert_eq!(events.errors(), ["lock 'a' (flaky): the job failed: no report: disk full"]);
}

#[tokio::test(start_paused = true)]
async fn hung_run_is_logged_once_when_the_next_due_time_can_no_longer_start() {
    let warning =
        "the run of 1970-01-01T00:01:00Z is still going, so the tick 1970-01-01T01:01:00Z can no longer start";
    for (start_within, minutes, warnings) in [(999, 120, 0), (999, 122, 1), (999, 600, 1), (10, 70, 0), (10, 72, 1)] {
        let [locks, _] = machines(|_, _| None);
        let job = job(&locks, "a").start_within(MINUTE * start_within);
        let hang = async |_| std::future::pending::<()>().await;
        let service = job.run_on_schedule(std::future::pending(), hang, |_, outcome| panic!("{outcome:?}"));
        let lines = logged("still going", timeout(MINUTE * minutes, service)).await;
        assert_eq!(lines.len(), warnings, "after {minutes} minutes");
        assert!(lines.iter().all(|line| line.starts_with(warning)), "{lines:?}");
    }
}

#[test]
fn hung_blocking_run_is_logged_unless_it_has_lost_its_lock() {
    for (minutes, is_lost, warnings) in [(119, false, 0), (121, false, 1), (121, true, 0)] {
        let (test, shutdown, events) = (TestLocks::new(), CancelToken::new(), Events::new());
        let locks = blocking::Locks::from(test.locks());
        let job = locks.mutex("a").with_cancel(&shutdown).job().schedule("@hourly".parse().unwrap());
        assert!(!job.run(|_, _| ()).unwrap().is_skipped());
        test.advance(MINUTE * 60);

        let work = |_, _| {
            if is_lost {
                locks.force_release("a", Primitive::Mutex).unwrap();
            }
            test.advance(MINUTE * minutes);
            shutdown.cancel();
        };
        tracing::subscriber::with_default(events.clone(), || job.run_on_schedule(work, |_, _| ())).unwrap();
        let lines = events.messages();
        assert_eq!(lines.iter().filter(|line| line.contains("still going")).count(), warnings, "{lines:?}");
    }
}
