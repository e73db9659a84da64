//! The loop that runs a job in each replica of a service. Time is paused, and starts at midnight on 1 January 2026.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use pilotman_core::blocking::{self, CancelToken};
use pilotman_core::testing::TestLocks;
use pilotman_core::unstable::ScheduleExt;
use pilotman_core::{Error, ErrorKind, Job, JobOutcome, Result, Schedule};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::schedules::time;

const MINUTE: Duration = Duration::from_secs(60);

/// Short texts, such as the hour and minute of each run's due time.
#[derive(Clone, Default)]
struct Log(Arc<Mutex<Vec<String>>>);

impl Log {
    fn add(&self, text: impl Into<String>) {
        self.0.lock().unwrap().push(text.into());
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

struct Service {
    test: TestLocks,
    runs: Log,
    /// The errors and failures that the replicas have reported.
    problems: Log,
}

impl Service {
    fn new() -> Self {
        Self { test: TestLocks::with_tokio_time(), runs: Log::default(), problems: Log::default() }
    }

    fn job(&self, schedule: &str) -> Job {
        self.test.locks().mutex("report").job().schedule(schedule.parse().unwrap())
    }

    /// Starts a replica for `minutes`. Its work takes `took`, and then fails if `fails` is set.
    fn replica(&self, job: &Job, minutes: u32, took: Duration, fails: bool) -> JoinHandle<Result<()>> {
        let (job, runs, problems) = (job.clone(), self.runs.clone(), self.problems.clone());
        tokio::spawn(async move {
            let work = async |run: pilotman_core::ScheduledRun| {
                runs.add(&run.tick()[11..16]);
                sleep(took).await;
                if fails { Err("no") } else { Ok(()) }
            };
            let report = |due, outcome: Result<JobOutcome<()>>| {
                if let Err(error) = outcome {
                    problems.add(format!("{} {:?}", &Schedule::tick(due)[11..16], error.kind()));
                }
            };
            job.run_on_schedule(sleep(MINUTE * minutes), work, report).await
        })
    }

    /// Runs three replicas for `minutes`, and returns their runs.
    async fn serve_with(&self, job: &Job, minutes: u32, took: Duration, fails: bool) -> Vec<String> {
        for replica in [(); 3].map(|()| self.replica(job, minutes, took, fails)) {
            replica.await.unwrap().unwrap();
        }
        self.runs.take()
    }

    async fn serve(&self, job: &Job, minutes: u32) -> Vec<String> {
        self.serve_with(job, minutes, Duration::from_secs(1), false).await
    }
}

#[tokio::test(start_paused = true)]
async fn new_job_waits_for_its_first_due_time_and_each_runs_once() {
    let service = Service::new();
    assert_eq!(service.serve(&service.job("30 * * * *"), 200).await, ["00:30", "01:30", "02:30"]);
    assert_eq!(service.problems.take(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn only_the_latest_due_time_is_made_up_for() {
    let service = Service::new();
    let job = service.job("30 * * * *");
    assert_eq!(service.serve(&job, 40).await, ["00:30"]);
    assert_eq!(service.serve(&job, 5).await, [""; 0]);
    sleep(MINUTE * 180).await;
    assert_eq!(service.serve(&job, 5).await, ["03:30"]);

    sleep(MINUTE * 60).await;
    assert_eq!(service.serve(&job.clone().start_within(MINUTE * 19), 1).await, [""; 0]);
    assert_eq!(service.problems.take(), ["04:30 TimedOut"; 3]);
    assert_eq!(service.serve(&job.start_within(MINUTE * 22), 1).await, ["04:30"]);
}

#[tokio::test(start_paused = true)]
async fn changed_schedule_makes_up_only_for_a_run_that_the_old_one_still_owes() {
    // The old schedule is served on the first day. The deploy comes this many hours after that day began.
    for (old, new, deploy, expected) in [
        ("0 1 * * *", "0 2 * * *", 15, &[][..]),
        ("0 1 * * *", "0 1 * * * America/New_York", 15, &[]),
        ("0 2 * * *", "0 1 * * *", 15, &[]),
        ("0 1 * * *", "0 2 * * *", 24 + 15, &["02:00"]),
        ("0 10 * * *", "0 6 * * *", 24 + 8, &["06:00"]),
        ("0 1 * * *", "1 15 * * *", 15, &["15:01"]),
    ] {
        let service = Service::new();
        assert_eq!(service.serve(&service.job(old), 11 * 60).await.len(), 1);
        sleep(MINUTE * 60 * (deploy - 11)).await;
        assert_eq!(service.serve(&service.job(new), 5).await, expected, "from {old} to {new}");
    }
}

#[tokio::test(start_paused = true)]
async fn replicas_in_two_zones_run_a_daily_job_once_a_day() {
    let service = Service::new();
    let replica = |schedule| service.replica(&service.job(schedule), 48 * 60, MINUTE, false);
    for replica in ["0 3 * * * UTC", "0 3 * * * Europe/Berlin"].map(replica) {
        replica.await.unwrap().unwrap();
    }
    assert_eq!((service.runs.take(), service.problems.take()), (vec!["02:00".into(); 2], vec![]));
}

#[tokio::test(start_paused = true)]
async fn backoff_and_limit_outlast_crashes() {
    for (limit, expected) in [(u32::MAX, 7), (3, 3)] {
        let service = Service::new();
        let job = service.job("1 * * * *").max_attempts(limit);
        let crash = tokio::sync::Notify::new();
        let work = async |_| {
            service.runs.add("crash");
            crash.notify_one();
            std::future::pending::<()>().await;
        };
        let supervisor = async {
            loop {
                tokio::select! {
                    result = job.run_on_schedule(std::future::pending(), work, |_, _| ()) => panic!("{result:?}"),
                    () = crash.notified() => sleep(Duration::from_millis(100)).await,
                }
            }
        };
        tokio::time::timeout(MINUTE * 3, supervisor).await.unwrap_err();
        // After 0, 1, 3, 7, 15, 31 and 63 s.
        assert_eq!(service.runs.take().len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn each_due_time_gets_its_own_attempts() {
    let service = Service::new();
    let runs = service.serve_with(&service.job("10,20 * * * *").max_attempts(2), 30, Duration::ZERO, true).await;
    assert_eq!(runs, ["00:10", "00:10", "00:20", "00:20"]);
}

#[tokio::test(start_paused = true)]
async fn close_ends_an_idle_loop_at_once() {
    let service = Service::new();
    let replica = service.replica(&service.job("@daily"), 10_000, MINUTE, false);
    sleep(MINUTE).await;
    let closed = Instant::now();
    service.test.locks().close().await;
    assert_eq!(replica.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
    assert_eq!(closed.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn paused_replica_misses_no_tick_that_another_ran() {
    // After the longer pause, the record has forgotten the first of those ticks.
    for minutes in [25, 305] {
        let service = Service::new();
        let job = service.job("*/10 * * * *");
        let report = |_, outcome: Result<_>| {
            if let Err(error) = outcome {
                service.problems.add(format!("{:?}", error.kind()));
            }
        };
        let mut paused = Box::pin(job.run_on_schedule(sleep(MINUTE * 400), async |_| sleep(MINUTE * 2).await, report));
        tokio::time::timeout(MINUTE * 11, &mut paused).await.unwrap_err();
        service.test.lose("report");
        assert_eq!(service.serve(&job, minutes).await[..2], ["00:20", "00:30"]);
        tokio::time::timeout(MINUTE, paused).await.unwrap_err();
        assert_eq!(service.problems.take(), ["Lost"]);
    }
}

#[tokio::test(start_paused = true)]
async fn spawned_work_may_return_a_boxed_error() {
    async fn write(_: String) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        Ok(())
    }

    let job = Service::new().job("* * * * *");
    let task = tokio::spawn(async move {
        job.run_on_schedule(sleep(MINUTE * 3 / 2), async |run| write(run.tick()).await, |_, _| ()).await?;
        job.run(async |held| write(held.name().to_owned()).await).await
    });
    assert!(task.await.unwrap().unwrap().is_skipped());
}

#[tokio::test(start_paused = true)]
async fn start_of_a_loop_changes_no_run_on_record() {
    let service = Service::new();
    let job = service.job("30 * * * *");
    job.run_on_schedule(sleep(Duration::from_millis(1)), async |_| (), |_, _| ()).await.unwrap();
    assert_eq!(job.last_run().await.unwrap(), None);

    assert_eq!(service.serve(&job, 40).await, ["00:30"]);
    let before = job.last_run().await.unwrap().unwrap();
    assert_eq!(service.serve(&job, 1).await, [""; 0]);
    let after = job.last_run().await.unwrap().unwrap();
    assert_eq!((after.state, after.ago), (before.state, before.ago + MINUTE));
}

#[tokio::test(start_paused = true)]
async fn run_without_a_schedule_counts_even_if_it_started_early() {
    let service = Service::new();
    sleep(MINUTE * 30 - Duration::from_secs(2)).await;
    assert!(!service.job("@daily").tick("old").run(async |_| ()).await.unwrap().is_skipped());
    sleep(MINUTE).await;
    assert_eq!(service.serve(&service.job("30 * * * *"), 1).await, [""; 0]);
    sleep(MINUTE * 60).await;
    assert_eq!(service.serve(&service.job("30 * * * *"), 1).await, ["01:30"]);
}

#[tokio::test(start_paused = true)]
async fn outage_is_reported_and_only_delays_the_latest_run() {
    for error in [Error::unavailable("down"), Error::misconfigured("read-only")] {
        let (service, problem) = (Service::new(), format!("00:10 {:?}", error.kind()));
        let replica = service.replica(&service.job("*/10 * * * *"), 45, Duration::ZERO, false);
        sleep(MINUTE).await;
        service.test.fail("report", error);
        sleep(MINUTE * 34).await;
        service.test.restore("report");
        replica.await.unwrap().unwrap();
        assert_eq!(
            (service.runs.take(), &service.problems.take()[0]),
            (vec!["00:30".into(), "00:40".into()], &problem)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn failed_run_is_repeated_only_on_request_and_with_one_backoff_for_all() {
    let service = Service::new();
    let job = service.job("10,20 * * * *");
    assert_eq!(service.serve_with(&job, 30, Duration::ZERO, true).await, ["00:10", "00:20"]);
    assert_eq!(service.problems.take(), ["00:10 Failed", "00:20 Failed"]);

    let service = Service::new();
    let runs = service.serve_with(&service.job("10,20 * * * *").retry_failed(), 21, Duration::ZERO, true).await;
    // After 0, 1, 3, 7, … 511 s, and then after 0, 1, 3, … 31 s.
    assert_eq!(runs, [&["00:10"; 10][..], &["00:20"; 6]].concat());
}

#[tokio::test(start_paused = true)]
async fn long_run_makes_each_replica_miss_a_tick_but_not_the_latest() {
    let service = Service::new();
    let runs = service.serve_with(&service.job("*/10 * * * *"), 36, MINUTE * 25, false).await;
    assert_eq!(runs, ["00:10", "00:30"]);
    assert_eq!(service.problems.take(), [&["00:20 TimedOut"; 3][..], &["00:40 TimedOut"]].concat());
}

#[tokio::test(start_paused = true)]
async fn panic_is_a_failed_run() {
    let (service, mut outcomes) = (Service::new(), Vec::new());
    let work = async |run: pilotman_core::ScheduledRun| assert!(run.tick().contains("00:20"), "bad data");
    let report = |_, outcome: Result<JobOutcome<()>>| outcomes.push(outcome);
    service.job("*/10 * * * *").run_on_schedule(sleep(MINUTE * 25), work, report).await.unwrap();
    let [Err(error), Ok(JobOutcome::Ran(()))] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert_eq!(error.kind(), ErrorKind::Failed);
    assert!(error.to_string().ends_with("the job failed: the work panicked: bad data"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn lost_run_is_recorded_as_failed_and_not_repeated() {
    let service = Service::new();
    let job = service.job("10 * * * *");
    let replica = service.replica(&job, 60, MINUTE * 5, false);
    sleep(MINUTE * 11).await;
    service.test.lose("report");
    replica.await.unwrap().unwrap();
    assert_eq!([service.runs.take(), service.problems.take()], [["00:10"], ["00:10 Lost"]]);
    assert_eq!(job.status().await.unwrap().last_run.unwrap().state, pilotman_core::JobState::Failed);
}

#[tokio::test(start_paused = true)]
async fn loop_follows_a_suspend_and_steps_of_the_wall_clock() {
    let service = Service::new();
    let replica = service.replica(&service.job("* * * * *"), 1000, Duration::ZERO, false);
    let runs_after = async |seconds| {
        sleep(Duration::from_secs(seconds)).await;
        service.runs.take()
    };
    assert_eq!(runs_after(30 * 60 + 30).await.len(), 30);
    // The record has forgotten these runs, but the loop hasn't.
    service.test.set_wall_time(time("2026-01-01T00:00:30Z"));
    assert_eq!(runs_after(31 * 60).await, ["00:31"]);
    service.test.set_wall_time(time("2027-01-01T12:00:10Z"));
    assert_eq!(runs_after(60).await, ["12:00", "12:01"]);
    service.test.set_wall_time(time("2026-01-01T01:03:10Z"));
    assert_eq!(runs_after(60).await, ["01:03", "01:04"]);
    service.test.advance(MINUTE * 600);
    assert_eq!(runs_after(60).await, ["11:04", "11:05"]);
    replica.abort();
}

#[tokio::test(start_paused = true)]
async fn work_sees_the_shutdown_and_may_finish() {
    let (service, start) = (Service::new(), Instant::now());
    let work = async |run: pilotman_core::ScheduledRun| {
        assert_eq!((run.due(), Some(run.fence().token())), (time("2026-01-01T00:10:00Z"), run.token()));
        run.stopping().await;
        sleep(MINUTE * 10).await;
        run.ensure_held()
    };
    let mut outcomes = Vec::new();
    let job = service.job("*/10 * * * *");
    job.run_on_schedule(sleep(MINUTE * 15), work, |_, outcome| outcomes.push(outcome)).await.unwrap();
    assert!(matches!(outcomes[..], [Ok(JobOutcome::Ran(()))]), "{outcomes:?}");
    assert_eq!(start.elapsed(), MINUTE * 25);
}

#[tokio::test(start_paused = true)]
async fn loop_ends_without_a_schedule_and_after_close() {
    let service = Service::new();
    let error = service.replica(&service.job("@daily").tick("x"), 1, MINUTE, false).await.unwrap().unwrap_err();
    assert!(error.to_string().contains("has no schedule"), "{error}");
    let replica = service.replica(&service.job("* * * * *"), 5, MINUTE, false);
    service.test.locks().close().await;
    assert_eq!(replica.await.unwrap().unwrap_err().kind(), ErrorKind::Closed);
}

#[test]
fn blocking_loop_runs_until_its_token_is_cancelled() {
    let (test, shutdown) = (TestLocks::new(), CancelToken::new());
    let locks = blocking::Locks::from(test.locks());
    let job = locks.mutex("report").with_cancel(&shutdown).job().schedule("@hourly".parse().unwrap());
    assert!(!job.run(|_, _| ()).unwrap().is_skipped());
    test.advance(MINUTE * 130);
    let mut runs = Vec::new();
    let work = |run: pilotman_core::ScheduledRun, cancel: CancelToken| {
        test.advance(MINUTE * 60);
        if run.tick().contains("T03") {
            shutdown.cancel();
        }
        Ok::<_, Error>((run.tick(), cancel.is_cancelled()))
    };
    job.run_on_schedule(work, |_, outcome| runs.push(format!("{:?}", outcome.unwrap()))).unwrap();
    assert_eq!(runs, [r#"Ran(("2026-01-01T02:00:00Z", false))"#, r#"Ran(("2026-01-01T03:00:00Z", true))"#]);
}
