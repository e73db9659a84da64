//! The same locks for threads, without `async`.

use std::time::Duration;

use pilotman::blocking::Locks;

fn main() -> pilotman::Result<()> {
    let locks = Locks::connect("file:///tmp/billing-locks")?;
    match locks.mutex("send-invoice:42").try_acquire_for(Duration::from_secs(10))? {
        Some(guard) => guard.run(|_| println!("sending invoice 42"))?,
        None => println!("invoice 42 is in use"),
    }
    Ok(())
}
