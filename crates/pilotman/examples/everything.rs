//! Uses every kind of lock, a token, an election, a job and the listings, on the backend that `PILOTMAN_BACKEND` names.
//!
//! The same program passes on every backend with a server. It prints one line for each step. Run one copy at a time.

use pilotman::{BACKEND_VARIABLE, JobOutcome, Locks, Primitive, Result};

#[tokio::main]
async fn main() -> Result<()> {
    use_everything(&std::env::var(BACKEND_VARIABLE).unwrap_or_else(|_| "memory://everything".into())).await
}

pub(crate) async fn use_everything(url: &str) -> Result<()> {
    // Two clients stand for two machines.
    let one = Locks::connect(url).await?;
    let other = Locks::connect(url).await?;

    let guard = one.mutex("everything:invoice").fenced()?.acquire().await?;
    assert!(other.mutex("everything:invoice").try_acquire().await?.is_none());
    println!("a mutex has one holder");

    let physical = one.physical_name("everything:invoice", Primitive::Mutex)?;
    assert!(other.list().await?.iter().any(|lock| lock.physical == physical && lock.holders.len() == 1));
    println!("the list of locks shows it");

    let token = guard.token();
    guard.finish().await?;
    let guard = other.mutex("everything:invoice").fenced()?.acquire().await?;
    assert!(guard.token() > token);
    guard.finish().await?;
    println!("its next holder has a greater token");

    let ours = one.rw_lock("everything:catalogue");
    let theirs = other.rw_lock("everything:catalogue");
    let readers = [ours.read().await?, theirs.read().await?];
    assert!(theirs.try_write().await?.is_none());
    drop(readers);
    theirs.write().await?.finish().await?;
    println!("two readers keep a writer out");

    let ours = one.semaphore("everything:smtp", 2);
    let theirs = other.semaphore("everything:smtp", 2);
    let permits = [ours.acquire().await?, theirs.acquire().await?];
    assert!(theirs.try_acquire().await?.is_none());
    drop(permits);
    println!("a semaphore of two has two holders");

    let leadership = one.election("everything:leader").campaign("10.0.0.1").await?;
    let leader = other.election("everything:leader").leader().await?;
    assert!(leader.is_some_and(|leader| leader.value() == "10.0.0.1"));
    leadership.resign().await?;
    println!("a follower sees who leads");

    let job = |locks: &Locks| locks.mutex("everything:report").job().tick(format!("run-{token}"));
    assert!(matches!(job(&one).run(async |_held| ()).await?, JobOutcome::Ran(())));
    assert!(job(&other).run(async |_held| ()).await?.is_skipped());
    assert!(other.jobs().await?.iter().any(|job| job.name == "everything:report"));
    println!("a job runs once, and the list of jobs shows it");

    one.close().await;
    other.close().await;
    Ok(())
}
