//! The fastest locks between the processes of one machine, on Linux and Windows.
//!
//! On Linux, a lock is an entry of a table in shared memory, and on Windows it is a named kernel object. There is no
//! server, and a process that dies frees its locks at once. This backend has mutexes and semaphores, and on Linux also
//! reader-writer locks. For elections, scheduled jobs or other systems, use
//! [`pilotman-file`](https://docs.rs/pilotman-file).
//!
//! Most programs depend on [`pilotman`](https://docs.rs/pilotman), which includes this backend by default, and pass a
//! URL such as `os://` to `Locks::connect`. This crate also works alone:
//!
//! ```no_run
//! use pilotman_core::Locks;
//! use pilotman_os::{OsBackend, OsOptions};
//!
//! async fn send_invoice() -> pilotman_core::Result<()> {
//!     let locks = Locks::new(OsBackend::new(OsOptions::new())?);
//!     let guard = locks.mutex("invoice:42").acquire().await?;
//!     // Send the invoice.
//!     guard.finish().await // fails if the lock was lost meanwhile
//! }
//! ```
//!
//! # Options
//!
//! [`OsOptions`] has the options. These matter most:
//!
//! - [`shared`](OsOptions::shared()) lets several users take the same locks. By default, they belong to one user.
//! - [`directory`](OsOptions::directory()) moves the table out of `/dev/shm`, where systemd removes it when the user's
//!   last session ends.
//!
//! # What can give two holders
//!
//! On Linux, processes exclude each other only if they use the same table. Containers usually have a `/dev/shm` each,
//! so use the file backend between them. If somebody removes the table, a holder finds out at `ensure_held`, or within
//! a second if it awaits `lost()`. Until it lets go, its lock stays taken for the processes that can see it in `/proc`.
//!
//! The [crate's README](https://crates.io/crates/pilotman-os) lists every such case, and has the permissions and
//! the limits.
//!
//! # URLs
//!
#![doc = include_str!("url.md")]

#[cfg(any(all(target_os = "linux", not(pilotman_portable)), windows))]
mod names;
mod options;
#[cfg(any(all(target_os = "linux", not(pilotman_portable)), windows))]
mod panics;
#[cfg(feature = "url")]
mod url;

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod linux;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
pub use linux::OsBackend;

#[cfg(windows)]
mod windows;
#[cfg(windows)]
pub use windows::OsBackend;

#[cfg(not(any(all(target_os = "linux", not(pilotman_portable)), windows)))]
mod unsupported;
#[cfg(not(any(all(target_os = "linux", not(pilotman_portable)), windows)))]
pub use unsupported::OsBackend;

pub use options::{OsOptions, Scope};
#[cfg(feature = "url")]
pub use url::URL_FORMAT;

#[cfg(doctest)]
#[doc = include_str!("../os.md")]
mod manual {}
