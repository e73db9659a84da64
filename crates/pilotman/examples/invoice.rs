//! Works on an invoice in one process at a time.

use std::time::Duration;

use pilotman::Locks;

#[tokio::main]
async fn main() -> pilotman::Result<()> {
    // The URL of any backend works here, such as redis://127.0.0.1:6379.
    let locks = Locks::connect("file:///tmp/billing-locks").await?;
    let mutex = locks.mutex("send-invoice:42");

    // Wait until no other process holds the lock.
    let guard = mutex.acquire().await?;
    println!("sending invoice 42");
    guard.finish().await?; // releases the lock, and fails if it was lost meanwhile

    // Wait for ten seconds at most. Dropping the guard releases the lock, too.
    match mutex.try_acquire_for(Duration::from_secs(10)).await? {
        Some(_guard) => println!("archiving invoice 42"),
        None => println!("invoice 42 is in use"),
    }
    Ok(())
}
