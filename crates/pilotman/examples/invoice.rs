//! Works on an invoice in one process at a time.

use std::time::Duration;

use pilotman::Locks;

#[tokio::main]
async fn main() -> pilotman::Result<()> {
    // The URL of any backend works here, such as redis://127.0.0.1:6379.
    let locks = Locks::connect("file:///tmp/billing-locks").await?;
    let mutex = locks.mutex("send-invoice:42");

    // Wait until no other process holds the lock. The work is cancelled if the lock is lost.
    mutex.run(async |_| println!("sending invoice 42")).await?;

    // Wait for ten seconds at most.
    match mutex.try_acquire_for(Duration::from_secs(10)).await? {
        Some(guard) => guard.run(async |_| println!("archiving invoice 42")).await?,
        None => println!("invoice 42 is in use"),
    }
    Ok(())
}
