//! Programs on what 0.1.3 added: ticks, the status of jobs, lease ids and pages.

use std::time::Duration;

use pilotman::{ErrorKind, JobOutcome, JobState, LeaseId, Locks, Release, Result, blocking};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn job_runs_once_for_each_tick() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let locks = Locks::connect(&format!("file://{}", directory.path().join("locks").display())).await?;
    for (tick, is_skipped) in [("monday", false), ("monday", true), ("tuesday", false), ("monday", true)] {
        let outcome = locks.mutex("invoices").job().tick(tick).run(async |_| ()).await?;
        assert_eq!(outcome.is_skipped(), is_skipped, "{tick}");
    }
    let jobs = locks.jobs().await?;
    let [job] = &jobs[..] else { panic!("{jobs:?}") };
    let run = job.last_run.as_ref().expect("a run");
    assert_eq!((&*job.name, run.state, run.tick.as_deref()), ("invoices", JobState::Succeeded, Some("tuesday")));
    assert!(job.last_success.is_some() && run.duration.is_some() && run.exit_status.is_none());
    Ok(())
}

#[test]
fn failed_tick_runs_again_only_on_request() -> Result<()> {
    let job = blocking::Locks::memory().mutex("invoices").job().tick("monday");
    assert!(job.status()?.last_run.is_none());
    assert!(!job.run(|_, _| Err::<(), _>("no paper"))?.is_skipped());
    let status = job.status()?;
    assert_eq!((status.last_run.expect("a run").state.as_str(), status.last_success), ("failed", None));
    assert!(job.run(|_, _| ())?.is_skipped());
    assert!(matches!(job.retry_failed().run(|_, _| ())?, JobOutcome::Ran(())));
    Ok(())
}

#[tokio::test]
async fn lease_id_ends_only_its_own_hold() -> Result<()> {
    let (first, next) = (Locks::open("memory://steps")?, Locks::open("memory://steps")?.mutex("deploy"));
    let text = first.mutex("deploy").acquire().await?.detach(HOUR).await?.to_string();
    assert!(first.close_and_report(HOUR).await.is_empty());
    assert!(next.try_acquire().await?.is_none());

    let id: LeaseId = text.parse()?;
    assert_eq!(next.release_lease(&id).await?, Release::Released);
    let guard = next.acquire().await?;
    assert!(matches!(next.release_lease(&id).await?, Release::AlreadyLost(_)));
    guard.finish().await
}

#[test]
fn file_lock_cannot_be_detached() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let locks = blocking::Locks::connect(&format!("file://{}", directory.path().join("locks").display()))?;
    assert!(!locks.capabilities().detach);
    assert_eq!(locks.mutex("deploy").acquire()?.detach(HOUR).unwrap_err().kind(), ErrorKind::Unsupported);
    Ok(())
}

#[test]
fn pages_list_every_lock() -> Result<()> {
    let locks = blocking::Locks::memory();
    let _guard = locks.acquire_all(["a", "b"])?;
    let mut page = locks.list_page(None)?;
    let mut count = page.items.len();
    while page.next.is_some() {
        page = locks.list_page(page.next)?;
        count += page.items.len();
    }
    assert_eq!(count, 2);
    Ok(())
}
