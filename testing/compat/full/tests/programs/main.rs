//! Programs on server backends and configuration files. Nothing is connected but to what a test has set up itself.

mod config;
mod figures;
#[path = "../../../core/tests/programs/figures.rs"]
mod recorder;
mod servers;
mod silent;
mod v0_1_1;
mod v0_1_4;
mod v0_1_5;
