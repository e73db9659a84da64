#![doc = include_str!("../README.md")]

mod backend;
mod byte_locks;
mod directory;
mod doctor;
mod events;
mod exclusive;
mod failure;
mod fallback;
pub mod fence;
mod file;
mod gate;
mod hold;
mod holders;
mod inspect;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod live_holders;
mod lock_path;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod mounts;
mod names;
mod open;
mod options;
mod owner;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod proc_locks;
mod prune;
mod queue;
mod read;
mod records;
mod semaphore;
mod shared;
mod sizes;
mod slot;
mod sys;
mod token;
mod turns;
#[cfg(feature = "url")]
mod url;
mod watch;

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[path = "waiters/table.rs"]
mod waiters;
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
#[path = "waiters/pollers.rs"]
mod waiters;

pub use backend::FileBackend;
pub use fallback::FallbackBackend;
pub use options::FileOptions;
#[cfg(feature = "url")]
pub use url::URL_FORMAT;
