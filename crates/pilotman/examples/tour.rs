//! A tour of the library's features.

use std::time::Duration;

use pilotman::Locks;

#[tokio::main]
async fn main() -> pilotman::Result<()> {
    let locks = Locks::connect("memory://").await?;
    let mutex = locks.mutex("send-invoice:42");

    // Wait for the lock. Dropping the guard releases it.
    let guard = mutex.acquire().await?;
    guard.ensure_held()?; // an error if the lock was lost
    drop(guard);

    // Try once, or for a limited time. `None`: others hold the lock.
    // `finish` releases the lock, and fails if it was lost meanwhile.
    if let Some(guard) = mutex.try_acquire().await? {
        guard.finish().await?;
    }
    if let Some(guard) = mutex.try_acquire_for(Duration::from_secs(10)).await? {
        guard.finish().await?;
    }

    // The same time limit, with an error instead of `None`.
    let guard = mutex.acquire_timeout(Duration::from_secs(10)).await?;
    guard.finish().await?;

    // Cancel the work when the lock is lost.
    let sum = mutex.run(async |_held| 40 + 2).await?;
    println!("the work returned {sum}");

    // Get a fencing token: a number greater than that of every earlier holder.
    let guard = mutex.fenced()?.acquire().await?;
    println!("write to the storage with token {}", guard.token());
    guard.finish().await?;

    // Many readers, or one writer.
    let catalogue = locks.rw_lock("catalogue");
    catalogue.read().await?.finish().await?;
    catalogue.write().await?.finish().await?;

    // Up to five holders.
    let permit = locks.semaphore("smtp", 5).acquire().await?;
    permit.finish().await?;

    // Several locks, all or none. The order of the names does not matter.
    let both = locks.acquire_all(["account:1", "account:2"]).await?;
    both.finish().await?;
    Ok(())
}
