//! Two processes write to one file. The first is paused for longer than its lease, so its late write is rejected.
//!
//! Run `cargo example fenced`. The first writer acquires the lock and then freezes, like a suspended machine. The
//! second acquires the lock and writes. The first then resumes, unaware that it has lost the lock.

use std::path::Path;
use std::process::{Command, id};
use std::time::Duration;
use std::{env, fs};

use pilotman::{ErrorKind, Locks, Primitive, fence};
use tokio::time;

#[tokio::main]
async fn main() -> Result<(), examples::Error> {
    // Each writer is a child process that runs this same program, with three arguments.
    let arguments: Vec<String> = env::args().skip(1).collect();
    if let [name, url, report] = &arguments[..] {
        return write(name, url, Path::new(report)).await;
    }

    let url = examples::backend("redis")?;
    let report = env::temp_dir().join(format!("pilotman-report-{}", id()));
    let writer = |name: &str| Command::new(env::current_exe()?).args([name, &url]).arg(&report).spawn();
    let locks = Locks::connect(&url).await?;
    if locks.capabilities().lease.is_none() {
        return Err("this program needs a backend with leases, such as Redis".into());
    }

    let mut first = writer("first")?;
    while locks.inspect("report", Primitive::Mutex).await?.holders.is_empty() {
        time::sleep(Duration::from_millis(20)).await;
    }
    writer("second")?.wait()?;
    Command::new("kill").args(["-CONT", &first.id().to_string()]).status()?;
    first.wait()?;
    println!("the report was written by the {} writer", fs::read_to_string(report)?);
    Ok(())
}

async fn write(name: &str, url: &str, report: &Path) -> Result<(), examples::Error> {
    let mutex = Locks::connect(url).await?.mutex("report").lease(Duration::from_secs(2));
    let guard = mutex.fenced()?.acquire().await?;
    println!("{name}: has the lock");
    if name == "first" {
        Command::new("kill").args(["-STOP", &id().to_string()]).status()?;
        println!("{name}: continues");
    }
    match fence::file::write(report, &guard.fence(), name) {
        Ok(()) => println!("{name}: has written the report"),
        Err(error) if error.kind() == ErrorKind::Stale => println!("{name}: {error}"),
        Err(error) => return Err(error.into()),
    }
    Ok(())
}
