//! Tests a restart over the first due time of a new job. Time is paused, and starts at midnight on 1 January 1970.

use std::time::{Duration, SystemTime};

use pilotman_core::unstable::{JobExt, JobStatusExt, ScheduleExt};
use pilotman_core::{Job, JobStart, JobState, Locks, Schedule, ScheduledRun};
use tokio::time::sleep;

use super::flaky::{FAULTS, Fault, machines};

const MINUTE: Duration = Duration::from_secs(60);
const HALF_PAST: &str = "30 * * * *";
/// The number of the request that follows a scheduler's first read.
const WRITE: usize = 1;

fn job(locks: &Locks, schedule: &str) -> Job {
    locks.mutex("a").job().schedule(schedule.parse().unwrap())
}

/// Runs a scheduler for a minute, and returns the hour and minute of each run's due time.
async fn serve(job: &Job) -> Vec<String> {
    let mut runs = Vec::new();
    let work = |run: ScheduledRun| {
        runs.push(run.tick()[11..16].to_owned());
        std::future::ready(())
    };
    job.run_on_schedule(sleep(MINUTE), work, |_, _| ()).await.unwrap();
    runs
}

async fn overdue(job: &Job, minute: u32) -> Option<String> {
    let due = job.status().await.unwrap().overdue(5 * MINUTE, SystemTime::UNIX_EPOCH + minute * MINUTE).unwrap();
    due.map(|due| Schedule::tick(due)[11..16].to_owned())
}

/// A scheduler has run for the first minute, and the next one starts after the first due time.
async fn assert_first_run_is_made_up_for(job: &Job) {
    assert_eq!([overdue(job, 34).await, overdue(job, 35).await], [None, Some("00:30".into())]);
    sleep(40 * MINUTE).await;
    assert_eq!(serve(job).await, ["00:30"]);
    assert_eq!((serve(job).await, overdue(job, 50).await), (vec![], None));
}

#[tokio::test(start_paused = true)]
async fn restart_over_the_first_due_time_loses_no_run() {
    let [locks, _] = machines(|_, _| None);
    let job = job(&locks, HALF_PAST);
    assert_eq!(serve(&job).await, [""; 0]);
    assert_first_run_is_made_up_for(&job).await;
}

#[tokio::test(start_paused = true)]
async fn restart_before_the_first_due_time_adds_no_run() {
    let [locks, _] = machines(|_, _| None);
    for schedule in [HALF_PAST, HALF_PAST, "50 * * * *", "0 * * * *"] {
        assert_eq!(serve(&job(&locks, schedule)).await, [""; 0], "{schedule}");
    }
    assert_eq!(overdue(&job(&locks, HALF_PAST), 59).await, None);
}

#[tokio::test(start_paused = true)]
async fn first_due_time_is_recorded_despite_a_fault() {
    for fault in FAULTS {
        let [flaky, other] = machines(move |number, _| (number == WRITE).then_some(fault));
        assert_eq!(serve(&job(&flaky, HALF_PAST)).await, [""; 0]);
        assert_first_run_is_made_up_for(&job(&other, HALF_PAST)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn first_due_time_outlasts_a_withdrawn_start_and_a_backfill() {
    let [locks, _] = machines(|_, _| None);
    let job = job(&locks, HALF_PAST);
    serve(&job).await;
    for is_withdrawn in [true, false, true] {
        let guard = locks.mutex("a").fenced().unwrap().acquire().await.unwrap();
        let started = job.clone().tick("backfill").force().start(&guard).await.unwrap();
        let JobStart::Started(run) = started else { panic!("{started:?}") };
        if is_withdrawn { run.withdraw().await } else { run.finish(true).await }.unwrap();
        assert_eq!(overdue(&job, 35).await.as_deref(), Some("00:30"));
    }
    assert_first_run_is_made_up_for(&job).await;
}

#[tokio::test(start_paused = true)]
async fn retired_job_that_comes_back_keeps_its_runs_and_its_first_due_time() {
    let [locks, _] = machines(|_, _| None);
    let job = job(&locks, HALF_PAST);
    assert!(!job.clone().tick("old").run(async |_| ()).await.unwrap().is_skipped());
    assert!(job.retire().await.unwrap());
    assert_eq!(serve(&job).await, [""; 0]);

    let status = job.status().await.unwrap();
    assert_eq!((status.is_retired, status.last_run.unwrap().ago), (false, MINUTE));
    assert_first_run_is_made_up_for(&job).await;
    assert!(job.tick("old").run(async |_| ()).await.unwrap().is_skipped());
}

#[tokio::test(start_paused = true)]
async fn job_that_is_retired_before_its_first_run_is_not_expected() {
    let [locks, _] = machines(|_, _| None);
    let job = job(&locks, HALF_PAST);
    serve(&job).await;
    assert!(job.retire().await.unwrap());
    sleep(40 * MINUTE).await;
    assert_eq!((overdue(&job, 41).await, serve(&job).await), (None, vec![]));
}

#[tokio::test(start_paused = true)]
async fn changed_schedule_makes_up_for_a_first_run_that_is_owed() {
    let [locks, _] = machines(|_, _| None);
    serve(&job(&locks, HALF_PAST)).await;
    sleep(40 * MINUTE).await;
    assert_eq!(serve(&job(&locks, "20 * * * *")).await, ["00:20"]);
}

#[tokio::test(start_paused = true)]
async fn late_write_of_a_starting_scheduler_hides_no_run() {
    let [slow, other] = machines(|number, _| (number == WRITE).then_some(Fault::Delayed(Duration::from_secs(1))));
    let run = async {
        sleep(Duration::from_millis(500)).await;
        assert!(!other.mutex("a").job().tick("x").run(async |_| ()).await.unwrap().is_skipped());
    };
    let job = job(&slow, HALF_PAST);
    tokio::join!(serve(&job), run);
    assert_eq!(job.last_run().await.unwrap().unwrap().state, JobState::Succeeded);
}

#[tokio::test(start_paused = true)]
async fn starting_scheduler_leaves_a_running_backfill_on_record() {
    let [locks, other] = machines(|_, _| None);
    serve(&job(&locks, HALF_PAST)).await;
    let backfill = other.mutex("a").job().tick("x");
    let changed = job(&locks, "50 * * * *");
    let restart = async {
        sleep(MINUTE).await;
        serve(&changed).await;
        assert_eq!(changed.status().await.unwrap().last_run.unwrap().state, JobState::Running);
    };
    let (outcome, ()) = tokio::join!(backfill.run(async |_| sleep(3 * MINUTE).await), restart);
    assert!(!outcome.unwrap().is_skipped());
    assert_eq!(backfill.status().await.unwrap().last_run.unwrap().state, JobState::Succeeded);
}
