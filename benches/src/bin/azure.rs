//! Benchmarks the Azure backend against bare SDK requests, on a private Azurite.

#[cfg(unix)]
#[path = "azure/pair.rs"]
mod pair;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        // The argument of `measure` is the number of rounds.
        [] => pair::measure(61),
        // A quick run for development.
        ["short"] => pair::measure(5),
        _ => Err("unknown argument; expected: short".into()),
    }
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark is not supported on this platform");
    std::process::exit(1);
}
