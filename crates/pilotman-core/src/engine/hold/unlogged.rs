//! Makes `close` and a normal exit wait for the lines that another thread writes.
//!
//! The line "lost" needs more than that, because it is only created after the holder has woken. A holder that ends its
//! program at once would leave no trace of the reason.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::clock::{Clock, SystemClock};
use crate::engine::Engine;
use crate::engine::release::exit;
use crate::engine::release::wait_group::Pending;
use crate::logs;
use crate::select::within;

/// Enough for a healthy log. A blocked one must not hold up the end of the program.
const LOG_TIMEOUT: Duration = Duration::from_millis(200);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The unlogged losses of all engines.
static IN_PROCESS: AtomicUsize = AtomicUsize::new(0);

/// A loss whose line has not been written. `close` and the exit wait until it is dropped.
pub(super) struct UnloggedLoss {
    _close: Pending,
}

impl Drop for UnloggedLoss {
    fn drop(&mut self) {
        IN_PROCESS.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Engine {
    /// Announces the line of a loss. Returns `None` if the program has no log that could want it.
    pub(super) fn announce_loss(&self) -> Option<UnloggedLoss> {
        if !logs::is_wanted(logs::Level::WARN) {
            return None;
        }
        // With only local locks, nothing else has installed it.
        exit::install_handler();
        IN_PROCESS.fetch_add(1, Ordering::AcqRel);
        Some(UnloggedLoss { _close: self.unlogged_losses.begin() })
    }

    /// Waits until this engine's lines are in the log, or the log seems to be blocked.
    pub(crate) async fn lines_logged(&self) {
        // The log takes real time, whatever clock the engine has.
        let clock: Arc<dyn Clock> = Arc::new(SystemClock::new());
        if self.unlogged_losses.pending() > 0 || logs::has_backlog() {
            let logged = async {
                self.unlogged_losses.idle().await;
                logs::written().await;
            };
            within(&clock, LOG_TIMEOUT, logged).await;
        }
    }
}

/// Like [`Engine::lines_logged`], for all engines. It polls, because the exit may have ended a thread that had a mutex.
pub(crate) fn wait_at_exit() {
    let start = Instant::now();
    let is_unlogged = || IN_PROCESS.load(Ordering::Acquire) > 0 || logs::has_backlog();
    while is_unlogged() && start.elapsed() < LOG_TIMEOUT {
        std::thread::sleep(EXIT_POLL_INTERVAL);
    }
}
