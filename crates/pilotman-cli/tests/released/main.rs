//! Runs the last release of `pilotman` beside the current build, on every backend that can start here.
//!
//! Stored formats stay compatible, so two versions that share a server or directory must exclude each other, hand off
//! locks to each other, issue increasing tokens, and read each other's records.
//!
//! `cargo xtask compat binaries` builds that release and runs these tests with it. Plain `cargo test` skips them.

#![cfg(target_os = "linux")]

mod at_risk;
mod backends;
mod checks;
mod command;
mod cron;
mod crowd;
mod jobs;
mod notes;
mod records;
mod schedules;
mod ticks;
mod tokens;
