//! Tests the file backend.

#[cfg(unix)]
mod common;
#[cfg(unix)]
mod engine;
mod fence;
#[cfg(unix)]
mod free_turns;
#[cfg(unix)]
mod limits;
#[cfg(unix)]
mod looking;
#[cfg(unix)]
mod mutex;
#[cfg(unix)]
mod physical;
#[cfg(unix)]
mod prune;
#[cfg(all(target_os = "linux", not(pilotman_portable), target_pointer_width = "64"))]
mod queue;
#[cfg(unix)]
mod records;
#[cfg(unix)]
mod refusals;
#[cfg(unix)]
mod rw;
#[cfg(all(target_os = "linux", not(pilotman_portable)))]
mod systems;
#[cfg(unix)]
mod waiting;
#[cfg(windows)]
mod windows;
