//! The process-wide I/O thread. It drives connections, waits, renewals and releases independently of the caller's
//! runtime.

use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::sync::lock;
use crate::{Error, Result};

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The inbox of the I/O thread. A wakeup costs a system call, so only the first task of a batch triggers one.
pub(super) struct IoThread {
    queued: Mutex<Vec<Task>>,
    arrived: Notify,
}

impl IoThread {
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let is_first = {
            let mut queued = lock(&self.queued);
            queued.push(Box::pin(task));
            queued.len() == 1
        };
        if is_first {
            self.arrived.notify_one();
        }
    }

    async fn run(&self) {
        loop {
            self.arrived.notified().await;
            for task in std::mem::take(&mut *lock(&self.queued)) {
                // Detach the task: it reports its own result.
                drop(tokio::spawn(task));
            }
        }
    }
}

/// Returns the I/O thread, starting it on first use. The thread runs until the process exits.
pub(super) fn thread() -> Result<Arc<IoThread>> {
    static THREAD: Mutex<Option<(u32, Arc<IoThread>)>> = Mutex::new(None);
    // The generation changes after a `fork`. The child has no I/O thread, so it must start its own.
    let generation = crate::fork::generation();
    let mut current = lock(&THREAD);
    if let Some((started_in_generation, thread)) = &*current
        && *started_in_generation == generation
    {
        return Ok(thread.clone());
    }
    // Don't cache a failure: resources may become available later.
    let thread =
        start().map_err(|error| Error::unavailable("can't start the I/O thread").with_source(error).no_effect(true))?;
    // A forked child must not drop the parent's runtime.
    std::mem::forget(current.replace((generation, thread.clone())));
    Ok(thread)
}

fn start() -> std::io::Result<Arc<IoThread>> {
    // Tokio panics if it can't create the socket pair for its signal driver.
    let build = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = std::panic::catch_unwind(build).map_err(|_| std::io::Error::other("out of file descriptors"))??;
    let thread = Arc::new(IoThread { queued: Mutex::default(), arrived: Notify::new() });
    let running = thread.clone();
    std::thread::Builder::new().name("pilotman-io".into()).spawn(move || runtime.block_on(running.run()))?;
    Ok(thread)
}
