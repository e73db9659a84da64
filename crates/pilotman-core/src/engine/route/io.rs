//! The process-wide I/O thread. It drives connections, waits, renewals and releases independently of the caller's
//! runtime.

use std::cell::Cell;
use std::future::Future;
use std::pin::Pin;
use std::sync::{Arc, Mutex};

use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::backend::BackendError;
use crate::engine::release::exit::{self, ExitDelays};
use crate::fork::PerProcess;
use crate::sync::lock;
use crate::{Error, Result, logs};

type Task = Pin<Box<dyn Future<Output = ()> + Send>>;

static THREAD: PerProcess<Arc<IoThread>> = PerProcess::new();

thread_local! {
    /// Has no destructor, so an exit handler can still read it.
    static IS_IO_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// The inbox of the I/O thread. A wakeup costs a system call, so only the first task of a batch triggers one.
pub(crate) struct IoThread {
    queued: Mutex<Vec<Task>>,
    arrived: Notify,
    runtime: Handle,
    pub(crate) exit_delays: ExitDelays,
}

impl IoThread {
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let is_first = {
            let mut queued = lock(&self.queued);
            queued.push(Box::pin(task));
            queued.len() == 1
        };
        if is_first {
            self.arrived.notify_one();
        }
    }

    /// Spawns a task that starts after those that were spawned or woken earlier. It passes through both queues that
    /// they can be in: the runtime's queue for other threads, and the inbox.
    pub(crate) fn spawn_behind_woken_tasks(self: Arc<Self>, task: impl Future<Output = ()> + Send + 'static) {
        drop(self.runtime.clone().spawn(async move { self.spawn(task) }));
    }

    async fn run(&self) {
        IS_IO_THREAD.set(true);
        logs::mark_library_thread();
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
pub(crate) fn thread() -> Result<Arc<IoThread>> {
    THREAD.get_or_start(|| start().map_err(|error| Error::unsent("can't start the I/O thread").with_source(error)))
}

/// Returns the I/O thread if this process has started it.
pub(crate) fn started_thread() -> Option<Arc<IoThread>> {
    THREAD.get()
}

/// Returns the I/O thread if an exit handler can wait for it.
pub(crate) fn other_live_thread() -> Option<Arc<IoThread>> {
    // Check this first: a terminated thread may have held a mutex.
    #[cfg(windows)]
    if windows::is_terminated() {
        return None;
    }
    if IS_IO_THREAD.try_with(Cell::get).unwrap_or(false) { None } else { started_thread() }
}

fn start() -> std::io::Result<Arc<IoThread>> {
    // Tokio panics if it can't create the socket pair for its signal driver.
    let build = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = std::panic::catch_unwind(build).map_err(|_| std::io::Error::other("out of file descriptors"))??;
    let thread = Arc::new(IoThread {
        queued: Mutex::default(),
        arrived: Notify::new(),
        runtime: runtime.handle().clone(),
        exit_delays: ExitDelays::default(),
    });
    let running = thread.clone();
    let _handle =
        std::thread::Builder::new().name("pilotman-io".into()).spawn(move || runtime.block_on(running.run()))?;
    #[cfg(windows)]
    windows::HANDLE.get_or_init(|| _handle);
    exit::install_handler();
    Ok(thread)
}

/// `ExitProcess` terminates all other threads before it runs the exit handlers of DLLs.
#[cfg(windows)]
mod windows {
    use std::os::windows::io::{AsRawHandle, RawHandle};
    use std::sync::OnceLock;
    use std::thread::JoinHandle;

    pub(crate) static HANDLE: OnceLock<JoinHandle<()>> = OnceLock::new();

    #[allow(unsafe_code)]
    pub(crate) fn is_terminated() -> bool {
        #[link(name = "kernel32")]
        unsafe extern "system" {
            fn WaitForSingleObject(handle: RawHandle, milliseconds: u32) -> u32;
        }
        const WAIT_OBJECT_0: u32 = 0;
        // SAFETY: the static keeps the handle open.
        HANDLE.get().is_some_and(|thread| unsafe { WaitForSingleObject(thread.as_raw_handle(), 0) } == WAIT_OBJECT_0)
    }
}
