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

/// The groups of benchmarks that the command line can select.
const GROUPS: [&str; 5] = ["local", "redis", "postgres", "mariadb", "command"];

#[tokio::main]
async fn main() -> Result<()> {
    let (flags, groups): (Vec<_>, Vec<_>) = std::env::args().skip(1).partition(|argument| argument.starts_with("--"));
    let has_flag = |flag: &str| flags.iter().any(|given| given == flag);
    if let Some(group) = groups.iter().find(|group| !GROUPS.contains(&group.as_str())) {
        return Err(format!("unknown group {group:?} (known: {})", GROUPS.join(", ")).into());
    }
    if has_flag("--record") && !groups.is_empty() {
        return Err("--record replaces all figures, so it can't be combined with a selection of groups".into());
    }
    // Measure in a spawned task, like a real caller, and not on the thread that started the runtime.
    let rows = tokio::spawn(measure(groups)).await??;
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

/// Runs the named groups, or all if `groups` is empty.
async fn measure(groups: Vec<String>) -> Result<Vec<report::Row>> {
    let is_selected = |name: &str| groups.is_empty() || groups.iter().any(|group| group == name);
    let mut rows = Vec::new();
    if is_selected("local") {
        rows.extend(local::measure().await?);
    }
    if is_selected("redis") {
        rows.extend(redis_server::measure().await?);
    }
    if is_selected("postgres") {
        rows.extend(sql::postgres().await?);
    }
    if is_selected("mariadb") {
        rows.extend(sql::mariadb().await?);
    }
    if is_selected("command") {
        rows.extend(local::command()?);
    }
    Ok(rows)
}
