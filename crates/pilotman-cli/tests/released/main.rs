//! Runs the first released version of `pilotman` alongside the current build, on every backend that can start here.
//!
//! Stored formats stay compatible, so two versions that share a server or directory must exclude each other, hand off
//! locks to each other, and issue increasing tokens.
//!
//! `cargo xtask compat --full` builds the first release and runs these tests. Plain `cargo test` skips them.

#![cfg(target_os = "linux")]

mod at_risk;
mod backends;
mod checks;
mod command;
mod tokens;
