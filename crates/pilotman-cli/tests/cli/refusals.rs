//! Tests the unsafe setups that the command itself refuses, their ways out, and the healthy setups beside them.

#[cfg(all(target_os = "linux", not(pilotman_portable)))]
pub(crate) mod default_backend;
mod names;
mod other_kind;
