//! The program behind `cargo xtask sweep`.

#![forbid(unsafe_code)]

#[cfg(target_os = "linux")]
fn main() -> Result<(), String> {
    pilotman_sweep::run(std::env::args().skip(1)).map_err(|error| error.to_string())
}

#[cfg(not(target_os = "linux"))]
fn main() -> Result<(), &'static str> {
    Err("the sweep needs Linux")
}
