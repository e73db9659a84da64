//! The program behind `cargo xtask faults`.

#![forbid(unsafe_code)]

#[cfg(unix)]
fn main() -> anyhow::Result<()> {
    pilotman_faults::run()
}

#[cfg(not(unix))]
fn main() -> Result<(), &'static str> {
    Err("the fault runs need Unix signals")
}
