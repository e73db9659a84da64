//! Three machines start the same nightly job, because each has it in its crontab. One runs it, and the others skip it.
//!
//! Run `cargo example nightly`. It prints one run and two skips. If you run it again on the same day, all three skip.

use std::env;
use std::time::{Duration, UNIX_EPOCH};

use pilotman::Locks;
use tokio::task::JoinSet;
use tokio::time;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let files = format!("file://{}/pilotman-nightly", env::temp_dir().display());
    let url = env::var("PILOTMAN_BACKEND").unwrap_or(files);
    let day = UNIX_EPOCH.elapsed()?.as_secs() / 86_400; // in UTC
    let mut machines = JoinSet::new();
    for machine in 1..=3 {
        machines.spawn(start(machine, day, url.clone()));
    }
    while let Some(machine) = machines.join_next().await {
        machine??;
    }
    Ok(())
}

async fn start(machine: u32, day: u64, url: String) -> Result<(), examples::Error> {
    time::sleep(machine * Duration::from_millis(300)).await; // simulate clock skew

    let locks = Locks::connect(&url).await?;
    let job = locks.mutex("nightly").job().tick(day.to_string()).skip_if_held().at_most(Duration::from_secs(60));
    let outcome = job.run(async |_held| time::sleep(Duration::from_millis(400)).await).await?;
    println!("machine {machine}: {outcome}");
    Ok(())
}
