//! Shows, force-releases and removes locks, and checks the setup. An acquire needs none of this.

pub(crate) mod doctor;
pub(crate) mod holders;
pub(crate) mod inspect;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod live_holders;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod mounts;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod proc_locks;
pub(crate) mod prune;
