//! Benchmarks `pilotman` against the bare commands and other lock libraries, interleaved in one run.

use std::path::Path;

mod local;
mod picture;
mod redis_server;
mod report;
mod sql;
mod workload;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The number of rounds per implementation ("side"). The sides alternate, so background load affects them all equally.
const ROUNDS: usize = 21;
/// The number of rounds for the slower contended benchmarks.
const CONTENDED_ROUNDS: usize = 5;

#[tokio::main]
async fn main() -> Result<()> {
    let has_flag = |flag: &str| std::env::args().any(|argument| argument == flag);
    // Measure in a spawned task, like a real caller, and not on the thread that started the runtime.
    let rows = tokio::spawn(measure()).await??;
    print!("{}", report::tables(&rows));
    if has_flag("--record") {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
        std::fs::write(directory.join("results.txt"), report::tables(&rows))?;
        std::fs::write(directory.join("summary.txt"), report::summary(&rows))?;
        std::fs::write(directory.join("../../docs/performance.svg"), picture::draw(&rows))?;
    }
    let missed = rows.iter().filter(|row| !row.meets_goal()).count();
    if has_flag("--check") && missed > 0 {
        return Err(format!("{missed} figures miss their goals").into());
    }
    Ok(())
}

async fn measure() -> Result<Vec<report::Row>> {
    let mut rows = local::measure().await?;
    rows.extend(redis_server::measure().await?);
    rows.extend(sql::postgres().await?);
    rows.extend(sql::mariadb().await?);
    rows.extend(local::command()?);
    Ok(rows)
}
