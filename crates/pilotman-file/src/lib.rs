#![doc = include_str!("../README.md")]

#[cfg(unix)]
mod names;
mod options;
#[cfg(feature = "url")]
mod url;

#[cfg(unix)]
mod backend;
#[cfg(not(unix))]
#[path = "unsupported.rs"]
mod backend;
#[cfg(unix)]
mod byte_locks;
#[cfg(unix)]
mod directory;
#[cfg(unix)]
mod doctor;
#[cfg(unix)]
mod events;
#[cfg(unix)]
mod exclusive;
#[cfg(unix)]
mod failure;
#[cfg(unix)]
mod fallback;
#[cfg(unix)]
pub mod fence;
#[cfg(unix)]
mod file;
#[cfg(unix)]
mod gate;
#[cfg(unix)]
mod hold;
#[cfg(unix)]
mod holders;
#[cfg(unix)]
mod inspect;
#[cfg(target_os = "linux")]
mod live_holders;
#[cfg(unix)]
mod lock_path;
#[cfg(target_os = "linux")]
mod mounts;
#[cfg(unix)]
mod open;
#[cfg(unix)]
mod owner;
#[cfg(target_os = "linux")]
mod proc_locks;
#[cfg(unix)]
mod prune;
#[cfg(unix)]
mod queue;
#[cfg(unix)]
mod read;
#[cfg(unix)]
mod records;
#[cfg(unix)]
mod semaphore;
#[cfg(unix)]
mod shared;
#[cfg(unix)]
mod sizes;
#[cfg(unix)]
mod slot;
#[cfg(unix)]
mod token;
#[cfg(unix)]
mod turns;
#[cfg(unix)]
mod watch;

#[cfg(target_os = "linux")]
#[path = "waiters/table.rs"]
mod waiters;
#[cfg(all(unix, not(target_os = "linux")))]
#[path = "waiters/none.rs"]
mod waiters;

pub use backend::FileBackend;
#[cfg(unix)]
pub use fallback::FallbackBackend;
pub use options::FileOptions;
#[cfg(feature = "url")]
pub use url::URL_FORMAT;
