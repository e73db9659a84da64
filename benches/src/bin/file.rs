//! Benchmarks the file backend against bare `flock`, and measures cross-process wakeup latency.

#[cfg(unix)]
#[path = "file/pair.rs"]
mod pair;
#[cfg(unix)]
#[path = "wake.rs"]
mod wake;

#[cfg(unix)]
fn main() -> Result<(), pilotman_bench::Failure> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => {
            pair::measure()?;
            let directory = tempfile::tempdir()?;
            wake::measure(&format!("file://{}", directory.path().display())).map(drop)
        }
        // The benchmark spawns itself as the holder process.
        ["hold", url] => wake::run_holder(url),
        _ => Err("this program takes no arguments".into()),
    }
}

#[cfg(not(unix))]
fn main() {
    eprintln!("this benchmark needs flock, which this platform lacks");
    std::process::exit(1);
}
