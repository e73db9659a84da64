//! The program behind `cargo xtask faults`.

#![forbid(unsafe_code)]

#[cfg(unix)]
fn main() -> Result<(), String> {
    pilotman_faults::run().map_err(|error| format!("{error:#}"))
}

#[cfg(not(unix))]
fn main() -> Result<(), &'static str> {
    Err("the fault runs need Unix signals")
}
