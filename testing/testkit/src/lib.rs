//! Starts real servers and processes for `pilotman`'s tests, and injects faults into them.
//!
//! - [`needs`](mod@needs): the programs and servers that each backend's tests need, and the packages to install.
//! - [`servers`]: the servers that tests can start, and those that `cargo xtask test` has started.
//! - [`process`]: a child process that tests can freeze and kill, and that never outlives them.
//! - [`proxy`]: a TCP proxy that drops, delays, throttles, rewrites and cuts traffic.
//! - `outage`: servers that restart, hang or lose their data during a job (Unix only).
//! - [`certificates`]: a certificate authority for tests.
//! - [`client`]: the settings of the `Locks` under test.
//! - [`harness`]: skipping a test, and running one in a child process.
//! - [`log_this_thread`]: the log of one test.
//! - [`wait`]: waiting for conditions.
//! - [`findings`]: checks that tests cover every `doctor` finding.
//! - [`net`]: loopback ports that no other test gets.
//! - `plain_lock`: a minimal client that polls for a lock, as other lock libraries do (Unix only).
//! - [`timing`]: timing assertions that tolerate a busy machine.
//!
//! Only [`wait`] has async functions. The crate is only for tests, benchmarks and `cargo xtask`.

#![forbid(unsafe_code)]

pub mod certificates;
pub mod client;
pub mod findings;
pub mod harness;
mod log;
pub mod needs;
pub mod net;
#[cfg(unix)]
pub mod outage;
#[cfg(unix)]
pub mod plain_lock;
pub mod process;
pub mod proxy;
pub mod servers;
pub mod timing;
#[cfg(unix)]
mod tree;
#[cfg(unix)]
mod user;
pub mod wait;
#[cfg(unix)]
mod watchdog;

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::SystemTime;

pub use needs::{BackendNeeds, Package, Program};
pub use process::Process;
pub use servers::{Running, Scratch, ServerKind, Shared};

/// Returns a unique alphanumeric string, for use as a test's namespace or prefix.
pub fn unique() -> String {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_nanos();
    format!("{now:x}p{:x}n{:x}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed))
}
