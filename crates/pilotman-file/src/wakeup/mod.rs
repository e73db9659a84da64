//! Tells waiters of a release, and holders of a loss. File `events` carry both, and the table of `waiters` lets a
//! release skip its event if nobody waits.

pub(crate) mod events;

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
#[path = "waiters/table.rs"]
pub(crate) mod waiters;
#[cfg(any(not(target_os = "linux"), pilotman_portable))]
#[path = "waiters/pollers.rs"]
pub(crate) mod waiters;
