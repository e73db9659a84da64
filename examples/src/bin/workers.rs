//! Eight workers send mail, but only three at a time, because the mail server accepts only three connections.
//!
//! Run `cargo example workers`. At most three messages are in flight at once. If you run it in two terminals, both
//! processes share the three permits.

use std::env;
use std::time::Duration;

use pilotman::Locks;
use tokio::task::JoinSet;
use tokio::time;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let default_url = format!("file://{}/pilotman-workers", env::temp_dir().display());
    let locks = Locks::connect(&env::var("PILOTMAN_BACKEND").unwrap_or(default_url)).await?;
    let connections = locks.semaphore("smtp", 3);

    let mut workers = JoinSet::new();
    for mail in 1..=8 {
        let connections = connections.clone();
        workers.spawn(async move {
            let sending = connections.run(async |_| {
                println!("mail {mail}: sending");
                time::sleep(Duration::from_millis(300)).await;
                println!("mail {mail}: sent");
            });
            sending.await
        });
    }
    while let Some(worker) = workers.join_next().await {
        worker??;
    }
    Ok(())
}
