//! A tour of the library's features.

use std::time::Duration;

use pilotman::Locks;

#[tokio::main]
async fn main() -> pilotman::Result<()> {
    let locks = Locks::connect("memory://").await?;
    let mutex = locks.mutex("send-invoice:42");
    let limit = Duration::from_secs(10);

    // Wait for the lock, do the work, and release the lock. If the lock is lost, the work is cancelled.
    let sum = mutex.run(async |_held| 40 + 2).await?;
    println!("the work returned {sum}");

    // To limit the wait, get a guard first. Every guard has `run`.
    mutex.acquire_timeout(limit).await?.run(async |_| println!("sending invoice 42")).await?;

    // Try only once. `None` means that others hold the lock.
    match mutex.try_acquire().await? {
        Some(guard) => guard.run(async |_| println!("archiving invoice 42")).await?,
        None => println!("invoice 42 is in use"),
    }

    // If the work can't be a closure, call `finish` after it. That fails if the lock was lost meanwhile.
    let guard = mutex.acquire().await?;
    println!("working under {}", guard.name());
    guard.finish().await?;

    // Get a fencing token: a number greater than that of every earlier holder.
    mutex.fenced()?.run(async |held| println!("write to the storage with token {}", held.token())).await?;

    // Many readers, or one writer.
    let catalogue = locks.rw_lock("catalogue");
    catalogue.read().await?.run(async |_| println!("reading the catalogue")).await?;
    catalogue.write().await?.run(async |_| println!("replacing the catalogue")).await?;

    // Up to five holders.
    locks.semaphore("smtp", 5).run(async |_| println!("sending mail")).await?;

    // Several locks, all or none. The order of the names does not matter.
    let both = locks.acquire_all_timeout(["account:1", "account:2"], limit).await?;
    both.run(async |_| println!("moving money")).await?;
    Ok(())
}
