//! Locks between the processes of one machine, on files.
//!
//! This backend has mutexes, reader-writer locks, semaphores, elections and jobs for all processes that see one
//! directory, containers included. It uses `flock`, or `LockFileEx` on Windows, and needs no server. A process that
//! dies frees its locks at once.
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), which includes this backend by default, and pass a
//! URL such as `file:///var/lib/myjob/locks` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_file::{FileBackend, FileOptions};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let locks = Locks::new(FileBackend::new(FileOptions::new("/var/lib/myjob/locks"))?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`FileOptions`] has the options. These matter most:
//!
//! - [`new`](FileOptions::new) takes the directory. Choose a local one that nothing cleans.
//! - [`shared`](FileOptions::shared()) lets several users take the same locks. By default, they belong to one user.
//! - [`durable_tokens`](FileOptions::durable_tokens()) keeps fencing tokens increasing if the clock has no battery.
//!
//! # What can give two holders
//!
//! If somebody removes or replaces a held lock file, the next process locks a new file. The holder finds out at
//! `ensure_held`, or within a second if it awaits `lost()`. Keep the directory on a local disk. On Linux, the backend
//! refuses the mounts on which `flock` is known to succeed twice, such as SMB, but it doesn't know them all.
//!
//! The [crate's README](https://crates.io/crates/pilotman-file) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]

// Each module imports only those listed after it:
// - `url`, `fence`: URLs, and fenced writes
// - `fallback`: takes each lock in two directories
// - `records`, `backend`: the interface to the engine
// - `admin`: inspecting, force-releasing and pruning locks, and `doctor`
// - `acquire`: attempts, waits and releases
// - `order`: who gets a contended lock next
// - `holding`: the file, fencing token and holder record of a hold
// - `shared`: the state that all locks of a backend share
// - `wakeup`: file events, and the table of waiters
// - `names`, `options`: from a lock's name to its files
// - `disk`: files, directories and system calls
mod acquire;
mod admin;
mod backend;
mod disk;
mod fallback;
pub mod fence;
mod holding;
mod names;
mod options;
mod order;
mod records;
mod shared;
#[cfg(feature = "url")]
mod url;
mod wakeup;

pub use backend::FileBackend;
pub use fallback::FallbackBackend;
pub use options::FileOptions;
#[cfg(feature = "url")]
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod manual {}
