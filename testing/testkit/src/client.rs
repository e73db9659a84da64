//! The settings with which tests create their `Locks`, so that a busy machine makes them slow but not wrong.

use std::cell::{Cell, RefCell};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

/// Longer than a server takes to answer on a busy machine.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(20);

/// Runtimes that no test uses now. They never stop, because a dropped `Locks` closes in the background.
static IDLE_RUNTIMES: Mutex<Vec<Runtime>> = Mutex::new(Vec::new());

/// The runtime of one test's clients.
struct OwnRuntime(Option<Runtime>);

impl Drop for OwnRuntime {
    fn drop(&mut self) {
        IDLE_RUNTIMES.lock().unwrap_or_else(PoisonError::into_inner).extend(self.0.take());
    }
}

thread_local! {
    static KEEPS_DEFAULTS: Cell<bool> = const { Cell::new(false) };
    static RUNTIME: RefCell<OwnRuntime> = const { RefCell::new(OwnRuntime(None)) };
}

/// Makes [`locks!`](crate::locks) keep the default timeout and the library's I/O thread, for the rest of the calling
/// test. For tests that are about one of them.
pub fn keep_defaults() {
    KEEPS_DEFAULTS.set(true);
}

/// Returns the operation timeout and the runtime for the calling test's clients, or `None` after [`keep_defaults`].
pub fn settings() -> Option<(Duration, Handle)> {
    let idle_or_new = || {
        let idle = IDLE_RUNTIMES.lock().unwrap_or_else(PoisonError::into_inner).pop();
        idle.unwrap_or_else(|| Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime"))
    };
    let handle = || RUNTIME.with_borrow_mut(|own| own.0.get_or_insert_with(idle_or_new).handle().clone());
    (!KEEPS_DEFAULTS.get()).then(|| (OPERATION_TIMEOUT, handle()))
}

/// Creates `Locks` on a backend, with a long operation timeout and a runtime that no other test uses.
///
/// This is a macro so that the test kit needn't depend on `pilotman-core`.
#[macro_export]
macro_rules! locks {
    ($backend:expr) => {{
        let builder = ::pilotman_core::Locks::builder($backend);
        match $crate::client::settings() {
            Some((timeout, runtime)) => {
                let options = ::pilotman_core::LockOptions::default().operation_timeout(timeout);
                builder.options(options).runtime(runtime).build()
            }
            None => builder.build(),
        }
    }};
}
