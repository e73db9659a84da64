//! Benchmarks the PostgreSQL backend against bare statements sent through the same driver. Starts its own server.

#[cfg(unix)]
#[path = "postgres/bare.rs"]
mod bare;
#[cfg(unix)]
#[path = "sql/hand_off.rs"]
mod hand_off;
#[cfg(unix)]
#[path = "postgres/ours.rs"]
mod ours;
#[cfg(unix)]
#[path = "sql/pair.rs"]
mod pair;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    use pilotman_testkit::servers::postgres::Postgres;

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    if let ["worker", ref work @ ..] = arguments[..] {
        // The benchmark spawns itself as a worker process.
        return hand_off::run_worker(work);
    }
    let server = Postgres::start(&[])?;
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
