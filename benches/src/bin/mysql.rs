//! Benchmarks the MySQL backend against bare statements sent through the same driver, on a private MariaDB server.

#[cfg(unix)]
#[path = "mysql/bare.rs"]
mod bare;
#[cfg(unix)]
#[path = "sql/hand_off.rs"]
mod hand_off;
#[cfg(unix)]
#[path = "mysql/ours.rs"]
mod ours;
#[cfg(unix)]
#[path = "sql/pair.rs"]
mod pair;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    use pilotman_testkit::servers::mysql::{Encryption, Flavour, MySql};

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["worker", ref work @ ..] = arguments[..] {
        // The benchmark spawns itself as a worker process.
        return hand_off::run_worker(work);
    }
    // If the server offered TLS, pilotman would use it and the bare client wouldn't.
    let server = MySql::start_with(Flavour::MariaDb, Encryption::Off, &[])?;
    // Parts can be run individually during development.
    let parts = if arguments.is_empty() { vec!["pair", "hand-off"] } else { arguments };
    for part in parts {
        match part {
            "pair" => pair::measure(server.port())?,
            "hand-off" => hand_off::measure(server.port())?,
            _ => return Err("unknown argument; expected one of: pair, hand-off".into()),
        }
    }
    Ok(())
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark is not supported on this platform");
    std::process::exit(1);
}
