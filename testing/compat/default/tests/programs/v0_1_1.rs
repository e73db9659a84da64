//! Programs on what 0.1.1 added: elections, jobs, fences, labels and test locks.

use std::ops::ControlFlow;
use std::time::Duration;

use pilotman::file::FileOptions;
use pilotman::testing::TestLocks;
use pilotman::{
    Error, ErrorKind, Fence, FenceGate, JobOutcome, JobStart, Labels, LockProvider, Locks, Primitive, Result, Term,
    blocking,
};

const HOUR: Duration = Duration::from_secs(3600);

async fn lead(term: Term) -> ControlFlow<u64> {
    ControlFlow::Break(term.token())
}

#[tokio::test]
async fn work_of_a_leader_has_many_forms() -> Result<()> {
    let election = Locks::memory().election("scheduler").pause(Duration::from_millis(1)).health(|| true);
    let first = election.run("a", lead).await?;
    let second = election.run(String::from("a"), async |term| ControlFlow::Break(term.token())).await?;
    let third = election.run::<u64, _, _>("a", |term| async move { ControlFlow::Break(term.fence().token()) }).await?;
    assert!(first < second && second < third);

    let mut terms = 0;
    let count = |_| {
        terms += 1;
        std::future::ready(if terms < 2 { ControlFlow::Continue(()) } else { ControlFlow::Break(terms) })
    };
    assert_eq!(election.run("a", count).await?, 2);

    let spawned = tokio::spawn(async move { election.run("a", async |term| ControlFlow::Break(term.value())).await });
    assert_eq!(spawned.await.expect("no panic")?, "a");
    Ok(())
}

#[tokio::test]
async fn leader_is_observed() -> Result<()> {
    // The trait is in scope, and its methods take only `&str`.
    fn provider(_: &dyn LockProvider) {}
    let locks = Locks::memory();
    provider(&locks);
    let election = locks.election(format!("shard:{}", 1));
    let leadership = election.campaign("starting").await?;
    assert!(election.try_campaign_for("other", Duration::ZERO).await?.is_none());
    assert!(locks.mutex("shard:1").try_acquire().await?.is_none());
    leadership.proclaim("10.0.0.5:8080").await?;
    let leader = election.observe().next().await?.expect("a leader");
    assert_eq!((leader.value(), leader.token()), ("10.0.0.5:8080", leadership.token()));
    leadership.resign().await?;
    assert!(election.leader().await?.is_none());
    Ok(())
}

#[tokio::test]
async fn job_runs_once_in_its_interval() -> Result<()> {
    let locks = Locks::memory();
    let job = locks.mutex("invoices").job().skip_if_held().at_least(HOUR).at_most(HOUR).retry_failed();
    assert!(matches!(job.run(async |_| Err::<(), _>("no paper")).await?, JobOutcome::Failed(_)));
    assert!(matches!(job.run(async |_| Ok::<_, std::io::Error>(42)).await?, JobOutcome::Ran(42)));
    let skipped = job.run(async |_| ()).await?;
    assert!(matches!(skipped, JobOutcome::SkippedRecent(last) if last.succeeded == Some(true)));

    let guard = locks.mutex("invoices").fenced()?.acquire().await?;
    assert!(matches!(job.start(&guard).await?, JobStart::Recent(_)));
    assert!(matches!(job.run(async |_| ()).await?, JobOutcome::SkippedHeld(_)));
    Ok(())
}

#[test]
fn elections_and_jobs_block() -> Result<()> {
    let locks = blocking::Locks::memory();
    let lead = |term: blocking::Term| ControlFlow::Break(term.stopping_within(Duration::ZERO));
    assert!(!locks.election(format!("shard:{}", 1)).run("a", lead)?);
    let job = locks.mutex("invoices").job().at_least(HOUR);
    assert!(matches!(job.run(|held, _cancel| held.ensure_held())?, JobOutcome::Ran(())));
    assert!(job.run(|_, _| ())?.is_skipped());
    Ok(())
}

#[tokio::test]
async fn stale_fence_is_refused() -> Result<()> {
    let mutex = Locks::memory().mutex("invoice:42").fenced()?;
    let old = mutex.acquire().await?.fence();
    let new: Fence = mutex.acquire().await?.fence().to_string().parse()?;
    let gate = FenceGate::new();
    gate.admit(&new)?;
    assert_eq!(gate.admit(&old).unwrap_err().kind(), ErrorKind::Stale);

    let stored: Fence = "lock=a%20b&source=redis/mutex&epoch=2&token=7".parse()?;
    assert_eq!(stored, Fence::new("a b", "redis/mutex", 7)?.with_epoch(2));

    #[cfg(unix)]
    {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("invoice");
        pilotman::fence::file::write(&path, &new, "paid")?;
        assert_eq!(pilotman::fence::file::write(&path, &old, "open").unwrap_err().kind(), ErrorKind::Stale);
        assert_eq!(std::fs::read(path).expect("the file"), b"paid");
    }
    Ok(())
}

#[tokio::test]
async fn holder_shows_its_labels() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let options = FileOptions::from_url(&format!("file://{}?record-holder=true", directory.path().display()))?;
    let locks = Locks::builder().use_file(options).labels(Labels::of([("deploy", "blue")])?).build()?;
    let guard = locks.mutex("a").without_token().retry_unreachable().acquire().await?;
    assert!(locks.inspect("a", Primitive::Mutex).await?.holders[0].owner.contains("deploy=blue"));
    guard.finish().await
}

#[tokio::test]
async fn test_locks_simulate_contention_failure_loss_and_time() -> Result<()> {
    let test = TestLocks::new();
    let locks = Locks::from(test.locks());
    let other = test.hold("a");
    assert!(locks.mutex("a").try_acquire().await?.is_none());
    drop(other);

    test.fail("a", Error::unavailable("the server is down"));
    assert_eq!(locks.mutex("a").try_acquire().await.unwrap_err().kind(), ErrorKind::Unavailable);
    test.restore("a");

    let guard = locks.mutex("a").acquire().await?;
    test.lose("a");
    assert_eq!(guard.finish().await.unwrap_err().kind(), ErrorKind::Lost);

    let guard = locks.mutex("b").hold_at_most(HOUR).acquire().await?;
    test.advance(HOUR + Duration::from_secs(1));
    assert!(guard.ensure_held().is_err());
    Ok(())
}
