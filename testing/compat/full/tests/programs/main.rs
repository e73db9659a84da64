//! Programs on server backends and configuration files. Nothing is connected but to what a test has set up itself.

mod config;
mod figures;
mod servers;
mod silent;
mod v0_1_1;
mod v0_1_4;
