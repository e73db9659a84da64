#![doc = include_str!("../os.md")]

#[cfg(any(all(target_os = "linux", not(pilotman_portable)), windows))]
mod names;
mod options;
#[cfg(any(all(target_os = "linux", not(pilotman_portable)), windows))]
mod panics;
#[cfg(any(all(target_os = "linux", not(pilotman_portable)), windows))]
mod sync;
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
