//! Benchmarks the Redis backend against bare commands from the same client, on a private server.

#[cfg(unix)]
#[path = "redis/bare.rs"]
mod bare;
#[cfg(unix)]
#[path = "redis/hand_off.rs"]
mod hand_off;
#[cfg(unix)]
#[path = "redis/ours.rs"]
mod ours;
#[cfg(unix)]
#[path = "redis/pair.rs"]
mod pair;
#[cfg(unix)]
#[path = "redis/renewal.rs"]
mod renewal;
#[cfg(unix)]
#[allow(dead_code, reason = "the redlock benchmark uses the rest")]
#[path = "redis/server.rs"]
mod server;
#[cfg(unix)]
#[path = "redis/waiters.rs"]
mod waiters;
#[cfg(unix)]
#[path = "redis/worker.rs"]
mod worker;

#[cfg(unix)]
use bare::BareLock as Bare;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => {
            pair::measure(1, "")?;
            hand_off::measure("hand-off", 1)?;
            waiters::measure()?;
            renewal::measure("renewal", 1)
        }
        // Parts can be run individually during development.
        ["pair"] => pair::measure(1, ""),
        ["hand-off"] => hand_off::measure("hand-off", 1),
        ["waiters"] => waiters::measure(),
        ["renewal"] => renewal::measure("renewal", 1),
        // The benchmark spawns itself as a worker process.
        ["worker", ref work @ ..] => worker::run(work),
        _ => Err("unknown argument; expected one of: pair, hand-off, waiters, renewal".into()),
    }
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark is not supported on this platform");
    std::process::exit(1);
}
