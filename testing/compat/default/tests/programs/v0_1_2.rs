//! Programs on what 0.1.2 added: candidates, pruning, and several read locks at once.

use std::time::Duration;

use pilotman::{Candidate, LeaderStatus, Locks, Primitive, Result, blocking};

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn candidate_drains_and_ends_after_the_shutdown_signal() -> Result<()> {
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let election = Locks::memory().election("scheduler");
    let mut candidate: Candidate = election.candidate("a", async { stopped.await.expect("a signal") });
    let status: LeaderStatus = candidate.status();
    let leadership = candidate.next_term().await?.expect("a term");
    assert!(status.is_leader());
    let drained = leadership.run(async |term| {
        stop.send(()).expect("a receiver");
        term.stopping().await;
        term.value()
    });
    assert_eq!(drained.await.as_deref(), Some("a"));
    assert!(candidate.next_term().await?.is_none() && !status.is_leader());
    Ok(())
}

#[test]
fn candidate_blocks() -> Result<()> {
    let mut candidate: blocking::Candidate = blocking::Locks::memory().election("scheduler").candidate("a");
    let status: blocking::LeaderStatus = candidate.status();
    assert!(candidate.next_term()?.expect("a term").run(|_| status.is_leader()));
    assert!(!status.is_leader());
    Ok(())
}

#[tokio::test]
async fn prune_keeps_a_recent_run() -> Result<()> {
    let directory = tempfile::tempdir().expect("a directory");
    let locks = Locks::connect(&format!("file://{}", directory.path().join("locks").display())).await?;
    let job = locks.mutex("invoices").job().at_least(HOUR);
    let _ = job.run(async |_| ()).await?;
    assert!(locks.prunable(HOUR).await?.is_empty() && locks.prune(HOUR).await?.is_empty());
    assert_eq!(job.last_run().await?.expect("a run").succeeded, Some(true));
    assert!(locks.close_and_report(HOUR).await.is_empty());
    Ok(())
}

#[tokio::test]
async fn several_read_locks_exclude_only_writers() -> Result<()> {
    let locks = Locks::memory();
    let _readers = locks.acquire_all_as(["a", "b"], Primitive::Read).await?;
    assert!(locks.try_acquire_all_as(["b", "c"], Primitive::Read, Duration::ZERO).await?.is_some());
    assert!(locks.try_acquire_all_as(["b", "d"], Primitive::Write, Duration::ZERO).await?.is_none());
    Ok(())
}
