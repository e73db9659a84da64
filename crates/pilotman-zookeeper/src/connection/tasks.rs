//! Gives the driver a runtime for its tasks. By default the driver looks one up in a link-time registry. In some
//! programs the linker omits the entry, and the driver panics when it connects.
//!
//! The workarounds here are for `zookeeper-client` 0.11.3 and `spawns-core` 1.1.2.

use std::future::{Future, poll_fn};
use std::io::pipe;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};

use pilotman_core::backend::BackendError;
use pilotman_core::{Error, Result};
use spawns_core::{Spawn, Task};

/// Spawns on the current runtime.
struct CurrentRuntime;

impl Spawn for CurrentRuntime {
    fn spawn(&self, task: Task) {
        // Detach the task: its errors surface in the requests of the driver's `Client`.
        drop(tokio::spawn(Box::into_pin(task.future)));
    }
}

/// Fails if the process lacks the file descriptors for the driver's first connection. That connection starts the
/// driver's event thread, which dies permanently if it can't get its three descriptors.
pub(crate) fn ensure_driver_can_start() -> Result<()> {
    static HAS_STARTED: AtomicBool = AtomicBool::new(false);
    if !HAS_STARTED.load(Ordering::Relaxed) {
        // Check by opening two pipes, which take four descriptors. They are closed again at once.
        pipe().and_then(|first| Ok((first, pipe()?))).map_err(|error| start_error().with_source(error))?;
        HAS_STARTED.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Returns the error for a driver that can't get a thread or a descriptor.
pub(crate) fn start_error() -> Error {
    Error::unsent("can't start the ZooKeeper driver")
        .with_advice("check the process's limits on threads and open files")
}

/// Runs `work`. Tasks that the driver spawns during `work` run on the current runtime.
pub(crate) async fn on_this_runtime<F: Future>(work: F) -> F::Output {
    let mut work = pin!(work);
    poll_fn(|context| {
        let _scope = spawns_core::enter(&CurrentRuntime);
        work.as_mut().poll(context)
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_run_on_current_runtime() {
        let result = on_this_runtime(async {
            // The scope must survive an await.
            tokio::task::yield_now().await;
            spawns_core::spawn(async { 7 }).await
        });
        assert_eq!(result.await.expect("it runs"), 7);
    }
}
