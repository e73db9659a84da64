//! Programs on what 0.1.5 added: more forms of schedules, attempts, boxed errors in tasks, and the metrics of jobs.

use std::error::Error;

use pilotman::testing::TestLocks;
use pilotman::{ErrorKind, JobOutcome, Locks, Result, Schedule, blocking};

use crate::recorder::Figures;
use crate::v0_1_4::{HOUR, hour};

async fn fail() -> std::result::Result<(), Box<dyn Error + Send + Sync>> {
    Err("the disk is full".into())
}

/// Machines with different releases must derive the same due times, and record the same text.
#[test]
fn schedules_keep_their_due_times_and_their_text() -> Result<()> {
    for (text, recorded, due) in [
        ("0 2/7 * * *", "0 2-23/7 * * * UTC", 16),
        ("0 0 */1 * Monday", "0 0 * * mon UTC", 48),
        ("0 0 1 April *", "0 0 1 apr * UTC", 96),
        ("0 0 * * 5-0", "0 0 * * 5-7 UTC", 24),
        ("CRON_TZ=Asia/Tokyo 0 0 * * *", "0 0 * * * Asia/Tokyo", 15),
        ("TZ=America/New_York 0 0 * * *", "0 0 * * * America/New_York", 28),
    ] {
        let schedule: Schedule = text.parse()?;
        assert_eq!(schedule.next_after(hour(12)), Some(hour(due)), "{text}");
        assert_eq!(schedule.to_string(), recorded);
    }
    Ok(())
}

#[tokio::test]
async fn job_gives_up_after_its_attempts() -> Result<()> {
    let job = Locks::memory().mutex("report").job().tick("a").max_attempts(2);
    for attempts in 1..=2 {
        assert!(matches!(job.run(async |_| fail().await).await?, JobOutcome::Failed(_)));
        assert_eq!(job.status().await?.last_run.expect("a run").attempts, attempts);
    }
    assert!(job.run(async |_| ()).await?.is_skipped());
    Ok(())
}

#[tokio::test]
async fn work_with_a_boxed_error_can_be_spawned() -> Result<()> {
    let test = TestLocks::new();
    test.set_wall_time(hour(4));
    let job = test.locks().mutex("report").job().schedule("@daily".parse()?);
    let service = tokio::spawn(async move {
        job.run_on_schedule(async {}, async |_| fail().await, |_, _| ()).await?;
        job.run(async |_| fail().await).await
    });
    assert!(matches!(service.await.expect("no panic")?, JobOutcome::Failed(_)));
    Ok(())
}

#[test]
fn metrics_of_jobs_keep_their_names_and_labels() -> Result<()> {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, run_jobs_with_each_outcome)?;

    for outcome in ["succeeded", "skipped", "failed", "lost", "overran", "missed"] {
        let figure = format!("counter pilotman_job_runs_total backend=memory name=report outcome={outcome}");
        assert!(figures.has(&figure), "{figure}");
    }
    assert!(figures.has("counter pilotman_job_runs_total backend=memory name= outcome=succeeded"));
    assert!(figures.has("histogram pilotman_job_run_seconds backend=memory name=report"));
    assert!(figures.has("gauge pilotman_job_last_success_timestamp_seconds backend=memory name=report"));
    Ok(())
}

fn run_jobs_with_each_outcome() -> Result<()> {
    let test = TestLocks::new();
    test.set_wall_time(hour(4));
    let locks = blocking::Locks::from(test.locks());
    let job = || locks.mutex("report").job();

    assert!(matches!(job().run(|_, _| ())?, JobOutcome::Ran(())));
    assert!(matches!(job().tick("a").run(|_, _| ())?, JobOutcome::Ran(())));
    assert!(job().tick("a").run(|_, _| ())?.is_skipped());
    assert!(matches!(job().tick("b").run(|_, _| Err::<(), _>("no"))?, JobOutcome::Failed(_)));

    let lost = job().tick("c").run(|_, _| test.lose("report"));
    assert_eq!(lost.unwrap_err().kind(), ErrorKind::Lost);

    let overran = job().tick("d").at_most(HOUR).run(|_, _| test.advance(2 * HOUR))?;
    assert!(matches!(overran, JobOutcome::Overran(_)), "{overran:?}");

    let missed = job().schedule("@daily".parse()?).start_within(HOUR).run(|_, _| ());
    assert_eq!(missed.unwrap_err().kind(), ErrorKind::TimedOut);
    Ok(())
}
