//! Three machines start the same nightly job, because each has it in its crontab. One runs it, and the others skip it.
//!
//! Run `cargo example nightly`. It prints one run and two skips. If you run it again on the same day, all three skip.
//! In production, `pilotman jobs --check nightly` alerts if a run is overdue.

use std::env;
use std::time::Duration;

use pilotman::Locks;
use tokio::task::JoinSet;
use tokio::time;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    let files = format!("file://{}/pilotman-nightly", env::temp_dir().display());
    let url = env::var("PILOTMAN_BACKEND").unwrap_or(files);
    let mut machines = JoinSet::new();
    for machine in 1..=3 {
        machines.spawn(start(machine, url.clone()));
    }
    while let Some(machine) = machines.join_next().await {
        machine??;
    }
    Ok(())
}

async fn start(machine: u32, url: String) -> Result<(), examples::Error> {
    time::sleep(machine * Duration::from_millis(300)).await; // simulate clock skew

    let locks = Locks::connect(&url).await?;
    // The same schedule as in the crontab. Each job needs its own name.
    let job = locks.mutex("nightly").job().schedule("0 0 * * * UTC".parse()?);
    let job = job.skip_if_held().at_most(Duration::from_secs(60));
    let outcome = job.run(async |_held| time::sleep(Duration::from_millis(400)).await).await?;
    println!("machine {machine}: {outcome}");
    Ok(())
}
