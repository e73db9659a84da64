//! Tests the file backend.

mod common;
mod engine;
mod fence;
mod free_turns;
mod limits;
mod looking;
mod mutex;
mod physical;
mod prune;
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
mod queue;
mod refusals;
mod rw;
#[cfg(target_os = "linux")]
mod systems;
mod waiting;
