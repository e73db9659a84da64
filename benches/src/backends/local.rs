//! Locks on one machine: `flock`, named-lock, and the command.

use std::fs::File;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use futures_util::FutureExt;
use named_lock::NamedLock;

use crate::figure::{BARE, Figure, PILOTMAN};
use crate::workload::Workload::Pair;
use crate::workload::{Client, Workload};
use crate::{Options, Result};

impl Client for File {
    const BLOCKS: bool = true;

    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        self.lock()?;
        work.await;
        Ok(self.unlock()?)
    }
}

impl Client for NamedLock {
    const BLOCKS: bool = true;

    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        // The guard must stay on this thread, so block on `work` instead of awaiting it.
        let (_guard, mut work) = (self.lock()?, std::pin::pin!(tokio::task::unconstrained(work)));
        if work.as_mut().now_or_never().is_none() {
            pollster::block_on(work);
        }
        Ok(())
    }
}

/// Opens named-lock's lock by its name each time, as pilotman's side does.
struct ByName(PathBuf);

impl Client for ByName {
    async fn run(&mut self, work: impl Future<Output = ()> + Send) -> Result<()> {
        NamedLock::with_path(&self.0)?.run(work).await
    }
}

/// A command that takes a lock and runs its own job.
impl Client for Command {
    async fn run(&mut self, _: impl Future<Output = ()> + Send) -> Result<()> {
        match self.stdin(Stdio::null()).status() {
            Ok(status) if status.success() => Ok(()),
            outcome => Err(format!("{self:?} failed: {outcome:?}").into()),
        }
    }
}

pub(crate) async fn file(options: Options, workload: Workload) -> Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let mut comparison = workload.compare(&format!("file://{}/locks", path.display())).await?;
    let (mut bare, mut named) = (Vec::new(), Vec::new());
    for key in workload.keys() {
        bare.push(File::create(path.join(format!("bare-{key}")))?);
        named.push(NamedLock::with_path(path.join(format!("named-{key}")))?);
    }
    workload.add(&mut comparison, BARE, bare);
    workload.add(&mut comparison, "named-lock", named);
    comparison.run(options).await
}

pub(crate) async fn file_by_name(options: Options) -> Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let mut comparison = Pair.compare(&format!("file://{}/locks", path.display())).await?;
    Pair.add(&mut comparison, "named-lock", vec![ByName(path.join("named"))]);
    comparison.run(options).await
}

pub(crate) async fn os(options: Options, workload: Workload) -> Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let path = directory.path();
    let mut comparison = workload.compare(&format!("os://?directory={}", path.display())).await?;
    if matches!(workload, Pair) {
        workload.add(&mut comparison, BARE, vec![File::create(path.join("bare"))?]);
    }
    comparison.run(options).await
}

/// Compares `pilotman run x -- true` with `flock x true`. Cargo builds `pilotman` beside this program.
pub(crate) async fn command(options: Options) -> Result<Vec<Figure>> {
    let directory = tempfile::tempdir()?;
    let mut ours = Command::new(std::env::current_exe()?.with_file_name("pilotman"));
    ours.args(["run", "--backend", &format!("file://{}", directory.path().display()), "x", "--", "true"]);
    let mut flock = Command::new("flock");
    flock.arg(directory.path().join("bare")).arg("true");
    let mut comparison = Pair.comparison();
    Pair.add(&mut comparison, PILOTMAN, vec![ours]);
    Pair.add(&mut comparison, "flock", vec![flock]);
    comparison.run(options).await
}
