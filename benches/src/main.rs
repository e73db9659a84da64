//! The benchmark program. See `benches/README.md`.

#![forbid(unsafe_code)]

use std::process::ExitCode;

fn main() -> ExitCode {
    #[cfg(target_os = "linux")]
    let outcome = pilotman_bench::run(std::env::args().skip(1));
    #[cfg(not(target_os = "linux"))]
    let outcome: Result<(), &str> = Err("the benchmark runs only on Linux");
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: {error}");
            ExitCode::FAILURE
        }
    }
}
